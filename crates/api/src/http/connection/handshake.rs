//! Scheduling of TLS handshakes, whose signatures are the HTTP thread's most expensive unauthenticated work.
//!
//! One handshake starts per poll of the sockets, so a flood does not delay established connections. Client addresses take
//! turns, and clients that have made health checks get every second turn.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::net::IpAddr;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustls::server::{Acceptor, ClientHello};
use streamcast_auth::rate_limit_key;
use streamcast_session::ReloadableTlsConfig;
use tokio::sync::{Notify, oneshot};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use super::socket::SocketWithPrereadBytes;

/// Waiting time after which a handshake gives way to the later ones of its source, so that a backlog does not delay new
/// clients behind the same proxy.
const MAX_FIFO_WAIT: Duration = Duration::from_millis(100);

/// Number of sources of health checks that are remembered.
const MAX_PROBERS: usize = 64;

/// Most polls of the sockets between two handshakes while new connections wait to be started. A health check among them
/// gets its turn only once it is in the queue.
const MAX_ADOPTION_POLLS: usize = 32;

/// The listener and client network whose handshakes share a turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct HandshakeSource {
    network: Option<IpAddr>,
    is_control_listener: bool,
    /// Hash of the stable parts of the ClientHello, which tells a proxy's health checks from the clients behind it.
    fingerprint: Option<u64>,
}

impl HandshakeSource {
    pub(crate) fn new(peer: Option<IpAddr>, is_control_listener: bool) -> Self {
        Self { network: peer.map(rate_limit_key), is_control_listener, fingerprint: None }
    }
}

fn fingerprint(hello: &ClientHello<'_>) -> u64 {
    let mut hasher = DefaultHasher::new();
    hello.server_name().hash(&mut hasher);
    hello.alpn().into_iter().flatten().for_each(|protocol| protocol.hash(&mut hasher));
    hello.cipher_suites().iter().for_each(|suite| u16::from(*suite).hash(&mut hasher));
    hasher.finish()
}

/// The arrival time of a ClientHello, and a unique number.
type WaiterKey = (Instant, u64);

/// Waiting handshakes, in the order of their turns.
struct HandshakeQueue<T> {
    /// Each of these sources is in one of the lanes.
    waiting: HashMap<HandshakeSource, BTreeMap<WaiterKey, T>>,
    /// The sources of health checks, and the others.
    lanes: [VecDeque<HandshakeSource>; 2],
    last_lane: usize,
    /// Sources of health checks, least recent first.
    probers: VecDeque<HandshakeSource>,
    last_id: u64,
}

impl<T> Default for HandshakeQueue<T> {
    fn default() -> Self {
        Self { waiting: HashMap::new(), lanes: Default::default(), last_lane: 0, probers: VecDeque::new(), last_id: 0 }
    }
}

impl<T> HandshakeQueue<T> {
    fn note_prober(&mut self, source: HandshakeSource) {
        self.probers.retain(|known| *known != source);
        if self.probers.len() == MAX_PROBERS {
            self.probers.pop_front();
        }
        self.probers.push_back(source);
    }

    fn enter_lane(&mut self, source: HandshakeSource) {
        self.lanes[usize::from(!self.probers.contains(&source))].push_back(source);
    }

    /// Returns the waiter's place, for [`Self::remove`].
    fn push(&mut self, mut source: HandshakeSource, waiter: T, now: Instant) -> (HandshakeSource, WaiterKey) {
        // A client must not gain turns by varying its ClientHello.
        if !self.probers.contains(&source) {
            source.fingerprint = None;
        }
        if !self.waiting.contains_key(&source) {
            self.enter_lane(source);
        }
        self.last_id += 1;
        let key = (now, self.last_id);
        self.waiting.entry(source).or_default().insert(key, waiter);
        (source, key)
    }

    fn remove(&mut self, source: HandshakeSource, key: WaiterKey) {
        if let Some(waiters) = self.waiting.get_mut(&source) {
            waiters.remove(&key);
        }
    }

    fn pop(&mut self, now: Instant) -> Option<T> {
        loop {
            let lane = [1 - self.last_lane, self.last_lane].into_iter().find(|lane| !self.lanes[*lane].is_empty())?;
            let source = self.lanes[lane].pop_front()?;
            let mut waiters = self.waiting.remove(&source)?;
            let recent = waiters.range((now.checked_sub(MAX_FIFO_WAIT).unwrap_or(now), 0)..).next();
            let Some((&key, _)) = recent.or_else(|| waiters.last_key_value()) else { continue };
            let waiter = waiters.remove(&key);
            if !waiters.is_empty() {
                self.waiting.insert(source, waiters);
                self.enter_lane(source);
            }
            self.last_lane = lane;
            return waiter;
        }
    }
}

/// Starts the TLS handshakes of the HTTP server one at a time.
#[derive(Default)]
pub(crate) struct HandshakeScheduler {
    queue: Mutex<HandshakeQueue<oneshot::Sender<()>>>,
    filled: Notify,
    /// Whether accepted connections wait for the HTTP thread to start them.
    pub has_adoption_backlog: AtomicBool,
}

/// Removes a handshake from the queue if its connection is closed before its turn.
struct QueuedHandshake<'a> {
    scheduler: &'a HandshakeScheduler,
    source: HandshakeSource,
    key: WaiterKey,
}

impl Drop for QueuedHandshake<'_> {
    fn drop(&mut self) {
        self.scheduler.queue().remove(self.source, self.key);
    }
}

impl HandshakeScheduler {
    /// Reads the ClientHello, waits for a turn and completes the handshake. Also returns `source` with its fingerprint.
    ///
    /// # Errors
    /// Fails if the handshake does, or the client has left before its turn.
    pub(crate) async fn accept(
        &self,
        socket: SocketWithPrereadBytes,
        mut source: HandshakeSource,
        certificates: &ReloadableTlsConfig,
    ) -> io::Result<(TlsStream<SocketWithPrereadBytes>, HandshakeSource)> {
        // Bytes already received can trigger a TLS alert immediately, and the alert gets only one write attempt.
        socket.writable().await?;
        let hello = LazyConfigAcceptor::new(Acceptor::default(), socket.with_tls_records()).await?;
        let (sender, turn) = oneshot::channel();
        source.fingerprint = Some(fingerprint(&hello.client_hello()));
        let (queued_as, key) = self.queue().push(source, sender, Instant::now());
        let queued = QueuedHandshake { scheduler: self, source: queued_as, key };
        self.filled.notify_one();
        turn.await.map_err(io::Error::other)?;
        drop(queued);
        if hello.io.is_read_closed() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok((hello.into_stream(certificates.current()).await?, source))
    }

    /// Gives priority to the later handshakes of `source`, which has made a health check.
    pub(crate) fn note_health_check(&self, source: HandshakeSource) {
        self.queue().note_prober(source);
    }

    /// Hands out the turns. Spawn this once on the HTTP runtime.
    pub(crate) async fn run(&self) {
        loop {
            let Some(turn) = self.queue().pop(Instant::now()) else {
                self.filled.notified().await;
                continue;
            };
            // Sending fails only if the connection has just been closed.
            let _ = turn.send(());
            for _ in 0..MAX_ADOPTION_POLLS {
                tokio::task::yield_now().await;
                if !self.has_adoption_backlog.load(Relaxed) {
                    break;
                }
            }
        }
    }

    fn queue(&self) -> MutexGuard<'_, HandshakeQueue<oneshot::Sender<()>>> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(host: u8) -> HandshakeSource {
        HandshakeSource::new(Some([192, 0, 2, host].into()), false)
    }

    #[test]
    fn sources_take_turns_and_probers_get_every_second() {
        let mut queue = HandshakeQueue::default();
        let now = Instant::now();
        queue.note_prober(source(9));
        for (host, waiter) in [(1, "a1"), (1, "a2"), (1, "a3"), (2, "b"), (3, "c"), (9, "p1"), (9, "p2")] {
            queue.push(source(host), waiter, now);
        }
        let (cancelled, key) = queue.push(source(4), "d", now);
        queue.remove(cancelled, key);
        assert_eq!(Vec::from_iter(std::iter::from_fn(|| queue.pop(now))), ["a1", "p1", "b", "p2", "c", "a2", "a3"]);
        assert!(queue.waiting.is_empty());
    }

    #[test]
    fn only_the_fingerprint_of_a_prober_has_turns_of_its_own() {
        let mut queue = HandshakeQueue::default();
        let now = Instant::now();
        let client = |fingerprint| HandshakeSource { fingerprint: Some(fingerprint), ..source(1) };
        queue.note_prober(client(4));
        for fingerprint in 1..=4 {
            queue.push(client(fingerprint), fingerprint, now);
        }
        queue.push(source(2), 5, now);
        assert_eq!(Vec::from_iter(std::iter::from_fn(|| queue.pop(now))), [1, 4, 5, 2, 3]);
    }

    #[test]
    fn backlog_gives_way_to_recent_handshakes() {
        let mut queue = HandshakeQueue::default();
        let start = Instant::now();
        let now = start + 2 * MAX_FIFO_WAIT;
        for (waiter, arrival) in [(1, start), (2, start), (3, now), (4, now)] {
            queue.push(source(1), waiter, arrival);
        }
        assert_eq!(Vec::from_iter(std::iter::from_fn(|| queue.pop(now))), [3, 4, 2, 1]);
    }
}
