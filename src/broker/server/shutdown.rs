//! Graceful shutdown: close the listeners, send pending replies and close code 1001 to every client, commit and publish
//! the remaining rows, then join the threads.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use streamcast_api::AdminSocketPath;
use streamcast_lake::{CATALOG_FILE, TableMaintenanceService, UnflushedStream};
use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_session::SessionInboxMessage;
use streamcast_shards::{ShardCommand, ShardHandle};

use super::{BrokerError, ReplicationNode, RunningBroker, join_shards};

/// Interval at which shutdown polls for remaining connections.
pub(super) const STOP_POLL: Duration = Duration::from_millis(2);

/// Time that in-flight HTTP requests get at the end of shutdown.
pub(super) const HTTP_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// Time that connections in a TLS handshake get to send their request.
pub(super) const HANDSHAKE_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Time that clients get to disconnect from a broker that restarts as a follower.
const RESTART_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

impl RunningBroker {
    /// Stops the broker gracefully within `stop_timeout`, plus the last commit. A WAL that was deleted is checkpointed
    /// first, without a time limit.
    ///
    /// # Errors
    /// Fails if the writer could not commit everything in time, or if an essential thread had already failed.
    pub(crate) fn stop(self) -> Result<(), BrokerError> {
        self.shut_down(false)
    }

    /// With `is_restart`, the next leader or program waits for this shutdown, so it leaves the tables and slow clients behind.
    pub(super) fn shut_down(mut self, is_restart: bool) -> Result<(), BrokerError> {
        self.retained_listeners = None;
        self.unix_socket = None;
        self.postgres = None;
        self.views = None;
        let deadline = Instant::now() + self.stop_timeout;
        let panicked = self.process.panic_monitor.panicked_component();
        self.replication.iter().for_each(ReplicationNode::begin_shutdown);
        self.http.set_draining();
        if !is_restart && !self.node.get().is_log_unavailable {
            // Only a stream that is taken over can publish its last rows.
            self.streams.takeovers.wait_within(None, self.stop_timeout / 4);
        }
        self.registry.begin_close();
        // A socket that cannot be removed refuses connections, and the next start replaces it.
        let _ = self.admin_socket.as_ref().map(AdminSocketPath::remove);
        // Let admin operations end before connections are closed, because they serve their stream again at their end.
        if !self.streams.end_operations(self.stop_timeout / 4) {
            tracing::warn!("an admin operation is unfinished; run its command again");
        }
        let closed: Vec<_> = self.peers.iter().map(close_listener).collect();
        for done in closed {
            // Wait until the shard has closed its listening socket, which it signals by dropping the channel's sender.
            let _ = done.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        }
        tracing::info!("no longer accepting; closing connections");
        if !self.streams.stop_publishers(None, deadline.saturating_duration_since(Instant::now()) / 4) {
            tracing::warn!("timed out delivering the last rows; closing subscribers without them (see stop_timeout_s)");
        }
        for peer in &self.peers {
            peer.inbox.send(ShardCommand::App(SessionInboxMessage::StopSubscribers { stream: None }), 0);
        }
        self.streams.end_watches();
        // Clients get half of the remaining shutdown time to disconnect; the rest is kept for the writer's final
        // commit.
        let limit = Instant::now() + deadline.saturating_duration_since(Instant::now()) / 2;
        let limit = if is_restart { limit.min(Instant::now() + RESTART_DRAIN_TIMEOUT) } else { limit };
        // Wait for open connections, then for TLS handshakes, then for connections again: a TLS connection moves from a
        // shard to the HTTP server and back before it can be sent a close frame.
        self.wait_while(limit, || self.connections() > 0);
        self.wait_while(limit.min(Instant::now() + HANDSHAKE_DRAIN_TIMEOUT), || self.http.has_handshakes());
        self.wait_while(limit, || self.connections() > 0);
        let left = self.connections();
        if left > 0 {
            tracing::warn!(connections = left, "dropping connections that did not close in time");
        }
        // Let the control API operation in progress finish if time allows; otherwise it resumes at the next broker
        // start.
        if !self.registry.close(deadline.saturating_duration_since(Instant::now()) / 2) {
            tracing::warn!("a registry operation is unfinished and will resume at the next start");
        }
        // The tables of a node that has lost its replication log belong to the next leader.
        if is_restart || self.streams.is_follower() || self.node.get().is_log_unavailable {
            // Without replication this is an upgrade, whose `execve` ends all threads.
            self.lake.suspend(self.replication.is_some());
        } else {
            self.flush_tables(deadline);
        }
        // Close the replay readers first: an open SQLite read connection would block the journal's final WAL
        // checkpoint.
        drop((self.seek, self.readers));
        // The file catalog has too many shared handles to be closed here, so its WAL is checkpointed explicitly.
        let committed = if self.watchdog.check_other_files().is_ok() {
            let limit = deadline.saturating_duration_since(Instant::now()) / 2;
            checkpoint_catalog(Arc::clone(&self.lake), limit);
            self.writer.stop(deadline.saturating_duration_since(Instant::now()).max(Duration::from_secs(1)))
        } else {
            checkpoint_catalog_until_done(&self.lake);
            self.writer.stop_and_checkpoint()
        };
        self.replication.filter(|_| committed.is_ok()).into_iter().for_each(ReplicationNode::release);
        self.streams.fail_pending_requests();
        let failed = join_shards(&self.peers, self.threads);
        let http_stopped = self.http.stop(HTTP_DRAIN_TIMEOUT);
        self.streams.abandon_pending_requests();
        committed?;
        failed.map_or(Ok(()), Err)?;
        http_stopped?;
        panicked.map_or(Ok(()), |component| Err(BrokerError::ComponentPanicked { component }))
    }

    pub(super) fn wait_while(&self, deadline: Instant, condition: impl Fn() -> bool) {
        while condition() && Instant::now() < deadline && !self.has_dead_shard() {
            std::thread::sleep(STOP_POLL);
        }
    }

    /// Seals and publishes all committed rows before `deadline`.
    fn flush_tables(&self, deadline: Instant) {
        // Make the journal writer reject further rows before the final flush, because HTTP connections are still open
        // and could insert more. Rows that are already queued are committed first.
        let timeout = deadline.saturating_duration_since(Instant::now());
        if let Err(error) = self.streams.on_writer_within(timeout, |writer| writer.close_all()) {
            tracing::warn!(error = %error.coded(), "the last rows may not be published before the next start");
        }
        for left in self.lake.stop(deadline, &self.streams.failed_streams()) {
            let UnflushedStream { stream, unsealed_rows, unpublished_rows, error } = left;
            if unpublished_rows == 0 {
                tracing::warn!(
                    stream,
                    error,
                    "all rows are published; the remaining maintenance resumes at the next start"
                );
                continue;
            }
            tracing::warn!(
                stream,
                unsealed_rows,
                unpublished_rows,
                error,
                "unpublished rows stay in the data root until the next start"
            );
        }
    }

    fn connections(&self) -> isize {
        self.peers.iter().map(|peer| peer.connections.load(Relaxed)).sum()
    }
}

/// Checkpoints the catalog's WAL, as far as time and other readers allow. SQLite would replay a leftover WAL into
/// any database restored to the same path.
fn checkpoint_catalog(lake: Arc<TableMaintenanceService>, timeout: Duration) {
    let (done, finished) = mpsc::channel();
    // Use a separate thread, so that a hung disk cannot block shutdown.
    let _ = std::thread::Builder::new().name("stop".to_owned()).spawn(move || {
        let truncated = lake.catalog().truncate_wal();
        drop(lake);
        done.send(matches!(truncated, Ok(true)))
    });
    if finished.recv_timeout(timeout) != Ok(true) {
        tracing::info!("the WAL of {CATALOG_FILE} was not fully checkpointed");
    }
}

/// Checkpoints the catalog's WAL, retrying while another process is reading it.
fn checkpoint_catalog_until_done(lake: &TableMaintenanceService) {
    let database = CATALOG_FILE;
    loop {
        match lake.catalog().truncate_wal() {
            Ok(true) => return,
            Ok(false) => {
                tracing::warn!(
                    database,
                    "waiting for another process to stop reading before checkpointing the deleted WAL"
                );
            }
            Err(error) => {
                return tracing::error!(database, error = %error.coded(), "cannot checkpoint the WAL; its changes are not saved");
            }
        }
        std::thread::sleep(Duration::from_secs(1));
    }
}

pub(super) fn close_listener(peer: &ShardHandle<SessionInboxMessage>) -> mpsc::Receiver<()> {
    let (done, closed) = mpsc::channel();
    peer.inbox.send_urgent(ShardCommand::CloseListener(done));
    closed
}
