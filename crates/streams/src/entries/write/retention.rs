//! Reads and changes the retention limits of a stream that is being served.

use std::sync::Arc;

use crate::entries::error::BatchApiError;
use crate::entries::service::{BatchApiStreamHandle, HttpBatchApiBackend};

/// A change of a stream's retention limits. For each limit, `None` keeps the stored value and `Some(None)` removes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetentionLimitsChange {
    /// Maximum row age in microseconds.
    pub max_age_us: Option<Option<i64>>,
    /// Size limit of the stream's published files.
    pub max_bytes: Option<Option<u64>>,
}

/// A stream's retention limits, and how far retention has removed its old rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetentionStatus {
    /// Maximum row age in microseconds; `None` keeps rows forever.
    pub max_age_us: Option<i64>,
    /// Size limit of the stream's published files; `None` is unlimited.
    pub max_bytes: Option<u64>,
    /// Offset of the stream's oldest row that retention has not removed.
    pub first_offset: i64,
    /// Pending retention cutoff: the offset below which the stream's files are scheduled for deletion, and the time of
    /// scheduling in microseconds since the Unix epoch.
    pub pending: Option<(i64, i64)>,
}

impl HttpBatchApiBackend {
    /// Returns the stream's retention status.
    ///
    /// # Errors
    /// 503 if the stream metadata cannot be read.
    pub async fn retention(&self, stream: &Arc<BatchApiStreamHandle>) -> Result<RetentionStatus, BatchApiError> {
        let (directory, served) = (self.directory(), Arc::clone(&stream.served));
        let read = move || directory.retention(&served);
        let status =
            if stream.is_local() { self.run_blocking(read).await } else { self.run_store_io(stream, read).await };
        // The retention settings were read by stream name, so check that the stream was not deleted and recreated
        // meanwhile; they would then belong to the new stream.
        self.check_served(stream).and(status)
    }

    /// Changes the stream's retention limits. Maintenance removes the rows beyond them later.
    ///
    /// # Errors
    /// 409 if the stream has a history guard, 503 if the stream metadata cannot be written.
    pub async fn retain(
        &self,
        stream: &Arc<BatchApiStreamHandle>,
        change: RetentionLimitsChange,
    ) -> Result<RetentionStatus, BatchApiError> {
        let (directory, served) = (self.directory(), Arc::clone(&stream.served));
        let set = move || directory.retain(&served, change).and_then(|()| directory.retention(&served));
        let status = self.run_store_io(stream, set).await;
        self.check_served(stream).and(status)
    }
}
