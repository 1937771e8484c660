//! The loads whose rows arrive through the admin API, in requests of bounded size.
//!
//! Each upload has a thread that writes its rows while the next request arrives, and that discards them if none does.

use std::collections::HashMap;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use streamcast_columnar::{BulkLoadRowBatch, IngestChunkError};
use streamcast_table::check_row_sizes;

use super::messages::{LoadArgs, LoadChunk, LoadError, LoadPlan, LoadRowsArgs, LoadedRows};
use super::staging::PendingLoad;
use crate::{ServiceError, StreamService};

/// Maximum number of uploads. Each holds a row group in memory.
const MAX_UPLOADS: usize = 8;

/// Time without a request after which an upload is discarded.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Idle time after which an upload is evicted for a new one, if there are [`MAX_UPLOADS`].
const CONTENDED_IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The running uploads, by id.
#[derive(Default)]
pub(crate) struct Uploads(Mutex<HashMap<String, UploadSlot>>);

/// An upload and the time of its last request; `None` while a request uses it.
type UploadSlot = Option<(Upload, Instant)>;

struct Upload {
    stream: String,
    next_part: u64,
    /// `None` asks the thread for the load.
    parts: SyncSender<Option<LoadRowsArgs>>,
    thread: JoinHandle<Result<PendingLoad, ServiceError>>,
}

impl Upload {
    /// Waits until the thread has written all rows, or has failed.
    fn finish(self) -> Result<PendingLoad, ServiceError> {
        // A thread that has ended has its error in its result.
        let _ = self.parts.send(None);
        self.thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

/// Frees the slot of an upload that a request has taken, unless the request puts it back.
struct TakenSlot<'a>(&'a Uploads, &'a str);

impl Drop for TakenSlot<'_> {
    fn drop(&mut self) {
        self.0.lock().retain(|id, slot| id != self.1 || slot.is_some());
    }
}

impl Uploads {
    fn lock(&self) -> MutexGuard<'_, HashMap<String, UploadSlot>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add(&self, id: &str, stream: &str, load: PendingLoad, max_row_bytes: u32) -> Result<(), LoadError> {
        let mut uploads = self.lock();
        let timeout = if uploads.len() < MAX_UPLOADS { IDLE_TIMEOUT } else { CONTENDED_IDLE_TIMEOUT };
        uploads.retain(|_, slot| slot.as_ref().is_none_or(|(_, used_at)| used_at.elapsed() < timeout));
        if uploads.len() >= MAX_UPLOADS {
            return Err(LoadError::Busy);
        }
        let (parts, received) = sync_channel(1);
        let thread = std::thread::Builder::new().name("sc-load".to_owned());
        let thread = thread.spawn(move || write_parts(load, &received, max_row_bytes)).map_err(|_| LoadError::Busy)?;
        let upload = Upload { stream: stream.to_owned(), next_part: 0, parts, thread };
        uploads.insert(id.to_owned(), Some((upload, Instant::now())));
        Ok(())
    }

    fn take<'a>(&'a self, stream: &str, id: &'a str) -> Result<(Upload, TakenSlot<'a>), LoadError> {
        let taken = self.lock().get_mut(id).and_then(|slot| slot.take_if(|(upload, _)| upload.stream == stream));
        taken.map(|(upload, _)| (upload, TakenSlot(self, id))).ok_or(LoadError::UnknownUpload)
    }
}

fn write_parts(
    mut load: PendingLoad,
    parts: &Receiver<Option<LoadRowsArgs>>,
    max_row_bytes: u32,
) -> Result<PendingLoad, ServiceError> {
    while let Some(part) = parts.recv_timeout(IDLE_TIMEOUT).map_err(|_| LoadError::UnknownUpload)? {
        let rows = BulkLoadRowBatch::from_ipc(&part.rows, load.layout());
        let rows = rows.and_then(|rows| check_row_sizes(&rows, load.layout(), max_row_bytes as usize).map(|()| rows));
        let rows = rows.map_err(|error| match error {
            IngestChunkError::InvalidRow(row, reason) => format!("row {row} of part {}: {reason}", part.part),
            IngestChunkError::Unreadable(reason) => format!("part {}: {reason}", part.part),
        });
        let rows = rows.map_err(LoadError::InvalidRequest)?;
        load.push(LoadChunk { input: part.input, first_row: part.first_row, rows })?;
    }
    load.finish().map(|()| load)
}

impl StreamService {
    pub(crate) fn begin_upload(self: &Arc<Self>, args: &LoadArgs) -> Result<LoadPlan, ServiceError> {
        let (plan, load) = self.begin_load(args)?;
        load.map(|load| self.uploads.add(&plan.upload, &args.stream, load, plan.max_row_bytes)).transpose()?;
        Ok(plan)
    }

    /// Queues rows. An error may concern an earlier part, and ends the upload.
    pub(crate) fn upload_rows(&self, part: LoadRowsArgs) -> Result<(), ServiceError> {
        let id = part.upload.clone();
        let (mut upload, _slot) = self.uploads.take(&part.stream, &id)?;
        if part.part != upload.next_part {
            return Err(LoadError::UnknownUpload.into());
        }
        if upload.parts.send(Some(part)).is_err() {
            return upload.finish().map(drop);
        }
        upload.next_part += 1;
        self.uploads.lock().insert(id.clone(), Some((upload, Instant::now())));
        Ok(())
    }

    /// Commits an upload that has `parts` parts.
    pub(crate) fn commit_upload(
        self: &Arc<Self>,
        stream: &str,
        id: &str,
        parts: u64,
    ) -> Result<LoadedRows, ServiceError> {
        let (upload, _slot) = self.uploads.take(stream, id)?;
        if parts != upload.next_part {
            return Err(LoadError::UnknownUpload.into());
        }
        self.commit_load(stream, upload.finish()?)
    }

    /// Discards an upload, if it is still there.
    pub(crate) fn abort_upload(&self, stream: &str, id: &str) {
        drop(self.uploads.take(stream, id).map(|(upload, _slot)| drop(upload)));
    }
}
