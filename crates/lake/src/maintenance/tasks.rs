//! Periodic background tasks of a stream: sealing, publishing, compaction, cleanup and purging, each with its own
//! interval and retry backoff. See [`super::scheduler`] for when they run.

use std::future::Future;
use std::ops::RangeInclusive;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_sys::{Backoff, LogRateLimiter};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::compaction::{merge, pre_publish};
use super::context::SharedMaintenanceResources;
use super::erasure::purging;
use super::erasure::purging::ObsoleteFileCleanupLevel;
use super::error::MaintenanceError;
use super::failure_domain::allow_blocking;
use super::gc::{cleanup, eviction, finished_tables};
use super::pipeline::{metadata_sync, publisher_sync, publishing, sealing};
use super::scheduler::idle_interval;
use super::stream_state::StreamMaintenanceState;
use super::stream_table;
use crate::boxed::boxed;

/// Bounds of the retry delay, which doubles with each consecutive failure.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Number of snapshot expiry runs per snapshot retention period.
const EXPIRIES_PER_RETENTION: u32 = 12;

/// Bounds of the interval between snapshot expiry runs.
const EXPIRY_INTERVAL_RANGE: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(300);

/// Maximum interval between checks whether the obsolete files of a purge are gone.
const MAX_PURGE_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Interval between orphan file sweeps.
const SWEEP_INTERVAL: Duration = Duration::from_secs(4 * 3600);

/// Name of the seal task in logs and in the stream's status.
pub(crate) const SEAL_TASK: &str = "sealing";

/// Name of the background task that purges erased rows. It is the only periodic task that can be woken before its
/// interval ends.
const PURGE_TASK: &str = "purging";

/// While a purge waits for files with erased rows to be deleted, every Nth check also runs orphan file removal.
const PURGE_CHECKS_PER_SWEEP: u32 = 10;

/// Bounds of the interval between retention passes, which is a twelfth of the retention period.
const RETENTION_INTERVAL_RANGE: RangeInclusive<Duration> = Duration::from_secs(60)..=Duration::from_secs(3600);

/// Spawns all background tasks of a stream. They exit when `stop` becomes true.
pub(crate) fn start(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    stop: &watch::Receiver<bool>,
) -> Vec<JoinHandle<()>> {
    let every = &stream.settings;
    let mut flushes = false;
    let sealing =
        spawn_periodic_if(context, stream, stop, SEAL_TASK, every.seal_every, move |context, stream, is_retry| {
            flushes = stream.flush_due.swap(false, SeqCst) || (flushes && is_retry);
            (stream.has_unsealed() && (flushes || sealing::has_full_file(&stream))).then_some(async move {
                if flushes {
                    sealing::seal_all(&context, &stream, i64::MAX, false).await.map(drop)
                } else {
                    sealing::seal_full(&context, &stream).await
                }
            })
        });
    let publishing =
        spawn_periodic(context, stream, stop, "publishing", every.publish_every, |context, stream, _| async move {
            let merged = pre_publish::compact_unpublished(&context, &stream).await;
            // Publish even if pre-publish compaction failed, and report that failure afterwards.
            publishing::publish(&context, &stream).await?;
            merged.map(|_| ())
        });
    let compacting =
        spawn_periodic(context, stream, stop, "merging", every.compact_every, |context, stream, _| async move {
            let mut more = true;
            while more && !stream.stopped.load(Relaxed) {
                more = merge::compact_once(&context, &stream).await?;
            }
            Ok(())
        });
    let expire_every = expire_every(stream);
    let mut expired = None;
    let mut swept = None;
    let mut retained = None;
    let stop_signal = stop.clone();
    let cleaning =
        spawn_periodic(context, stream, stop, "cleaning", every.clean_every, move |context, stream, is_retry| {
            let expire = is_due(&mut expired, expire_every) || is_retry;
            let sweep = is_due(&mut swept, SWEEP_INTERVAL) || stream.sweep_due.load(Relaxed) || is_retry;
            if sweep && cleanup::is_expiry_paused(&stream) {
                // Orphan file removal is skipped while snapshot expiry is paused, so keep it due for the next cleanup
                // pass.
                swept = None;
            }
            let retain = is_retention_due(&stream, &mut retained, is_retry);
            let stop_signal = stop_signal.clone();
            async move {
                context.evict_journal(&stream, &*stream.view(&context.catalog)?);
                cleanup::empty_trash(&context, &stream.domain).await?;
                context.housekeeping();
                if retain {
                    cleanup::apply_retention(&context, &stream).await;
                }
                tokio::select! {
                    evicted = boxed(eviction::evict_by_policy(&context, &stream)) => evicted.map(drop)?,
                    // Eviction can wait for the bucket and is not urgent, so cancel it on shutdown.
                    () = wait_for_stop(&stream, stop_signal) => return Ok(()),
                }
                if expire {
                    cleanup::expire_snapshots(&context, &stream).await?;
                }
                if sweep {
                    cleanup::sweep_orphans(&context, &stream, false).await?;
                }
                if stream.retention_due.load(Relaxed) || stream.sweep_due.load(Relaxed) {
                    stream.record_activity();
                }
                Ok(())
            }
        });
    vec![sealing, publishing, compacting, cleaning, start_purging(context, stream, stop)]
}

/// Spawns the task that purges erased rows, syncs metadata and collects garbage in finished logs. It also runs for
/// streams with `maintain` off. It applies the retention of a retired stream, which has no other task.
pub(crate) fn start_purging(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    stop: &watch::Receiver<bool>,
) -> JoinHandle<()> {
    let every = &stream.settings;
    let check_every = (every.snapshot_retention / 4).clamp(Duration::from_secs(1), MAX_PURGE_CHECK_INTERVAL);
    let collect_every = expire_every(stream);
    let mut collect_finished = None;
    let mut checked = None;
    let mut retained = None;
    let mut swept = Some(Instant::now());
    spawn_periodic(context, stream, stop, PURGE_TASK, every.clean_every, move |context, stream, is_retry| {
        let check = is_due(&mut checked, check_every) || is_retry;
        let sweep =
            is_due(&mut swept, check_every * PURGE_CHECKS_PER_SWEEP) || stream.sweep_due.load(Relaxed) || is_retry;
        let collect_finished = is_due(&mut collect_finished, collect_every);
        let retain = stream.is_retired && is_retention_due(&stream, &mut retained, is_retry);
        async move {
            if !stream.settings.maintain {
                // With background maintenance disabled for the stream, no other task updates the journal size and lag
                // metrics, and the journal keeps growing.
                context.housekeeping();
                publishing::update_lag_metrics(&context, &stream)?;
            }
            // If the table is local, continue after a failed sync of the stream metadata, so that erased rows are still
            // purged and disk space is freed.
            let completed = match metadata_sync::sync_metadata(&context, &stream).await {
                Err(error) if !stream.is_local() => return Err(error),
                Ok(()) if check => metadata_sync::sync_local_copy(&context, &stream).await,
                result => result,
            };
            if check && context.read_journal(|reader| Ok(reader.last_unpurged(stream.id)?))?.is_some() {
                // Until the erased rows are purged, `holes.json` is the bucket's only record of the erasure, so check
                // that the file still exists.
                stream.holes_dirty.set();
            }
            metadata_sync::publish_holes(&context, &stream).await?;
            if retain {
                cleanup::apply_retention(&context, &stream).await;
            }
            if collect_finished {
                cleanup::delete_expired(&context, &stream).await;
                finished_tables::collect_garbage(&context, &stream).await;
            }
            let action = match (sweep, check) {
                (true, _) => ObsoleteFileCleanupLevel::SweepOrphans,
                (false, true) => ObsoleteFileCleanupLevel::ExpireSnapshots,
                (false, false) => ObsoleteFileCleanupLevel::Skip,
            };
            if purging::purge(&context, &stream, action).await?
                || (stream.is_retired && stream.retention_due.load(Relaxed))
            {
                stream.record_activity();
            }
            stream.measure_files(&context.catalog);
            publisher_sync::sync_if_changed(&context, &stream).await?;
            stream_table::continue_conversion(&context, &stream).await?;
            completed
        }
    })
}

/// Resolves when the stream is unregistered or the service stops.
async fn wait_for_stop(stream: &StreamMaintenanceState, mut stop: watch::Receiver<bool>) {
    tokio::select! {
        () = stream.wait_unregistered() => {}
        () = stop.wait_for(|stop| *stop).map(drop) => {}
    }
}

fn expire_every(stream: &StreamMaintenanceState) -> Duration {
    let every = stream.settings.snapshot_retention / EXPIRIES_PER_RETENTION;
    every.clamp(*EXPIRY_INTERVAL_RANGE.start(), *EXPIRY_INTERVAL_RANGE.end())
}

/// Whether a pass must apply retention, which was last due at `last`.
fn is_retention_due(stream: &StreamMaintenanceState, last: &mut Option<Instant>, is_retry: bool) -> bool {
    let requested = stream.retention_due.swap(false, Relaxed);
    // When a failed pass is retried, apply retention again unless retention itself is failing; in that case it is
    // retried at its own interval.
    let was_skipped = is_retry && !stream.shared.lake.is_failing(cleanup::RETENTION_TASK);
    is_due(last, retention_interval(stream)) || requested || was_skipped
}

fn retention_interval(stream: &StreamMaintenanceState) -> Duration {
    match u64::try_from(stream.retention_us.load(Relaxed)) {
        _ if stream.shared.lake.is_failing(cleanup::RETENTION_TASK) => *RETENTION_INTERVAL_RANGE.start(),
        Ok(period_us) if period_us > 0 => Duration::from_micros(period_us / 12)
            .clamp(*RETENTION_INTERVAL_RANGE.start(), *RETENTION_INTERVAL_RANGE.end()),
        _ => *RETENTION_INTERVAL_RANGE.end(),
    }
}

fn is_due(last: &mut Option<Instant>, every: Duration) -> bool {
    let due = last.is_none_or(|last| last.elapsed() >= every);
    if due {
        *last = Some(Instant::now());
    }
    due
}

/// Runs `pass` at the interval `every`, with backoff after an error or panic, until the stream stops. After a failure
/// `pass` gets `true` and must redo all its steps, or it could skip the failing one and report success.
///
/// Without activity of the stream, the interval is stretched to [`idle_interval`]. The seal task runs only when the
/// scheduler wakes it.
fn spawn_periodic<F, P>(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    stop: &watch::Receiver<bool>,
    task_name: &'static str,
    every: Duration,
    mut pass: P,
) -> JoinHandle<()>
where
    F: Future<Output = Result<(), MaintenanceError>> + Send + 'static,
    P: FnMut(Arc<SharedMaintenanceResources>, Arc<StreamMaintenanceState>, bool) -> F + Send + 'static,
{
    spawn_periodic_if(context, stream, stop, task_name, every, move |context, stream, is_retry| {
        Some(pass(context, stream, is_retry))
    })
}

/// Like [`spawn_periodic`], but `pass` returns `None` when it has no work, which avoids a thread switch.
fn spawn_periodic_if<F, P>(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    stop: &watch::Receiver<bool>,
    task_name: &'static str,
    every: Duration,
    mut pass: P,
) -> JoinHandle<()>
where
    F: Future<Output = Result<(), MaintenanceError>> + Send + 'static,
    P: FnMut(Arc<SharedMaintenanceResources>, Arc<StreamMaintenanceState>, bool) -> Option<F> + Send + 'static,
{
    let (context, stream, mut stop) = (Arc::clone(context), Arc::clone(stream), stop.clone());
    let (runtime, mut activity) = (stream.domain.runtime.clone(), stream.activity.subscribe());
    runtime.spawn(async move {
        // Panics of a pass are caught. A panic in this scheduling loop would silently end the task, so report it to the
        // panic monitor.
        let _panic_guard = context.process.get().map(|process| process.panic_monitor.guard("a maintenance task"));
        let mut backoff = FailureBackoff::default();
        let mut began: Option<Instant> = None;
        let mut wait = every;
        // Create the notification futures before checking `stopped`, so a stop signal sent in between is not lost.
        let (mut unregistered, mut stopped) =
            (pin!(stream.unregistered.notified()), pin!(stop.wait_for(|stop| *stop).map(drop)));
        while !stream.stopped.load(SeqCst) {
            // Let an erasure wake the purge task early at most once per interval, since each run handles all pending
            // erasures.
            let may_wake_early = task_name == PURGE_TASK && began.is_none_or(|at| at.elapsed() >= every);
            let is_retry = backoff.failures > 0;
            let due = async {
                tokio::time::sleep(wait).await;
                match task_name {
                    _ if is_retry => {}
                    SEAL_TASK => stream.seal_wakeup.notified().await,
                    _ => wait_for_activity(&context, &stream, &mut activity, every, began.is_none()).await,
                }
            };
            tokio::select! {
                () = due => {}
                () = stream.purge_wakeup.notified(), if may_wake_early => {}
                () = &mut unregistered => return,
                () = &mut stopped => return,
            }
            began = Some(Instant::now());
            activity.mark_unchanged();
            context.pending_passes.begin(stream.id, task_name);
            let result = match pass(Arc::clone(&context), Arc::clone(&stream), is_retry) {
                Some(pass) => run_pass(boxed(pass)).await,
                None => Ok(()),
            };
            context.pending_passes.end(stream.id, task_name);
            wait = match result {
                Ok(()) => {
                    backoff.succeeded(&stream, task_name);
                    every
                }
                Err(error) => backoff.failed(&stream, task_name, &error),
            };
        }
    })
}

/// Waits for activity of the stream, or for the part of the idle interval that exceeds `every`.
async fn wait_for_activity(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
    activity: &mut watch::Receiver<()>,
    every: Duration,
    is_first: bool,
) {
    let streams = context.streams.read().unwrap_or_else(PoisonError::into_inner).len();
    let mut wait = idle_interval(every, streams).saturating_sub(every);
    if is_first {
        // Spread the first passes after startup evenly, since they are the most expensive ones.
        wait = wait.mul_f64(f64::from(stream.id) % streams.max(1) as f64 / streams.max(1) as f64);
    }
    if !wait.is_zero() {
        let _timed_out = tokio::time::timeout(wait, activity.changed()).await;
    }
}

/// Runs one pass of a task, and converts a panic into an error.
async fn run_pass(pass: BoxFuture<'static, Result<(), MaintenanceError>>) -> Result<(), MaintenanceError> {
    let caught = allow_blocking(boxed(AssertUnwindSafe(pass).catch_unwind())).await;
    caught.unwrap_or_else(|_| Err(MaintenanceError::Aborted("the task panicked".to_owned())))
}

/// Counts a task's consecutive failures, to choose the retry delay and rate-limit warnings.
struct FailureBackoff {
    failures: usize,
    delays: Backoff,
    log_limiter: LogRateLimiter,
}

impl Default for FailureBackoff {
    fn default() -> Self {
        let delays = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        Self { failures: 0, delays, log_limiter: LogRateLimiter::default() }
    }
}

impl FailureBackoff {
    fn failed(
        &mut self,
        stream: &StreamMaintenanceState,
        task_name: &'static str,
        error: &MaintenanceError,
    ) -> Duration {
        stream.shared.lake.record_failure(task_name, error.with_help().to_string());
        // Do not log maintenance errors while the stream is being deleted, because they are expected then.
        if !stream.shared.status.get().is_stopping && self.log_limiter.is_due(Instant::now()) {
            tracing::warn!(
                stream = stream.name,
                error = %error.coded(),
                help = error.help_text(),
                times = self.failures + 1,
                "{task_name} failed; will retry"
            );
        }
        self.failures += 1;
        self.delays.next_delay()
    }

    fn succeeded(&mut self, stream: &StreamMaintenanceState, task_name: &'static str) {
        if self.failures > 0 {
            tracing::info!(stream = stream.name, times = self.failures, "{task_name} recovered");
            stream.shared.lake.record_success(task_name);
            *self = Self::default();
        }
    }
}
