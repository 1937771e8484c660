//! The writer's wait strategy: yield briefly, then sleep. With `busy_poll` it spins instead.
//!
//! The next job often arrives within microseconds from a shard on the same core. A few `sched_yield` calls then avoid a
//! sleep and a wake-up, which gains closed-loop publishers 3 to 7 %. But a busy foreign process keeps the core until
//! the next tick, and the kernel charges each yield to the writer, which costs those publishers up to half their
//! throughput. So the writer stops yielding when another process competes for its core. The channel's own `recv` cannot
//! be used, because it always yields. After a long wait the writer does not yield either, since jobs are then too far
//! apart for it to help.
//!
//! Under such contention about one wake-up in eighteen is also delayed until the next tick. So a writer with a
//! dedicated core raises its priority during the backoff. On a core shared with a shard, that would cost 4 %.

use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, TryRecvError};
use streamcast_sys::{PriorityBoost, ShardWriterYieldFlags};

/// Maximum number of `sched_yield` calls before the idle writer sleeps; 5 to 20 µs in total on an idle core.
const MAX_YIELDS: usize = 16;

/// A sleep shorter than this suggests closed-loop publishers, whose next job yielding may catch. It is about ten times
/// the duration of all yields, to allow for the latency of a wake-up.
const SHORT_WAIT: Duration = Duration::from_micros(200);

/// A yield that takes at least this long lost the core to another process.
const SLOW_YIELD: Duration = Duration::from_millis(1);

/// The writer counts slow `sched_yield` calls in a leaky bucket to detect a process competing for its core; one call
/// leaks out per this interval. Normal operation causes up to five slow calls per second, a competing busy process over
/// forty.
const SLOW_YIELD_DECAY: Duration = Duration::from_millis(50);

/// Capacity of the leaky bucket that counts slow `sched_yield` calls. Exceeding it indicates that another process
/// competes for the writer's core.
const MAX_SLOW_YIELDS: u32 = 5;

/// Time for which the writer stops calling `sched_yield` after detecting a competing process on its core. Detecting it
/// again takes 0.2 s.
const YIELD_BACKOFF: Duration = Duration::from_secs(5);

/// Waits on the writer's queue, yielding before it sleeps unless another process competes for the core.
#[derive(Debug, Default)]
pub(crate) struct YieldingQueueReceiver {
    /// Time at which the leaky bucket that counts slow `sched_yield` calls will be empty.
    decayed_at: Option<Instant>,
    backoff_until: Option<Instant>,
    has_own_core: bool,
    busy_poll: bool,
    /// Whether the previous wait ended in a sleep, and took at least [`SHORT_WAIT`].
    was_wait_long: bool,
    priority_boost: Option<PriorityBoost>,
}

impl YieldingQueueReceiver {
    pub(crate) fn new(has_own_core: bool) -> Self {
        Self { has_own_core, ..Self::default() }
    }

    pub(crate) fn with_busy_poll(self, busy_poll: bool) -> Self {
        Self { busy_poll, ..self }
    }

    /// Waits without a deadline. Returns `None` once all senders are gone.
    pub(crate) fn receive_when_idle<T>(&self, queue: &Receiver<T>) -> Option<T> {
        if self.busy_poll { spin(queue, None).ok() } else { queue.recv().ok() }
    }

    /// Like [`Receiver::recv_deadline`], but calls `sched_yield` a few times before sleeping. A slow yield during which
    /// a shard ran on the same `core` does not count as competition from another process.
    ///
    /// Senders must call [`ShardWriterYieldFlags::wake_writer`] after a send and after the disconnect.
    pub(crate) fn receive<T>(
        &mut self,
        queue: &Receiver<T>,
        deadline: Instant,
        core: &ShardWriterYieldFlags,
    ) -> Result<T, RecvTimeoutError> {
        if self.busy_poll {
            return spin(queue, Some(deadline));
        }
        let started = Instant::now();
        let mut now = started;
        for _ in 0..self.max_yields() {
            if !queue.is_empty() || now >= deadline || !self.may_yield(now) {
                break;
            }
            let (began, batches) = (now, core.batches());
            std::thread::yield_now();
            now = Instant::now();
            if core.batches() == batches {
                self.record_yield(began, now);
            }
        }
        if self.may_yield(now) {
            self.priority_boost = None;
        } else if self.has_own_core {
            self.priority_boost.get_or_insert_with(PriorityBoost::acquire);
        }
        self.was_wait_long = false;
        loop {
            if let Some(result) = poll(queue) {
                return result;
            }
            if now >= deadline {
                return Err(RecvTimeoutError::Timeout);
            }
            if let Some(result) = core.park_writer(deadline - now, || poll(queue)) {
                return result;
            }
            now = Instant::now();
            self.was_wait_long = now >= started + SHORT_WAIT;
        }
    }

    /// On a dedicated core, one yield always remains in order to detect a competing process.
    fn max_yields(&self) -> usize {
        if self.was_wait_long { usize::from(self.has_own_core) } else { MAX_YIELDS }
    }

    fn may_yield(&self, now: Instant) -> bool {
        self.backoff_until.is_none_or(|until| until <= now)
    }

    fn record_yield(&mut self, began: Instant, ended: Instant) {
        if ended < began + SLOW_YIELD {
            return;
        }
        let decayed_at = self.decayed_at.map_or(ended, |at| at.max(ended)) + SLOW_YIELD_DECAY;
        self.decayed_at = Some(decayed_at);
        if decayed_at > ended + MAX_SLOW_YIELDS * SLOW_YIELD_DECAY {
            self.backoff_until = Some(ended + YIELD_BACKOFF);
        }
    }
}

/// Polls `queue` without sleeping or yielding.
fn spin<T>(queue: &Receiver<T>, deadline: Option<Instant>) -> Result<T, RecvTimeoutError> {
    loop {
        if let Some(result) = poll(queue) {
            return result;
        }
        if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Err(RecvTimeoutError::Timeout);
        }
        std::hint::spin_loop();
    }
}

/// Returns the next message or the disconnect, or `None` if the queue is empty.
fn poll<T>(queue: &Receiver<T>) -> Option<Result<T, RecvTimeoutError>> {
    match queue.try_recv() {
        Ok(next) => Some(Ok(next)),
        Err(TryRecvError::Disconnected) => Some(Err(RecvTimeoutError::Disconnected)),
        Err(TryRecvError::Empty) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates one yield per millisecond for a minute, slow where `is_slow` holds. Returns the number of milliseconds
    /// in which yielding was allowed.
    fn yielding_ms(is_slow: impl Fn(u64) -> bool) -> usize {
        let (mut waiter, epoch) = (YieldingQueueReceiver::default(), Instant::now());
        let yields = |ms: &u64| {
            let now = epoch + Duration::from_millis(*ms);
            let yields = waiter.may_yield(now);
            if yields {
                waiter.record_yield(now, now + if is_slow(*ms) { SLOW_YIELD } else { SLOW_YIELD / 2 });
            }
            yields
        };
        (0..60_000).filter(yields).count()
    }

    #[test]
    fn sustained_contention_disables_yielding_but_host_pauses_do_not() {
        assert_eq!(yielding_ms(|ms| ms % 100 == 0), 60_000);
        assert_eq!(yielding_ms(|ms| ms % 500 < 4), 60_000);
        assert!(yielding_ms(|ms| ms % 25 == 0) < 3_000);
        assert!((54_000..56_000).contains(&yielding_ms(|ms| ms % 25 == 0 && ms < 1_000)));
    }

    #[test]
    fn dedicated_writer_is_boosted_during_backoff() {
        let (_sender, queue) = crossbeam_channel::unbounded::<()>();
        for has_own_core in [false, true] {
            let mut waiter = YieldingQueueReceiver::new(has_own_core);
            for (backoff, is_boosted) in [(100 * YIELD_BACKOFF, has_own_core), (Duration::ZERO, false)] {
                waiter.backoff_until = Some(Instant::now() + backoff);
                assert!(waiter.receive(&queue, Instant::now(), &ShardWriterYieldFlags::default()).is_err());
                assert_eq!(waiter.priority_boost.is_some(), is_boosted);
            }
        }
    }

    #[test]
    fn yields_are_skipped_after_a_long_sleep_until_a_job_is_waiting() {
        let (sender, queue) = crossbeam_channel::unbounded();
        for (has_own_core, yields) in [(false, 0), (true, 1)] {
            let (mut waiter, core) = (YieldingQueueReceiver::new(has_own_core), ShardWriterYieldFlags::default());
            // On a loaded machine, the yields can use up the whole wait.
            let has_slept = |_| {
                assert!(waiter.receive(&queue, Instant::now() + SLOW_YIELD_DECAY, &core).is_err());
                waiter.max_yields() == yields
            };
            assert!((0..200).any(has_slept));
            sender.send(()).expect("send");
            assert_eq!(waiter.receive(&queue, Instant::now(), &core), Ok(()));
            assert_eq!(waiter.max_yields(), MAX_YIELDS);
        }
    }

    #[test]
    fn wait_ends_on_job_deadline_or_disconnect() {
        for backoff_until in [None, Some(Instant::now() + 100 * YIELD_BACKOFF)] {
            let (mut waiter, core) = (
                YieldingQueueReceiver { backoff_until, ..YieldingQueueReceiver::default() },
                ShardWriterYieldFlags::default(),
            );
            let (sender, queue) = crossbeam_channel::unbounded();
            let mut receive = |timeout| waiter.receive(&queue, Instant::now() + timeout, &core);
            assert_eq!(receive(SLOW_YIELD), Err(RecvTimeoutError::Timeout));
            sender.send(1).expect("send");
            assert_eq!(receive(Duration::ZERO), Ok(1));
            let (began, core) = (Instant::now(), &core);
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    std::thread::sleep(SLOW_YIELD_DECAY);
                    sender.send(2).expect("send");
                    core.wake_writer();
                });
                assert_eq!(receive(24 * YIELD_BACKOFF), Ok(2));
            });
            assert!(began.elapsed() < 24 * YIELD_BACKOFF, "the writer was not woken");
            drop(sender);
            assert_eq!(receive(12 * YIELD_BACKOFF), Err(RecvTimeoutError::Disconnected));
        }
    }
}
