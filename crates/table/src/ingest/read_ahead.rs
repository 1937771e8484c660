//! Reads an input file on a background thread, so that decoding overlaps with writing.

use std::sync::mpsc::{Receiver, sync_channel};
use std::thread::JoinHandle;

use streamcast_columnar::BulkLoadRowBatch;

use super::error::IngestError;
use super::source::BulkLoadFileReader;

/// Maximum number of decoded chunks queued for the consumer.
const CHUNKS_AHEAD: usize = 2;

/// Iterator over the chunks of an [`BulkLoadFileReader`] that a background thread decodes in advance.
#[derive(Debug)]
pub struct BulkLoadPrefetcher {
    chunks: Option<Receiver<Result<BulkLoadRowBatch, IngestError>>>,
    thread: Option<JoinHandle<()>>,
}

impl BulkLoadPrefetcher {
    /// Spawns the reader thread.
    ///
    /// # Errors
    /// If the thread cannot be spawned.
    pub fn start(source: BulkLoadFileReader) -> std::io::Result<Self> {
        let (sender, receiver) = sync_channel(CHUNKS_AHEAD);
        let read = move || {
            for chunk in source {
                if sender.send(chunk).is_err() {
                    return;
                }
            }
        };
        let thread = std::thread::Builder::new().name("ingest-read".to_owned()).spawn(read)?;
        Ok(Self { chunks: Some(receiver), thread: Some(thread) })
    }
}

impl Iterator for BulkLoadPrefetcher {
    type Item = Result<BulkLoadRowBatch, IngestError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.chunks.as_ref()?.recv().ok()
    }
}

impl Drop for BulkLoadPrefetcher {
    fn drop(&mut self) {
        // Dropping the receiver makes the reader thread's next send fail, which ends the thread.
        self.chunks = None;
        if let Some(thread) = self.thread.take() {
            // Ignore the reader thread's join result: `BulkLoadFileReader` has already converted any panic to an error.
            let _ = thread.join();
        }
    }
}
