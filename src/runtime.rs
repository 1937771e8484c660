//! Asynchronous work on a thread that has no runtime and may wait.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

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
