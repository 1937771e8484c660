//! The seek thread, which runs searches, and the snapshot thread, which advances the key indexes and filters and encodes
//! snapshots. They are separate because work on snapshots grows with the number of keys, and must not delay a search.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use streamcast_journal::{JobSender, ReaderPoolHandle};
use streamcast_sys::{SharedMemoryBudget, SharedStreamState};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

use crate::latest::index::KeyIndex;
use crate::log::StreamLog;
use crate::range::RangeResolver;

/// Interval at which key indexes read the rows that were committed meanwhile.
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum number of threads that read and write checkpoints.
const CHECKPOINT_THREADS: usize = 2;

/// Owner of the seek thread and the snapshot thread. Dropping it cancels all tasks.
#[derive(Debug)]
pub struct SeekService {
    handle: SeekHandle,
    _stop: [oneshot::Sender<()>; 2],
}

/// Cloneable, non-blocking handle to a [`SeekService`].
#[derive(Debug, Clone)]
pub struct SeekHandle {
    runtime: Handle,
    pub(crate) snapshot_runtime: Handle,
    pub(crate) readers: ReaderPoolHandle,
    pub(crate) jobs: JobSender,
    pub(crate) memory: Arc<SharedMemoryBudget>,
    pub(crate) resolver: Option<Arc<dyn RangeResolver>>,
}

/// A task on either thread. Dropping it cancels the task.
#[derive(Debug)]
pub struct SeekTask(AbortHandle);

impl Drop for SeekTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl SeekService {
    /// Starts the threads. Each first calls `on_thread_start` and keeps its result until it ends. `indexes` returns the
    /// key indexes of the streams that are currently served. They draw from `memory`.
    ///
    /// # Errors
    /// Fails if a thread cannot be spawned.
    pub fn start<G>(
        readers: ReaderPoolHandle,
        jobs: JobSender,
        memory: Arc<SharedMemoryBudget>,
        indexes: impl Fn() -> Vec<Arc<KeyIndex>> + Send + 'static,
        on_thread_start: impl Fn() -> G + Clone + Send + 'static,
    ) -> io::Result<Self> {
        let searches = Builder::new_current_thread().enable_time().build()?;
        let snapshots = Builder::new_current_thread()
            .enable_time()
            .max_blocking_threads(CHECKPOINT_THREADS)
            .thread_name("sc-seek-disk")
            .build()?;
        let handle = SeekHandle {
            runtime: searches.handle().clone(),
            snapshot_runtime: snapshots.handle().clone(),
            readers,
            jobs,
            memory,
            resolver: None,
        };
        let seek = handle.clone();
        snapshots.spawn(async move {
            loop {
                tokio::time::sleep(REFRESH_INTERVAL).await;
                indexes().into_iter().for_each(|index| index.refresh_in_background(&seek));
            }
        });
        let stop = [
            run_on_thread("sc-seek", searches, on_thread_start.clone())?,
            run_on_thread("sc-snapshot", snapshots, on_thread_start)?,
        ];
        Ok(Self { handle, _stop: stop })
    }

    /// Returns a handle for starting searches.
    #[must_use]
    pub fn handle(&self) -> SeekHandle {
        self.handle.clone()
    }
}

impl SeekHandle {
    /// Creates a handle that needs no [`SeekService`]: `resolver` does the searches, on `runtime`.
    #[must_use]
    pub fn from_resolver(resolver: Arc<dyn RangeResolver>, readers: ReaderPoolHandle, runtime: Handle) -> Self {
        let snapshot_runtime = runtime.clone();
        Self {
            runtime,
            snapshot_runtime,
            readers,
            jobs: JobSender::disconnected(),
            memory: Arc::default(),
            resolver: Some(resolver),
        }
    }

    /// Returns the log of the stream with the journal id `stream`.
    #[must_use]
    pub fn log(&self, stream: u32, shared: &Arc<SharedStreamState>) -> StreamLog {
        StreamLog { seek: self.clone(), stream, shared: Arc::clone(shared) }
    }

    /// Runs `task` on the seek thread, for callers that have no async runtime.
    #[must_use]
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> SeekTask {
        SeekTask(self.runtime.spawn(task).abort_handle())
    }

    /// Runs `task`, whose work grows with the size of a snapshot, on the snapshot thread.
    #[must_use]
    pub fn spawn_snapshot_work(&self, task: impl Future<Output = ()> + Send + 'static) -> SeekTask {
        SeekTask(self.snapshot_runtime.spawn(task).abort_handle())
    }
}

/// Drives `runtime` on a new thread, until the returned sender is dropped.
fn run_on_thread<G>(
    name: &str,
    runtime: Runtime,
    on_start: impl FnOnce() -> G + Send + 'static,
) -> io::Result<oneshot::Sender<()>> {
    let (stop, stopped) = oneshot::channel();
    std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        let _guard = on_start();
        _ = runtime.block_on(stopped);
        runtime.shutdown_background();
    })?;
    Ok(stop)
}
