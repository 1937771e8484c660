//! Background purge of erased rows from the journal (including its free pages and WAL), the Parquet files and the
//! Iceberg table.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use streamcast_journal::{Command, CommandOutcome, ErasedRowPurgeCursor, WalResetOutcome};
use streamcast_sys::{Backoff, now_us, should_log_blocker};
use tokio::sync::Notify;

use super::deleted::RETRY_INTERVAL;
use crate::entries::error::RequestError;
use crate::entries::service::{StreamService, unexpected_outcome};

/// Bounds of the exponential backoff between attempts to purge erased rows. A purge can take long, because replaced
/// files are kept for a grace period for the Iceberg table's readers.
const MIN_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(10);

/// Minimum interval between scrubs, which overwrite the journal's free pages and reset the WAL. Commits stall during
/// the reset.
const MIN_SCRUB_INTERVAL: Duration = Duration::from_secs(10);

/// The pause after a scrub is at least this multiple of its duration, as there can be gigabytes of free pages.
const SCRUB_PAUSE_FACTOR: u32 = 10;

/// Retry interval and timeout for resetting the WAL, which fails while a checkpoint is running.
const WAL_RESET_RETRY_INTERVAL: Duration = Duration::from_millis(50);
const WAL_RESET_TIMEOUT: Duration = Duration::from_secs(5);

/// The running purge tasks: at most one per stream, however many erasures are pending.
#[derive(Default)]
pub(crate) struct ErasedRowPurgeTasks {
    running: Mutex<HashMap<u32, ErasedRowPurgeTask>>,
    /// Locked while the journal's free pages are overwritten and its WAL is reset, so that only one task does this at a
    /// time.
    scrubs: tokio::sync::Mutex<FreePageOverwriteHistory>,
}

/// Handle to the background task that physically removes one stream's erased rows from storage.
#[derive(Default)]
struct ErasedRowPurgeTask {
    /// Wakes the stream's purge task when another erasure has been committed.
    wakeup: Arc<Notify>,
    /// Time of the stream's oldest unpurged erasure, in microseconds since the Unix epoch.
    since_us: Option<i64>,
}

/// Progress of scrubbing the journal's free pages and WAL. Scrubs are shared: a stream can rely on any scrub that
/// started after its batches were rewritten.
#[derive(Default)]
struct FreePageOverwriteHistory {
    /// Start time and duration of the latest overwrite of the SQLite journal's free pages.
    overwritten: Option<(Instant, Duration)>,
    /// Start time of the latest complete scrub: an overwrite of the journal's free pages followed by a successful WAL
    /// reset.
    completed: Option<Instant>,
    /// Last time that resetting the journal's WAL failed because a read transaction was open.
    blocked_at: Option<Instant>,
}

impl FreePageOverwriteHistory {
    /// Returns true if the journal's free pages have not been overwritten since `since` and the rate limit allows doing
    /// so now.
    fn is_due(&self, since: Instant) -> bool {
        self.overwritten.is_none_or(|(started, elapsed)| {
            started <= since && (started + elapsed).elapsed() >= MIN_SCRUB_INTERVAL.max(elapsed * SCRUB_PAUSE_FACTOR)
        })
    }

    /// Returns true if an overwrite of the journal's free pages started after `since`, so that only the WAL still has
    /// to be reset.
    fn is_overwritten(&self, since: Instant) -> bool {
        self.overwritten.is_some_and(|(started, _)| started > since)
    }
}

/// Progress of physically removing one stream's erased rows from the journal. Each erasure is identified by the offset
/// of the marker that records it in the stream.
struct ErasedRowPurgeProgress {
    /// The oldest erasure that is not yet fully purged.
    oldest: Option<i64>,
    /// Identifies, by its offset in the stream, the latest erase request whose rows have been removed from the
    /// journal's row batches.
    rewritten: i64,
    /// Time at which the erased rows were removed from the journal's row batches. Their bytes can remain in SQLite's
    /// free pages until an overwrite that starts after this time.
    rewritten_at: Instant,
    /// Offset of the latest erasure whose rows are also gone from the journal's free pages and WAL.
    scrubbed: i64,
}

impl ErasedRowPurgeTasks {
    /// Wakes the background task that purges the stream's erased rows. If none is running, registers one and returns
    /// its wake-up handle; the caller must then spawn the task.
    fn begin(&self, stream: u32) -> Option<Arc<Notify>> {
        let mut running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(purge) = running.get(&stream) {
            purge.wakeup.notify_one();
            return None;
        }
        Some(Arc::clone(&running.entry(stream).or_default().wakeup))
    }

    /// Unregisters the task that purges a stream's erased rows and returns true. Returns false, and the task must keep
    /// running, if more rows were erased meanwhile.
    fn end(&self, stream: u32, wakeup: &Notify) -> bool {
        let mut running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        let notified = futures_util::FutureExt::now_or_never(wakeup.notified()).is_some();
        if !notified {
            running.remove(&stream);
        }
        !notified
    }

    /// Time of the oldest unpurged erasure of any stream, in microseconds since the Unix epoch.
    fn oldest_us(&self) -> Option<i64> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner).values().filter_map(|purge| purge.since_us).min()
    }

    /// Records the time of a stream's oldest unpurged erasure, or `None` if all are purged.
    fn set_pending_since(&self, stream: u32, since_us: Option<i64>) {
        if let Some(purge) = self.running.lock().unwrap_or_else(PoisonError::into_inner).get_mut(&stream) {
            purge.since_us = since_us;
        }
    }
}

impl StreamService {
    /// Age in seconds, rounded up, of the oldest erasure or deletion that is not yet purged; 0 if there is none.
    #[must_use]
    pub fn unpurged_age_s(&self) -> usize {
        let erased_us = self.purges.oldest_us();
        let recorded = self.recorded.lock().unwrap_or_else(PoisonError::into_inner);
        let deleted_us = recorded.deleted.iter().filter(|it| it.purged_us.is_none()).map(|it| it.deleted_us);
        let age_us = deleted_us.chain(erased_us).min().map_or(0, |since_us| now_us().saturating_sub(since_us));
        usize::try_from(age_us).unwrap_or(0).div_ceil(1_000_000)
    }

    /// Ensures that a background task is purging the stream's erased rows.
    pub(crate) fn purge(self: &Arc<Self>, stream: u32) {
        let Some(wakeup) = self.purges.begin(stream) else { return };
        let service = Arc::clone(self);
        tokio::spawn(async move {
            let _vital = service.process.panic_monitor.guard("the erasure purge task");
            let mut progress = ErasedRowPurgeProgress {
                oldest: None,
                rewritten: i64::MIN,
                rewritten_at: Instant::now(),
                scrubbed: i64::MIN,
            };
            let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
            loop {
                let delay = match service.purge_pass(stream, &mut progress).await {
                    Ok(false) if service.purges.end(stream, &wakeup) => return,
                    Ok(_) => backoff.next_delay(),
                    Err(error) => {
                        tracing::warn!(%error, stream, "cannot purge erased rows, will retry");
                        RETRY_INTERVAL
                    }
                };
                if tokio::time::timeout(delay, wakeup.notified()).await.is_ok() {
                    backoff.reset();
                }
            }
        });
    }

    /// Makes one attempt to purge the stream's erased rows from storage. Returns false if there is nothing left to
    /// purge.
    async fn purge_pass(&self, stream: u32, progress: &mut ErasedRowPurgeProgress) -> Result<bool, RequestError> {
        let oldest = progress.oldest;
        let unpurged = self.query(move |journal| journal.unpurged(stream, oldest)).await?;
        self.purges.set_pending_since(stream, unpurged.map(|(_, _, since_us)| since_us));
        let Some((first, newest, _)) = unpurged else { return Ok(false) };
        progress.oldest = Some(first);
        if newest > progress.rewritten {
            self.manager.lake().schedule_purge(stream);
            let cursor = ErasedRowPurgeCursor::since(first.max(progress.rewritten + 1));
            self.run_write_command(Command::PurgeErased { stream, cursor }).await?;
            (progress.rewritten, progress.rewritten_at) = (newest, Instant::now());
        }
        if progress.rewritten > progress.scrubbed && self.scrub(progress.rewritten_at).await? {
            progress.scrubbed = progress.rewritten;
        }
        let through = self.manager.purged_through(stream).map(|through| through.min(progress.scrubbed));
        if let Some(through) = through.filter(|through| *through >= first) {
            self.run_write_command(Command::MarkErasuresPurged { stream, markers: first..=through, now_us: now_us() })
                .await?;
            if through >= newest {
                self.purges.set_pending_since(stream, None);
            }
        }
        // Report that erased rows may remain even if this pass purged the last of them; the next call checks and ends
        // the task.
        Ok(true)
    }

    /// Scrubs the journal of all rows deleted so far, retrying with backoff until a scrub completes.
    pub(crate) async fn scrub_until_done(&self) -> Result<(), RequestError> {
        let (since, mut backoff) = (Instant::now(), Backoff::new(MIN_BACKOFF, MAX_BACKOFF));
        while !self.scrub(since).await? {
            tokio::time::sleep(backoff.next_delay()).await;
        }
        Ok(())
    }

    /// Scrubs deleted data from the SQLite journal by overwriting its free pages and resetting its WAL. Returns true
    /// once a scrub that started after `since` has completed, or false if the caller must retry later.
    async fn scrub(&self, since: Instant) -> Result<bool, RequestError> {
        let mut scrubs = self.purges.scrubs.lock().await;
        if scrubs.completed.is_some_and(|started| started > since) {
            return Ok(true);
        }
        if scrubs.is_due(since) {
            let started = Instant::now();
            self.run_write_command(Command::Scrub { is_first_step: true }).await?;
            scrubs.overwritten = Some((started, started.elapsed()));
        }
        // Reset the WAL only after the free pages have been overwritten. Also back off if an open read transaction
        // recently blocked a reset, because each attempt stalls commits.
        if !scrubs.is_overwritten(since) || scrubs.blocked_at.is_some_and(|at| at.elapsed() < MIN_SCRUB_INTERVAL) {
            return Ok(false);
        }
        let deadline = Instant::now() + WAL_RESET_TIMEOUT;
        loop {
            let outcome = self.run_command(Command::ResetWal, None).await?;
            let CommandOutcome::WalReset(reset) = outcome else { return Err(unexpected_outcome(&outcome)) };
            match reset {
                WalResetOutcome::Done => break,
                WalResetOutcome::CheckpointPending if Instant::now() < deadline => {
                    tokio::time::sleep(WAL_RESET_RETRY_INTERVAL).await
                }
                WalResetOutcome::CheckpointPending => return Ok(false),
                WalResetOutcome::BlockedByReader => {
                    scrubs.blocked_at = Some(Instant::now());
                    // An open read transaction prevents the WAL reset. Log this at info level rather than as a warning,
                    // because it may just be one of the broker's own slow reads.
                    if should_log_blocker("reader", "journal.db") {
                        tracing::info!(
                            "purging of erasures and deletions is blocked by an open transaction on \
                             journal.db; if this persists, stop the process that is reading it"
                        );
                    }
                    return Ok(false);
                }
            }
        }
        scrubs.completed = scrubs.overwritten.map(|(started, _)| started);
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_scrub_serves_all_streams_and_is_rate_limited() {
        let now = Instant::now();
        let Some(earlier) = now.checked_sub(Duration::from_secs(60)) else { return };
        let scrubs = |started, elapsed| FreePageOverwriteHistory {
            overwritten: Some((started, elapsed)),
            ..FreePageOverwriteHistory::default()
        };
        assert!(
            FreePageOverwriteHistory::default().is_due(now) && !FreePageOverwriteHistory::default().is_overwritten(now)
        );
        let second = Duration::from_secs(1);
        // The overwrite pass ran after the batches were rewritten, so only the WAL reset is left.
        assert!(!scrubs(now, second).is_due(earlier) && scrubs(now, second).is_overwritten(earlier));
        // The overwrite pass ran before the rewrite: long ago, just now, or long ago but slowly.
        assert!(scrubs(earlier, second).is_due(now) && !scrubs(earlier, second).is_overwritten(now));
        assert!(!scrubs(now, Duration::ZERO).is_due(now));
        assert!(!scrubs(earlier, 10 * second).is_due(now));
    }
}
