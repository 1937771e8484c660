//! The `append` operation, which commits JSON rows at the pace of the stream's subscribers.

use std::time::{Duration, Instant};

use streamcast_session::ServedStream;

use super::error::{RejectedOperation, not_found};
use super::report::AppendedRows;
use crate::{ServiceError, StreamService};

/// Time that an `append` waits for the slowest subscriber to read a row. A subscriber that stalls for longer is left to
/// the stream's backlog limit, so that it cannot block a load.
const STALLED_SUBSCRIBER_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval at which a waiting `append` checks the subscribers' backlog.
const BACKLOG_POLL: Duration = Duration::from_millis(2);

impl StreamService {
    /// Commits `rows` to a served stream once its subscribers have room for them.
    ///
    /// # Errors
    /// Fails if a row is invalid, or the stream is not served or has another UUID. Nothing is stored then.
    pub fn append(&self, name: &str, stream_id: &str, rows: String) -> Result<AppendedRows, ServiceError> {
        let _running = self.manager.begin_operation().ok_or(RejectedOperation::BrokerUnavailable)?;
        self.manager.wait_for_takeover(Some(name))?;
        let Some(served) = self.manager.find(name) else {
            self.manager.record(name)?.ok_or_else(|| not_found(name))?;
            return Err(ServiceError::NotServed { name: name.to_owned() });
        };
        if served.stream_id.as_deref() != Some(stream_id) {
            return Err(RejectedOperation::Replaced(name.to_owned()).into());
        }
        if served.view.is_some() {
            return Err(RejectedOperation::IsView(name.to_owned()).into());
        }
        self.wait_for_subscribers(&served);
        let inserted = tokio::runtime::Handle::current().block_on(self.insert_ndjson(name, rows.into()));
        let offsets = inserted?;
        Ok(AppendedRows {
            rows: offsets.end.abs_diff(offsets.start),
            first_offset: offsets.start,
            end_offset: offsets.end,
        })
    }

    /// Waits until the slowest subscriber's backlog is below a quarter of the limit, or stops shrinking. A chunk takes
    /// at most half of the limit, which leaves a quarter for other publishers.
    fn wait_for_subscribers(&self, stream: &ServedStream) {
        let (mut lowest, mut progressed_at) = (u64::MAX, Instant::now());
        loop {
            let backlog = self.manager.subscriber_backlog(stream);
            if backlog < lowest {
                (lowest, progressed_at) = (backlog, Instant::now());
            }
            let has_room = backlog <= u64::from(stream.settings.max_backlog_frames / 4);
            if has_room || progressed_at.elapsed() >= STALLED_SUBSCRIBER_TIMEOUT {
                return;
            }
            std::thread::sleep(BACKLOG_POLL);
        }
    }
}
