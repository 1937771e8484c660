//! Turns a running follower into the leader, without closing its subscribers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use streamcast_journal::JournalAccess as _;
use streamcast_replication::Leader;
use streamcast_sys::failpoint;

use super::{BrokerError, RunningBroker};

/// Time for which the tables of one stream can delay a new leader. The stream is then retried in the background.
pub(super) const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(15);

impl RunningBroker {
    /// Does what startup does for a leader. Requests that need the leader wait until the end.
    ///
    /// # Errors
    /// Fails if the group's bucket is unreachable, or another node has claimed the log. The broker must then be stopped.
    pub(super) fn promote(&mut self, leader: Leader) -> Result<(), BrokerError> {
        let (started, journal) = (Instant::now(), self.streams.journal());
        let Some(node) = &mut self.replication else { return Ok(()) };
        let log = node.lead(leader, &journal)?;
        self.streams.freeze_replicas()?;
        self.streams.on_writer(move |writer| writer.set_commit_log(Some(log)))?;
        self.lake.take_over_group(&journal, TAKEOVER_TIMEOUT)?;
        failpoint("replication: follower took over the tables");
        self.lake.start(self.writer.sender(), Arc::clone(&self.process));
        self.streams.start_after_takeover()?;
        self.start_stream_control()?;
        self.streams.stop_replicas();
        let recorded = journal.recorded()?;
        let on_http_runtime = self.http.runtime().enter();
        self.services.streams.resume_from(recorded);
        drop(on_http_runtime);
        self.replication.iter_mut().try_for_each(|node| node.attach(&self.streams))?;
        tracing::info!(elapsed_ms = started.elapsed().as_millis(), "took over as the leader");
        Ok(())
    }
}
