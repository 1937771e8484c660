//! Adds the files of a committed bulk load to the catalog. The journal commits first, so a crash or a failover can leave
//! the catalog behind.

use std::path::Path;
use std::sync::PoisonError;

use streamcast_columnar::TableLayout;
use streamcast_journal::LoadRecord;
use streamcast_proto::JournalStreamMetadata;
use streamcast_sys::may_exist;
use streamcast_table::{ParquetSource, read_data_file};
use tokio::runtime::Handle;

use super::sealing::view_metrics;
use crate::catalog::{LogFileListView, NewParquetFileEntry, ParquetFileOrigin};
use crate::maintenance::TableMaintenanceService;
use crate::maintenance::context::SharedMaintenanceResources;
use crate::maintenance::error::MaintenanceError;
use crate::maintenance::stream_state::StreamMaintenanceState;
use crate::metadata::{MetadataStore, data_directory};
use crate::object_reader::object_source;

const ORIGIN: ParquetFileOrigin = ParquetFileOrigin::Ingested;

/// Records the files of a load. The caller holds the stream's `attach_lock`.
pub(crate) fn attach(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
    files: &[NewParquetFileEntry],
) -> Result<(), MaintenanceError> {
    let view = context.catalog.append(stream.log, files)?;
    stream.shared.lake.update(&view_metrics(&view));
    stream.measure_files(&context.catalog);
    stream.record_activity();
    Ok(())
}

/// Records the files of the stream's last load, if the catalog lacks them. Blocks.
pub(crate) fn attach_committed(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
) -> Result<(), MaintenanceError> {
    if unattached_load(context, stream.id, &*stream.view(&context.catalog)?)?.is_none() {
        return Ok(());
    }
    let _attaching = stream.attach_lock.write().unwrap_or_else(PoisonError::into_inner);
    let view = stream.view(&context.catalog)?;
    let Some(load) = unattached_load(context, stream.id, &view)? else { return Ok(()) };
    match describe_files(context, &stream.domain.runtime, &view, &stream.layout, &load)? {
        Some(files) => attach(context, stream, &files),
        None => Ok(()),
    }
}

impl TableMaintenanceService {
    /// Like [`attach_committed`], for a stream that is not registered.
    pub(crate) fn attach_committed_load(&self, record: &JournalStreamMetadata) -> Result<(), MaintenanceError> {
        let context = self.context();
        let view = context.catalog.find(&record.name, &record.log).ok().filter(|it| it.belongs_to(&record.stream_id));
        let Some(view) = view.filter(|view| view.sealed_end < record.end_offset) else { return Ok(()) };
        let Some(load) = unattached_load(&context, record.id, &view)? else { return Ok(()) };
        let metadata = MetadataStore::read_local(&context.root, &record.name).map_err(MaintenanceError::metadata)?;
        let Some(live) = metadata.map(|it| it.metadata.live_log).filter(|log| log.name == record.log) else {
            return Ok(());
        };
        let layout = live.layout()?;
        if let Some(files) = describe_files(&context, self.runtime().handle(), &view, &layout, &load)? {
            context.catalog.append(view.id, &files)?;
        }
        Ok(())
    }
}

/// Returns the load whose rows are the next after the files of `view`.
fn unattached_load(
    context: &SharedMaintenanceResources,
    stream: u32,
    view: &LogFileListView,
) -> Result<Option<LoadRecord>, MaintenanceError> {
    context.read_journal(|reader| {
        let has_rows =
            |from: i64, end: i64| reader.skipped_between(stream, from, end).map(|holes| holes < end.abs_diff(from));
        for load in reader.loads(stream, view.sealed_end)? {
            if has_rows(view.sealed_end, load.offsets.start)? {
                break;
            }
            if has_rows(load.offsets.start, load.offsets.end)? {
                return Ok(Some(load).filter(|load| !load.files.is_empty()));
            }
        }
        Ok(None)
    })
}

/// Reads the footers of a load's files, from the bucket if another node wrote them. Returns `None` if one is missing,
/// which reads and seals then report as missing rows.
fn describe_files(
    context: &SharedMaintenanceResources,
    runtime: &Handle,
    view: &LogFileListView,
    layout: &TableLayout,
    load: &LoadRecord,
) -> Result<Option<Vec<NewParquetFileEntry>>, MaintenanceError> {
    let directory = data_directory(&context.root, &view.stream, &view.name, &view.location).join(ORIGIN.as_str());
    let mut files = Vec::new();
    for name in load.files.iter().filter_map(|name| Path::new(name).file_name()?.to_str()) {
        let uri = format!("{}/data/{}/{name}", view.location, ORIGIN.as_str());
        let path = Some(directory.join(name)).filter(|path| may_exist(path));
        let source = match &path {
            Some(path) => ParquetSource::from_path(path)?,
            None => match runtime.block_on(context.store.size(&uri))? {
                Some(size_bytes) => object_source(&context.store, runtime.clone(), &uri, size_bytes),
                None => return Ok(None),
            },
        };
        let file = read_data_file(source, layout, &uri)?;
        files.push(NewParquetFileEntry { file, local: path.is_some(), path, tier: ORIGIN, published: false });
    }
    tracing::info!(stream = view.stream, files = files.len(), "completing an interrupted load");
    Ok(Some(files))
}
