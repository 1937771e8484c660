//! The end of the work: what is left is sealed, published and purged within the time of a stop.

use std::collections::BTreeMap;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::atomic::Ordering::Acquire;
use std::time::{Duration, Instant};

use crossbeam_channel::{RecvTimeoutError, bounded};
use futures_util::StreamExt as _;
use futures_util::future::{AbortHandle, Abortable, join_all};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout, timeout_at};

use super::error::MoverError;
use super::shared::Shared;
use super::stream::Moved;
use super::{holes, publish, purge, seal};
use crate::boxed::boxed_local;

/// How long a task that works when it is told to stop may go on, beyond the deadline of the stop.
pub(super) const TASK_GRACE: Duration = Duration::from_millis(500);

/// Time for what is left of the streams of a place when there is none any more.
const LAST_WORK: Duration = Duration::from_secs(1);

/// So long after its deadline a stop is given up that has not ended by itself.
const HUNG: Duration = Duration::from_secs(10);

/// A bucket is asked whether it is there after so long a wait for it, and counts as silent after so long a wait for that.
const ASK_AFTER: Duration = Duration::from_secs(1);
const SILENCE: Duration = Duration::from_secs(10);

/// Streams of one place whose tables are finished at the same time: most of that is waiting for a disk or a bucket.
const FINISHING_STREAMS: usize = 16;

/// What a stop could not finish.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unfinished {
    /// The stream.
    pub stream: String,
    /// Rows that are in no file.
    pub unsealed_rows: u64,
    /// Rows that are not in the table.
    pub unpublished_rows: u64,
    /// What failed.
    pub error: String,
}

/// The streams whose tables are in one bucket, or on this machine, and their tasks.
#[derive(Default)]
struct Place {
    streams: Vec<Arc<Moved>>,
    tasks: Vec<JoinHandle<()>>,
}

/// Finishes all streams, whose `tasks` have been told to end. The caller only keeps the time: a directory that hangs holds whatever
/// thread asks it, the lake's own with all its timers too. The work has a new one, because the lake's stands back for others.
pub(super) fn finish_in_time(
    runtime: &Handle,
    shared: &Arc<Shared>,
    tasks: Vec<(u32, Vec<JoinHandle<()>>)>,
    deadline: Instant,
) -> Vec<Unfinished> {
    let ((give, given), (tell, told), (work, given_up)) = (bounded(1), bounded(1), AbortHandle::new_pair());
    let (handle, finished) = (runtime.clone(), Arc::clone(shared));
    let finish = move || {
        let finishing = finish_all(&finished, given.recv().unwrap_or_default(), deadline);
        tell.send(handle.block_on(Abortable::new(boxed_local(finishing), given_up)))
    };
    let Ok(thread) = std::thread::Builder::new().name("sc-lake-stop".to_owned()).spawn(finish) else {
        return runtime.block_on(boxed_local(finish_all(shared, tasks, deadline)));
    };
    // It waits for them.
    let _ = give.send(tasks);
    let answer = told.recv_deadline(deadline.max(Instant::now()) + HUNG);
    if !matches!(answer, Err(RecvTimeoutError::Timeout)) {
        // It must not be the last to have the catalog, which the process would end without closing.
        let _told = thread.join().unwrap_or_else(|panic| resume_unwind(panic));
        return answer.ok().and_then(Result::ok).unwrap_or_default();
    }
    work.abort();
    tracing::warn!("a directory or a disk does not answer; what is left to publish or purge waits for the next start");
    let maintained = shared.all().into_iter().filter(|stream| stream.settings.maintain);
    let left = maintained.filter_map(|stream| unfinished(shared, &stream, &time_was_up()));
    left.filter(|left| left.unpublished_rows > 0).collect()
}

/// Each place goes at its own pace: a bucket that does not answer uses up the time of its own streams and of no others.
pub(super) async fn finish_all(
    shared: &Arc<Shared>,
    tasks: Vec<(u32, Vec<JoinHandle<()>>)>,
    deadline: Instant,
) -> Vec<Unfinished> {
    let bucket = |stream: &Moved| stream.bucket().map(str::to_owned);
    let mut places: BTreeMap<Option<String>, Place> = BTreeMap::new();
    for stream in shared.all() {
        places.entry(bucket(&stream)).or_default().streams.push(stream);
    }
    for (id, tasks) in tasks {
        places.entry(shared.stream(id).and_then(|stream| bucket(&stream))).or_default().tasks.extend(tasks);
    }
    join_all(places.into_values().map(|place| boxed_local(finish_place(shared, place, deadline)))).await.concat()
}

async fn finish_place(shared: &Arc<Shared>, Place { streams, tasks }: Place, deadline: Instant) -> Vec<Unfinished> {
    end(tasks, deadline).await;
    // One short time for all of them if there is none left: what is on this machine is done in it.
    let last = deadline.max(Instant::now() + LAST_WORK);
    let maintained = streams.iter().filter(|stream| stream.settings.maintain);
    let finishing = futures_util::stream::iter(maintained)
        .map(async |stream| unfinished(shared, stream, &finish(shared, stream, last).await.err()?));
    let unfinished: Vec<_> = finishing.buffer_unordered(FINISHING_STREAMS).collect().await;
    for stream in streams.iter().filter(|stream| stream.settings.purge) {
        finish_purging(shared, stream, deadline).await;
    }
    unfinished.into_iter().flatten().collect()
}

/// Does `work` for as long as the stream's bucket answers a small request in time, however long uploads take. Left to themselves
/// its requests would find out after minutes, each behind the one before.
pub(super) async fn unless_silent<T>(
    shared: &Shared,
    stream: &Moved,
    work: impl Future<Output = Result<T, MoverError>>,
) -> Result<T, MoverError> {
    let silence = async {
        loop {
            sleep(ASK_AFTER).await;
            if timeout(SILENCE, shared.store.head(&stream.location)).await.is_err() {
                return MoverError::Silent { location: stream.location.clone(), seconds: SILENCE.as_secs() };
            }
        }
    };
    tokio::select! {
        done = boxed_local(work) => done,
        silent = silence, if !stream.is_local() => Err(silent),
    }
}

/// Waits until tasks have ended, and breaks off those that have not in time.
pub(super) async fn end(tasks: Vec<JoinHandle<()>>, deadline: Instant) {
    for mut task in tasks {
        if timeout_at((deadline + TASK_GRACE).into(), &mut task).await.is_err() {
            task.abort();
            // It is dropped where it waits. Until then it may go on.
            let _broken_off = task.await;
        }
    }
}

async fn finish(shared: &Arc<Shared>, stream: &Arc<Moved>, deadline: Instant) -> Result<(), MoverError> {
    let work = async {
        // Without `flush_every` rows are only ever sealed when there are enough.
        if stream.settings.flush_every.is_some() && stream.has_unsealed() {
            seal::seal_all(shared, stream, i64::MAX, true).await?;
        }
        publish::publish(shared, stream).await?;
        holes::publish_holes(shared, stream).await
    };
    timeout_at(deadline.into(), boxed_local(work)).await.unwrap_or_else(|_| Err(time_was_up()))
}

fn unfinished(shared: &Shared, stream: &Moved, error: &MoverError) -> Option<Unfinished> {
    let end_offset = stream.counters.rows_end(stream.counters.end_offset.load(Acquire));
    let view = stream.view(&shared.catalog).ok()?;
    let left = |end: i64| u64::try_from(end_offset - end).unwrap_or(0);
    let (unsealed_rows, unpublished_rows) = (left(view.sealed_end), left(view.published_end));
    Some(Unfinished { stream: stream.name.clone(), unsealed_rows, unpublished_rows, error: error.to_string() })
}

/// Whether the table has all rows of a stream, and none that are erased.
pub(super) fn is_finished(shared: &Shared, stream: &Moved) -> Result<bool, MoverError> {
    let view = stream.view(&shared.catalog)?;
    let is_published = !stream.has_unsealed() && view.files.iter().all(|file| file.published);
    Ok(is_published && shared.read(|reader| Ok(reader.last_unpurged(stream.id)?))?.is_none())
}

/// Purges what was erased since the last pass, if there is time. What is not done is for the next start.
pub(super) async fn finish_purging(shared: &Arc<Shared>, stream: &Arc<Moved>, deadline: Instant) {
    let Err(error) = purge_by(shared, stream, deadline).await else { return };
    // A restore leaves a hole, too.
    if matches!(shared.read(|reader| Ok(reader.last_unpurged(stream.id)?)), Ok(None)) {
        tracing::warn!(stream = stream.name, %error, "the document of holes is looked at again after the next start");
    } else {
        tracing::warn!(stream = stream.name, %error, "erased rows are purged after the next start");
    }
}

async fn purge_by(shared: &Arc<Shared>, stream: &Arc<Moved>, deadline: Instant) -> Result<(), MoverError> {
    let left = deadline.saturating_duration_since(Instant::now());
    if left.is_zero() {
        let unpurged = shared.read(|reader| Ok(reader.last_unpurged(stream.id)?))?;
        return unpurged.map_or(Ok(()), |_| Err(time_was_up()));
    }
    let work = async {
        holes::publish_holes(shared, stream).await?;
        purge::purge(shared, stream, purge::Waiting::Leave).await.map(drop)
    };
    timeout(left, boxed_local(work)).await.unwrap_or_else(|_| Err(time_was_up()))
}

fn time_was_up() -> MoverError {
    MoverError::Broken("the time for stopping was up".to_owned())
}
