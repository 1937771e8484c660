//! Bridges between blocking code and tokio.

use std::any::Any;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

use futures_util::TryFutureExt as _;
use tokio::task::{JoinError, JoinHandle};

/// A type-erased result passed between threads. Tasks and channels add about 10 KB of code per payload type, so using
/// one type reduces build time and binary size.
pub struct TypeErasedResult(Box<dyn Any + Send>);

impl TypeErasedResult {
    /// Boxes `result` as `dyn Any`, so that results of any type can pass through the same task and channel code.
    pub fn new<T: Send + 'static>(result: T) -> Self {
        Self(Box::new(result))
    }

    /// Recovers the value passed to [`TypeErasedResult::new`].
    ///
    /// # Panics
    /// If `T` is not the type of that value.
    pub fn downcast<T: 'static>(self) -> T {
        // panics: callers wrap and unwrap within one generic function, with the same `T`.
        *self.0.downcast().expect("the erased result has type T")
    }
}

/// A blocking closure with a type-erased result.
pub type TypeErasedBlockingTask = Box<dyn FnOnce() -> TypeErasedResult + Send>;

/// Like [`tokio::task::spawn_blocking`], with less generated code per result type. The task starts immediately.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> {
    spawn(Box::new(move || TypeErasedResult::new(work()))).map_ok(TypeErasedResult::downcast)
}

fn spawn(work: TypeErasedBlockingTask) -> JoinHandle<TypeErasedResult> {
    tokio::task::spawn_blocking(work)
}

/// Runs `work` on a temporary single-threaded runtime. Does not wait for abandoned blocking tasks, such as DNS lookups.
///
/// # Errors
/// If the runtime cannot be created or `work` panics. tokio panics if it cannot spawn a
/// blocking thread.
pub fn block_on<T>(work: impl Future<Output = T>) -> io::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = catch_unwind(AssertUnwindSafe(|| runtime.block_on(work)));
    runtime.shutdown_background();
    result.map_err(|_| io::Error::other("the task panicked, possibly because no more threads can be spawned"))
}
