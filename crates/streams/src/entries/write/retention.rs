//! Reads the retention limits of a stream that is being served.

use std::sync::Arc;

use crate::entries::error::RequestError;
use crate::entries::service::{DurableStream, StreamService};

/// A stream's retention limits, and how far retention has removed its old rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetentionStatus {
    /// Maximum row age in microseconds; `None` keeps rows forever.
    pub max_age_us: Option<i64>,
    /// Size limit of the stream's published files; `None` is unlimited.
    pub max_bytes: Option<u64>,
    /// Whether a row's age is measured against its event time.
    pub age_by_event_time: bool,
    /// Offset of the stream's oldest row that retention has not removed.
    pub first_offset: i64,
    /// Pending retention cutoff: the offset below which the stream's files are scheduled for deletion, and the time of
    /// scheduling in microseconds since the Unix epoch.
    pub pending: Option<(i64, i64)>,
}

impl StreamService {
    /// Returns the stream's retention status.
    ///
    /// # Errors
    /// `Unavailable` if the stream metadata cannot be read.
    pub async fn retention(&self, stream: &Arc<DurableStream>) -> Result<RetentionStatus, RequestError> {
        let (manager, served) = (Arc::clone(&self.manager), Arc::clone(&stream.served));
        let read = move || manager.retention(&served);
        let status =
            if stream.is_local() { self.run_blocking(read).await } else { self.run_store_io(stream, read).await };
        // The retention settings were read by stream name, so check that the stream was not deleted and recreated
        // meanwhile; they would then belong to the new stream.
        self.check_served(stream).and(status)
    }
}
