//! What all tasks of a lake have in common.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};

use streamcast_journal::{Job, JobSender, RowReader};
use streamcast_sys::runtime::spawn_blocking;
use streamcast_sys::telemetry::Telemetry;
use streamcast_table::store::Store;
use tokio::sync::Semaphore;

use super::error::MoverError;
use super::in_step::Waited;
use super::replay::Cursors;
use super::settings::LakeSettings;
use super::stream::Moved;
use crate::catalog::{Catalog, LogId};
use crate::life::Grounds;

/// Connections for reading the journal that are kept open.
const MAX_IDLE_READERS: usize = 4;

/// Files that are sealed at the same time, over all streams.
const MAX_SEALS: usize = 2;

/// Streams whose retention waits for a bucket at the same time, each with a thread. With four for the searches of erasures and one for a
/// purge, one of the lake's eight is left for the disk.
const MAX_FAR_RETENTIONS: usize = 2;

/// Streams of one bucket whose documents are completed at the same time. Each has a file open meanwhile, and a start has all of them to do.
const MAX_COMPLETING: usize = 64;

/// What the streams of one bucket take turns at.
pub(super) struct BucketPlaces {
    /// Merged files go there one at a time, and leave room for those that are to be published.
    merged: Semaphore,
    pub completing: Semaphore,
}

pub(super) struct Shared {
    pub root: PathBuf,
    pub journal: PathBuf,
    pub catalog: Catalog,
    pub store: Store,
    pub streams: RwLock<HashMap<u32, Arc<Moved>>>,
    /// The writer, while one runs.
    pub jobs: OnceLock<JobSender>,
    pub telemetry: OnceLock<Arc<Telemetry>>,
    /// Merges one at a time: each may take all the memory that is meant for it.
    merges: Semaphore,
    /// Purges of files that are in a bucket alone, one at a time beside those: they read as long as a request may take.
    pub far_purges: Semaphore,
    pub far_retentions: Semaphore,
    /// By their names.
    buckets: Mutex<HashMap<String, Arc<BucketPlaces>>>,
    /// Gatherings one at a time: they do not wait for merges, which take longer, and have a bound of their own.
    pub gathers: Semaphore,
    pub seals: Semaphore,
    /// Seals that nobody awaits queue here first: all streams flush at the same moment, and an awaited one would be behind them all.
    pub routine_seals: Semaphore,
    /// The trash is that of all streams, and one empties it for all. Has for a log the first file that cannot be deleted, which
    /// stands for the others.
    pub emptying: tokio::sync::Mutex<HashMap<LogId, String>>,
    /// Seals that are under way and let the writer know what is overdue.
    pub slowing: Mutex<usize>,
    pub asked_buckets: Mutex<Waited>,
    pub cursors: Cursors,
    pub max_row_group_bytes: u64,
    guarded: Vec<String>,
    readers: Mutex<Vec<RowReader>>,
    sealing: Mutex<HashMap<LogId, Arc<Mutex<()>>>>,
}

impl Shared {
    pub(super) fn open(root: &Path, journal: &Path, settings: &LakeSettings) -> Result<Self, MoverError> {
        Ok(Self {
            root: root.to_owned(),
            journal: journal.to_owned(),
            catalog: Catalog::open(root)?,
            store: Store::new(settings.store.clone()),
            streams: RwLock::default(),
            jobs: OnceLock::new(),
            telemetry: OnceLock::new(),
            merges: Semaphore::new(1),
            far_purges: Semaphore::new(1),
            far_retentions: Semaphore::new(MAX_FAR_RETENTIONS),
            buckets: Mutex::default(),
            gathers: Semaphore::new(1),
            seals: Semaphore::new(MAX_SEALS),
            routine_seals: Semaphore::new(MAX_SEALS),
            emptying: tokio::sync::Mutex::default(),
            slowing: Mutex::default(),
            asked_buckets: Mutex::default(),
            cursors: Cursors::new(settings.max_replay_file_bytes),
            max_row_group_bytes: settings.max_row_group_bytes.unwrap_or(u64::MAX),
            guarded: settings.guarded.clone(),
            readers: Mutex::default(),
            sealing: Mutex::default(),
        })
    }

    /// What is held while rows of a log are sealed. It is the log's: a seal that waits for the disk may outlive the work on its stream,
    /// and that may begin again meanwhile.
    pub(super) fn sealing(&self, log: LogId) -> Arc<Mutex<()>> {
        Arc::clone(self.sealing.lock().unwrap_or_else(PoisonError::into_inner).entry(log).or_default())
    }

    pub(super) fn places_of(&self, bucket: &str) -> Arc<BucketPlaces> {
        let new = || Arc::new(BucketPlaces { merged: Semaphore::new(1), completing: Semaphore::new(MAX_COMPLETING) });
        Arc::clone(
            self.buckets.lock().unwrap_or_else(PoisonError::into_inner).entry(bucket.to_owned()).or_insert_with(new),
        )
    }

    /// Writes a file anew when no other is. No table and no bucket is waited for in here, which would hold up every other stream.
    pub(super) async fn merging<T>(&self, write: impl Future<Output = T>) -> T {
        // panics: never, the semaphore is not closed
        let _permit = self.merges.acquire().await.expect("the semaphore is open");
        write.await
    }

    /// Uploads a file that was written anew to `uri`, which is in `bucket`.
    pub(super) async fn upload_merged(&self, bucket: &str, path: &Path, uri: &str) -> Result<(), MoverError> {
        let places = self.places_of(bucket);
        let _turn = places.merged.acquire().await;
        Ok(self.store.upload(path, uri).await.map(drop)?)
    }

    /// What the steps of a stream's life work on.
    pub(super) fn grounds(&self) -> Grounds<'_> {
        Grounds { root: &self.root, store: &self.store, catalog: &self.catalog, guarded: &self.guarded }
    }

    pub(super) fn stream(&self, id: u32) -> Option<Arc<Moved>> {
        self.streams.read().unwrap_or_else(PoisonError::into_inner).get(&id).cloned()
    }

    pub(super) fn named(&self, name: &str) -> Result<Arc<Moved>, MoverError> {
        let streams = self.streams.read().unwrap_or_else(PoisonError::into_inner);
        let found = streams.values().find(|stream| stream.name == name);
        found.cloned().ok_or_else(|| MoverError::Unknown(name.to_owned()))
    }

    pub(super) fn all(&self) -> Vec<Arc<Moved>> {
        let mut all: Vec<_> = self.streams.read().unwrap_or_else(PoisonError::into_inner).values().cloned().collect();
        all.sort_by_key(|stream| stream.id);
        all
    }

    /// Does something with a connection for reading the journal.
    pub(super) fn read<T>(&self, read: impl FnOnce(&RowReader) -> Result<T, MoverError>) -> Result<T, MoverError> {
        let idle = self.readers.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let reader = match idle {
            Some(reader) => reader,
            None => RowReader::open(&self.journal)?,
        };
        let outcome = read(&reader);
        if outcome.is_ok() {
            let mut readers = self.readers.lock().unwrap_or_else(PoisonError::into_inner);
            if readers.len() < MAX_IDLE_READERS {
                readers.push(reader);
            }
        }
        outcome
    }

    /// Closes the connections for reading, which would keep the journal's log from being folded in.
    pub(super) fn close_readers(&self) {
        self.readers.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }

    /// Closes the files of replays that have not come back, then looks what the others keep and how large the journal's file is.
    pub(super) fn tidy(&self) {
        self.cursors.close_idle();
        let Some(telemetry) = self.telemetry.get() else { return };
        telemetry.writer.replay_file_bytes.store(self.cursors.held_bytes() as u64, Relaxed);
        if let Ok(metadata) = std::fs::metadata(&self.journal) {
            telemetry.writer.journal_bytes.store(metadata.len(), Relaxed);
        }
    }

    /// Has the writer delete what is sealed, unless it has. Without a writer the caller does that.
    pub(super) fn evict_journal(&self, stream: &Moved, below: i64) {
        if let Some(jobs) = self.jobs.get()
            && stream.counters.lake.evicted_end().is_none_or(|end| end < below)
        {
            // A writer that has stopped leaves the rows for the next start.
            let _ = jobs.send(Job::Evict { stream: stream.id, below });
        }
    }
}

/// Runs what blocks where it may.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, MoverError> + Send + 'static,
) -> Result<T, MoverError> {
    spawn_blocking(work).await.unwrap_or_else(|error| Err(MoverError::Broken(error.to_string())))
}
