//! Keeps a subscription's cursor file up to date. The cost per row is one atomic store; a task does the writing.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::task::{JoinHandle, spawn_blocking};

use super::cursor::{SavedConsumerOffset, SavedOffsetFile, SavedOffsetFileError, SavedOffsetFileLock};

/// Time between automatic saves.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

type Saved<T = ()> = Result<T, SavedOffsetFileError>;

/// A locked cursor file and its content.
pub(super) struct LockedCursor {
    path: PathBuf,
    file: SavedOffsetFile,
    pub(super) saved: Option<SavedConsumerOffset>,
    _lock: SavedOffsetFileLock,
}

impl LockedCursor {
    pub(super) async fn open(path: PathBuf) -> Saved<Self> {
        blocking(path.clone(), move || {
            let file = SavedOffsetFile::new(&path);
            let lock = file.lock()?;
            Ok(Self { saved: file.load()?, path, file, _lock: lock })
        })
        .await
    }

    /// Saves `position`, if there is one, as the file's content.
    #[cfg(feature = "history")]
    pub(super) async fn adopt(mut self, position: Option<SavedConsumerOffset>) -> Saved<Self> {
        let Some(position) = position else { return Ok(self) };
        blocking(self.path.clone(), move || {
            self.file.save(&position)?;
            self.saved = Some(position);
            Ok(self)
        })
        .await
    }
}

struct Shared {
    path: PathBuf,
    stream_id: Option<String>,
    /// Offset of the last row that the consumer has finished with; 0 if none.
    handled: AtomicU64,
    /// `None` after the subscription has ended, so that a late write cannot overwrite the next owner's position.
    cursor: Mutex<Option<LockedCursor>>,
}

impl Shared {
    fn cursor(&self) -> MutexGuard<'_, Option<LockedCursor>> {
        self.cursor.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Writes `exact`, or else the handled offset if it is above the saved one.
    async fn save(self: Arc<Self>, exact: Option<u64>) -> Saved {
        blocking(self.path.clone(), move || {
            let mut cursor = self.cursor();
            let Some(cursor) = cursor.as_mut() else { return Ok(()) };
            let saved = cursor.saved.as_ref().map_or(0, |saved| saved.offset);
            let handled = Some(self.handled.load(Ordering::Relaxed)).filter(|handled| *handled > saved);
            let Some(offset) = exact.or(handled) else { return Ok(()) };
            let position = SavedConsumerOffset { offset, stream_id: self.stream_id.clone() };
            cursor.file.save(&position)?;
            cursor.saved = Some(position);
            Ok(())
        })
        .await
    }

    /// Spawns a task that saves periodically, and ends with the first error.
    fn spawn_saver(self: Arc<Self>) -> JoinHandle<SavedOffsetFileError> {
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(SAVE_INTERVAL).await;
                if let Err(error) = Arc::clone(&self).save(None).await {
                    return error;
                }
            }
        })
    }
}

/// The cursor file of a running subscription. Dropping it saves nothing, waits for a write in progress and unlocks.
pub(super) struct Checkpoint {
    shared: Arc<Shared>,
    saver: Option<JoinHandle<SavedOffsetFileError>>,
    #[cfg(feature = "history")]
    uploader: Option<crate::history::CursorUploader>,
}

impl Checkpoint {
    pub(super) fn start(cursor: LockedCursor, stream_id: Option<String>) -> Self {
        let (path, cursor) = (cursor.path.clone(), Mutex::new(Some(cursor)));
        let shared = Arc::new(Shared { path, stream_id, handled: AtomicU64::new(0), cursor });
        Self {
            saver: Some(Arc::clone(&shared).spawn_saver()),
            shared,
            #[cfg(feature = "history")]
            uploader: None,
        }
    }

    /// Starts copying the file to `remote`.
    #[cfg(feature = "history")]
    pub(super) fn with_remote(mut self, remote: Option<crate::history::RemoteCursor>) -> Self {
        self.uploader = remote.map(crate::history::CursorUploader::start);
        self
    }

    /// Copies the file to its remote location for the last time, if it has one.
    #[cfg(feature = "history")]
    pub(super) async fn finish_upload(&mut self) {
        if let Some(uploader) = self.uploader.take() {
            uploader.finish().await;
        }
    }

    pub(super) fn mark_handled(&self, offset: u64) {
        self.shared.handled.store(offset, Ordering::Relaxed);
    }

    /// Saves the handled offset now, unless that would move the cursor backwards.
    pub(super) async fn flush(&self) -> Saved {
        Arc::clone(&self.shared).save(None).await
    }

    /// Saves `offset` now, even if it is below the saved one.
    pub(super) async fn set(&self, offset: u64) -> Saved {
        self.mark_handled(offset);
        Arc::clone(&self.shared).save(Some(offset)).await
    }

    /// Returns the error of a failed automatic save, and restarts the saving. Otherwise a later failure wakes `cx`.
    pub(super) fn take_error(&mut self, cx: &mut Context<'_>) -> Option<SavedOffsetFileError> {
        let Poll::Ready(ended) = self.saver.as_mut()?.poll_unpin(cx) else { return None };
        self.saver = ended.is_ok().then(|| Arc::clone(&self.shared).spawn_saver());
        ended.ok()
    }
}

impl Drop for Checkpoint {
    fn drop(&mut self) {
        if let Some(saver) = &self.saver {
            saver.abort();
        }
        self.shared.cursor().take();
    }
}

/// Runs I/O on the cursor file at `path` on Tokio's blocking pool.
async fn blocking<T: Send + 'static>(path: PathBuf, work: impl FnOnce() -> Saved<T> + Send + 'static) -> Saved<T> {
    let ended = spawn_blocking(work).await;
    ended.unwrap_or_else(|error| Err(SavedOffsetFileError::Write { path, source: io::Error::other(error) }))
}
