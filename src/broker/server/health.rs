//! Detects the faults that end a running broker, and the changes of its role in a replication group.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use streamcast_config::StreamConfig;
use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_sys::observe_clock;

use super::stand_in::StandIn;
use super::upgrade::PreparedUpgrade;
use super::{BrokerError, ReplicationNode, RetainedListeners, RunningBroker, join_shards};
use crate::broker::replication::{NodeError, NodeEvent};

/// Interval at which a serving broker checks its threads, its data root and the system clock.
pub(super) const HEALTH_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Interval at which a replicated broker checks for a change of its role.
const ROLE_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Time that a restart waits for the admin operations of the stopped broker. Their requests to a bucket time out sooner.
const UNFINISHED_OPERATION_TIMEOUT: Duration = Duration::from_secs(600);

/// The state that a broker passes to the one that replaces it in the same process.
pub(crate) struct BrokerRestart {
    pub listeners: Arc<RetainedListeners>,
    /// The `[[stream]]` sections, as last reloaded.
    pub streams: Vec<StreamConfig>,
    /// Set if another program should start that broker.
    pub upgrade: Option<PreparedUpgrade>,
}

impl RunningBroker {
    /// Serves until `wait` breaks or a fault occurs, then stops the broker. `wait` may block for the time that it is
    /// given. `on_stopping` is called once, unless the result asks for a restart.
    ///
    /// # Errors
    /// The fault, or the error of the shutdown.
    pub(crate) fn supervise(
        mut self,
        mut wait: impl FnMut(Duration) -> ControlFlow<()>,
        on_stopping: impl Fn(),
    ) -> Result<Option<BrokerRestart>, BrokerError> {
        let interval = if self.replication.is_some() { ROLE_CHECK_INTERVAL } else { HEALTH_CHECK_INTERVAL };
        let mut checked_at = None::<Instant>;
        while self.failed_component().is_none() {
            match self.replication.as_mut().and_then(ReplicationNode::take_event) {
                Some(NodeEvent::Elected(leader)) => {
                    if let Err(error) = self.promote(*leader) {
                        tracing::error!(error = %error.coded(), "cannot take over as the leader; restarting");
                        return self.stop_for_restart();
                    }
                }
                Some(NodeEvent::Restart) => return self.stop_for_restart(),
                Some(NodeEvent::Failed(error)) => {
                    tracing::error!(error = %error.coded(), "replication has ended on this node; stopping");
                    on_stopping();
                    let _secondary_error = self.stop();
                    return Err(error.into());
                }
                None => {}
            }
            if self.replication.is_none() || checked_at.is_none_or(|at| at.elapsed() >= HEALTH_CHECK_INTERVAL) {
                checked_at = Some(Instant::now());
                observe_clock();
                self = self.check_data_root().inspect_err(|_| on_stopping())?;
            }
            if let Some(checked) = self.host.upgrades.as_ref().and_then(|upgrades| upgrades.take_checked()) {
                let upgrade = Some(self.prepare_upgrade(checked));
                return Ok(self.stop_for_restart()?.map(|restart| BrokerRestart { upgrade, ..restart }));
            }
            if wait(interval).is_break() {
                break;
            }
        }
        if let Some(component) = self.failed_component() {
            tracing::error!(component, "an essential thread has exited; stopping");
        }
        on_stopping();
        // A dedicated process has exited by now if there was a storage fault.
        let Some(watch) = self.storage_faults.clone() else { return self.stop().map(|()| None) };
        let stopped = self.check_data_root().and_then(Self::stop);
        watch.fault().map_or(stopped.map(|()| None), |fault| Err(BrokerError::StorageFault(fault.to_owned())))
    }

    /// Stops the broker and keeps its listeners. The next start reports any fault that lasts.
    ///
    /// # Errors
    /// Fails if an admin operation does not end, so that the process must exit.
    fn stop_for_restart(mut self) -> Result<Option<BrokerRestart>, BrokerError> {
        let (manager, registry) = (Arc::clone(&self.streams), self.registry.clone());
        let (listeners, streams) =
            (self.retained_listeners.take().map(Arc::new), self.streams.config().streams.clone());
        if let Err(error) = self.shut_down(true) {
            tracing::warn!(error = %error.coded(), "the broker did not stop gracefully");
        }
        // An operation that outlasts the shutdown still writes to the data root and the tables. Its fencing token would
        // be valid again if this node became the next leader.
        let have_ended = |timeout| manager.end_operations(timeout) && registry.close(timeout);
        if !have_ended(Duration::ZERO) {
            tracing::warn!("waiting for an unfinished admin operation before rejoining the group");
            let _stand_in = listeners.clone().and_then(|listeners| StandIn::spawn(&manager.config(), listeners, None));
            if !have_ended(UNFINISHED_OPERATION_TIMEOUT) {
                return Err(NodeError::Failed("an admin operation does not end".to_owned()).into());
            }
        }
        Ok(listeners.map(|listeners| BrokerRestart { listeners, streams, upgrade: None }))
    }

    /// Name of an essential thread or task that has exited unexpectedly, if any. The broker should then be stopped.
    pub(crate) fn failed_component(&self) -> Option<&'static str> {
        match () {
            () if self.has_dead_shard() => Some("a shard"),
            () if !self.writer.is_running() => Some("the writer"),
            () if self.http.has_ended() => Some("the HTTP server"),
            () => self.process.panic_monitor.panicked_component(),
        }
    }

    /// Returns the broker if it is still safe to write to its data root.
    ///
    /// # Errors
    /// If the data root is gone or damaged, or an `fsync` failed, the broker has been halted. If only a WAL, the
    /// catalog or the registry is gone, it has been stopped gracefully.
    fn check_data_root(self) -> Result<Self, BrokerError> {
        let sync_failed = || self.writer.has_sync_failed().then_some(BrokerError::SyncFailed);
        let frozen = || Some(BrokerError::StorageFault(self.storage_faults.as_ref()?.fault()?.to_owned()));
        // Check the WALs and the catalog before the journal, so that a data root removed between the two checks
        // is not mistaken for a single missing file.
        let others = self.watchdog.check_other_files();
        if let Some(error) = self.watchdog.check_journal().err().or_else(sync_failed).or_else(frozen) {
            self.halt();
            return Err(error);
        }
        let Err(error) = others else { return Ok(self) };
        // A WAL or a secondary database file is gone. Stop gracefully to save the data: that checkpoints every WAL,
        // even an unlinked one, and publishes all rows to the Iceberg tables.
        tracing::error!(error = %error.coded(), "stopping");
        self.stop().and(Err(error))
    }

    /// Ends the service without a final commit or flush. The databases are leaked with their threads and the data root's
    /// lock: closing them would write to whatever is now at the data root's path.
    fn halt(self) {
        if self.host.is_dedicated_process {
            // The process exits next.
            return std::mem::forget(self);
        }
        self.lake.halt();
        self.streams.end_watches();
        self.streams.end_operations(Duration::ZERO);
        self.registry.begin_close();
        drop(self.disk_guard);
        let _secondary_errors = (join_shards(&self.peers, self.threads), self.http.stop(Duration::ZERO));
        self.streams.abandon_pending_requests();
        let storage = (self.writer, self.readers, self.seek, self.lake, self.storage_faults, self.admin_socket);
        std::mem::forget((storage, self.streams, self.registry, self.services));
    }
}
