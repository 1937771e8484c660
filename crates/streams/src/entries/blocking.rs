//! Runs blocking work off the HTTP thread, with a concurrency limit per kind of work.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::mpsc::sync_channel;

use futures_util::TryFutureExt as _;
use streamcast_sys::{TypeErasedBlockingTask, TypeErasedResult};
use tokio::sync::Semaphore;
use tokio::task::{JoinError, JoinHandle, spawn_blocking};

use super::error::RequestError;
use crate::ErrorKind;

/// Concurrency limit for one kind of blocking work, so that it cannot starve the other kinds of threads.
pub(crate) struct BlockingTaskLimiter(Arc<Semaphore>);

impl BlockingTaskLimiter {
    pub(crate) fn new(max_tasks: usize) -> Self {
        Self(Arc::new(Semaphore::new(max_tasks)))
    }

    /// Waits for a permit, then runs `work` on a blocking thread.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, RequestError> + Send + 'static,
    ) -> Result<T, RequestError> {
        let permit = Arc::clone(&self.0).acquire_owned().await;
        let Ok(permit) = permit else { return Err(RequestError::unavailable("the broker is shutting down")) };
        let work = move || {
            // Move the concurrency permit into the blocking task, so that the task counts against the limit until it
            // ends, even if the HTTP request is cancelled.
            let _permit = permit;
            work()
        };
        let task =
            try_spawn_blocking(work).ok_or_else(|| RequestError::unavailable("the broker cannot start a thread"))?;
        task.await.unwrap_or_else(|error| Err(panic_error(&error)))
    }
}

/// Logs a panicked task and returns the `Internal` error for its request.
pub(crate) fn panic_error(error: &JoinError) -> RequestError {
    tracing::error!(%error, "request handler panicked");
    RequestError::new(ErrorKind::Internal, "internal", "internal error; see the broker's log")
}

/// Runs `work` on a blocking thread. Returns `None` and drops `work` if the OS refuses to create a thread.
///
/// In that case tokio panics but keeps the task queued for its next thread, which may start hours later. `work` is
/// therefore sent to the task only after the spawn has succeeded, so rejected work never runs and holds no permit.
pub fn try_spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<impl Future<Output = Result<T, JoinError>>> {
    Some(spawn_erased(Box::new(move || TypeErasedResult::new(work())))?.map_ok(TypeErasedResult::downcast))
}

fn spawn_erased(work: TypeErasedBlockingTask) -> Option<JoinHandle<TypeErasedResult>> {
    let (sender, receiver) = sync_channel::<TypeErasedBlockingTask>(1);
    let task = move || {
        // If tokio could not start a thread, this task stays queued but is never sent a closure to run. No caller holds
        // its join handle, so it can exit by unwinding.
        let Ok(work) = receiver.recv() else { resume_unwind(Box::new(())) };
        work()
    };
    let Ok(handle) = catch_unwind(AssertUnwindSafe(|| spawn_blocking(task))) else {
        tracing::error!("request rejected: cannot start a thread; raise the process limit (TasksMax, ulimit -u)");
        return None;
    };
    // Sending the closure fails only if the tokio runtime is shutting down, which the join handle reports.
    let _ = sender.send(work);
    Some(handle)
}
