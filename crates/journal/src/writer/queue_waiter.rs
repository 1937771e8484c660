//! The writer's wait strategy: yield briefly, then sleep.
//!
//! The next job often arrives within microseconds from a shard on the same core. A few `sched_yield` calls then avoid a
//! sleep and a wake-up, which gains closed-loop publishers 3 to 7 %. But a busy foreign process keeps the core until
//! the next tick, and the kernel charges each yield to the writer, which costs those publishers up to half their
//! throughput. So the writer stops yielding when another process competes for its core. The channel's own `recv` cannot
//! be used, because it always yields.
//!
//! Under such contention about one wake-up in eighteen is also delayed until the next tick. So a writer with a
//! dedicated core raises its priority during the backoff. On a core shared with a shard, that would cost 4 %.

use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Select};
use streamcast_sys::{PriorityBoost, ShardWriterYieldFlags};

/// Maximum number of `sched_yield` calls before the idle writer sleeps; 5 to 20 µs in total on an idle core.
const MAX_YIELDS: usize = 16;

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
    priority_boost: Option<PriorityBoost>,
}

impl YieldingQueueReceiver {
    pub(crate) fn new(has_own_core: bool) -> Self {
        Self { has_own_core, ..Self::default() }
    }

    /// Like [`Receiver::recv_deadline`], but calls `sched_yield` a few times before sleeping. A slow yield during which
    /// a shard ran on the same `core` does not count as competition from another process.
    pub(crate) fn receive<T>(
        &mut self,
        queue: &Receiver<T>,
        deadline: Instant,
        core: &ShardWriterYieldFlags,
    ) -> Result<T, RecvTimeoutError> {
        let mut now = Instant::now();
        for _ in 0..MAX_YIELDS {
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
        if let Ok(next) = queue.try_recv() {
            return Ok(next);
        }
        let mut select = Select::new();
        select.recv(queue);
        let ready = select.select_deadline(deadline).map_err(|_| RecvTimeoutError::Timeout)?;
        Ok(ready.recv(queue)?)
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
            std::thread::spawn(move || {
                std::thread::sleep(SLOW_YIELD_DECAY);
                sender.send(2)
            });
            assert_eq!(receive(12 * YIELD_BACKOFF), Ok(2));
            assert_eq!(receive(12 * YIELD_BACKOFF), Err(RecvTimeoutError::Disconnected));
        }
    }
}
