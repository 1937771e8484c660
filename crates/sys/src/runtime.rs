//! Between threads that may wait and asynchronous work.

use std::any::Any;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

use futures_util::TryFutureExt as _;
use tokio::task::{JoinError, JoinHandle};

/// A result on its way from another thread. A task or a channel is some 10 KB of code for each type that it carries, and with this they
/// all carry one (docs/performance-notes.md, "What a run of all tests takes").
pub struct Parcel(Box<dyn Any + Send>);

impl Parcel {
    pub fn new<T: Send + 'static>(result: T) -> Self {
        Self(Box::new(result))
    }

    /// Takes out what [`Parcel::new`] was given.
    pub fn open<T: 'static>(self) -> T {
        // panics: a parcel is made and opened by one function, which has one type for both.
        *self.0.downcast().expect("the type that was put in")
    }
}

/// Work that blocks, of any type.
pub type Blocking = Box<dyn FnOnce() -> Parcel + Send>;

/// As [`tokio::task::spawn_blocking`], which it calls at once.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> {
    spawn(Box::new(move || Parcel::new(work()))).map_ok(Parcel::open)
}

fn spawn(work: Blocking) -> JoinHandle<Parcel> {
    tokio::task::spawn_blocking(work)
}

/// Does `work` on the calling thread. What it has given up, such as the search for a host's name, is not waited for.
///
/// # Errors
/// When the system gives no reactor, or `work` panics: tokio does where the system gives no thread for what blocks.
pub fn block_on<T>(work: impl Future<Output = T>) -> io::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let done = catch_unwind(AssertUnwindSafe(|| runtime.block_on(work)));
    runtime.shutdown_background();
    done.map_err(|_| io::Error::other("it ended by a panic, as when the system gives no more threads"))
}
