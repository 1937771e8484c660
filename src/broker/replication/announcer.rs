//! The leader's thread that logs what happens to streams outside the journal: publication, expiry, retirement
//! and stability.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use streamcast_journal::{Command, JournalAccess as _, MetadataNotice, PublishedEnd};
use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_streams::StreamManager;
use tokio::runtime::Handle;

use super::state::ReplicationState;
use crate::broker::error::BrokerError;

/// Interval at which published ends and retirements are logged, and failed commands repeated. An expiry does not wait
/// for it.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(500);

/// Logs the differences between the served streams and what it has logged before, in one command for all streams.
pub(super) struct TableAnnouncer {
    state: Arc<ReplicationState>,
    /// The last published end in the log, by journal id.
    published_ends: HashMap<u32, i64>,
    /// The last notice in the log, by journal id. It starts empty, so a new leader announces what the previous one
    /// may have stored but not logged.
    notices: HashMap<u32, MetadataNotice>,
    /// See [`StreamManager::update_stable_marks`].
    stable_marks: HashMap<u64, bool>,
}

impl TableAnnouncer {
    pub(super) fn new(state: Arc<ReplicationState>) -> Self {
        Self { state, published_ends: HashMap::new(), notices: HashMap::new(), stable_marks: HashMap::new() }
    }

    /// Runs until the leadership ends.
    pub(super) fn run(mut self, streams: &Weak<StreamManager>, runtime: &Handle) {
        while let Some(streams) = streams.upgrade() {
            // A floor is visible before its metadata is stored. Repeat a notice that was sent in between, for the
            // followers that have read the old metadata since.
            let expired = std::mem::take(&mut self.state.lock().expired_streams);
            for stream in expired {
                self.notices.remove(&stream);
            }
            let marked = streams.update_stable_marks(&mut self.stable_marks).map_err(BrokerError::from);
            if let Err(error) = marked.and(self.log_notices(&streams)).and(self.log_published_ends(&streams)) {
                // The writer reports its own failures.
                tracing::debug!(error = %error.coded(), "cannot log the state of the tables; will retry");
            }
            drop(streams);
            if !self.state.wait_until(runtime, Some(ANNOUNCE_INTERVAL), |progress| !progress.expired_streams.is_empty())
            {
                return;
            }
        }
    }

    /// Logs retention floors and retirements, which followers apply to their replicas.
    fn log_notices(&mut self, streams: &StreamManager) -> Result<(), BrokerError> {
        let mut notices = Vec::new();
        // The metadata of a replica can be outdated.
        for served in streams.table().served().filter(|served| !served.is_replica) {
            let Some(stream) = served.journal_id else { continue };
            let retired_us = served.retired.map(|(at_us, _)| at_us);
            let notice = MetadataNotice { stream, retention_floor: served.retention_floor.get(), retired_us };
            if self.notices.get(&stream) != Some(&notice) {
                notices.push(notice);
            }
        }
        if !notices.is_empty() {
            streams.journal().apply(Command::AnnounceMetadata(notices.clone()))?;
            self.notices.extend(notices.into_iter().map(|notice| (notice.stream, notice)));
        }
        Ok(())
    }

    /// Logs how far the tables reach, so that followers can evict those rows.
    fn log_published_ends(&mut self, streams: &StreamManager) -> Result<(), BrokerError> {
        let mut ends = Vec::new();
        for served in streams.table().served() {
            let (Some(stream), Some(end_offset)) = (served.journal_id, served.shared.lake.published_end()) else {
                continue;
            };
            if self.published_ends.get(&stream).copied().unwrap_or(served.first_offset) != end_offset {
                let logs =
                    streams.lake().catalog().logs_of(&served.name, served.stream_id.as_deref().unwrap_or_default());
                ends.extend(logs.last().map(|log| PublishedEnd { stream, log: log.name.clone(), end_offset }));
            }
        }
        if !ends.is_empty() {
            streams.journal().apply(Command::RecordPublished(ends.clone()))?;
            self.published_ends.extend(ends.iter().map(|end| (end.stream, end.end_offset)));
        }
        Ok(())
    }
}
