//! The threads that help that of HTTP with work that blocks.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::mpsc::sync_channel;

use futures_util::TryFutureExt as _;
use streamcast_sys::runtime::{Blocking, Parcel};
use tokio::sync::Semaphore;
use tokio::task::{JoinError, JoinHandle, spawn_blocking};

use super::error::ApiError;

/// The helpers that one kind of work may have at once, so that it keeps no other kind waiting.
pub(super) struct Helpers(Arc<Semaphore>);

impl Helpers {
    pub(super) fn new(most: usize) -> Self {
        Self(Arc::new(Semaphore::new(most)))
    }

    /// Waits until one is free, and has it do `work`.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let permit = Arc::clone(&self.0).acquire_owned().await;
        let Ok(permit) = permit else { return Err(ApiError::unavailable("the broker stops")) };
        let work = move || {
            // Held until it is done, even if nobody waits for it any more.
            let _permit = permit;
            work()
        };
        let helper = with_helper(work).ok_or_else(|| ApiError::unavailable("the system gives the broker no thread"))?;
        helper.await.unwrap_or_else(|error| Err(ended_by_panic(&error)))
    }
}

/// 500: work that ended by a panic.
pub(super) fn ended_by_panic(error: &JoinError) -> ApiError {
    tracing::error!(%error, "a request ended by a panic");
    ApiError::new(500, "internal", "an error of the broker's own; see its log")
}

/// Has a helper do `work`. None if the system gives no thread for one: `work` is dropped then.
///
/// tokio panics there and keeps the task for its next thread, which may come hours later. So the task gets `work` only afterwards:
/// what was refused is never done, and holds no permit.
pub fn with_helper<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<impl Future<Output = Result<T, JoinError>>> {
    Some(hand_over(Box::new(move || Parcel::new(work())))?.map_ok(Parcel::open))
}

fn hand_over(work: Blocking) -> Option<JoinHandle<Parcel>> {
    let (give, take) = sync_channel::<Blocking>(1);
    let task = move || {
        // Nobody waits for a task that gets nothing.
        let Ok(work) = take.recv() else { resume_unwind(Box::new(())) };
        work()
    };
    let Ok(helper) = catch_unwind(AssertUnwindSafe(|| spawn_blocking(task))) else {
        tracing::error!(
            "a request is refused for want of a thread; raise the limit on processes (TasksMax, ulimit -u)"
        );
        return None;
    };
    // A runtime that ends has dropped the task, and its handle says so.
    let _ = give.send(work);
    Some(helper)
}
