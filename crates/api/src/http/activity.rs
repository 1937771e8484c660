//! What a connection is doing and since when: the clock behind its three timeouts.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Poll, ready};
use std::time::{Duration, Instant};

use super::settings::HttpLimits;

/// A thread that comes so late to a deadline has stood still, and the peer may wait for something of it.
const STOOD_STILL: Duration = Duration::from_secs(1);

/// The time that the connection has then.
const AFTER_STANDSTILL: Duration = Duration::from_secs(5);

/// The three things a connection can be waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The first byte of a request.
    Idle,
    /// The end of a request's header fields.
    Head,
    /// Our own answer.
    Answer,
}

/// The phase of one connection. Shared by its socket, which sees bytes, and its service, which sees requests and has it
/// among their extensions.
pub struct Activity {
    phase: Mutex<(Phase, Instant)>,
    /// Whether this phase has had more time for a standstill.
    is_excused: AtomicBool,
    unread: AtomicBool,
    endless: AtomicBool,
    ends_by_close: AtomicBool,
}

impl Activity {
    /// A connection that was handed over at `now`, with bytes of a request in hand or not.
    pub fn new(has_bytes: bool, now: Instant) -> Self {
        let phase = if has_bytes { Phase::Head } else { Phase::Idle };
        let [is_excused, unread, endless, ends_by_close] = Default::default();
        Self { phase: Mutex::new((phase, now)), is_excused, unread, endless, ends_by_close }
    }

    /// Bytes came from the peer. Only the first of a request starts its clock, and none while an answer without end goes out: TLS
    /// may change its keys then.
    pub fn received(&self, now: Instant) {
        self.update(|phase| (phase == Phase::Idle && !self.is_endless()).then_some((Phase::Head, now)));
    }

    /// The handshake is over, and the first request is due.
    pub fn secured(&self, now: Instant) {
        self.update(|_| Some((Phase::Head, now)));
    }

    /// The header fields are complete.
    pub fn requested(&self, now: Instant) {
        self.update(|_| Some((Phase::Answer, now)));
    }

    /// The answer is made.
    pub fn answered(&self, now: Instant) {
        self.update(|_| Some((Phase::Idle, now)));
    }

    /// The peer took bytes of an answer that is already made: it reads, so it may go on.
    pub fn sent(&self, now: Instant) {
        self.update(|phase| (phase == Phase::Idle).then_some((Phase::Idle, now)));
    }

    /// The connection ends after its answer although the peer may still be sending.
    pub fn leaves_unread(&self) {
        self.unread.store(true, Ordering::Relaxed);
    }

    /// Whether what the peer is still sending goes unread.
    pub fn is_left_unread(&self) -> bool {
        self.unread.load(Ordering::Relaxed)
    }

    /// Whether the answer that is under way is worth nothing once its reader has left.
    pub fn becomes_endless(&self, is_endless: bool) {
        self.endless.store(is_endless, Ordering::Relaxed);
    }

    /// Whether to look for the end of the reader's side.
    pub fn is_endless(&self) -> bool {
        self.endless.load(Ordering::Relaxed)
    }

    /// Nothing but the end of the connection tells where the answer ends that is about to go out.
    pub fn ends_by_close(&self) {
        self.ends_by_close.store(true, Ordering::Relaxed);
    }

    /// Whether that was said since the last call.
    pub fn take_end_by_close(&self) -> bool {
        self.ends_by_close.swap(false, Ordering::Relaxed)
    }

    /// When the connection is to be given up if nothing changes.
    pub fn deadline(&self, limits: &HttpLimits) -> Instant {
        let (phase, since) = *self.phase();
        since
            + match phase {
                Phase::Idle => limits.idle_timeout,
                Phase::Head => limits.head_timeout,
                Phase::Answer => limits.request_timeout,
            }
    }

    /// Ends once the deadline has passed. To be polled after whatever may change the phase: a deadline that has come nearer,
    /// as that of a head does behind an idle time, is seen then; one that has moved away is seen when the time has passed.
    pub async fn expired(&self, limits: &HttpLimits) {
        loop {
            self.until_deadline(limits).await;
            // Timers may go off first, but sockets are looked at before a task that yields has its next turn.
            tokio::task::yield_now().await;
            if self.is_over(limits, Instant::now()) {
                return;
            }
        }
    }

    /// Whether the deadline has passed. After a standstill it is put off instead, and those by other limits with it.
    fn is_over(&self, limits: &HttpLimits, now: Instant) -> bool {
        let Some(late) = now.checked_duration_since(self.deadline(limits)) else { return false };
        if late <= STOOD_STILL || self.is_excused.swap(true, Ordering::Relaxed) {
            return true;
        }
        self.phase().1 += late + AFTER_STANDSTILL;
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

    fn phase(&self) -> MutexGuard<'_, (Phase, Instant)> {
        self.phase.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn update(&self, next: impl FnOnce(Phase) -> Option<(Phase, Instant)>) {
        let mut state = self.phase();
        if let Some(changed) = next(state.0) {
            *state = changed;
            self.is_excused.store(false, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standstill_puts_all_deadlines_off_once_in_a_phase() {
        let (limits, start) = (HttpLimits::default(), Instant::now());
        let sooner = HttpLimits { request_timeout: Duration::from_secs(43), ..limits };
        let after = |seconds| start + Duration::from_secs(seconds);
        let activity = Activity::new(true, start);
        assert_eq!(
            [9, 11, 12, 16, 30].map(|at| activity.is_over(&limits, after(at))),
            [false, true, false, false, true]
        );
        activity.requested(start);
        assert!(!activity.is_over(&sooner, after(45)));
        assert_eq!([sooner, limits].map(|limits| activity.deadline(&limits)), [after(50), after(52)]);
    }

    #[test]
    fn each_phase_has_its_own_timeout_and_bytes_do_not_extend_a_head() {
        let limits = HttpLimits::default();
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let activity = Activity::new(false, start);
        assert_eq!(activity.deadline(&limits), after(60));
        activity.received(after(3));
        activity.received(after(9));
        assert_eq!(activity.deadline(&limits), after(13));
        activity.requested(after(10));
        activity.received(after(11));
        assert_eq!(activity.deadline(&limits), after(55));
        activity.sent(after(12));
        assert_eq!(activity.deadline(&limits), after(55));
        activity.answered(after(12));
        assert_eq!(activity.deadline(&limits), after(72));
        activity.sent(after(20));
        assert_eq!(activity.deadline(&limits), after(80));
        activity.becomes_endless(true);
        activity.received(after(21));
        activity.sent(after(30));
        assert_eq!(activity.deadline(&limits), after(90));
        assert_eq!(Activity::new(true, start).deadline(&limits), after(10));
    }
}
