//! Eviction: incremental deletion of batches that have been sealed into Parquet files.
//!
//! Each step is a separate transaction that deletes whole batches from the front of a stream, so a crash never leaves a
//! gap. Later commits reuse the freed pages; the file does not shrink.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use rusqlite::{Connection, params};

use super::holes;

/// Time for which background work is deferred in favour of publishers during a write burst. If the load lasts longer,
/// the work runs anyway so that it is not starved.
pub const WRITE_BURST_GRACE: Duration = Duration::from_secs(10);

/// Scale of the write throttle: when the rows waiting to be sealed into Parquet files exceed their limit by this many
/// bytes, the writer sleeps for as long as it works.
const EQUAL_PAUSE_BACKLOG_BYTES: i64 = 256 << 20;

/// Longest throttling pause between two transactions.
const MAX_PAUSE: Duration = Duration::from_millis(100);

/// Time that the writer sleeps after `elapsed` of work so that sealing can catch up. Proportional to `backlog_bytes`,
/// the bytes in the journal above the limit.
pub(crate) fn throttle_pause(elapsed: Duration, backlog_bytes: i64) -> Duration {
    elapsed.mul_f64(backlog_bytes.max(0) as f64 / EQUAL_PAUSE_BACKLOG_BYTES as f64).min(MAX_PAUSE)
}

/// Idle time after which eviction steps run back to back. Gaps between the transactions of busy publishers are shorter.
const IDLE_DELAY: Duration = Duration::from_millis(1);

/// Minimum interval between eviction steps under write load, during the first [`WRITE_BURST_GRACE`].
const STEP_INTERVAL: Duration = Duration::from_millis(20);
const OVERDUE_STEP_INTERVAL: Duration = Duration::from_millis(4);

/// Maximum batches and bytes that one eviction transaction deletes from the journal. This bounds the delay of the next
/// commit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct EvictionTransactionLimits {
    pub batches: u32,
    pub bytes: u64,
}

/// Limit of one eviction transaction while the writer is running: about one millisecond of work.
pub(crate) const ONLINE_STEP: EvictionTransactionLimits = EvictionTransactionLimits { batches: 512, bytes: 1 << 20 };

/// Limit of one eviction transaction before the writer starts, and the upper limit when eviction has fallen behind.
pub(crate) const OFFLINE_STEP: EvictionTransactionLimits =
    EvictionTransactionLimits { batches: 16_384, bytes: 32 << 20 };

/// The batches and bytes deleted by one eviction step.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct EvictionProgress {
    pub batches: u64,
    pub bytes: u64,
    /// Offset below which the journal now has no rows of the stream, if known.
    pub evicted_below: Option<i64>,
    /// Whether batches that should be evicted may remain, so that another eviction transaction is needed.
    pub has_more: bool,
}

/// Queue of pending evictions, and the policy for when and how much the writer evicts.
#[derive(Default)]
pub(crate) struct EvictionScheduler {
    /// Queued eviction requests in processing order. Each is a stream id and the offset below which that stream's rows
    /// are to be deleted from the journal.
    pending: VecDeque<(u32, i64)>,
    /// Time since which evictions have been pending without interruption.
    pending_since: Option<Instant>,
    last_step: Option<Instant>,
    /// Number of batches and bytes recently committed to the journal. When eviction falls behind, its transactions grow
    /// in proportion, so that deletes keep pace with writes.
    debt: EvictionTransactionLimits,
}

impl EvictionScheduler {
    pub(crate) fn request(&mut self, stream: u32, below: i64) {
        self.pending_since.get_or_insert_with(Instant::now);
        match self.pending.iter_mut().find(|(pending, _)| *pending == stream) {
            Some((_, requested)) => *requested = below.max(*requested),
            None => self.pending.push_back((stream, below)),
        }
    }

    /// Takes the next pending eviction. The caller requests it again if one step does not finish it.
    pub(crate) fn next(&mut self) -> Option<(u32, i64)> {
        self.pending.pop_front()
    }

    /// Records the size of a commit, so that eviction transactions can be sized to keep pace with writes.
    pub(crate) fn record_commit(&mut self, batches: usize, bytes: u64) {
        self.debt.batches = self.debt.batches.saturating_add(batches as u32);
        self.debt.bytes += bytes;
    }

    /// Returns the committed batches and bytes that eviction must make up for with larger transactions. Zero unless
    /// eviction requests have been pending for too long.
    fn current_debt(&self) -> EvictionTransactionLimits {
        if self.is_overdue() { self.debt } else { EvictionTransactionLimits::default() }
    }

    /// Returns the size limits of the next eviction transaction. If eviction has fallen behind, they grow to twice the
    /// volume committed meanwhile, up to a cap, so that deletes outpace writes.
    pub(crate) fn budget(&self) -> EvictionTransactionLimits {
        let EvictionTransactionLimits { batches, bytes } = self.current_debt();
        EvictionTransactionLimits {
            batches: batches.saturating_mul(2).clamp(ONLINE_STEP.batches, OFFLINE_STEP.batches),
            bytes: (2 * bytes).clamp(ONLINE_STEP.bytes, OFFLINE_STEP.bytes),
        }
    }

    /// Records a finished eviction transaction, and reduces the backlog of committed batches and bytes that determines
    /// the size of the next one.
    pub(crate) fn record_step(&mut self, step: EvictionProgress) {
        let EvictionTransactionLimits { batches, bytes } = self.current_debt();
        self.debt = EvictionTransactionLimits {
            batches: batches.saturating_sub(step.batches as u32 / 2),
            bytes: bytes.saturating_sub(step.bytes / 2),
        };
        self.last_step = Some(Instant::now());
        if self.pending.is_empty() {
            self.pending_since = None;
        }
    }

    fn is_overdue(&self) -> bool {
        self.pending_since.is_some_and(|pending_since| pending_since.elapsed() >= WRITE_BURST_GRACE)
    }

    /// Idle time after which the writer runs an eviction step; `None` if nothing is pending.
    pub(crate) fn idle_delay(&self) -> Option<Duration> {
        let idle_delay = if self.is_overdue() { Duration::ZERO } else { IDLE_DELAY };
        (!self.pending.is_empty()).then_some(idle_delay)
    }

    /// Whether an eviction step is due even though the writer is busy.
    pub(crate) fn is_due(&self) -> bool {
        let interval = if self.is_overdue() { OVERDUE_STEP_INTERVAL } else { STEP_INTERVAL };
        !self.pending.is_empty() && self.last_step.is_none_or(|last| last.elapsed() >= interval)
    }
}

/// A stream's end offset and last timestamp, which must be persisted when its last batch is evicted.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StreamEndPosition {
    pub offset: i64,
    /// Timestamp of the stream's last row, in microseconds.
    pub last_ts_us: Option<i64>,
}

/// Deletes batches of `stream` that lie entirely below `below`, up to `budget`. Runs inside the caller's transaction.
pub(crate) fn step(
    connection: &Connection,
    stream: u32,
    below: i64,
    end: StreamEndPosition,
    budget: EvictionTransactionLimits,
) -> rusqlite::Result<EvictionProgress> {
    // Also evict erased offsets that directly follow `below`. They are never sealed into a Parquet file, so their batch
    // would otherwise stay in the journal until a later row is sealed, which may never happen.
    let below = holes::first_outside(connection, stream, below, end.offset)?;
    let mut step = EvictionProgress::default();
    let mut evicted_below = None;
    {
        let sql = format!(
            "SELECT first_offset + count, octet_length(body) FROM batches_{stream}
             WHERE first_offset < ?1 ORDER BY first_offset"
        );
        let mut statement = connection.prepare_cached(&sql)?;
        let mut rows = statement.query([below])?;
        step.evicted_below = Some(below);
        while let Some(row) = rows.next()? {
            let batch_end: i64 = row.get(0)?;
            if batch_end > below || step.batches >= u64::from(budget.batches) || step.bytes >= budget.bytes {
                (step.evicted_below, step.has_more) = (evicted_below, batch_end <= below);
                break;
            }
            step.batches += 1;
            step.bytes += row.get::<_, i64>(1)?.max(0) as u64;
            evicted_below = Some(batch_end);
        }
    }
    let Some(evicted_below) = evicted_below else { return Ok(step) };
    if !step.has_more && evicted_below >= end.offset {
        // Once a stream's last batch is deleted, its end offset can no longer be derived from batches, so store it in
        // the `streams` table.
        connection
            .prepare_cached("UPDATE streams SET end_offset = max(end_offset, ?2), last_ts_us = ?3 WHERE id = ?1")?
            .execute(params![stream, end.offset, end.last_ts_us])?;
    }
    connection
        .prepare_cached(&format!("DELETE FROM batches_{stream} WHERE first_offset < ?1"))?
        .execute([evicted_below])?;
    Ok(step)
}

/// Offset of the stream's oldest row in the journal, if it has any.
pub(crate) fn first_stored_offset(connection: &Connection, stream: u32) -> rusqlite::Result<Option<i64>> {
    connection.query_row(&format!("SELECT min(first_offset) FROM batches_{stream}"), [], |row| row.get(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_grows_with_the_seal_backlog() {
        let elapsed = Duration::from_millis(2);
        assert_eq!(throttle_pause(elapsed, 0), Duration::ZERO);
        assert_eq!(throttle_pause(elapsed, -1 << 40), Duration::ZERO);
        assert_eq!(throttle_pause(elapsed, EQUAL_PAUSE_BACKLOG_BYTES), elapsed);
        assert_eq!(throttle_pause(elapsed, 4 * EQUAL_PAUSE_BACKLOG_BYTES), 4 * elapsed);
        assert_eq!(throttle_pause(elapsed, i64::MAX), MAX_PAUSE);
    }

    #[test]
    fn overdue_steps_outpace_large_transactions() {
        let mut evictions = EvictionScheduler::default();
        evictions.request(1, 10);
        evictions.record_commit(1_000, 8 << 20);
        assert_eq!(evictions.budget(), ONLINE_STEP, "no debt accrues during a burst");
        evictions.pending_since = Instant::now().checked_sub(WRITE_BURST_GRACE);
        assert_eq!(evictions.budget(), EvictionTransactionLimits { batches: 2_000, bytes: 16 << 20 });
        evictions.record_step(EvictionProgress { batches: 2, bytes: 2 << 20, ..EvictionProgress::default() });
        assert_eq!(
            evictions.budget(),
            EvictionTransactionLimits { batches: 1_998, bytes: 14 << 20 },
            "a small step leaves most of the debt"
        );
        evictions.record_commit(1 << 20, 1 << 30);
        assert_eq!(evictions.budget(), OFFLINE_STEP);
        evictions.pending_since = Some(Instant::now());
        evictions.record_step(EvictionProgress::default());
        evictions.pending_since = Instant::now().checked_sub(WRITE_BURST_GRACE);
        assert_eq!(evictions.budget(), ONLINE_STEP);
    }

    #[test]
    fn eviction_is_deferred_only_for_the_burst_grace() {
        let mut evictions = EvictionScheduler::default();
        assert!(evictions.idle_delay().is_none() && !evictions.is_due());
        evictions.request(1, 10);
        evictions.request(2, 5);
        evictions.request(1, 20);
        assert!(evictions.is_due());
        assert_eq!(evictions.next(), Some((1, 20)));
        evictions.record_step(EvictionProgress::default());
        assert!(!evictions.is_due(), "steps are rate-limited");
        assert_eq!(evictions.idle_delay(), Some(IDLE_DELAY));
        let ago = |time| Instant::now().checked_sub(time);
        (evictions.pending_since, evictions.last_step) = (ago(WRITE_BURST_GRACE), ago(OVERDUE_STEP_INTERVAL));
        assert!(evictions.is_due());
        assert_eq!(evictions.idle_delay(), Some(Duration::ZERO));
        assert_eq!(evictions.next(), Some((2, 5)));
        evictions.record_step(EvictionProgress::default());
        assert!(evictions.idle_delay().is_none() && !evictions.is_due());
        evictions.request(1, 30);
        assert_eq!(evictions.idle_delay(), Some(IDLE_DELAY), "an empty queue restarts the grace period");
    }
}
