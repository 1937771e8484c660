//! Changes of streams stand back behind rows: where rows are committed all the time, each change is followed by a rest.
//! A change takes the writer and the disk several times, and rows that come meanwhile wait. So one is made at a time, unless
//! it takes so long that it must be waiting itself.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use streamcast_sys::telemetry::Telemetry;

/// How many times as long as the change the rest is: changes get a quarter of the time, however many want to be made.
const RESTS: u32 = 3;

/// The longest rest. A change may have waited for peers, and that is nothing to rest from.
const LONGEST_REST: Duration = Duration::from_millis(200);

/// How long the next change waits for the end of the one before. What takes longer waits for a bucket or for somebody's work on
/// files, and others need not.
const LONGEST_TURN: Duration = Duration::from_millis(200);

/// Transactions a second from which on rows count as committed all the time.
const BUSY_COMMITS_PER_S: f64 = 100.0;

/// When the next change may begin.
pub(super) struct Restraint {
    telemetry: Arc<Telemetry>,
    turns: Mutex<Turns>,
    over: Condvar,
}

struct Turns {
    rests_until: Instant,
    /// When the latest change began that is not over.
    under_way: Option<Instant>,
}

/// A change that is being made; it ends when this is dropped.
pub(super) struct Change<'a> {
    restraint: &'a Restraint,
    began: Instant,
    commits: u64,
}

impl Restraint {
    pub(super) fn new(telemetry: Arc<Telemetry>) -> Self {
        let turns = Mutex::new(Turns { rests_until: Instant::now(), under_way: None });
        Self { telemetry, turns, over: Condvar::new() }
    }

    /// Waits until the change before and the rest from it are over. A change that comes alone waits for nothing.
    pub(super) fn begin(&self) -> Change<'_> {
        let mut turns = self.turns.lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            let now = Instant::now();
            let free = turns.under_way.map_or(now, |began| began + LONGEST_TURN).max(turns.rests_until);
            if free <= now {
                turns.under_way = Some(now);
                return Change { restraint: self, began: now, commits: self.commits() };
            }
            turns = self.over.wait_timeout(turns, free - now).unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    fn commits(&self) -> u64 {
        self.telemetry.writer.commits_total.load(Relaxed)
    }
}

impl Drop for Change<'_> {
    fn drop(&mut self) {
        let commits = self.restraint.commits().saturating_sub(self.commits);
        let mut turns = self.restraint.turns.lock().unwrap_or_else(PoisonError::into_inner);
        turns.rests_until = turns.rests_until.max(Instant::now() + rest(self.began.elapsed(), commits));
        turns.under_way = turns.under_way.filter(|began| *began != self.began);
        self.restraint.over.notify_all();
    }
}

/// The rest from a change that took so long, during which rows were committed so many times.
fn rest(took: Duration, commits: u64) -> Duration {
    let is_busy = commits as f64 >= BUSY_COMMITS_PER_S * took.as_secs_f64() && commits > 1;
    if is_busy { (took * RESTS).min(LONGEST_REST) } else { Duration::ZERO }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_where_rows_are_committed_all_the_time_is_there_a_rest() {
        for (took_ms, commits, rest_ms) in [(10, 0, 0), (10, 1, 0), (10, 2, 30), (10, 9, 30), (50, 4, 0), (50, 5, 150)]
        {
            assert_eq!(
                rest(Duration::from_millis(took_ms), commits),
                Duration::from_millis(rest_ms),
                "{took_ms} {commits}"
            );
        }
        assert_eq!(rest(Duration::from_secs(10), 10_000), LONGEST_REST);
    }

    #[test]
    fn the_next_change_waits_for_the_end_of_the_rest() {
        let telemetry = Arc::new(Telemetry::new(1));
        let restraint = Restraint::new(Arc::clone(&telemetry));
        let change = restraint.begin();
        std::thread::sleep(Duration::from_millis(10));
        telemetry.writer.commits_total.fetch_add(1_000_000, Relaxed);
        let began = change.began;
        drop(change);
        let next = restraint.begin();
        assert!(next.began - began >= Duration::from_millis(40), "the change, and three times as long");
        drop(next);
        let rests_until = restraint.turns.lock().unwrap().rests_until;
        assert!(rests_until <= Instant::now(), "nothing was committed during the second one");
    }

    #[test]
    fn a_change_that_hangs_does_not_keep_the_others() {
        let restraint = Restraint::new(Arc::new(Telemetry::new(1)));
        let hangs = restraint.begin();
        let next = restraint.begin();
        assert!(next.began - hangs.began >= LONGEST_TURN);
        drop(hangs);
        assert_eq!(restraint.turns.lock().unwrap().under_way, Some(next.began), "that one is waited for");
    }
}
