//! The threads that help that of HTTP with work that blocks.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::mpsc::sync_channel;

use futures_util::TryFutureExt as _;
use tokio::task::{JoinError, JoinHandle, spawn_blocking};

use crate::runtime::{Blocking, Parcel};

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
