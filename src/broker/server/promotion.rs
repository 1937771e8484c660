//! Turns a running follower into the leader, without closing its subscribers.

use std::sync::Arc;
use std::time::Instant;

use streamcast_journal::JournalAccess as _;
use streamcast_replication::Leader;
use streamcast_sys::failpoint;

use super::{BrokerError, RunningBroker};

impl RunningBroker {
    /// Does what startup does for a leader. Requests that need the leader wait until the end.
    ///
    /// # Errors
    /// Fails if the tables cannot be taken over, or another node has claimed the log. The broker must then be stopped.
    pub(super) fn promote(&mut self, leader: Leader) -> Result<(), BrokerError> {
        let (started, journal) = (Instant::now(), self.streams.journal());
        let Some(node) = &mut self.replication else { return Ok(()) };
        let log = node.lead(leader, &journal)?;
        self.streams.freeze_replicas()?;
        self.streams.on_writer(move |writer| writer.set_commit_log(Some(log)))?;
        node.take_over_streams(&self.lake, &journal)?;
        failpoint("replication: follower took over the tables");
        self.lake.start(self.writer.sender(), Arc::clone(&self.telemetry));
        self.streams.start_after_takeover(&self.registry)?;
        self.start_stream_control()?;
        self.streams.stop_replicas();
        let recorded = journal.recorded()?;
        let on_http_runtime = self.http.runtime().enter();
        self.services.admin.batches.resume_from(recorded);
        drop(on_http_runtime);
        self.replication.iter_mut().try_for_each(|node| node.attach(&self.streams))?;
        tracing::info!(elapsed_ms = started.elapsed().as_millis(), "took over as the leader");
        Ok(())
    }
}
