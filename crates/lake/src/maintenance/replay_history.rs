//! The finished logs of a stream, as replays read them.
//!
//! The catalog lists the files of a log that this data root finished or purged. After a restore it does not, so the
//! first replay lists them from the log's Iceberg table.

use std::cell::LazyCell;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use streamcast_columnar::TableLayout;
use streamcast_proto::{ColumnHistory, DiagnosticDisplayExt as _, Schema};
use streamcast_store::ObjectStoreClient;
use streamcast_table::{DataFile, FinishedLogMetadata, IcebergTable, ParquetCodecError, StoredLayout as _, TableError};
use tokio::runtime::Handle;

use super::context::SharedMaintenanceResources;
use super::stream_state::StreamMaintenanceState;
use crate::boxed::boxed;
use crate::catalog::{ParquetFileEntry, ParquetFileOrigin};
use crate::metadata::MetadataStore;

/// Cached list of a stream's replayable finished logs, oldest first.
#[derive(Default)]
pub(crate) struct ReplayHistory(Mutex<Option<Arc<[Arc<ReplayableLog>]>>>);

/// A finished log that replays can read.
pub(crate) struct ReplayableLog {
    pub metadata: FinishedLogMetadata,
    /// Set if a later migration changed the case of a column's name. Filters, keys and clients know only the new one.
    pub renames: Option<Arc<ColumnHistory>>,
    /// The log's columns with their latest types and binary encodings. Clients decode all rows with the schema in the
    /// greeting, and keys are compared as text, so a value must have one spelling in all logs.
    layout: Result<TableLayout, ParquetCodecError>,
    /// Files listed from the table, in offset order.
    listed: OnceLock<Vec<Arc<ParquetFileEntry>>>,
}

/// Result of looking up an offset in the finished logs.
pub(crate) enum FinishedLogPosition {
    /// The first file that contains the offset or starts above it, and its log.
    File(Arc<ReplayableLog>, Arc<ParquetFileEntry>),
    /// The log's files are not known until [`ReplayableLog::list_files`] has run.
    Unlisted(Arc<ReplayableLog>),
}

impl ReplayHistory {
    /// Discards the logs and rows that retention has expired, by reading the stream metadata again.
    pub(crate) fn refresh(
        &self,
        context: &SharedMaintenanceResources,
        stream: &StreamMaintenanceState,
    ) -> Result<Arc<[Arc<ReplayableLog>]>, String> {
        let current =
            MetadataStore::read_local(&context.root, &stream.name).map_err(|error| error.coded().to_string())?;
        let metadata = current.ok_or("the stream metadata that lists the finished logs is missing")?.metadata;
        let mut cached = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // A row frame needs a timestamp, which the logs of early Python servers do not have.
        let first = metadata.sealed_logs.iter().rposition(|log| !log.has_timestamps()).map_or(0, |last| last + 1);
        let logs = metadata.sealed_logs.iter().skip(first).filter(|log| log.start_offset < log.end_offset);
        let live = stream.layout.schema();
        let history = LazyCell::new(|| Arc::new(metadata.column_history(live)));
        let logs = logs.map(|log| {
            let known = cached.iter().flat_map(|logs| logs.iter()).find(|known| known.metadata == *log);
            known.cloned().unwrap_or_else(|| Arc::new(ReplayableLog::new(log.clone(), live, &history)))
        });
        let logs: Arc<[_]> = logs.collect();
        *cached = Some(Arc::clone(&logs));
        Ok(logs)
    }

    /// Finds the first rows of a finished log at or above `offset`. Does not access an object store.
    pub(crate) fn locate(
        &self,
        context: &SharedMaintenanceResources,
        stream: &StreamMaintenanceState,
        offset: i64,
    ) -> Result<Option<FinishedLogPosition>, String> {
        let cached = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let logs = cached.map_or_else(|| self.refresh(context, stream), Ok)?;
        for log in logs.iter().filter(|log| log.metadata.end_offset > offset) {
            // Prefer the catalog, which a purge keeps up to date while it replaces files.
            let view = context.catalog.find(&stream.name, &log.metadata.name).ok();
            let view = view.filter(|view| view.belongs_to(&stream.stream_id) && view.sealed_end > view.start_offset);
            let Some(files) = view.as_ref().map(|view| &view.files).or_else(|| log.listed.get()) else {
                return Ok(Some(FinishedLogPosition::Unlisted(Arc::clone(log))));
            };
            let from = offset.max(log.metadata.start_offset);
            if let Some(file) = files.get(files.partition_point(|file| file.end <= from)) {
                return Ok(Some(FinishedLogPosition::File(Arc::clone(log), Arc::clone(file))));
            }
        }
        Ok(None)
    }
}

impl ReplayableLog {
    fn new(metadata: FinishedLogMetadata, live: &Schema, history: &Arc<ColumnHistory>) -> Self {
        let mut names = metadata.schema["properties"].as_object().into_iter().flatten();
        let renames = names.any(|(name, _)| history.current_name(name).is_some()).then(|| Arc::clone(history));
        let stored = TableLayout::from_stream_metadata(&metadata.schema, &metadata.system_schema);
        let layout = stored.and_then(|stored| Ok(stored.with_types_of(history.all_columns().unwrap_or(live))?));
        Self { metadata, renames, layout, listed: OnceLock::new() }
    }

    /// Returns the layout with which the log's files are read.
    pub(crate) fn layout(&self) -> Result<&TableLayout, String> {
        self.layout.as_ref().map_err(|error| error.coded().to_string())
    }

    /// Lists the log's files from its table. Blocks the calling thread while the runtime of `handle` reads the table.
    pub(crate) fn list_files(&self, store: &ObjectStoreClient, handle: &Handle) -> Result<(), String> {
        // Spawn the listing, so that runtime shutdown cancels it.
        let task = handle.spawn(boxed(table_files(store.clone(), self.metadata.table())));
        let files = handle.block_on(task).map_err(|error| error.to_string())?;
        let files = files.map_err(|error| error.coded().to_string())?;
        let files = files.ok_or_else(|| format!("the table {} of a finished log is missing", self.metadata.table()))?;
        _ = self.listed.set(files.into_iter().map(remote_entry).collect());
        Ok(())
    }
}

async fn table_files(store: ObjectStoreClient, location: String) -> Result<Option<Vec<DataFile>>, TableError> {
    let Some(mut table) = IcebergTable::open_for_read(&store, &location).await? else { return Ok(None) };
    table.files().await.map(Some)
}

fn remote_entry(DataFile { uri, start, end, rows, size_bytes, ts_us, .. }: DataFile) -> Arc<ParquetFileEntry> {
    let (path, tier) = (None, ParquetFileOrigin::Ingested);
    let (local, published, created_us) = (false, true, 0);
    Arc::new(ParquetFileEntry { start, end, rows, size_bytes, ts_us, uri, path, local, published, tier, created_us })
}
