//! State and concurrency limits shared by all maintenance tasks.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};

use streamcast_journal::{JobSender, JournalRowReader, WriterJob};
use streamcast_store::ObjectStoreClient;
use streamcast_sys::{ProcessState, spawn_blocking};
use streamcast_table::OwnerFencingToken;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};

use super::error::MaintenanceError;
use super::failure_domain::FailureDomains;
use super::replay_archive::ReplayCursorCache;
use super::replication::ReplicationBarrier;
use super::scheduler::PendingPasses;
use super::settings::MaintenanceRuntimeSettings;
use super::stream_state::StreamMaintenanceState;
use crate::catalog::{LogFileListView, LogId, ParquetFileCatalog};
use crate::lifecycle::DataRootStorageHandles;
use crate::lifecycle::recovery::group_takeover::PendingTakeover;
use crate::ownership::this_root;
use crate::snapshot::ReadLeases;

/// Maximum number of idle journal read connections kept in the pool.
const MAX_IDLE_READERS: usize = 4;

/// Maximum concurrent retention passes against buckets, each of which occupies a blocking thread. With four erasure
/// searches and one purge, this leaves most threads for local I/O.
const MAX_BUCKET_RETENTION_PASSES: usize = 2;

/// Maximum concurrent metadata syncs per bucket. Each holds a file descriptor, and startup queues one for every stream.
const MAX_CONCURRENT_METADATA_SYNCS: usize = 64;

/// Concurrency limits shared by the streams of one bucket.
pub(crate) struct BucketConcurrencyLimits {
    /// Allows one upload of a compacted file at a time, leaving bandwidth for publishing.
    merge_uploads: Semaphore,
    pub metadata_syncs: Semaphore,
    /// Separate from `metadata_syncs`, so that a backlog of those does not delay fencing.
    pub ownership_checks: Semaphore,
}

/// Catalog, object store, registered streams and concurrency limits shared by all maintenance tasks.
pub(crate) struct SharedMaintenanceResources {
    pub root: PathBuf,
    pub journal: PathBuf,
    pub catalog: ParquetFileCatalog,
    pub store: ObjectStoreClient,
    pub streams: RwLock<HashMap<u32, Arc<StreamMaintenanceState>>>,
    /// Channel to the journal writer. Unset in offline commands.
    pub jobs: OnceLock<JobSender>,
    pub process: OnceLock<Arc<ProcessState>>,
    pub domains: FailureDomains,
    pub pending_passes: PendingPasses,
    /// Allows one purge of a bucket-only file at a time. Separate from the compaction permit, because remote reads can
    /// stall until they time out.
    pub bucket_purge_permits: Semaphore,
    pub bucket_retention_permits: Semaphore,
    /// Concurrency limits by bucket name.
    buckets: Mutex<HashMap<String, Arc<BucketConcurrencyLimits>>>,
    /// Number of running seals that may throttle the journal writer by reporting how many bytes are still unsealed.
    pub throttle_guards: Mutex<usize>,
    /// Identity, host and path of the data root, for ownership records.
    this_root: RwLock<OwnerFencingToken>,
    pending_takeovers: Mutex<HashMap<String, PendingTakeover>>,
    pub takeovers_cancelled: watch::Sender<bool>,
    pub cursors: ReplayCursorCache,
    pub leases: ReadLeases,
    pub max_row_group_bytes: u64,
    pub replication: Option<Arc<dyn ReplicationBarrier>>,
    guarded_streams: Vec<String>,
    readers: Mutex<Vec<JournalRowReader>>,
    seal_locks: Mutex<HashMap<LogId, Arc<Mutex<()>>>>,
}

impl SharedMaintenanceResources {
    pub(crate) fn open(
        root: &Path,
        journal: &Path,
        runtime: &Handle,
        settings: &MaintenanceRuntimeSettings,
    ) -> Result<Self, MaintenanceError> {
        Ok(Self {
            root: root.to_owned(),
            journal: journal.to_owned(),
            catalog: ParquetFileCatalog::open(root)?,
            store: ObjectStoreClient::new(settings.store.clone()),
            streams: RwLock::default(),
            jobs: OnceLock::new(),
            process: OnceLock::new(),
            domains: FailureDomains::new(root, runtime.clone(), settings),
            pending_passes: PendingPasses::default(),
            bucket_purge_permits: Semaphore::new(1),
            bucket_retention_permits: Semaphore::new(MAX_BUCKET_RETENTION_PASSES),
            buckets: Mutex::default(),
            throttle_guards: Mutex::default(),
            this_root: RwLock::new(this_root(root).map_err(MaintenanceError::metadata)?),
            pending_takeovers: Mutex::default(),
            takeovers_cancelled: watch::Sender::new(false),
            cursors: ReplayCursorCache::new(settings.max_replay_file_bytes),
            leases: ReadLeases::default(),
            max_row_group_bytes: settings.max_row_group_bytes.unwrap_or(u64::MAX),
            replication: settings.replication.clone(),
            guarded_streams: settings.guarded_streams.clone(),
            readers: Mutex::default(),
            seal_locks: Mutex::default(),
        })
    }

    pub(crate) fn this_root(&self) -> OwnerFencingToken {
        self.this_root.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The streams that a group's leader has not taken over yet, by UUID.
    pub(crate) fn pending_takeovers(&self) -> std::sync::MutexGuard<'_, HashMap<String, PendingTakeover>> {
        self.pending_takeovers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the data root's token after it has become the leader of its replication group.
    pub(crate) fn set_this_root(&self, token: OwnerFencingToken) {
        *self.this_root.write().unwrap_or_else(PoisonError::into_inner) = token;
    }

    /// Returns the lock held while a log is sealed. It is keyed by log, because a seal blocked on I/O can outlive the
    /// stream's registration and overlap the next one.
    pub(crate) fn seal_lock(&self, log: LogId) -> Arc<Mutex<()>> {
        Arc::clone(self.seal_locks.lock().unwrap_or_else(PoisonError::into_inner).entry(log).or_default())
    }

    pub(crate) fn bucket_limits(&self, bucket: &str) -> Arc<BucketConcurrencyLimits> {
        let new = || {
            Arc::new(BucketConcurrencyLimits {
                merge_uploads: Semaphore::new(1),
                metadata_syncs: Semaphore::new(MAX_CONCURRENT_METADATA_SYNCS),
                ownership_checks: Semaphore::new(MAX_CONCURRENT_METADATA_SYNCS),
            })
        };
        Arc::clone(
            self.buckets.lock().unwrap_or_else(PoisonError::into_inner).entry(bucket.to_owned()).or_insert_with(new),
        )
    }

    /// Uploads a compacted or purged file to `uri`, one at a time per bucket.
    pub(crate) async fn upload_merged(&self, bucket: &str, path: &Path, uri: &str) -> Result<(), MaintenanceError> {
        let limits = self.bucket_limits(bucket);
        let _permit = limits.merge_uploads.acquire().await;
        Ok(self.store.upload(path, uri).await.map(drop)?)
    }

    /// Returns the storage handles that lifecycle operations need.
    pub(crate) fn storage(&self) -> DataRootStorageHandles<'_> {
        DataRootStorageHandles {
            root: &self.root,
            store: &self.store,
            catalog: &self.catalog,
            guarded_streams: &self.guarded_streams,
            retention_floor: None,
        }
    }

    pub(crate) fn stream(&self, id: u32) -> Option<Arc<StreamMaintenanceState>> {
        self.streams.read().unwrap_or_else(PoisonError::into_inner).get(&id).cloned()
    }

    pub(crate) fn stream_by_name(&self, name: &str) -> Result<Arc<StreamMaintenanceState>, MaintenanceError> {
        let streams = self.streams.read().unwrap_or_else(PoisonError::into_inner);
        let found = streams.values().find(|stream| stream.name == name);
        found.cloned().ok_or_else(|| MaintenanceError::StreamNotRegistered(name.to_owned()))
    }

    pub(crate) fn all_streams(&self) -> Vec<Arc<StreamMaintenanceState>> {
        let mut streams: Vec<_> =
            self.streams.read().unwrap_or_else(PoisonError::into_inner).values().cloned().collect();
        streams.sort_by_key(|stream| stream.id);
        streams
    }

    /// Runs `read` with a pooled journal read connection.
    pub(crate) fn read_journal<T>(
        &self,
        read: impl FnOnce(&JournalRowReader) -> Result<T, MaintenanceError>,
    ) -> Result<T, MaintenanceError> {
        let idle = self.readers.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let reader = match idle {
            Some(reader) => reader,
            None => JournalRowReader::open(&self.journal)?,
        };
        let result = read(&reader);
        if result.is_ok() {
            let mut readers = self.readers.lock().unwrap_or_else(PoisonError::into_inner);
            if readers.len() < MAX_IDLE_READERS {
                readers.push(reader);
            }
        }
        result
    }

    /// Closes the pooled read connections, which would prevent the journal's final WAL checkpoint.
    pub(crate) fn close_readers(&self) {
        self.readers.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }

    /// Drops idle replay cursors and updates the metrics for the cursor cache and the journal's file size.
    pub(crate) fn housekeeping(&self) {
        self.cursors.close_idle();
        let Some(process) = self.process.get() else { return };
        process.metrics.writer.replay_file_bytes.store(self.cursors.cached_bytes() as u64, Relaxed);
        if let Ok(metadata) = std::fs::metadata(&self.journal) {
            process.metrics.writer.journal_bytes.store(metadata.len(), Relaxed);
        }
    }

    /// Asks the writer to evict the journal rows that `view` makes redundant, if it has not already. Without a writer
    /// the caller evicts them.
    pub(crate) fn evict_journal(&self, stream: &StreamMaintenanceState, view: &LogFileListView) {
        let below = self.evictable_end(view);
        if let Some(jobs) = self.jobs.get()
            && stream.shared.lake.evicted_end().is_none_or(|end| end < below)
        {
            // Ignore a send error: if the journal writer has stopped, the sealed rows are deleted from the journal
            // after the next startup.
            let _ = jobs.send(WriterJob::Evict { stream: stream.id, below });
        }
    }
}

/// Runs `work` on the blocking pool and converts a panic or cancellation into an error.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, MaintenanceError> + Send + 'static,
) -> Result<T, MaintenanceError> {
    spawn_blocking(work).await.unwrap_or_else(|error| Err(MaintenanceError::Aborted(error.to_string())))
}
