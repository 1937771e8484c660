//! Taking the bytes of erased rows away: out of the journal, out of files and tables, and out of what is free.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use streamcast_journal::{PurgeAt, Renewal};
use streamcast_sys::telemetry::{is_obstacle_news, now_us};
use tokio::sync::Notify;

use super::change::TRY_AGAIN;
use super::error::ApiError;
use super::service::Service;

/// How long is waited before what is left is looked at again: twice as long each time, since it may be there for as long
/// as the table's readers have.
const FIRST_WAIT: Duration = Duration::from_millis(250);
const LAST_WAIT: Duration = Duration::from_secs(10);

/// How often the journal's free pages are overwritten and its log begins anew, at most: commits wait for the latter.
const SCRUB_EVERY: Duration = Duration::from_secs(10);

/// The least time between two times of overwriting, as a multiple of what the last one took: there may be gigabytes.
const SCRUB_PAUSE_FACTOR: u32 = 10;

/// How often, and how long at a time, it is tried to begin the log anew: a pass that moves it may be in the way.
const RENEW_EVERY: Duration = Duration::from_millis(50);
const RENEW_PATIENCE: Duration = Duration::from_secs(5);

/// The streams that are being purged. Each has one task, however many erasures there are.
#[derive(Default)]
pub(super) struct Purges {
    running: Mutex<HashMap<u32, Running>>,
    /// Held while the journal is scrubbed.
    scrubs: tokio::sync::Mutex<Scrubs>,
}

/// The purge of one stream.
#[derive(Default)]
struct Running {
    /// Tells its task that there is more to do.
    more: Arc<Notify>,
    /// When the oldest erasure was made that is not purged, in microseconds.
    since_us: Option<i64>,
}

/// What was done about bytes that are left in what is free. It is done for all streams at once: each counts what began after
/// its batches were rewritten.
#[derive(Default)]
struct Scrubs {
    /// When the free pages were last begun to be overwritten, and how long that took.
    overwritten: Option<(Instant, Duration)>,
    /// When that had begun behind which the log began anew.
    done: Option<Instant>,
    /// When the log could not begin anew because somebody read it.
    read: Option<Instant>,
}

impl Scrubs {
    /// Whether the free pages are to be overwritten now, for batches that were rewritten at `since`.
    fn is_due(&self, since: Instant) -> bool {
        self.overwritten.is_none_or(|(began, took)| {
            began <= since && (began + took).elapsed() >= SCRUB_EVERY.max(took * SCRUB_PAUSE_FACTOR)
        })
    }

    /// Whether free pages were overwritten since then, and only the log has to begin anew.
    fn is_overwritten(&self, since: Instant) -> bool {
        self.overwritten.is_some_and(|(began, _)| began > since)
    }
}

/// How far the journal is purged of a stream's erased rows, by the latest erasure.
struct Journal {
    /// Those before this one are purged everywhere.
    oldest: Option<i64>,
    /// Batches have none of them.
    rewritten: i64,
    /// Since when.
    at: Instant,
    /// Nothing in the file or its log has any of them.
    scrubbed: i64,
}

impl Purges {
    /// Tells the task of a stream that there is more to do; if there is none, it is the caller's to be it.
    fn begin(&self, stream: u32) -> Option<Arc<Notify>> {
        let mut running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(purge) = running.get(&stream) {
            purge.more.notify_one();
            return None;
        }
        Some(Arc::clone(&running.entry(stream).or_default().more))
    }

    /// Ends the task of a stream, unless it was told that there is more to do.
    fn end(&self, stream: u32, more: &Notify) -> bool {
        let mut running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        let told = futures_util::FutureExt::now_or_never(more.notified()).is_some();
        if !told {
            running.remove(&stream);
        }
        !told
    }

    /// When the oldest erasure of all was made that is not purged.
    fn oldest_us(&self) -> Option<i64> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner).values().filter_map(|purge| purge.since_us).min()
    }

    /// Notes since when an erasure of a stream waits, or that none does.
    fn waits_since(&self, stream: u32, since_us: Option<i64>) {
        if let Some(purge) = self.running.lock().unwrap_or_else(PoisonError::into_inner).get_mut(&stream) {
            purge.since_us = since_us;
        }
    }
}

impl Service {
    /// How long ago the oldest erasure or deletion was made that is not purged, in seconds, rounded up; 0 if all are.
    #[must_use]
    pub fn unpurged_s(&self) -> usize {
        let erased_us = self.purges.oldest_us();
        let recorded = self.recorded.lock().unwrap_or_else(PoisonError::into_inner);
        let deleted_us = recorded.deleted.iter().filter(|it| it.purged_us.is_none()).map(|it| it.deleted_us);
        let age_us = deleted_us.chain(erased_us).min().map_or(0, |since_us| now_us().saturating_sub(since_us));
        usize::try_from(age_us).unwrap_or(0).div_ceil(1_000_000)
    }

    /// Takes the bytes of a stream's erased rows away, in the background, until they are gone.
    pub(super) fn purge(self: &Arc<Self>, stream: u32) {
        let Some(more) = self.purges.begin(stream) else { return };
        let service = Arc::clone(self);
        tokio::spawn(async move {
            let _vital = service.telemetry.vitals.of("the task that purges erased rows");
            let mut journal = Journal { oldest: None, rewritten: i64::MIN, at: Instant::now(), scrubbed: i64::MIN };
            let mut wait = FIRST_WAIT;
            loop {
                match service.purge_pass(stream, &mut journal).await {
                    Ok(false) if service.purges.end(stream, &more) => return,
                    Ok(_) => {}
                    Err(error) => {
                        tracing::warn!(%error, stream, "erased rows cannot be purged yet");
                        wait = TRY_AGAIN;
                    }
                }
                let told = tokio::time::timeout(wait, more.notified()).await.is_ok();
                wait = if told { FIRST_WAIT } else { (wait * 2).min(LAST_WAIT) };
            }
        });
    }

    /// Does what can be done now. Returns whether anything is left to do.
    async fn purge_pass(&self, stream: u32, journal: &mut Journal) -> Result<bool, ApiError> {
        let oldest = journal.oldest;
        let unpurged = self.errand(move |office| office.unpurged(stream, oldest)).await?;
        self.purges.waits_since(stream, unpurged.map(|(_, _, since_us)| since_us));
        let Some((first, newest, _)) = unpurged else { return Ok(false) };
        journal.oldest = Some(first);
        if newest > journal.rewritten {
            self.directory().purge_soon(stream);
            let mut from = Some(PurgeAt::since(first.max(journal.rewritten + 1)));
            while let Some(at) = from {
                from = self.writing_errand(move |office| office.purge_step(stream, at)).await?;
                tokio::task::yield_now().await;
            }
            (journal.rewritten, journal.at) = (newest, Instant::now());
        }
        if journal.rewritten > journal.scrubbed && self.scrub(journal.at).await? {
            journal.scrubbed = journal.rewritten;
        }
        let through = self.directory().purged_through(stream).map(|through| through.min(journal.scrubbed));
        if let Some(through) = through.filter(|through| *through >= first) {
            self.writing_errand(move |office| office.note_purged(stream, first..=through, now_us())).await?;
            if through >= newest {
                self.purges.waits_since(stream, None);
            }
        }
        // What is left, or that nothing is, is found out by the next pass.
        Ok(true)
    }

    /// Overwrites what rows have left in the journal that were deleted by now, however often that has to be tried.
    pub(super) async fn scrub_away(&self) -> Result<(), ApiError> {
        let (since, mut wait) = (Instant::now(), FIRST_WAIT);
        while !self.scrub(since).await? {
            tokio::time::sleep(wait).await;
            wait = (wait * 2).min(LAST_WAIT);
        }
        Ok(())
    }

    /// Overwrites what is free in the journal, for rows that were sealed have left pages behind. True once that was done after
    /// `since`, for this stream or another; false if it has to be tried again later.
    async fn scrub(&self, since: Instant) -> Result<bool, ApiError> {
        let mut scrubs = self.purges.scrubs.lock().await;
        if scrubs.done.is_some_and(|began| began > since) {
            return Ok(true);
        }
        if scrubs.is_due(since) {
            let began = Instant::now();
            let mut first = true;
            while self.writing_errand(move |office| office.scrub_step(first)).await? {
                first = false;
                tokio::task::yield_now().await;
            }
            scrubs.overwritten = Some((began, began.elapsed()));
        }
        // Commits wait while the log is asked to begin anew.
        if !scrubs.is_overwritten(since) || scrubs.read.is_some_and(|at| at.elapsed() < SCRUB_EVERY) {
            return Ok(false);
        }
        let until = Instant::now() + RENEW_PATIENCE;
        loop {
            match self.errand(|office| office.renew_log()).await? {
                Renewal::Done => break,
                Renewal::Moving if Instant::now() < until => tokio::time::sleep(RENEW_EVERY).await,
                Renewal::Moving => return Ok(false),
                Renewal::Read => {
                    scrubs.read = Some(Instant::now());
                    // No warning: it may be a replay of this process that is slow for once.
                    if is_obstacle_news("reader", "journal.db") {
                        tracing::info!(
                            "erasures and deletions wait for a transaction that is open on journal.db; if they go on waiting, end \
                             the other process that reads it"
                        );
                    }
                    return Ok(false);
                }
            }
        }
        scrubs.done = scrubs.overwritten.map(|(began, _)| began);
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_pages_are_overwritten_once_for_all_and_not_all_the_time() {
        let now = Instant::now();
        let Some(earlier) = now.checked_sub(Duration::from_secs(60)) else { return };
        let scrubs = |began, took| Scrubs { overwritten: Some((began, took)), ..Scrubs::default() };
        assert!(Scrubs::default().is_due(now) && !Scrubs::default().is_overwritten(now));
        let second = Duration::from_secs(1);
        // It was done after the batches were rewritten: nothing but the log is left.
        assert!(!scrubs(now, second).is_due(earlier) && scrubs(now, second).is_overwritten(earlier));
        // Before them, a while ago and just now, and so that it took long.
        assert!(scrubs(earlier, second).is_due(now) && !scrubs(earlier, second).is_overwritten(now));
        assert!(!scrubs(now, Duration::ZERO).is_due(now));
        assert!(!scrubs(earlier, 10 * second).is_due(now));
    }
}
