//! Deleting batches that are safe elsewhere, a few at a time.
//!
//! A step is a transaction of its own that deletes whole batches from the front of a stream, so that a crash leaves a
//! shorter log and never a hole. The pages it frees are used again by later commits; the file does not shrink.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use rusqlite::{Connection, params};

use super::holes;

/// How long what can be done later is put off for those who publish. Who publishes as much for longer is slowed down by it
/// now and then, or it would never be done.
pub const BURST: Duration = Duration::from_secs(10);

/// By so many bytes that are overdue the writer pauses as long as it works.
const PAUSE_BYTES: i64 = 256 << 20;

/// The longest that it pauses between two transactions.
const LONGEST_PAUSE: Duration = Duration::from_millis(100);

/// How long the writer leaves the core to those who take rows out of the journal, after work that took `took`, while
/// `overdue_bytes` more than may be are in it.
pub(super) fn pause(took: Duration, overdue_bytes: i64) -> Duration {
    took.mul_f64(overdue_bytes.max(0) as f64 / PAUSE_BYTES as f64).min(LONGEST_PAUSE)
}

/// Quiet time after which evictions go on without a pause: between two transactions of busy publishers there is less.
const LULL: Duration = Duration::from_millis(1);

/// While frames keep coming, a step of an eviction is made no more often than this, and after a [`BURST`] than that.
const EVICT_EVERY: Duration = Duration::from_millis(20);
const EVICT_LATE_EVERY: Duration = Duration::from_millis(4);

/// How much one step deletes, so that a commit behind it waits for milliseconds at most.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Budget {
    pub batches: u32,
    pub bytes: u64,
}

/// A step of the running writer: about a millisecond.
pub(super) const STEP: Budget = Budget { batches: 512, bytes: 1 << 20 };

/// A step while nobody waits for a commit, and the largest of the running writer.
pub(super) const OFFLINE_STEP: Budget = Budget { batches: 16_384, bytes: 32 << 20 };

/// What a step did.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Step {
    pub batches: u64,
    pub bytes: u64,
    /// The offset before which the journal has no row now, if the step tells.
    pub cut: Option<i64>,
    /// Whether batches below the offset may be left.
    pub more: bool,
}

/// What is to be deleted when there is time for it.
#[derive(Default)]
pub(super) struct Evictions {
    /// Number of the stream and offset, the next one to be worked on first.
    wanted: VecDeque<(u32, i64)>,
    /// Since when there has always been something.
    since: Option<Instant>,
    last_step: Option<Instant>,
    /// What was committed and has not been made up for by steps.
    added: Budget,
}

impl Evictions {
    pub(super) fn ask(&mut self, stream: u32, below: i64) {
        self.since.get_or_insert_with(Instant::now);
        match self.wanted.iter_mut().find(|(wanted, _)| *wanted == stream) {
            Some((_, asked)) => *asked = below.max(*asked),
            None => self.wanted.push_back((stream, below)),
        }
    }

    /// What to work on; it has to be asked for again if it takes more than a step.
    pub(super) fn next(&mut self) -> Option<(u32, i64)> {
        self.wanted.pop_front()
    }

    /// So many batches with so many bytes were committed.
    pub(super) fn committed(&mut self, batches: usize, bytes: u64) {
        self.added.batches = self.added.batches.saturating_add(batches as u32);
        self.added.bytes += bytes;
    }

    /// What steps have to make up for: nothing during a burst.
    fn owed(&self) -> Budget {
        if self.is_late() { self.added } else { Budget::default() }
    }

    /// What the next step may delete. Those that are late delete twice as much as comes, however large the transactions are.
    pub(super) fn budget(&self) -> Budget {
        let Budget { batches, bytes } = self.owed();
        Budget {
            batches: batches.saturating_mul(2).clamp(STEP.batches, OFFLINE_STEP.batches),
            bytes: (2 * bytes).clamp(STEP.bytes, OFFLINE_STEP.bytes),
        }
    }

    /// A step is over. What it has left of its budget, on a stream with little to delete, is for the next ones.
    pub(super) fn stepped(&mut self, step: Step) {
        let Budget { batches, bytes } = self.owed();
        self.added = Budget {
            batches: batches.saturating_sub(step.batches as u32 / 2),
            bytes: bytes.saturating_sub(step.bytes / 2),
        };
        self.last_step = Some(Instant::now());
        if self.wanted.is_empty() {
            self.since = None;
        }
    }

    fn is_late(&self) -> bool {
        self.since.is_some_and(|since| since.elapsed() >= BURST)
    }

    /// Quiet time after which a step is made; `None` if there is nothing to delete.
    pub(super) fn lull(&self) -> Option<Duration> {
        let lull = if self.is_late() { Duration::ZERO } else { LULL };
        (!self.wanted.is_empty()).then_some(lull)
    }

    /// Whether a step is made although frames keep coming.
    pub(super) fn is_due(&self) -> bool {
        let every = if self.is_late() { EVICT_LATE_EVERY } else { EVICT_EVERY };
        !self.wanted.is_empty() && self.last_step.is_none_or(|last| last.elapsed() >= every)
    }
}

/// The end of a stream, which has to be written down when its last batch goes.
#[derive(Debug, Clone, Copy)]
pub(super) struct End {
    pub offset: i64,
    /// The stamp of the last row there ever was.
    pub last_ts_us: Option<i64>,
}

/// Deletes batches of `stream` that have no row from `below` on, within a transaction that the caller began and commits.
pub(super) fn step(
    connection: &Connection,
    stream: u32,
    below: i64,
    end: End,
    budget: Budget,
) -> rusqlite::Result<Step> {
    // No file ends behind rows that were erased, and their batch would wait for a later row that may never come.
    let below = holes::first_outside(connection, stream, below, end.offset)?;
    let mut step = Step::default();
    let mut cut = None;
    {
        let sql = format!(
            "SELECT first_offset + count, octet_length(body) FROM batches_{stream}
             WHERE first_offset < ?1 ORDER BY first_offset"
        );
        let mut statement = connection.prepare_cached(&sql)?;
        let mut rows = statement.query([below])?;
        step.cut = Some(below);
        while let Some(row) = rows.next()? {
            let batch_end: i64 = row.get(0)?;
            if batch_end > below || step.batches >= u64::from(budget.batches) || step.bytes >= budget.bytes {
                (step.cut, step.more) = (cut, batch_end <= below);
                break;
            }
            step.batches += 1;
            step.bytes += row.get::<_, i64>(1)?.max(0) as u64;
            cut = Some(batch_end);
        }
    }
    let Some(cut) = cut else { return Ok(step) };
    if !step.more && cut >= end.offset {
        // Nothing that is left tells where the stream ends.
        connection
            .prepare_cached("UPDATE streams SET end_offset = max(end_offset, ?2), last_ts_us = ?3 WHERE id = ?1")?
            .execute(params![stream, end.offset, end.last_ts_us])?;
    }
    connection.prepare_cached(&format!("DELETE FROM batches_{stream} WHERE first_offset < ?1"))?.execute([cut])?;
    Ok(step)
}

/// The offset of the first row that the journal still has of a stream, if it has any.
pub(super) fn first_kept(connection: &Connection, stream: u32) -> rusqlite::Result<Option<i64>> {
    connection.query_row(&format!("SELECT min(first_offset) FROM batches_{stream}"), [], |row| row.get(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_writer_pauses_the_longer_the_more_is_overdue() {
        let took = Duration::from_millis(2);
        assert_eq!(pause(took, 0), Duration::ZERO);
        assert_eq!(pause(took, -1 << 40), Duration::ZERO);
        assert_eq!(pause(took, PAUSE_BYTES), took);
        assert_eq!(pause(took, 4 * PAUSE_BYTES), 4 * took);
        assert_eq!(pause(took, i64::MAX), LONGEST_PAUSE);
    }

    #[test]
    fn steps_that_are_late_outrun_large_transactions() {
        let mut evictions = Evictions::default();
        evictions.ask(1, 10);
        evictions.committed(1_000, 8 << 20);
        assert_eq!(evictions.budget(), STEP, "a burst is not held up");
        evictions.since = Instant::now().checked_sub(BURST);
        assert_eq!(evictions.budget(), Budget { batches: 2_000, bytes: 16 << 20 });
        evictions.stepped(Step { batches: 2, bytes: 2 << 20, ..Step::default() });
        assert_eq!(evictions.budget(), Budget { batches: 1_998, bytes: 14 << 20 }, "a quiet stream has had that one");
        evictions.committed(1 << 20, 1 << 30);
        assert_eq!(evictions.budget(), OFFLINE_STEP);
        evictions.since = Some(Instant::now());
        evictions.stepped(Step::default());
        evictions.since = Instant::now().checked_sub(BURST);
        assert_eq!(evictions.budget(), STEP);
    }

    #[test]
    fn what_is_to_be_deleted_waits_for_publishers_only_so_long() {
        let mut evictions = Evictions::default();
        assert!(evictions.lull().is_none() && !evictions.is_due());
        evictions.ask(1, 10);
        evictions.ask(2, 5);
        evictions.ask(1, 20);
        assert!(evictions.is_due());
        assert_eq!(evictions.next(), Some((1, 20)));
        evictions.stepped(Step::default());
        assert!(!evictions.is_due(), "the next step is not made at once");
        assert_eq!(evictions.lull(), Some(LULL));
        let ago = |time| Instant::now().checked_sub(time);
        (evictions.since, evictions.last_step) = (ago(BURST), ago(EVICT_LATE_EVERY));
        assert!(evictions.is_due());
        assert_eq!(evictions.lull(), Some(Duration::ZERO));
        assert_eq!(evictions.next(), Some((2, 5)));
        evictions.stepped(Step::default());
        assert!(evictions.lull().is_none() && !evictions.is_due());
        evictions.ask(1, 30);
        assert_eq!(evictions.lull(), Some(LULL), "nothing was left");
    }
}
