//! The orderly stop: listeners first, so that nobody new comes; then every peer gets its answers and a 1001; then the writer commits
//! what is left; then the threads end.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use streamcast_api::registry::{REGISTRY_FILE, Registry};
use streamcast_lake::catalog::CATALOG_FILE;
use streamcast_lake::mover::{Lake, Unfinished};
use streamcast_session::Remote;
use streamcast_shards::{Command, Peer};

use super::{Broker, BrokerError, end_shards};

/// How often the stop looks whether everybody is gone.
const STOP_POLL: Duration = Duration::from_millis(2);

/// What HTTP requests that are under way get at the very end of a stop.
const HTTP_PATIENCE: Duration = Duration::from_millis(500);

/// What connections that are in their TLS handshake get to say what they want.
const HANDSHAKE_PATIENCE: Duration = Duration::from_secs(1);

impl Broker {
    /// Stops in order and within `stop_timeout`, give or take the last commit. A write-ahead log that was deleted is saved,
    /// however long that takes.
    ///
    /// # Errors
    /// When the writer could not commit everything in time, or one of the threads had ended by itself.
    pub fn stop(self) -> Result<(), BrokerError> {
        let deadline = Instant::now() + self.stop_timeout;
        let dead = self.telemetry.vitals.dead_part();
        self.http.set_draining();
        self.registry.refuse_calls();
        let closed: Vec<_> = self.peers.iter().map(close_listener).collect();
        for done in closed {
            // The shard drops its end when its listener is closed.
            let _ = done.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        }
        tracing::info!("no longer accepting; closing connections");
        if !self.streams.stop_publishers(None, deadline.saturating_duration_since(Instant::now()) / 4) {
            tracing::warn!("the last rows are late, and subscribers are closed without them; see stop_timeout_s");
        }
        for peer in &self.peers {
            peer.inbox.send(Command::App(Remote::StopSubscribers { stream: None }), 0);
        }
        self.streams.end_watches();
        // Peers get half of the time that is left: the writer needs some, too.
        let patience = Instant::now() + deadline.saturating_duration_since(Instant::now()) / 2;
        // An encrypted connection goes from a shard to the HTTP side and back before it can be told anything.
        self.wait_while(patience, || self.connections() > 0);
        self.wait_while(patience.min(Instant::now() + HANDSHAKE_PATIENCE), || self.http.handshakes() > 0);
        self.wait_while(patience, || self.connections() > 0);
        let left = self.connections();
        if left > 0 {
            tracing::warn!(connections = left, "some peers did not close in time and are cut off");
        }
        // What the registry has begun is ended if there is time; what is left is done after the next start.
        if !self.registry.close(deadline.saturating_duration_since(Instant::now()) / 2) {
            tracing::warn!("an operation of the registry is still under way; it is taken up at the next start");
        }
        self.finish_tables(deadline);
        // An open reader would keep the write-ahead log's file from being folded in.
        drop(self.readers);
        // The catalog and the registry have too many owners to be closed.
        let committed = if self.ground.check_others().is_ok() {
            let patience = deadline.saturating_duration_since(Instant::now()) / 2;
            empty_logs(Arc::clone(&self.lake), self.registry.clone(), patience);
            self.writer.stop(deadline.saturating_duration_since(Instant::now()).max(Duration::from_secs(1)))
        } else {
            save(CATALOG_FILE, || self.lake.catalog().empty_log());
            save(REGISTRY_FILE, || self.registry.empty_log());
            self.writer.stop_and_save_log()
        };
        self.streams.end_answers();
        let failed = end_shards(&self.peers, self.threads);
        let answered = self.http.stop(HTTP_PATIENCE);
        committed?;
        failed.map_or(Ok(()), Err)?;
        answered?;
        dead.map_or(Ok(()), |part| Err(BrokerError::Dead { part }))
    }

    fn wait_while(&self, deadline: Instant, condition: impl Fn() -> bool) {
        while condition() && Instant::now() < deadline && !self.has_dead_shard() {
            std::thread::sleep(STOP_POLL);
        }
    }

    /// Has everything that is committed sealed and published, within the time that is left.
    fn finish_tables(&self, deadline: Instant) {
        // What was queued is committed when the errand is run. Connections of HTTP are served to the end, and may bring more.
        let patience = deadline.saturating_duration_since(Instant::now());
        if let Err(error) = self.streams.errand_within(patience, |office| office.close_all()) {
            tracing::warn!(%error, "the last rows may stay in the journal");
        }
        for left in self.lake.stop(deadline) {
            let Unfinished { stream, unsealed_rows, unpublished_rows, error } = left;
            if unpublished_rows == 0 {
                tracing::warn!(
                    stream,
                    error,
                    "the table has all rows; what is left to write beside it waits for the next start"
                );
                continue;
            }
            tracing::warn!(
                stream,
                unsealed_rows,
                unpublished_rows,
                error,
                "rows are not in the table yet; they are left in the data root for the next start"
            );
        }
    }

    fn connections(&self) -> isize {
        self.peers.iter().map(|peer| peer.connections.load(Relaxed)).sum()
    }
}

/// Leaves the catalog and the registry whole in their files, as far as the time and other readers allow: a write-ahead log that
/// stays would be written into whatever database is put in their place.
fn empty_logs(lake: Arc<Lake>, registry: Registry, patience: Duration) {
    let (done, emptied) = mpsc::channel();
    // On a thread, which a disk that hangs may keep.
    let _ = std::thread::Builder::new().name("stop".to_owned()).spawn(move || {
        let (catalog, declared) = (lake.catalog().empty_log(), registry.empty_log());
        drop((lake, registry));
        done.send(matches!((catalog, declared), (Ok(true), Ok(true))))
    });
    if emptied.recv_timeout(patience) != Ok(true) {
        tracing::info!("{CATALOG_FILE} or {REGISTRY_FILE} still needs its write-ahead log");
    }
}

/// Has the write-ahead log of a database emptied, as soon as no other process reads it.
fn save<E: std::fmt::Display>(database: &str, empty_log: impl Fn() -> Result<bool, E>) {
    loop {
        match empty_log() {
            Ok(true) => return,
            Ok(false) => {
                tracing::warn!(
                    database,
                    "another process reads it; its write-ahead log cannot be saved until that is through"
                );
            }
            Err(error) => return tracing::error!(database, %error, "its newest part is not saved"),
        }
        std::thread::sleep(Duration::from_secs(1));
    }
}

fn close_listener(peer: &Peer<Remote>) -> mpsc::Receiver<()> {
    let (done, closed) = mpsc::channel();
    peer.inbox.send_ahead(Command::CloseListener(done));
    closed
}
