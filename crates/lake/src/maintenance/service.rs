//! [`TableMaintenanceService`]: the entry point to maintenance for one data root.

mod background;
mod log_tables;

pub use log_tables::StreamLogs;

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use streamcast_journal::{JournalRowReader, RetentionFloor, RowArchive};
use streamcast_proto::{CompiledFilter, DiagnosticDisplayExt as _, JournalStreamMetadata};
use streamcast_store::ObjectStoreClient;
use streamcast_table::{OrphanScanResult, UNKNOWN_TIMESTAMPS};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use self::background::STEP_TIMEOUT;
use super::compaction::intent_recovery::WriteIntentRecoveryScope;
use super::compaction::{intent_recovery, merge};
use super::consistency::{claims, fencing, startup_check};
use super::context::SharedMaintenanceResources;
use super::erasure::{purging, search};
use super::error::MaintenanceError;
use super::gc::{cleanup, eviction, finished_tables};
use super::pipeline::{metadata_sync, publish_wait, publisher_sync, publishing, republish, sealing};
use super::replay_archive::ParquetReplayReader;
use super::scheduler::MAX_STREAMS_AT_FULL_RATE;
use super::settings::MaintenanceRuntimeSettings;
use super::shutdown::TASK_GRACE;
use super::stream_state::{StreamMaintenanceParams, StreamMaintenanceState};
use super::{runtime, shutdown};
use crate::boxed::{boxed, boxed_local};
use crate::catalog::{LogFileListView, ParquetFileCatalog};
use crate::lifecycle::DataRootStorageHandles;

/// Owns a data root's catalog and runs maintenance for its registered streams, in the background for a broker or on
/// demand for offline commands.
///
/// Methods block. Call them from threads that may block, never from the service's own tasks.
pub struct TableMaintenanceService {
    context: Arc<SharedMaintenanceResources>,
    runtime: Option<Runtime>,
    stop: watch::Sender<bool>,
    /// Background tasks of each stream, keyed by its journal id.
    tasks: Mutex<HashMap<u32, Vec<JoinHandle<()>>>>,
    /// Whether dropping the service gives running steps time to end.
    awaits_steps: AtomicBool,
    /// Names of the streams whose next registration does not open their tables.
    checked_streams: Mutex<HashSet<String>>,
}

impl std::fmt::Debug for TableMaintenanceService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lake").field("root", &self.context.root).finish_non_exhaustive()
    }
}

/// Result of [`TableMaintenanceService::flush`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FlushOutcome {
    /// All rows below this offset are sealed.
    pub sealed_end: i64,
    /// All rows below this offset are published.
    pub published_end: i64,
    /// Rows below this offset may leave the journal.
    pub evictable_end: i64,
    /// Number of rows sealed by this flush.
    pub rows: u64,
}

impl TableMaintenanceService {
    /// Opens the catalog in the data root `root` and starts the maintenance runtime, without any tasks. `root` is
    /// absolute and locked by the caller; `journal` is the path of the journal database.
    ///
    /// # Errors
    /// Fails if the catalog cannot be opened or the runtime cannot start.
    pub fn open(root: &Path, journal: &Path, settings: &MaintenanceRuntimeSettings) -> Result<Self, MaintenanceError> {
        let runtime =
            runtime::start_runtime(&settings.cores, settings.shares_cores).map_err(MaintenanceError::ThreadLimit)?;
        let context = Arc::new(SharedMaintenanceResources::open(root, journal, runtime.handle(), settings)?);
        let (stop, _) = watch::channel(false);
        Ok(Self {
            context,
            runtime: Some(runtime),
            stop,
            tasks: Mutex::default(),
            awaits_steps: AtomicBool::new(true),
            checked_streams: Mutex::default(),
        })
    }

    /// Names the streams that this process has served until an upgrade, without unlocking the data root. They are not
    /// stale, so their tables are checked at the first write, like those in a bucket, instead of at their registration.
    pub fn set_checked_streams(&self, names: impl IntoIterator<Item = String>) {
        self.checked_streams.lock().unwrap_or_else(PoisonError::into_inner).extend(names);
    }

    /// Registers a stream, or registers it again after its log or settings changed.
    ///
    /// Runs the consistency check and cleans up files left by a crash. Cleanup that needs a bucket is deferred to the
    /// background tasks, if the stream has any. The tasks start immediately if [`TableMaintenanceService::start`] was called.
    ///
    /// # Errors
    /// Fails if the data root is stale, the schema cannot be stored in a table, or on a catalog or journal error.
    pub fn register(&self, stream: &StreamMaintenanceParams<'_>) -> Result<(), MaintenanceError> {
        if !self.unregister_by(stream.record.id, Instant::now() + STEP_TIMEOUT) {
            return Err(MaintenanceError::StillBlocked { stream: stream.record.name.clone() });
        }
        let state = Arc::new(StreamMaintenanceState::new(&self.context, stream)?);
        super::pipeline::loading::attach_committed(&self.context, &state)?;
        let view = state.view(&self.context.catalog)?;
        startup_check::check_catalog(&self.context, &state, stream.record)?;
        state.shared.lake.update(&sealing::view_metrics(&view));
        state.measure_files(&self.context.catalog);
        sealing::measure_unsealed(&self.context, &state)?;
        let was_checked = self.checked_streams.lock().unwrap_or_else(PoisonError::into_inner).remove(&state.name);
        self.block_on(async {
            startup_check::check_before_serving(&self.context, &state, was_checked).await?;
            // Fail if a local Parquet file that the catalog does not list has rows newer than the journal. For a local
            // table, `check_before_serving` has already checked this.
            if !state.is_local() {
                startup_check::check_no_newer_files(&self.context, &state, stream.record.end_offset)?;
            }
            cleanup::sweep_local(&self.context, &state, Duration::ZERO, false).await?;
            let mode = if state.has_tasks() && !state.is_local() {
                WriteIntentRecoveryScope::LocalOnly
            } else {
                WriteIntentRecoveryScope::CheckTable
            };
            // If recovering write intents fails on a corrupt table or a full disk, still serve the stream; the
            // compaction task retries. An offline command tolerates a corrupt table unless a compaction's commit has an
            // unknown outcome.
            let no_merge = || {
                intent_recovery::unresolved_intents(&self.context, &state)
                    .is_ok_and(|left| left.iter().all(|it| it.file.is_none()))
            };
            let may_wait = |error: &MaintenanceError| match error {
                MaintenanceError::Table(_) => state.has_tasks() || no_merge(),
                _ => state.has_tasks() && error.is_disk_full(),
            };
            match intent_recovery::recover_intents(&self.context, &state, mode).await {
                Err(error) if error.is_transient() || may_wait(&error) => {
                    tracing::warn!(
                        stream = state.name,
                        error = %error.coded(),
                        help = error.help_text(),
                        "cannot resolve the write intents of an earlier process yet"
                    );
                    Ok(())
                }
                result => result.map(drop),
            }
        })?;
        startup_check::warn_missing_files(&self.context, &state, &*state.view(&self.context.catalog)?);
        publishing::update_lag_metrics(&self.context, &state)?;
        self.context.streams.write().unwrap_or_else(PoisonError::into_inner).insert(state.id, Arc::clone(&state));
        if self.context.jobs.get().is_some() {
            self.start_tasks(&state);
        }
        Ok(())
    }

    /// Flushes a stream if `maintain` is set, unregisters it, and purges erased rows for at most `purge_timeout`. For
    /// streams that may stay unserved for a long time.
    ///
    /// # Errors
    /// As [`TableMaintenanceService::flush`], or [`MaintenanceError::BucketUnresponsive`]. The stream is unregistered either way.
    pub fn flush_and_unregister(&self, stream: u32, purge_timeout: Duration) -> Result<(), MaintenanceError> {
        let Some(state) = self.context.stream(stream) else { return Ok(()) };
        let flushed = match state.settings.maintain {
            true => self
                .block_on(shutdown::unless_bucket_unresponsive(&self.context, &state, self.flush_stream(&state)))
                .map(drop),
            false => Ok(()),
        };
        let is_unresponsive = matches!(flushed, Err(MaintenanceError::BucketUnresponsive { .. }));
        let within = |time| Instant::now() + if is_unresponsive { Duration::ZERO } else { time };
        let purged_by = within(purge_timeout);
        // Stop the stream's background tasks first, so that the final purge of erased rows does not run concurrently
        // with the periodic one.
        self.unregister_by(stream, within(STEP_TIMEOUT));
        if state.settings.purge {
            self.block_on(shutdown::finish_purging(&self.context, &state, purged_by));
        }
        match flushed {
            // Ignore an unresponsive bucket if all rows are already published: the flush had nothing to upload and
            // timed out only while waiting for other tasks.
            Err(_) if is_unresponsive && shutdown::is_fully_published(&self.context, &state)? => Ok(()),
            flushed => flushed,
        }
    }

    /// Schedules a rewrite of the metadata copy, after a failed metadata change that may have reached the bucket.
    pub fn mark_metadata_dirty(&self, stream: u32) {
        if let Some(state) = self.context.stream(stream) {
            state.mark_metadata_dirty();
        }
    }

    /// Makes the next cleanup pass apply retention, after the retention period changed.
    pub fn schedule_retention(&self, stream: u32) {
        if let Some(state) = self.context.stream(stream) {
            state.retention_due.store(true, Relaxed);
            state.record_activity();
        }
    }

    /// Whether the stream's directory is missing from the data root although it held the only copy of some rows.
    #[must_use]
    pub fn has_missing_files(&self, record: &JournalStreamMetadata) -> bool {
        let stream_dir = self.root().join(&record.name);
        let is_in_stream_dir = |path: &Path| path.starts_with(&stream_dir);
        !stream_dir.exists()
            && self.context.catalog.logs_of(&record.name, &record.stream_id).any(|log| {
                log.files.iter().any(|file| {
                    (!file.published || file.is_in_local_table()) && file.path.as_deref().is_some_and(is_in_stream_dir)
                })
            })
    }

    /// Returns the table URI that the catalog recorded for the stream's live log.
    #[must_use]
    pub fn table_location(&self, record: &JournalStreamMetadata) -> Option<String> {
        let view = self.context.catalog.find(&record.name, &record.log).ok()?;
        view.belongs_to(&record.stream_id).then(|| view.location.clone())
    }

    /// Returns the timestamp of the live log's first row in Unix microseconds, if it can be determined.
    ///
    /// Returns `None` in a data root with many streams. The value is optional, and storing it costs a metadata version
    /// and several fsyncs per stream at startup.
    #[must_use]
    pub fn first_ts_us(&self, record: &JournalStreamMetadata) -> Option<i64> {
        if self.context.catalog.has_more_streams_than(MAX_STREAMS_AT_FULL_RATE) {
            return None;
        }
        let view = self.context.catalog.find(&record.name, &record.log).ok();
        let own = view.as_ref().filter(|view| view.belongs_to(&record.stream_id));
        if let Some(first) = own.and_then(|view| view.files.first()) {
            return (first.ts_us != UNKNOWN_TIMESTAMPS).then_some(first.ts_us.0);
        }
        let from = record.floor.unwrap_or(record.first_offset);
        if from >= record.end_offset {
            // Do not query the journal for an empty log. After each new stream is created, a query would make SQLite
            // reload the schema of all its tables.
            return None;
        }
        let read = |reader: &JournalRowReader| {
            let mut first = None;
            reader.rows(record.id, from, i64::MAX, |offset, ts_us, _| {
                first = Some((offset, ts_us));
                false
            })?;
            let Some((offset, ts_us)) = first else { return Ok(None) };
            // Return the row's timestamp only if it is the log's first row; missing earlier offsets may be in files
            // that an outdated catalog lacks. The stream metadata keeps this timestamp forever, so do not guess.
            Ok((reader.skipped_between(record.id, from, offset)? == offset.abs_diff(from)).then_some(ts_us))
        };
        self.context.read_journal(read).ok().flatten()
    }

    /// Returns the reader through which replays access rows that have left the journal.
    #[must_use]
    pub fn archive(&self) -> Arc<dyn RowArchive> {
        let handle = self.runtime.as_ref().map(|runtime| runtime.handle().clone());
        Arc::new(ParquetReplayReader::new(Arc::clone(&self.context), handle))
    }

    /// Returns the retention floor of a registered stream, which follows its retention passes until it is registered
    /// again.
    #[must_use]
    pub fn retention_floor(&self, stream: u32) -> RetentionFloor {
        self.context.stream(stream).map(|state| state.retention_floor.clone()).unwrap_or_default()
    }

    /// Whether a broker serves the stream with this journal id, so that background tasks maintain it.
    pub(crate) fn is_served(&self, stream: u32) -> bool {
        self.context.stream(stream).is_some_and(|stream| stream.has_tasks())
    }

    /// Returns the catalog of Parquet files.
    #[must_use]
    pub fn catalog(&self) -> &ParquetFileCatalog {
        &self.context.catalog
    }

    /// Returns the store that holds the Iceberg tables.
    #[must_use]
    pub fn store(&self) -> &ObjectStoreClient {
        &self.context.store
    }

    /// Returns the configured upper limit on a Parquet row group, in Arrow bytes.
    #[must_use]
    pub(crate) fn max_row_group_bytes(&self) -> u64 {
        self.context.max_row_group_bytes
    }

    /// Returns the storage handles that lifecycle operations need.
    #[must_use]
    pub fn storage(&self) -> DataRootStorageHandles<'_> {
        self.context.storage()
    }

    /// Returns the absolute path of the data root.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.context.root
    }

    /// Returns the catalog view of a stream's live log.
    ///
    /// # Errors
    /// Fails if the stream is not registered.
    pub(crate) fn view(&self, stream: &str) -> Result<Arc<LogFileListView>, MaintenanceError> {
        self.context.stream_by_name(stream)?.view(&self.context.catalog)
    }

    /// Seals all journal rows, then publishes all sealed files and `holes.json`. Without a running writer, the caller
    /// evicts the journal rows below [`FlushOutcome::evictable_end`].
    ///
    /// # Errors
    /// Fails if the stream is not registered or a step fails. Completed steps remain valid.
    pub fn flush(&self, stream: &str) -> Result<FlushOutcome, MaintenanceError> {
        self.block_on(self.flush_stream(&self.context.stream_by_name(stream)?))
    }

    async fn flush_stream(&self, stream: &Arc<StreamMaintenanceState>) -> Result<FlushOutcome, MaintenanceError> {
        let rows = sealing::seal_all(&self.context, stream, i64::MAX, true).await?;
        publishing::publish(&self.context, stream).await?;
        metadata_sync::publish_holes(&self.context, stream).await?;
        publisher_sync::sync(&self.context, stream).await?;
        self.context.wait_until_replicated().await?;
        let view = stream.view(&self.context.catalog)?;
        let evictable_end = self.context.evictable_end(&view);
        Ok(FlushOutcome { sealed_end: view.sealed_end, published_end: view.published_end, evictable_end, rows })
    }

    /// Checks that the data root is not stale. Call this before changing a stream's metadata.
    ///
    /// # Errors
    /// Fails if the data root is stale or the table location cannot be read.
    pub fn check_before_metadata_write(&self, stream: &str) -> Result<(), MaintenanceError> {
        let stream = self.context.stream_by_name(stream)?;
        self.block_on(startup_check::check_before_metadata_write(&self.context, &stream))
    }

    /// Opens the table and marks published files that it no longer contains as unpublished.
    ///
    /// # Errors
    /// See [`TableMaintenanceService::flush`].
    pub(crate) fn detect_lost_files(&self, stream: &str) -> Result<(), MaintenanceError> {
        let stream = self.context.stream_by_name(stream)?;
        self.block_on(async { republish::open_table(&self.context, &stream, &mut *stream.table.lock().await).await })
    }

    /// Verifies that the bucket has every published file before the local copies are evicted, repairing it as needed.
    /// Also drops catalog entries of files that a purge removed from the table.
    ///
    /// # Errors
    /// See [`TableMaintenanceService::flush`].
    pub(crate) fn verify_published(&self, stream: &str) -> Result<(), MaintenanceError> {
        let stream = self.context.stream_by_name(stream)?;
        self.block_on(async {
            let _rewrite_guard = stream.rewrite_lock.lock().await;
            purging::remove_emptied_files(&self.context, &stream).await?;
            republish::verify_uploaded(&self.context, &stream, i64::MAX).await
        })
    }

    /// Publishes all sealed files.
    ///
    /// # Errors
    /// See [`TableMaintenanceService::flush`].
    pub(crate) fn publish(&self, stream: &str) -> Result<(), MaintenanceError> {
        let stream = self.context.stream_by_name(stream)?;
        self.block_on(publishing::publish(&self.context, &stream))
    }

    /// Creates the live log's table if [`TableMaintenanceService::detect_lost_files`] found none and nothing was published since.
    ///
    /// # Errors
    /// See [`TableMaintenanceService::flush`].
    pub(crate) fn ensure_table(&self, stream: &str) -> Result<(), MaintenanceError> {
        let stream = self.context.stream_by_name(stream)?;
        self.block_on(async {
            let mut slot = stream.table.lock().await;
            if slot.is_none() {
                fencing::confirm_ownership(&self.context, &stream).await?;
                publishing::open_or_create_table(&self.context, &stream, &mut slot).await?;
            }
            Ok(())
        })
    }

    /// Compacts a stream's Parquet files until none are left to merge.
    ///
    /// # Errors
    /// See [`TableMaintenanceService::flush`].
    pub(crate) fn compact(&self, stream: &str) -> Result<(), MaintenanceError> {
        let stream = self.context.stream_by_name(stream)?;
        self.block_on(async {
            while merge::compact_once(&self.context, &stream).await? {}
            Ok(())
        })
    }

    /// Evicts all published files from the local tier and returns their number. Replays then reach those rows only with
    /// `replay_published`.
    ///
    /// # Errors
    /// See [`TableMaintenanceService::flush`].
    pub fn evict(&self, stream: &str) -> Result<usize, MaintenanceError> {
        let stream = self.context.stream_by_name(stream)?;
        self.block_on(eviction::evict_all(&self.context, &stream))
    }

    /// Runs garbage collection once: evicts by policy, empties the trash, expires snapshots and cleans up finished
    /// logs.
    ///
    /// # Errors
    /// See [`TableMaintenanceService::flush`].
    pub(crate) fn clean(&self, stream: &str) -> Result<(), MaintenanceError> {
        let stream = self.context.stream_by_name(stream)?;
        self.block_on(async {
            eviction::evict_by_policy(&self.context, &stream).await?;
            loop {
                match cleanup::empty_trash(&self.context, &stream.domain).await? {
                    cleanup::TrashDeletionOutcome { first_error: Some(error), .. } => return Err(error.into()),
                    summary if !summary.more => break,
                    _ => {}
                }
            }
            cleanup::expire_snapshots(&self.context, &stream).await?;
            finished_tables::collect_garbage(&self.context, &stream).await;
            Ok(())
        })
    }

    /// Brings the metadata copy up to date, as a broker does after startup.
    ///
    /// # Errors
    /// See [`TableMaintenanceService::flush`].
    pub(crate) fn sync_metadata(&self, stream: &str) -> Result<(), MaintenanceError> {
        let stream = self.context.stream_by_name(stream)?;
        self.block_on(metadata_sync::sync_metadata(&self.context, &stream))
    }

    /// Publishes `holes.json` and purges erased rows as far as currently possible. Returns whether files that may
    /// contain erased rows still await deletion.
    ///
    /// # Errors
    /// See [`TableMaintenanceService::flush`].
    pub(crate) fn purge(&self, stream: &str) -> Result<bool, MaintenanceError> {
        let stream = self.context.stream_by_name(stream)?;
        self.block_on(async {
            metadata_sync::publish_holes(&self.context, &stream).await?;
            purging::purge(&self.context, &stream, purging::ObsoleteFileCleanupLevel::ExpireSnapshots).await
        })
    }

    /// Returns a future that resolves when the stream's rows below `end` are published, or fails at `deadline`. The
    /// rows must be in the journal. Returns `None` if the stream is not registered.
    pub fn wait_until_published(
        &self,
        stream: u32,
        end: i64,
        deadline: Instant,
    ) -> Option<impl Future<Output = Result<(), MaintenanceError>> + Send + 'static> {
        let state = self.context.stream(stream)?;
        let task = self.runtime.as_ref()?.spawn(boxed(publish_wait::wait_until_published(
            Arc::clone(&self.context),
            state,
            end,
            deadline.into(),
        )));
        Some(async { task.await.unwrap_or_else(|error| Err(MaintenanceError::Aborted(error.to_string()))) })
    }

    /// Wakes the stream's purge task after an erasure. Ignored if the stream is not registered.
    pub fn schedule_purge(&self, stream: u32) {
        if let Some(stream) = self.context.stream(stream) {
            stream.purge_wakeup.notify_one();
            stream.record_activity();
        }
    }

    /// Returns the offset through which this process has confirmed that all erasures of the stream are purged from
    /// files.
    #[must_use]
    pub fn purged_through(&self, stream: u32) -> Option<i64> {
        let through = self.context.stream(stream)?.purged_through.load(Relaxed);
        Some(through).filter(|through| *through != i64::MIN)
    }

    /// Returns up to `limit` ascending offsets of unerased rows that match `filter` and that replays cannot reach:
    /// those in finished logs, only in the table, or expired but not deleted. May block on the object store.
    ///
    /// # Errors
    /// As [`TableMaintenanceService::flush`], or if a file is corrupt.
    pub fn find_unreplayable(
        &self,
        stream: u32,
        filter: Arc<CompiledFilter>,
        limit: usize,
    ) -> Result<Vec<i64>, MaintenanceError> {
        let stream =
            self.context.stream(stream).ok_or_else(|| MaintenanceError::StreamNotRegistered(format!("id {stream}")))?;
        self.block_on(search::find_unreplayable(&self.context, &stream, filter, limit))
    }

    /// Returns the state shared by all maintenance tasks.
    pub(crate) fn context(&self) -> Arc<SharedMaintenanceResources> {
        Arc::clone(&self.context)
    }

    /// Returns the maintenance state of a registered stream.
    #[cfg(test)]
    pub(crate) fn stream_state(&self, stream: &str) -> Arc<StreamMaintenanceState> {
        self.context.stream_by_name(stream).expect("present")
    }

    /// Finds orphan files in the table and on the local disk, and deletes them unless `dry_run` is set.
    ///
    /// # Errors
    /// See [`TableMaintenanceService::flush`].
    pub(crate) fn sweep(
        &self,
        stream: &str,
        dry_run: bool,
    ) -> Result<(OrphanScanResult, Vec<PathBuf>), MaintenanceError> {
        let stream = self.context.stream_by_name(stream)?;
        self.block_on(cleanup::sweep_orphans(&self.context, &stream, dry_run))
    }

    /// Returns the URIs of the trashed files, of all streams, that are due for deletion.
    ///
    /// # Errors
    /// Fails if the catalog cannot be read.
    pub(crate) fn due_trash(&self) -> Result<Vec<String>, MaintenanceError> {
        self.block_on(cleanup::due_trash(&self.context))
    }

    /// Runs a future to completion on the calling thread, within the maintenance runtime.
    pub fn block_on<F: Future>(&self, future: F) -> F::Output {
        // Pass the output through a variable, so `Runtime::block_on` is instantiated only once.
        let (future, mut result) = (boxed_local(future), None);
        self.runtime().block_on(boxed_local(async { result = Some(future.await) }));
        // panics: never, `block_on` returns only after the future has stored its output
        result.expect("the future has completed")
    }

    pub(crate) fn runtime(&self) -> &Runtime {
        match &self.runtime {
            Some(runtime) => runtime,
            // panics: never, the runtime is taken only in `drop`
            None => unreachable!("the runtime is taken only in drop"),
        }
    }
}

impl Drop for TableMaintenanceService {
    fn drop(&mut self) {
        self.stop.send_replace(true);
        // An offline command releases the streams that it has registered. A broker does so in `stop`.
        if self.context.jobs.get().is_none() && !self.context.all_streams().is_empty() {
            claims::release_streams(&self.context, |record| self.context.stream(record.id).is_some(), None);
            self.context.close_readers();
        }
        if let Some(runtime) = self.runtime.take() {
            // Do not wait for a running compaction; the next startup deletes its leftovers.
            let grace = if self.awaits_steps.load(Relaxed) { TASK_GRACE } else { Duration::ZERO };
            self.context.domains.shut_down(Instant::now() + grace);
            runtime.shutdown_timeout(grace);
        }
    }
}
