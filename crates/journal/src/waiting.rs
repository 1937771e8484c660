//! How the writer waits for its queue.
//!
//! The next job often comes within microseconds, from a shard that needs the same core. Yielding a few times saves the sleep and
//! the waking then, 3 to 7 % of what waiting publishers get through. But a stranger that is busy on the core keeps it until the
//! clock ticks, and the kernel counts every yield as time that the writer has had, so that the end of a sync no longer gets the core
//! either: such publishers lose up to a half. So the writer yields only while it gets the core back. The channel's own
//! `recv` always yields.
//!
//! Beside such a stranger the writer is also refused the core when it wakes, in one round of eighteen and until the next tick. So it
//! steps [`Ahead`] for the same time, unless a shard has that core, too: there it would cost 4 %.

use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Select};
use streamcast_sys::SharedCore;

use super::thread::Ahead;

/// Before the writer sleeps; 5 to 20 µs on a core that nobody else wants.
const YIELDS: usize = 16;

/// A yield that takes so long has lost the core.
const LOST: Duration = Duration::from_millis(1);

/// One loss is forgiven in so much time. Seals and pauses of the host cause up to five a second, a busy stranger over forty.
const FORGIVEN_AFTER: Duration = Duration::from_millis(50);

/// More losses than this, not forgiven yet, are a stranger's doing.
const MOST_LOSSES: u32 = 5;

/// How long the writer does without yields then. Finding out again takes 0.2 s.
const ABSTAIN: Duration = Duration::from_secs(5);

/// What has come of yields lately.
#[derive(Debug, Default)]
pub(super) struct Waiting {
    /// When the last loss will be forgiven.
    forgiven_at: Option<Instant>,
    abstains_until: Option<Instant>,
    has_own_core: bool,
    ahead: Option<Ahead>,
}

impl Waiting {
    pub(super) fn new(has_own_core: bool) -> Self {
        Self { has_own_core, ..Self::default() }
    }

    /// As [`Receiver::recv_deadline`]. `core` tells of a shard that sends on the same core, which is no stranger.
    pub(super) fn receive<T>(
        &mut self,
        queue: &Receiver<T>,
        deadline: Instant,
        core: &SharedCore,
    ) -> Result<T, RecvTimeoutError> {
        let mut now = Instant::now();
        for _ in 0..YIELDS {
            if !queue.is_empty() || now >= deadline || !self.yields(now) {
                break;
            }
            let (began, batches) = (now, core.batches());
            std::thread::yield_now();
            now = Instant::now();
            if core.batches() == batches {
                self.yielded(began, now);
            }
        }
        if self.yields(now) {
            self.ahead = None;
        } else if self.has_own_core {
            self.ahead.get_or_insert_with(Ahead::step);
        }
        if let Ok(next) = queue.try_recv() {
            return Ok(next);
        }
        let mut select = Select::new();
        select.recv(queue);
        let ready = select.select_deadline(deadline).map_err(|_| RecvTimeoutError::Timeout)?;
        Ok(ready.recv(queue)?)
    }

    fn yields(&self, now: Instant) -> bool {
        self.abstains_until.is_none_or(|until| until <= now)
    }

    fn yielded(&mut self, began: Instant, ended: Instant) {
        if ended < began + LOST {
            return;
        }
        let forgiven_at = self.forgiven_at.map_or(ended, |at| at.max(ended)) + FORGIVEN_AFTER;
        self.forgiven_at = Some(forgiven_at);
        if forgiven_at > ended + MOST_LOSSES * FORGIVEN_AFTER {
            self.abstains_until = Some(ended + ABSTAIN);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For how many milliseconds of a minute the writer may yield, once in each, if the yields that `is_lost` take long.
    fn yielding_ms(is_lost: impl Fn(u64) -> bool) -> usize {
        let (mut waiting, epoch) = (Waiting::default(), Instant::now());
        let yields = |ms: &u64| {
            let now = epoch + Duration::from_millis(*ms);
            let yields = waiting.yields(now);
            if yields {
                waiting.yielded(now, now + if is_lost(*ms) { LOST } else { LOST / 2 });
            }
            yields
        };
        (0..60_000).filter(yields).count()
    }

    #[test]
    fn a_stranger_ends_the_yields_while_it_is_there_and_pauses_of_the_host_do_not() {
        assert_eq!(yielding_ms(|ms| ms % 100 == 0), 60_000);
        assert_eq!(yielding_ms(|ms| ms % 500 < 4), 60_000);
        assert!(yielding_ms(|ms| ms % 25 == 0) < 3_000);
        assert!((54_000..56_000).contains(&yielding_ms(|ms| ms % 25 == 0 && ms < 1_000)));
    }

    #[test]
    fn a_writer_with_a_core_of_its_own_is_ahead_while_it_abstains() {
        let (_sender, queue) = crossbeam_channel::unbounded::<()>();
        for has_own_core in [false, true] {
            let mut waiting = Waiting::new(has_own_core);
            for (abstains_for, is_ahead) in [(100 * ABSTAIN, has_own_core), (Duration::ZERO, false)] {
                waiting.abstains_until = Some(Instant::now() + abstains_for);
                assert!(waiting.receive(&queue, Instant::now(), &SharedCore::default()).is_err());
                assert_eq!(waiting.ahead.is_some(), is_ahead);
            }
        }
    }

    #[test]
    fn a_job_the_deadline_and_the_last_sender_end_the_wait() {
        for abstains_until in [None, Some(Instant::now() + 100 * ABSTAIN)] {
            let (mut waiting, core) = (Waiting { abstains_until, ..Waiting::default() }, SharedCore::default());
            let (sender, queue) = crossbeam_channel::unbounded();
            let mut receive = |patience| waiting.receive(&queue, Instant::now() + patience, &core);
            assert_eq!(receive(LOST), Err(RecvTimeoutError::Timeout));
            sender.send(1).expect("taken");
            assert_eq!(receive(Duration::ZERO), Ok(1));
            std::thread::spawn(move || {
                std::thread::sleep(FORGIVEN_AFTER);
                sender.send(2)
            });
            assert_eq!(receive(12 * ABSTAIN), Ok(2));
            assert_eq!(receive(12 * ABSTAIN), Err(RecvTimeoutError::Disconnected));
        }
    }
}
