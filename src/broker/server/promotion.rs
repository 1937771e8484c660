//! Turns a running follower into the leader, without closing its subscribers.

use std::sync::Arc;
use std::time::Instant;

use streamcast_journal::JournalAccess as _;
use streamcast_replication::Leader;
use streamcast_sys::{failpoint, try_pin_current_thread};

use super::{BrokerError, RunningBroker};

impl RunningBroker {
    /// Makes this node the leader without a request to a bucket. The tables are taken over in the background.
    ///
    /// # Errors
    /// Fails if the data root cannot be read, or another node has claimed the log. The broker must then be stopped.
    pub(super) fn promote(&mut self, leader: Leader) -> Result<(), BrokerError> {
        let (started, journal) = (Instant::now(), self.streams.journal());
        let Some(node) = &mut self.replication else { return Ok(()) };
        let log = node.lead(leader, &journal)?;
        self.streams.freeze_replicas()?;
        self.streams.on_writer(move |writer| writer.set_commit_log(Some(log)))?;
        let recorded = journal.recorded()?;
        self.streams.begin_takeover(&recorded.deleted)?;
        failpoint("replication: follower began the takeover");
        self.lake.start(self.writer.sender(), Arc::clone(&self.process));
        self.start_stream_control()?;
        let on_http_runtime = self.http.runtime().enter();
        self.services.streams.resume_from(recorded);
        drop(on_http_runtime);
        let cores = self.plan.background.clone();
        let process = Arc::clone(&self.process);
        // Requests wait for these threads, so they keep their priority.
        self.streams.start_takeover_threads(move || {
            try_pin_current_thread(&cores);
            process.panic_monitor.guard("a takeover thread")
        })?;
        self.replication.iter_mut().try_for_each(|node| node.attach(&self.streams))?;
        self.views.iter_mut().for_each(|views| views.declare_in_background());
        tracing::info!(elapsed_ms = started.elapsed().as_millis(), "took over as the leader");
        Ok(())
    }
}
