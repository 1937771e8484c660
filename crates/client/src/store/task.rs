//! The background task of an inbox or outbox.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::task::JoinHandle;

use super::error::StoreError;

/// Default interval at which the tables are checked for changes by other processes.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A task that runs until it fails or is dropped.
pub(super) struct BackgroundTask(JoinHandle<()>);

impl BackgroundTask {
    /// Spawns `work`, and passes the error that ends it to `report`. A panic is reported too.
    pub(super) fn spawn<E: From<StoreError>>(
        work: impl Future<Output = E> + Send + 'static,
        report: impl FnOnce(E) + Send + 'static,
    ) -> Self {
        let work = AssertUnwindSafe(work).catch_unwind();
        Self(tokio::spawn(work.map(|ended| report(ended.unwrap_or_else(|_| StoreError::TaskEnded.into())))))
    }

    /// Cancels the task and waits until it has ended.
    pub(super) async fn stop(mut self) {
        self.0.abort();
        let _ = (&mut self.0).await;
    }
}

impl Drop for BackgroundTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}
