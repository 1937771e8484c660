//! Takes a snapshot with optimistic concurrency control.
//!
//! An attempt reads the stream metadata, lists the files, and then reads the end offset and the holes in one journal
//! transaction. Files are immutable and only lose erased rows, so together they are the stream at that commit. If the
//! metadata changed meanwhile, the attempt is repeated.

use std::ops::Range;
use std::sync::Arc;

use streamcast_journal::{JournalError, JournalRowReader};
use streamcast_proto::{JournalStreamMetadata, Schema, ViewDefinition};
use streamcast_store::local_uri;
use streamcast_table::{
    DataFile, FinishedLogMetadata, IcebergTable, LiveLogMetadata, StreamMetadata, first_missing_offsets,
    stored_field_ids,
};

use super::lease::ReadLease;
use super::tail::UnsealedRowReader;
use crate::catalog::{LogFileListView, ParquetFileEntry};
use crate::lifecycle::LifecycleError;
use crate::maintenance::{MaintenanceError, TableMaintenanceService};
use crate::metadata::{MetadataInitOptions, MetadataStore, initial_metadata};

/// Maximum number of attempts per snapshot.
const MAX_ATTEMPTS: usize = 16;

/// All rows of a stream at one journal commit.
#[derive(Debug)]
pub struct StreamReadSnapshot {
    /// From the retention floor to the end offset. Files may contain rows below this range.
    pub offsets: Range<i64>,
    /// Erased and skipped offsets, ascending. Files may still contain erased rows.
    pub holes: Arc<[Range<i64>]>,
    /// The finished logs, oldest first.
    pub finished_logs: Vec<LogReadSnapshot>,
    /// The log with the current schema.
    pub live_log: LogReadSnapshot,
    /// The live log's rows after its last file.
    pub unsealed: UnsealedRowReader,
    /// Set if the stream is a view.
    pub view: Option<Box<ViewDefinition>>,
    /// Keeps the files readable.
    pub lease: Arc<ReadLease>,
}

/// The Parquet files of one log.
#[derive(Debug)]
pub struct LogReadSnapshot {
    /// Schema with which the rows were written.
    pub schema: Arc<Schema>,
    /// Field ids of the files, as for `TableLayout::with_field_ids`.
    pub field_ids: Vec<i32>,
    /// The files in offset order. A URI names the local copy if there is one. Column statistics may be absent.
    pub files: Vec<DataFile>,
}

impl TableMaintenanceService {
    /// Returns the names of all durable streams, served or not.
    ///
    /// # Errors
    /// Fails if the journal cannot be read.
    pub fn stream_names(&self) -> Result<Vec<String>, MaintenanceError> {
        self.read_journal(JournalRowReader::stream_names)
    }

    /// Runs `read` with a pooled connection to the journal. Blocks.
    ///
    /// # Errors
    /// Fails if the journal cannot be read.
    pub fn read_journal<T>(
        &self,
        read: impl FnOnce(&JournalRowReader) -> Result<T, JournalError>,
    ) -> Result<T, MaintenanceError> {
        self.context().read_journal(|reader| Ok(read(reader)?))
    }

    /// Returns a snapshot with every row of `stream` that was committed before the call, or `None` if there is no such
    /// stream. Only the commit of a bulk load waits for it.
    ///
    /// About `max_copy_bytes` of unsealed rows are copied into the snapshot, where later erasures cannot reach them.
    ///
    /// # Errors
    /// Fails if rows are missing, or if the metadata, a table or the journal cannot be read.
    pub fn read_snapshot(
        &self,
        stream: &str,
        max_copy_bytes: usize,
    ) -> Result<Option<StreamReadSnapshot>, MaintenanceError> {
        let context = self.context();
        let lease = context.leases.acquire(stream);
        for _ in 0..MAX_ATTEMPTS {
            let Some((record, _)) = context.read_journal(|reader| Ok(reader.stream(stream)?))? else { return Ok(None) };
            let metadata = self.metadata_of(&record)?;
            // Replays stop returning rows just before the metadata shows their expiry.
            let floor = metadata.first_offset().max(self.retention_floor(record.id).get());
            let state = context.stream(record.id);
            let attached = state.as_ref().map(|state| state.attach_lock.read());
            let snapshot = self.capture(&metadata, floor, &lease, max_copy_bytes);
            drop(attached);
            // Rows that were sealed after the files were listed may have left the journal before they could be copied.
            let missed_copy = |StreamReadSnapshot { unsealed, .. }: &StreamReadSnapshot| {
                let view = self.view_of(&metadata, &metadata.live_log.name);
                unsealed.copied_bytes() == 0 && view.is_some_and(|view| view.sealed_end > unsealed.offsets().start)
            };
            let is_outdated = max_copy_bytes > 0
                && matches!(&snapshot, Ok(Some(it)) if !it.unsealed.offsets().is_empty() && missed_copy(it));
            // An error counts only if no migration or retention pass can have caused it.
            if !is_outdated && self.metadata_of(&record)? == metadata {
                return snapshot;
            }
        }
        Err(MaintenanceError::SnapshotConflict { stream: stream.to_owned(), reason: "its metadata keeps changing" })
    }

    /// Reads the stream's metadata. A stream that was never served gets the metadata that it would start with.
    fn metadata_of(&self, record: &JournalStreamMetadata) -> Result<StreamMetadata, MaintenanceError> {
        match MetadataStore::read_local(self.root(), &record.name).map_err(MaintenanceError::metadata)? {
            Some(current) => Ok(current.metadata),
            None if record.log == record.name => initial_metadata(self.root(), record, &MetadataInitOptions::default())
                .map_err(MaintenanceError::metadata),
            None => Err(MaintenanceError::EarlierLogsUnknown { stream: record.name.clone() }),
        }
    }

    fn capture(
        &self,
        metadata: &StreamMetadata,
        floor: i64,
        lease: &Arc<ReadLease>,
        max_copy_bytes: usize,
    ) -> Result<Option<StreamReadSnapshot>, MaintenanceError> {
        let (context, stream, live) = (self.context(), &metadata.stream, &metadata.live_log);
        let log_snapshot = |log: &LiveLogMetadata, files: Vec<DataFile>| {
            let invalid = |reason| LifecycleError::InvalidSchema { stream: stream.clone(), reason };
            let schema = Schema::compile(&log.schema, true).map_err(|error| invalid(error.to_string()));
            let files = files.into_iter().filter(|file| file.end > log.start_offset).collect();
            let field_ids = stored_field_ids(&log.system_schema);
            schema
                .map(|schema| LogReadSnapshot { schema: Arc::new(schema), field_ids, files })
                .map_err(MaintenanceError::finished_log)
        };
        let mut finished_logs = Vec::new();
        for log in &metadata.sealed_logs {
            finished_logs.push(log_snapshot(&log.as_live(), self.finished_files(metadata, log)?)?);
        }
        let view = self.view_of(metadata, &live.name);
        let mut live_log = log_snapshot(live, view.as_deref().map(data_files).unwrap_or_default())?;
        let sealed_end = view.map_or(i64::MIN, |view| view.sealed_end).max(live.start_offset);
        let unsealed = context.read_journal(|reader| {
            reader.in_snapshot(|| {
                let Some((record, _)) = reader.stream(stream)? else { return Ok(None) };
                // A migration commits the metadata first, so the journal may still name the previous log.
                if record.stream_id != metadata.stream_id || metadata.tables().all(|(_, log)| log != record.log) {
                    let reason = "its metadata and the journal disagree";
                    return Err(MaintenanceError::SnapshotConflict { stream: stream.clone(), reason });
                }
                let offsets = sealed_end.min(record.end_offset)..record.end_offset;
                UnsealedRowReader::open(self, reader, (record, live.clone()), offsets, max_copy_bytes).map(Some)
            })
        })?;
        let Some(unsealed) = unsealed else { return Ok(None) };
        let holes = Arc::clone(&unsealed.holes);
        for (log, snapshot) in metadata.sealed_logs.iter().zip(&finished_logs) {
            check_coverage(stream, &snapshot.files, log.start_offset..log.end_offset, &holes, true)?;
        }
        check_coverage(stream, &live_log.files, live.start_offset..unsealed.offsets().start, &holes, false)?;
        for log in finished_logs.iter_mut().chain([&mut live_log]) {
            log.files.retain(|file| file.end > floor);
        }
        let (offsets, lease) = (floor..unsealed.offsets().end, Arc::clone(lease));
        Ok(Some(StreamReadSnapshot {
            offsets,
            holes,
            finished_logs,
            live_log,
            view: unsealed.record.view.clone(),
            unsealed,
            lease,
        }))
    }

    fn view_of(&self, metadata: &StreamMetadata, log: &str) -> Option<Arc<LogFileListView>> {
        self.catalog().find(&metadata.stream, log).ok().filter(|view| view.belongs_to(&metadata.stream_id))
    }

    /// Lists a finished log's files from the catalog, or from its table if the stream was restored since.
    fn finished_files(
        &self,
        metadata: &StreamMetadata,
        log: &FinishedLogMetadata,
    ) -> Result<Vec<DataFile>, MaintenanceError> {
        if let Some(view) = self.view_of(metadata, &log.name).filter(|view| view.sealed_end > view.start_offset) {
            return Ok(data_files(&view));
        }
        if log.start_offset >= log.end_offset {
            return Ok(Vec::new());
        }
        self.block_on(async {
            let missing = || MaintenanceError::finished_log(LifecycleError::TableMissing { location: log.table() });
            Ok(IcebergTable::open_for_read(self.store(), &log.table()).await?.ok_or_else(missing)?.files().await?)
        })
    }
}

fn data_files(view: &LogFileListView) -> Vec<DataFile> {
    let convert = |file: &Arc<ParquetFileEntry>| {
        let ParquetFileEntry { start, end, rows, size_bytes, ts_us, .. } = **file;
        let uri = file.path.as_deref().map_or_else(|| file.uri.clone(), local_uri);
        DataFile { uri, start, end, rows, size_bytes, ts_us, split_offsets: Vec::new(), columns: Vec::new() }
    };
    view.files.iter().map(convert).collect()
}

/// Checks that each of `offsets` is in a file or in a hole. A finished log may also have the Python server's gaps
/// before a file, because a restore finds only those of the live log.
fn check_coverage(
    stream: &str,
    files: &[DataFile],
    offsets: Range<i64>,
    holes: &[Range<i64>],
    is_finished: bool,
) -> Result<(), MaintenanceError> {
    let missing = first_missing_offsets(files, offsets, holes, is_finished);
    missing.map_or(Ok(()), |gap| {
        Err(MaintenanceError::RowsMissing { stream: stream.to_owned(), from: gap.start, to: gap.end })
    })
}
