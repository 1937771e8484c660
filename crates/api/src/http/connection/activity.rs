//! Tracks the phase of an HTTP connection, which selects its idle, header or request timeout.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Poll, ready};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use super::idle::IdleState;
use crate::http::settings::HttpLimits;

/// If a connection timeout is noticed this long after its deadline, the HTTP thread is assumed to have stalled, and the
/// client gets extra time instead of being disconnected.
const STALL_THRESHOLD: Duration = Duration::from_secs(1);

/// Time by which a connection's timeout is extended if it expired while the HTTP thread was stalled.
const STALL_GRACE: Duration = Duration::from_secs(5);

/// The event that an HTTP connection is currently waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HttpConnectionPhase {
    /// The connection is idle, waiting for the first byte of the next HTTP request.
    Idle,
    /// The connection is receiving the headers of an HTTP request.
    Head,
    /// The connection has received the HTTP request headers and is waiting for the handler's response.
    Response,
}

/// Timeout state of one HTTP connection, updated by its socket and by its request handlers (through a request
/// extension).
pub(crate) struct ConnectionTimeoutTracker {
    /// Address of the peer, for listing the connection.
    pub peer: Option<SocketAddr>,
    /// Whether the connection can be evicted.
    pub idle: IdleState,
    /// Whether it can be evicted because its peer does not read.
    pub blocked: IdleState,
    close_request: Notify,
    phase: Mutex<(HttpConnectionPhase, Instant)>,
    /// True once the connection's current timeout has been extended because the HTTP thread was stalled.
    has_stall_grace: AtomicBool,
    has_unread_input: AtomicBool,
    is_long_lived: AtomicBool,
    is_close_delimited: AtomicBool,
}

impl ConnectionTimeoutTracker {
    /// Starts timeout tracking for a connection that the HTTP server took over at `now`. `has_bytes` is true if part of
    /// a request has already been read.
    pub(crate) fn new(has_bytes: bool, now: Instant) -> Self {
        let phase = if has_bytes { HttpConnectionPhase::Head } else { HttpConnectionPhase::Idle };
        let [has_stall_grace, has_unread_input, is_long_lived, is_close_delimited] = Default::default();
        let (phase, close_request) = (Mutex::new((phase, now)), Notify::new());
        Self {
            peer: None,
            idle: IdleState::default(),
            blocked: IdleState::default(),
            close_request,
            phase,
            has_stall_grace,
            has_unread_input,
            is_long_lived,
            is_close_delimited,
        }
    }

    /// Sets the address of the peer, and the connection's entries among the idle and the blocked ones.
    pub(crate) fn with_peer(self, peer: Option<SocketAddr>, idle: IdleState, blocked: IdleState) -> Self {
        Self { peer, idle, blocked, ..self }
    }

    /// Closes the connection without completing its response, even if the peer has stopped reading.
    pub(crate) fn request_close(&self) {
        self.close_request.notify_one();
    }

    /// Resolves after [`Self::request_close`].
    pub(crate) async fn close_requested(&self) {
        self.close_request.notified().await;
    }

    /// Records that the connection received bytes. The first byte of an HTTP request starts the header timeout; bytes
    /// received during a long poll or event stream do not, as they may be TLS key updates.
    pub(crate) fn on_bytes_received(&self, now: Instant) {
        self.update(|phase| {
            (phase == HttpConnectionPhase::Idle && !self.is_long_lived()).then_some((HttpConnectionPhase::Head, now))
        });
    }

    /// Records the end of the TLS handshake and restarts the header timeout.
    pub(crate) fn on_handshake_done(&self, now: Instant) {
        self.update(|_| Some((HttpConnectionPhase::Head, now)));
    }

    /// Records that the request headers are complete and starts the request timeout.
    pub(crate) fn on_request_head(&self, now: Instant) {
        self.update(|_| Some((HttpConnectionPhase::Response, now)));
    }

    /// Records that the handler has produced its response and starts the idle timeout.
    pub(crate) fn on_response_ready(&self, now: Instant) {
        self.update(|_| Some((HttpConnectionPhase::Idle, now)));
    }

    /// Records a successful write, which restarts the idle timeout while a response body is being sent.
    pub(crate) fn on_bytes_sent(&self, now: Instant) {
        self.update(|phase| (phase == HttpConnectionPhase::Idle).then_some((HttpConnectionPhase::Idle, now)));
    }

    /// Restarts the current timeout, for a handler that enforces its own.
    pub(crate) fn restart_timeout(&self, now: Instant) {
        self.update(|phase| Some((phase, now)));
    }

    /// Marks that the connection will close after this response while the peer may still be sending.
    pub(crate) fn set_unread_input(&self) {
        self.has_unread_input.store(true, Ordering::Relaxed);
    }

    /// Returns true if the connection is closing with request bytes unread.
    pub(crate) fn has_unread_input(&self) -> bool {
        self.has_unread_input.load(Ordering::Relaxed)
    }

    /// Marks the current response as long-lived (a long poll or event stream), so that it is cancelled when the peer
    /// closes its side.
    pub(crate) fn set_long_lived(&self, is_long_lived: bool) {
        self.is_long_lived.store(is_long_lived, Ordering::Relaxed);
    }

    /// Returns true during a long poll or event stream, when the connection must watch for the client disconnecting.
    pub(crate) fn is_long_lived(&self) -> bool {
        self.is_long_lived.load(Ordering::Relaxed)
    }

    /// Records that the next HTTP response has no length (HTTP/1.0), so that its end is signalled by closing the
    /// connection.
    pub(crate) fn mark_close_delimited(&self) {
        self.is_close_delimited.store(true, Ordering::Relaxed);
    }

    /// Returns true if the end of the next HTTP response is signalled by closing the connection, and clears that flag.
    pub(crate) fn take_close_delimited(&self) -> bool {
        self.is_close_delimited.swap(false, Ordering::Relaxed)
    }

    /// Time at which the connection times out unless its phase changes.
    pub(crate) fn deadline(&self, limits: &HttpLimits) -> Instant {
        let (phase, since) = *self.phase();
        since
            + match phase {
                HttpConnectionPhase::Idle => limits.idle_timeout,
                HttpConnectionPhase::Head => limits.head_timeout,
                HttpConnectionPhase::Response => limits.request_timeout,
            }
    }

    /// Resolves once the connection has timed out. Poll it again after any activity on the connection: an earlier
    /// deadline takes effect on that poll, a later one when the old timer fires.
    pub(crate) async fn expired(&self, limits: &HttpLimits) {
        loop {
            self.until_deadline(limits).await;
            // The timeout may fire while input is already waiting on the socket. Yield so that tokio polls the sockets
            // first, to avoid closing an active connection.
            tokio::task::yield_now().await;
            if self.is_expired(limits, Instant::now()) {
                return;
            }
        }
    }

    /// Returns true if the connection has timed out. If the HTTP thread was stalled past the deadline, extends the
    /// deadline once instead, for all callers whatever their `limits`.
    fn is_expired(&self, limits: &HttpLimits, now: Instant) -> bool {
        let Some(late) = now.checked_duration_since(self.deadline(limits)) else { return false };
        if late <= STALL_THRESHOLD || self.has_stall_grace.swap(true, Ordering::Relaxed) {
            return true;
        }
        self.phase().1 += late + STALL_GRACE;
        false
    }

    async fn until_deadline(&self, limits: &HttpLimits) {
        let mut sleep = pin!(tokio::time::sleep_until(self.deadline(limits).into()));
        poll_fn(|cx| {
            loop {
                let deadline = self.deadline(limits).into();
                if deadline < sleep.deadline() || sleep.is_elapsed() {
                    sleep.as_mut().reset(deadline);
                }
                ready!(sleep.as_mut().poll(cx));
                if self.deadline(limits) <= Instant::now() {
                    return Poll::Ready(());
                }
            }
        })
        .await;
    }

    fn phase(&self) -> MutexGuard<'_, (HttpConnectionPhase, Instant)> {
        self.phase.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn update(&self, next: impl FnOnce(HttpConnectionPhase) -> Option<(HttpConnectionPhase, Instant)>) {
        let mut state = self.phase();
        if let Some(changed) = next(state.0) {
            *state = changed;
            self.has_stall_grace.store(false, Ordering::Relaxed);
            self.idle.restart(changed.1);
        }
    }
}

impl streamcast_streams::FollowerConnection for ConnectionTimeoutTracker {
    fn peer(&self) -> Option<SocketAddr> {
        self.peer
    }

    fn request_close(&self) {
        Self::request_close(self);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thread_stall_extends_deadlines_once_per_phase() {
        let (limits, start) = (HttpLimits::default(), Instant::now());
        let sooner = HttpLimits { request_timeout: Duration::from_secs(43), ..limits };
        let after = |seconds| start + Duration::from_secs(seconds);
        let activity = ConnectionTimeoutTracker::new(true, start);
        assert_eq!(
            [9, 11, 12, 16, 30].map(|at| activity.is_expired(&limits, after(at))),
            [false, true, false, false, true]
        );
        activity.on_request_head(start);
        assert!(!activity.is_expired(&sooner, after(45)));
        assert_eq!([sooner, limits].map(|limits| activity.deadline(&limits)), [after(50), after(52)]);
    }

    #[test]
    fn each_phase_has_its_own_timeout_and_bytes_do_not_extend_a_head() {
        let limits = HttpLimits::default();
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let activity = ConnectionTimeoutTracker::new(false, start);
        assert_eq!(activity.deadline(&limits), after(60));
        activity.on_bytes_received(after(3));
        activity.on_bytes_received(after(9));
        assert_eq!(activity.deadline(&limits), after(13));
        activity.on_request_head(after(10));
        activity.on_bytes_received(after(11));
        assert_eq!(activity.deadline(&limits), after(55));
        activity.on_bytes_sent(after(12));
        assert_eq!(activity.deadline(&limits), after(55));
        activity.on_response_ready(after(12));
        assert_eq!(activity.deadline(&limits), after(72));
        activity.on_bytes_sent(after(20));
        assert_eq!(activity.deadline(&limits), after(80));
        activity.set_long_lived(true);
        activity.on_bytes_received(after(21));
        activity.on_bytes_sent(after(30));
        assert_eq!(activity.deadline(&limits), after(90));
        assert_eq!(ConnectionTimeoutTracker::new(true, start).deadline(&limits), after(10));
    }
}
