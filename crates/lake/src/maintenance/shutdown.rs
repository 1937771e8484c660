//! Graceful shutdown: seals, publishes and purges what is pending within the shutdown deadline.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::atomic::Ordering::Acquire;
use std::time::{Duration, Instant};

use crossbeam_channel::{RecvTimeoutError, bounded};
use futures_util::StreamExt as _;
use futures_util::future::{AbortHandle, Abortable, join_all};
use streamcast_proto::DiagnosticDisplayExt as _;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout, timeout_at};

use super::context::SharedMaintenanceResources;
use super::erasure::purging;
use super::error::MaintenanceError;
use super::pipeline::{metadata_sync, publisher_sync, publishing, sealing};
use super::stream_state::StreamMaintenanceState;
use crate::boxed::boxed_local;

/// Time beyond the shutdown deadline that a running task gets before it is aborted.
pub(crate) const TASK_GRACE: Duration = Duration::from_millis(500);

/// Minimum time for the final flush of one bucket's streams, or the local ones, even if the deadline has passed.
const MIN_FLUSH_TIME: Duration = Duration::from_secs(1);

/// Time after the deadline at which a shutdown is considered hung and is abandoned.
const HANG_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval between liveness probes of a bucket. A probe that takes `PROBE_TIMEOUT` marks the bucket as unresponsive.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum concurrent final flushes per bucket. They mostly wait for I/O.
const MAX_CONCURRENT_FLUSHES: usize = 16;

/// A stream that could not be fully published before shutdown.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnflushedStream {
    /// Name of the stream.
    pub stream: String,
    /// Number of rows that are only in the journal.
    pub unsealed_rows: u64,
    /// Number of rows that are not in the Iceberg table.
    pub unpublished_rows: u64,
    /// Message of the error that stopped the flush.
    pub error: String,
}

/// Streams that are flushed together at shutdown, because their tables share a bucket or are all local, and their
/// background tasks.
#[derive(Default)]
struct StreamsToFlushAtShutdown {
    streams: Vec<Arc<StreamMaintenanceState>>,
    tasks: Vec<JoinHandle<()>>,
}

/// A registered stream and its background tasks.
pub(crate) type StreamWithTasks = (Arc<StreamMaintenanceState>, Vec<JoinHandle<()>>);

/// Flushes all streams after their `tasks`, keyed by journal id, were signalled to stop. The calling thread only
/// enforces the timeout, because a hung mount can block a runtime and its timers. Each failure domain is flushed on a
/// new thread, since the maintenance threads have reduced priority.
pub(crate) fn finish_with_watchdog(
    context: &Arc<SharedMaintenanceResources>,
    mut tasks: HashMap<u32, Vec<JoinHandle<()>>>,
    deadline: Instant,
) -> Vec<UnflushedStream> {
    let mut domains: BTreeMap<usize, Vec<StreamWithTasks>> = BTreeMap::new();
    let postponed = postponed_flushes(context);
    for stream in context.all_streams() {
        let tasks = tasks.remove(&stream.id).unwrap_or_default();
        if postponed.contains(&stream.id) {
            tasks.iter().for_each(JoinHandle::abort);
            continue;
        }
        domains.entry(stream.domain.index).or_default().push((stream, tasks));
    }
    let (mut unflushed, mut running) = (Vec::new(), Vec::new());
    for (index, streams) in domains {
        let ((stream_sender, stream_receiver), (result_sender, result_receiver), (abort_handle, abort_registration)) =
            (bounded(1), bounded(1), AbortHandle::new_pair());
        let (domain, finished) = (Arc::clone(&streams[0].0.domain), Arc::clone(context));
        let runtime = domain.runtime.clone();
        let run = move || {
            let finishing = finish_all(&finished, stream_receiver.recv().unwrap_or_default(), deadline);
            result_sender.send(runtime.block_on(Abortable::new(boxed_local(finishing), abort_registration)))
        };
        match std::thread::Builder::new().name("sc-lake-stop".to_owned()).spawn(run) {
            Ok(thread) => {
                // The send cannot fail, because the thread just spawned is waiting to receive from this channel.
                let _ = stream_sender.send(streams);
                running.push((index, thread, result_receiver, abort_handle));
            }
            Err(_) => unflushed.extend(domain.runtime.block_on(boxed_local(finish_all(context, streams, deadline)))),
        }
    }
    let limit = deadline.max(Instant::now()) + HANG_TIMEOUT;
    for (index, thread, result_receiver, abort_handle) in running {
        let answer = result_receiver.recv_deadline(limit);
        if !matches!(answer, Err(RecvTimeoutError::Timeout)) {
            // Join the thread: if it held the last reference to the catalog, the process could exit without closing it.
            let _sent = thread.join().unwrap_or_else(|panic| resume_unwind(panic));
            unflushed.extend(answer.ok().and_then(Result::ok).unwrap_or_default());
            continue;
        }
        abort_handle.abort();
        tracing::warn!(
            "shutdown is blocked by an unresponsive directory or disk; publishing and purging resume after the next \
             startup"
        );
        let blocked = context.all_streams().into_iter().filter(|it| it.settings.maintain && it.domain.index == index);
        let left = blocked.filter_map(|stream| unflushed_report(context, &stream, &MaintenanceError::ShutdownTimeout));
        unflushed.extend(left.filter(|left| left.unpublished_rows > 0));
    }
    unflushed
}

/// Returns the journal ids of the streams that a shutdown leaves unflushed, so that its time does not grow with their
/// number. Of the streams whose tables are in the data root, it flushes only the `max_flush_streams` that have waited
/// longest. Other tables may be restored elsewhere, and must be complete.
fn postponed_flushes(context: &SharedMaintenanceResources) -> HashSet<u32> {
    let mut streams = context.all_streams();
    streams.retain(|stream| {
        let lake = &stream.shared.lake;
        let has_rows = stream.has_unsealed() || lake.published_end() < lake.sealed_end();
        let is_optional = stream.ownership.as_ref().is_some_and(|it| !it.claim.is_external);
        stream.settings.maintain && has_rows && is_optional
    });
    streams.sort_by_cached_key(|stream| stream.shared.lake.unpublished_since_us.load(Acquire));
    let beyond_budget = streams.iter().enumerate().filter(|(rank, stream)| *rank >= stream.settings.max_flush_streams);
    let postponed: HashSet<_> = beyond_budget.map(|(_, stream)| stream.id).collect();
    if !postponed.is_empty() {
        tracing::info!(
            streams = postponed.len(),
            "streams beyond max_flush_streams publish their last rows after the next start"
        );
    }
    postponed
}

/// Finishes each bucket's streams concurrently, so an unresponsive bucket delays only its own streams.
pub(crate) async fn finish_all(
    context: &Arc<SharedMaintenanceResources>,
    streams: Vec<StreamWithTasks>,
    deadline: Instant,
) -> Vec<UnflushedStream> {
    let mut groups: BTreeMap<Option<String>, StreamsToFlushAtShutdown> = BTreeMap::new();
    for (stream, tasks) in streams {
        let group = groups.entry(stream.bucket().map(str::to_owned)).or_default();
        group.streams.push(stream);
        group.tasks.extend(tasks);
    }
    join_all(groups.into_values().map(|group| boxed_local(finish_group(context, group, deadline)))).await.concat()
}

async fn finish_group(
    context: &Arc<SharedMaintenanceResources>,
    StreamsToFlushAtShutdown { streams, tasks }: StreamsToFlushAtShutdown,
    deadline: Instant,
) -> Vec<UnflushedStream> {
    // A task that is still blocked keeps its stream's locks, so the final flush cannot overlap it.
    join_or_abort(tasks, deadline, TASK_GRACE).await;
    // Give the final flush a short minimum time even if the shutdown deadline has passed. That is enough to publish to
    // local tables.
    let last = deadline.max(Instant::now() + MIN_FLUSH_TIME);
    let maintained = streams.iter().filter(|stream| stream.settings.maintain);
    let finishing = futures_util::stream::iter(maintained)
        .map(async |stream| unflushed_report(context, stream, &final_flush(context, stream, last).await.err()?));
    let unflushed: Vec<_> = finishing.buffer_unordered(MAX_CONCURRENT_FLUSHES).collect().await;
    for stream in streams.iter().filter(|stream| stream.settings.purge) {
        finish_purging(context, stream, deadline).await;
    }
    unflushed.into_iter().flatten().collect()
}

/// Runs `work` for as long as the stream's bucket answers HEAD probes in time, however long uploads take. Sequential
/// request timeouts would take minutes to detect an outage.
pub(crate) async fn unless_bucket_unresponsive<T>(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
    work: impl Future<Output = Result<T, MaintenanceError>>,
) -> Result<T, MaintenanceError> {
    let watchdog = async {
        loop {
            sleep(PROBE_INTERVAL).await;
            if timeout(PROBE_TIMEOUT, context.store.head(&stream.location)).await.is_err() {
                return MaintenanceError::BucketUnresponsive {
                    location: stream.location.clone(),
                    seconds: PROBE_TIMEOUT.as_secs(),
                };
            }
        }
    };
    tokio::select! {
        done = boxed_local(work) => done,
        error = watchdog, if !stream.is_local() => Err(error),
    }
}

/// Waits for `tasks` to finish and aborts those that miss the deadline. An aborted task keeps running until its next
/// await point; those that do not reach it within `abort_timeout` are returned.
pub(crate) async fn join_or_abort(
    tasks: Vec<JoinHandle<()>>,
    deadline: Instant,
    abort_timeout: Duration,
) -> Vec<JoinHandle<()>> {
    let late = join_until(tasks, deadline + TASK_GRACE).await;
    late.iter().for_each(JoinHandle::abort);
    join_until(late, Instant::now() + abort_timeout).await
}

/// Returns the `tasks` that are still running at `deadline`.
async fn join_until(tasks: Vec<JoinHandle<()>>, deadline: Instant) -> Vec<JoinHandle<()>> {
    let mut running = Vec::new();
    for mut task in tasks {
        if timeout_at(deadline.into(), &mut task).await.is_err() {
            running.push(task);
        }
    }
    running
}

async fn final_flush(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    deadline: Instant,
) -> Result<(), MaintenanceError> {
    let work = async {
        // Seal the remaining journal rows at shutdown only if `flush_every` is set. Without that setting, a stream
        // never seals a partly filled file.
        if stream.settings.flush_every.is_some() && stream.has_unsealed() {
            sealing::seal_all(context, stream, i64::MAX, true).await?;
        }
        publishing::publish(context, stream).await?;
        metadata_sync::publish_holes(context, stream).await?;
        publisher_sync::sync_if_changed(context, stream).await
    };
    timeout_at(deadline.into(), boxed_local(work)).await.unwrap_or_else(|_| Err(MaintenanceError::ShutdownTimeout))
}

fn unflushed_report(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
    error: &MaintenanceError,
) -> Option<UnflushedStream> {
    let end_offset = stream.shared.rows_end(stream.shared.end_offset.load(Acquire));
    let view = stream.view(&context.catalog).ok()?;
    let left = |end: i64| u64::try_from(end_offset - end).unwrap_or(0);
    let (unsealed_rows, unpublished_rows) = (left(view.sealed_end), left(view.published_end));
    Some(UnflushedStream {
        stream: stream.name.clone(),
        unsealed_rows,
        unpublished_rows,
        error: error.with_help().to_string(),
    })
}

/// Whether all rows of the stream are published and all erasures are purged.
pub(crate) fn is_fully_published(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
) -> Result<bool, MaintenanceError> {
    let view = stream.view(&context.catalog)?;
    let is_published = !stream.has_unsealed() && view.files.iter().all(|file| file.published);
    Ok(is_published && context.read_journal(|reader| Ok(reader.last_unpurged(stream.id)?))?.is_none())
}

/// Purges pending erasures until `deadline`. The remainder is purged after the next startup.
pub(crate) async fn finish_purging(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    deadline: Instant,
) {
    let Err(error) = purge_by(context, stream, deadline).await else { return };
    // Choose the warning by what is left undone. If no erased rows await purging, only the write of `holes.json`
    // failed; that file also changes after a restore.
    if matches!(context.read_journal(|reader| Ok(reader.last_unpurged(stream.id)?)), Ok(None)) {
        tracing::warn!(
            stream = stream.name,
            error = %error.coded(),
            help = error.help_text(),
            "holes.json is checked again after the next startup"
        );
    } else {
        tracing::warn!(
            stream = stream.name,
            error = %error.coded(),
            help = error.help_text(),
            "erased rows are purged after the next startup"
        );
    }
}

async fn purge_by(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    deadline: Instant,
) -> Result<(), MaintenanceError> {
    let left = deadline.saturating_duration_since(Instant::now());
    if left.is_zero() {
        let unpurged = context.read_journal(|reader| Ok(reader.last_unpurged(stream.id)?))?;
        return unpurged.map_or(Ok(()), |_| Err(MaintenanceError::ShutdownTimeout));
    }
    let work = async {
        metadata_sync::publish_holes(context, stream).await?;
        purging::purge(context, stream, purging::ObsoleteFileCleanupLevel::Skip).await.map(drop)
    };
    timeout(left, boxed_local(work)).await.unwrap_or_else(|_| Err(MaintenanceError::ShutdownTimeout))
}
