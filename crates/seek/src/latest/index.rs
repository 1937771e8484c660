//! The key index of a stream: refreshes, checkpoints and snapshots of its [`LatestRowTable`].

use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use streamcast_journal::ReplayFilter;
use streamcast_proto::{ConflationKey, EventTimeColumn, Schema};
use streamcast_sys::{MemoryConsumer, SharedStreamState, spawn_blocking};
use tokio::sync::{Mutex, oneshot};

use super::checkpoint::{IndexCheckpoint, header};
use super::snapshot::{LatestSnapshot, SnapshotPage};
use super::table::LatestRowTable;
use crate::error::SeekError;
use crate::log::StreamLog;
use crate::service::SeekHandle;

/// Minimum interval between two checkpoints.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);

/// Delay before a background refresh that failed is tried again. An index that exceeds a limit is only rebuilt on
/// request: after this delay, or at once if rows were erased or have expired.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Stream, key and limits of a [`KeyIndex`].
pub struct KeyIndexSpec {
    /// Journal id of the stream.
    pub stream: u32,
    /// UUID of the stream.
    pub stream_id: String,
    /// The stream's shared state, which provides its end offset and receives the index's metrics.
    pub shared: Arc<SharedStreamState>,
    /// The stream's current schema, if it has one.
    pub schema: Option<Schema>,
    /// Names of the key columns.
    pub columns: Vec<String>,
    /// `columns`, resolved against `schema`.
    pub key: ConflationKey,
    /// The event-time column, which decides which row of a key is the latest.
    pub time: Option<EventTimeColumn>,
    /// The stream's directory in the data root, for the checkpoint.
    pub directory: PathBuf,
    /// Maximum number of keys.
    pub max_keys: u64,
    /// Maximum bytes of keys and latest rows. Snapshots that are being sent may hold as much again.
    pub max_bytes: u64,
}

/// The latest row of every key of one stream. It is derived from the log and follows it in the background.
pub struct KeyIndex {
    spec: Arc<KeyIndexSpec>,
    /// Bytes held by the table and by the snapshots that are still in use.
    memory: Arc<AtomicU64>,
    /// Locked for a whole refresh, so concurrent requests wait for it and share its result.
    state: Arc<Mutex<KeyIndexState>>,
}

#[derive(Default)]
struct KeyIndexState {
    /// `None` before the first refresh and while a limit is exceeded.
    table: Option<LatestRowTable>,
    /// Start time of the last refresh, if it succeeded.
    refreshed_at: Option<Instant>,
    failed_at: Option<Instant>,
    /// The exceeded limit, and the offsets that were available at the time.
    overflow: Option<(SeekError, Range<i64>)>,
    /// Time and end offset of the last checkpoint.
    saved: Option<(Instant, i64)>,
    /// The unfiltered snapshot of the table as it is now, if that is in use.
    shared: Weak<LatestSnapshot>,
}

impl KeyIndex {
    /// Creates the index. It is loaded or built by the first refresh.
    #[must_use]
    pub fn new(spec: KeyIndexSpec) -> Self {
        Self { spec: Arc::new(spec), memory: Arc::default(), state: Arc::default() }
    }

    /// Returns the latest rows, as of an end offset that includes all rows committed before the call. With a `filter`, it
    /// has only the matching rows of `page`.
    pub(crate) async fn snapshot(
        self: Arc<Self>,
        log: &StreamLog,
        filter: Option<ReplayFilter>,
        page: SnapshotPage,
    ) -> Result<Arc<LatestSnapshot>, SeekError> {
        let (requested_at, own_log) = (Instant::now(), log.clone());
        let is_filtered = filter.is_some();
        let mut state = Arc::clone(&self.state).lock_owned().await;
        // A separate task, so that a long first build continues if the client gives up.
        let task = log.seek.snapshot_runtime.spawn(async move {
            if state.refreshed_at.is_none_or(|at| at < requested_at) {
                self.refresh(&mut state, &own_log).await?;
            }
            self.share(&mut state, is_filtered)
        });
        let all = task.await.unwrap_or(Err(SeekError::Stopping))?;
        let Some(filter) = filter else { return Ok(all) };
        let (reply, filtered) = oneshot::channel();
        // Sending fails only if the request was cancelled.
        let _task = log.seek.spawn_snapshot_work(async move { drop(reply.send(all.filtered(&*filter, page).await)) });
        filtered.await.map_err(|_| SeekError::Stopping)
    }

    /// Returns the unfiltered snapshot of the table, unless that or its filtered copy would take too much memory.
    fn share(&self, state: &mut KeyIndexState, is_filtered: bool) -> Result<Arc<LatestSnapshot>, SeekError> {
        let table = state.table.as_ref().ok_or(SeekError::Busy)?;
        let shared = state.shared.upgrade();
        if (shared.is_none() || is_filtered)
            && self.memory.load(Relaxed) > table.bytes.saturating_add(self.spec.max_bytes)
        {
            return Err(SeekError::Busy);
        }
        let all = shared.unwrap_or_else(|| LatestSnapshot::new(table.rows.clone(), table.end, &self.memory));
        state.shared = Arc::downgrade(&all);
        Ok(all)
    }

    /// Starts a task that advances the index and writes a checkpoint, if either is due and no refresh is running.
    pub(crate) fn refresh_in_background(self: Arc<Self>, seek: &SeekHandle) {
        let Ok(mut state) = Arc::clone(&self.state).try_lock_owned() else { return };
        let log = seek.log(self.spec.stream, &self.spec.shared);
        let is_checkpoint_due =
            state.saved.is_none_or(|(at, end)| end != log.end() && at.elapsed() >= CHECKPOINT_INTERVAL);
        let is_behind = state.table.as_ref().is_none_or(|table| table.end < log.end());
        let is_paused = state.overflow.is_some() || state.failed_at.is_some_and(|at| at.elapsed() < RETRY_DELAY);
        if is_paused || !(is_behind || is_checkpoint_due) {
            return;
        }
        seek.snapshot_runtime.spawn(async move {
            if self.refresh(&mut state, &log).await.is_err() || !is_checkpoint_due {
                return;
            }
            let Some(checkpoint) = state.table.as_ref().map(LatestRowTable::checkpoint) else { return };
            // A checkpoint of an empty stream saves no work, and must not delay the next one.
            let at = Instant::now().checked_sub(CHECKPOINT_INTERVAL).filter(|_| checkpoint.keys.is_empty());
            state.saved = Some((at.unwrap_or_else(Instant::now), checkpoint.end));
            drop(state);
            let (path, header) = self.checkpoint_file();
            if let Ok(Err(error)) = spawn_blocking(move || checkpoint.write(&path, &header)).await {
                tracing::warn!(stream = log.shared.name, %error, "cannot write the checkpoint of the key index");
            }
        });
    }

    fn checkpoint_file(&self) -> (PathBuf, Vec<u8>) {
        let time = self.spec.time.as_ref().map(EventTimeColumn::name);
        (
            self.spec.directory.join(streamcast_proto::KEY_INDEX_FILE),
            header(&self.spec.stream_id, &self.spec.columns, time),
        )
    }

    /// Brings the table up to the stream's end offset, and records the outcome in the state and the metrics.
    async fn refresh(&self, state: &mut KeyIndexState, log: &StreamLog) -> Result<(), SeekError> {
        let (started, end) = (Instant::now(), log.end());
        let offsets = log.earliest(end).await.inspect_err(|_| state.failed_at = Some(started))?..end;
        if let Some((error, before)) = &state.overflow
            && state.failed_at.is_some_and(|at| at.elapsed() < RETRY_DELAY)
            && before.start == offsets.start
            && log.erased(before.end..end).await?.is_empty()
        {
            return Err(error.clone());
        }
        if state.table.as_ref().is_none_or(|table| (table.earliest..table.end) != offsets) {
            state.shared = Weak::new();
        }
        state.refreshed_at = None;
        let result = self.update_table(state, log, offsets.clone()).await;
        match &result {
            Ok(()) => (state.refreshed_at, state.failed_at, state.overflow) = (Some(started), None, None),
            Err(SeekError::Stopping) => {}
            Err(error) => {
                tracing::warn!(stream = log.shared.name, %error, "cannot update the key index");
                state.failed_at = Some(Instant::now());
                if matches!(error, SeekError::TooLarge { .. } | SeekError::Busy) {
                    (state.table, state.overflow) = (None, Some((error.clone(), offsets)));
                }
            }
        }
        let metrics = &log.shared.metrics.key_index;
        metrics.keys.store(state.table.as_ref().map_or(0, |table| table.rows.len() as u64), Relaxed);
        metrics.bytes.store(state.table.as_ref().map_or(0, |table| table.bytes), Relaxed);
        metrics.over_limit.store(state.overflow.is_some().into(), Relaxed);
        result
    }

    async fn update_table(
        &self,
        state: &mut KeyIndexState,
        log: &StreamLog,
        offsets: Range<i64>,
    ) -> Result<(), SeekError> {
        let empty = |offsets| {
            let mut table = LatestRowTable::new(&self.spec, &self.memory, offsets);
            table.reservation = Some(log.seek.memory.reservation(MemoryConsumer::LatestValues));
            table
        };
        // The table lacks rows if earlier ones have become available.
        state.table.take_if(|table| table.earliest > offsets.start);
        if state.table.is_none() && state.overflow.is_none() {
            let (path, header) = self.checkpoint_file();
            let found = spawn_blocking(move || IndexCheckpoint::read(&path, &header)).await.ok().flatten();
            if let Some(found) = found.filter(|it| it.earliest <= offsets.start && it.end <= offsets.end) {
                state.table = empty(offsets.start..found.end).load(log, &found.keys).await?;
            }
        }
        match &mut state.table {
            Some(table) => table.advance(log, offsets).await,
            None => {
                state.table = Some(empty(offsets).build(log).await?);
                Ok(())
            }
        }
    }
}
