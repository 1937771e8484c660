//! Prepares the table that has all rows of a migrated stream, and removes its copies of replaced files.
//!
//! Files are converted only once a reader has asked for the table. Its request converts small files, and the
//! stream's purge task does the rest.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use bytes::Bytes;
use streamcast_store::ObjectStoreClient;
use streamcast_table::{
    ConvertedLog, DataFile, IcebergTable, ParquetSource, ParquetWriteOptions, StreamMetadata, StreamTable,
    StreamTableMetadata, TableError, remove_outdated_copies, rewrite_without_rows,
};
use tokio::runtime::Handle;

use super::consistency::fencing::confirm_ownership;
use super::context::{SharedMaintenanceResources, run_blocking};
use super::error::MaintenanceError;
use super::stream_state::StreamMaintenanceState;
use crate::catalog::ParquetFileOrigin;
use crate::metadata::{MetadataStore, file_uri_to_path};
use crate::object_reader::object_source;

/// Time after which a request or a maintenance pass starts no further conversion.
const CONVERSION_TIME: Duration = Duration::from_secs(10);

/// Largest file that a request converts, so that it answers well within the HTTP timeout.
const MAX_REQUEST_FILE_BYTES: u64 = 16 << 20;
const MAX_REQUEST_FILE_ROWS: u64 = 1 << 20;

/// The party that converts files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Converter {
    Request,
    Maintenance,
}

/// Returns the URI and JSON of the table's metadata, or `None` if the logs' tables do not fit `table`.
///
/// # Errors
/// [`MaintenanceError::ConversionPending`] until all files are converted, or if a table is missing or unreadable.
pub(super) async fn load(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    table: &StreamTable,
) -> Result<Option<(Option<String>, Bytes)>, MaintenanceError> {
    let pending = || MaintenanceError::ConversionPending { stream: stream.name.clone() };
    if stream.conversion_due.load(Relaxed) {
        return Err(pending());
    }
    let _guard = tokio::time::timeout(CONVERSION_TIME, stream.stream_table_lock.lock()).await.map_err(|_| pending())?;
    for is_converted in [false, true] {
        check_registered(stream)?;
        let mut tables = open_tables(context, stream, table).await?;
        match table.metadata(&context.store, &mut tables, stream.settings.snapshot_retention).await? {
            StreamTableMetadata::Ready { uri, json } => return Ok(Some((uri, json))),
            StreamTableMetadata::Incompatible => return Ok(None),
            StreamTableMetadata::NeedsCopies => {
                if is_converted || !convert(context, stream, table, Converter::Request).await? {
                    break;
                }
            }
        }
    }
    if stream.has_tasks() {
        schedule_conversion(stream);
    }
    Err(pending())
}

/// Continues the conversion that a request has left unfinished. After an error, it waits for the next request.
pub(super) async fn continue_conversion(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
) -> Result<(), MaintenanceError> {
    if !stream.conversion_due.load(Relaxed) {
        return Ok(());
    }
    let converted = async {
        let Some(table) = read_metadata(context, stream)?.as_ref().and_then(StreamTable::plan) else { return Ok(true) };
        let _guard = stream.stream_table_lock.lock().await;
        convert(context, stream, &table, Converter::Maintenance).await
    };
    let is_complete = converted.await;
    match is_complete {
        Ok(false) => schedule_conversion(stream),
        _ => stream.conversion_due.store(false, Relaxed),
    }
    is_complete.map(drop)
}

fn schedule_conversion(stream: &StreamMaintenanceState) {
    stream.conversion_due.store(true, Relaxed);
    stream.record_activity();
    stream.purge_wakeup.notify_one();
}

/// Deletes the copies of files that a purge or retention has removed, and those with superseded types.
pub(super) async fn remove_copies_of_replaced_files(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
) -> Result<(), MaintenanceError> {
    // Only a stream's first log is named after the stream.
    if stream.log_name == stream.name {
        return Ok(());
    }
    let Some(metadata) = read_metadata(context, stream)? else { return Ok(()) };
    let locations = StreamTable::locations_with_copies(&metadata);
    if locations.is_empty() {
        return Ok(());
    }
    let table = StreamTable::plan(&metadata);
    let _guard = stream.stream_table_lock.lock().await;
    for location in locations {
        let current = table.iter().flat_map(StreamTable::converted_logs).find(|log| log.location == location);
        remove_outdated_copies(&context.store, &location, current).await?;
    }
    Ok(())
}

fn read_metadata(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
) -> Result<Option<StreamMetadata>, MaintenanceError> {
    let current = MetadataStore::read_local(&context.root, &stream.name).map_err(MaintenanceError::metadata)?;
    Ok(current.map(|current| current.metadata))
}

/// Fails once the stream is unregistered, because its tables may then be deleted.
fn check_registered(stream: &StreamMaintenanceState) -> Result<(), MaintenanceError> {
    match stream.stopped.load(Relaxed) {
        true => Err(MaintenanceError::StreamNotRegistered(stream.name.clone())),
        false => Ok(()),
    }
}

/// Opens the tables of the logs. That of the live log is left out until its first commit.
async fn open_tables(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
    table: &StreamTable,
) -> Result<Vec<IcebergTable>, MaintenanceError> {
    // Checked first, so that a first commit during the read is not taken for a missing table.
    let is_unpublished = stream.view(&context.catalog)?.files.iter().all(|file| !file.published);
    let mut tables = Vec::new();
    for location in table.locations() {
        match open_table(&context.store, location).await {
            Err(TableError::NotFound { .. }) if is_unpublished && location == stream.location => break,
            opened => tables.push(opened?),
        }
    }
    Ok(tables)
}

async fn open_table(store: &ObjectStoreClient, location: &str) -> Result<IcebergTable, TableError> {
    let table = IcebergTable::open_for_read(store, location).await?;
    table.ok_or_else(|| TableError::NotFound { location: location.to_owned() })
}

/// Converts files for about [`CONVERSION_TIME`]. Returns whether all have a copy.
///
/// The caller holds `stream_table_lock`. A purge takes it after its commits, so no copy with erased rows outlives it.
async fn convert(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    table: &StreamTable,
    converter: Converter,
) -> Result<bool, MaintenanceError> {
    let deadline = Instant::now() + CONVERSION_TIME;
    confirm_ownership(context, stream).await?;
    for log in table.converted_logs() {
        let mut source = open_table(&context.store, &log.location).await?;
        source.check_owner(stream.owner.as_ref())?;
        for file in log.unconverted_files(&mut source).await? {
            let is_large = file.size_bytes > MAX_REQUEST_FILE_BYTES || file.rows > MAX_REQUEST_FILE_ROWS;
            let copying = convert_file(context, stream, log, &file);
            match converter {
                Converter::Request if is_large && stream.has_tasks() => return Ok(false),
                Converter::Request => copying.await?,
                Converter::Maintenance => stream.domain.with_merge_permit(copying).await?,
            }
            if Instant::now() >= deadline {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

async fn convert_file(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
    log: &ConvertedLog,
    file: &DataFile,
) -> Result<(), MaintenanceError> {
    check_registered(stream)?;
    stream.check_directory_mounted(context)?;
    let source = match file_uri_to_path(&file.uri) {
        Some(path) => ParquetSource::from_path(&path)?,
        None => object_source(&context.store, Handle::current(), &file.uri, file.size_bytes),
    };
    let layout = log.layout.clone();
    let options = ParquetWriteOptions { sort_by: log.sort_by.clone(), ..stream.options.clone() };
    // Startup deletes the temporary files that a crash leaves in this directory.
    let directory = stream.directory(ParquetFileOrigin::Compacted);
    let mut omits_none = |_| Ok::<_, std::convert::Infallible>(false);
    let copy = run_blocking(move || Ok(rewrite_without_rows(&source, &layout, &directory, &options, &mut omits_none)?));
    let copy = copy.await?.file.ok_or_else(|| MaintenanceError::Aborted(format!("{} has no rows", file.uri)))?;
    check_registered(stream)?;
    Ok(log.store_copy(&context.store, file, &copy).await?)
}
