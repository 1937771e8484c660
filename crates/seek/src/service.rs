//! The thread that runs searches and keeps the key indexes near the end of their streams.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use streamcast_journal::{JobSender, ReaderPoolHandle};
use streamcast_sys::{SharedMemoryBudget, SharedStreamState};
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

use crate::latest::index::KeyIndex;
use crate::log::StreamLog;
use crate::range::RangeResolver;

/// Interval at which key indexes read the rows that were committed meanwhile.
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum number of threads that read and write checkpoints.
const CHECKPOINT_THREADS: usize = 2;

/// Owner of the seek thread. Dropping it cancels all tasks.
#[derive(Debug)]
pub struct SeekService {
    handle: SeekHandle,
    _stop: oneshot::Sender<()>,
}

/// Cloneable, non-blocking handle to a [`SeekService`].
#[derive(Debug, Clone)]
pub struct SeekHandle {
    pub(crate) runtime: Handle,
    pub(crate) readers: ReaderPoolHandle,
    pub(crate) jobs: JobSender,
    pub(crate) memory: Arc<SharedMemoryBudget>,
    pub(crate) resolver: Option<Arc<dyn RangeResolver>>,
}

/// A task on the seek thread. Dropping it cancels the task.
#[derive(Debug)]
pub struct SeekTask(AbortHandle);

impl Drop for SeekTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl SeekService {
    /// Starts the thread, which first calls `on_thread_start` and keeps its result until it ends. `indexes` returns the
    /// key indexes of the streams that are currently served. They draw from `memory`.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start<G>(
        readers: ReaderPoolHandle,
        jobs: JobSender,
        memory: Arc<SharedMemoryBudget>,
        indexes: impl Fn() -> Vec<Arc<KeyIndex>> + Send + 'static,
        on_thread_start: impl FnOnce() -> G + Send + 'static,
    ) -> io::Result<Self> {
        let runtime = Builder::new_current_thread()
            .enable_time()
            .max_blocking_threads(CHECKPOINT_THREADS)
            .thread_name("sc-seek-disk")
            .build()?;
        let handle = SeekHandle { runtime: runtime.handle().clone(), readers, jobs, memory, resolver: None };
        let (stop, mut stopped) = oneshot::channel();
        let seek = handle.clone();
        std::thread::Builder::new().name("sc-seek".to_owned()).spawn(move || {
            let _guard = on_thread_start();
            runtime.block_on(async {
                while tokio::time::timeout(REFRESH_INTERVAL, &mut stopped).await.is_err() {
                    indexes().into_iter().for_each(|index| index.refresh_in_background(&seek));
                }
            });
            runtime.shutdown_background();
        })?;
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
        Self { runtime, readers, jobs: JobSender::disconnected(), memory: Arc::default(), resolver: Some(resolver) }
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
}
