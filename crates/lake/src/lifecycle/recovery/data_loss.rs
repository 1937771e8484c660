//! `accept-loss`: resumes a stream whose journal has lost its last commits, using what the Parquet files and the
//! metadata still record.

use streamcast_journal::{DataLossRepairPlan, LostAcknowledgedOffsetRange};
use streamcast_proto::{DiagnosticDisplayExt as _, EmptyOffsetRange, JournalStreamMetadata};
use streamcast_store::local_uri;
use streamcast_table::{DataFile, IcebergTable, TableError};

use super::hole_scan::{scan_holes, unknown_holes};
use super::restore::last_timestamp;
use crate::catalog::ParquetFileEntry;
use crate::lifecycle::context::DataRootStorageHandles;
use crate::lifecycle::error::LifecycleError;
use crate::lifecycle::finish_log::{layout, table_spec};
use crate::maintenance::find_newer_file;
use crate::metadata::{MetadataStaleness, MetadataStore, MetadataVersion, data_directory, file_uri_to_path};
use crate::ownership::RESTORE_OFFSET_GAP;
use crate::{MetadataError, TableLocations as _};

/// Result of accepting the loss of a stream's last journal commits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataLossReport {
    /// Name of the stream.
    pub stream: String,
    /// First and last lost offset (inclusive), or `None` if files and metadata account for all offsets.
    pub lost_offsets: Option<(i64, i64)>,
    /// Offset that the stream's next row will get.
    pub next_offset: i64,
}

/// Plans how to repair a journal that has lost commits, using the stream's Parquet files and metadata. `recorded` are
/// the holes the journal already has.
///
/// The journal is not modified here. Offsets that the repair skips are first recorded in the Iceberg table, so they are
/// not reused even if this data root is lost too.
pub(crate) async fn plan_repair(
    storage: DataRootStorageHandles<'_>,
    (record, current): (&JournalStreamMetadata, &MetadataVersion),
    (lost, recorded): (&LostAcknowledgedOffsetRange, Vec<EmptyOffsetRange>),
) -> Result<(DataLossRepairPlan, DataLossReport), LifecycleError> {
    let live = &current.metadata.live_log;
    let log = storage.catalog.find(&record.name, &live.name).ok().filter(|log| log.belongs_to(&record.stream_id));
    let sealed_end = log.as_ref().map_or(live.start_offset, |log| log.sealed_end.max(live.start_offset));
    current.metadata.require_directory(storage.store);
    let mut table = IcebergTable::open_strict(storage.store, &live.table()).await?;
    if let Some(table) = &mut table
        && let Some((_, end)) = table.extent().await?.filter(|(_, end)| *end > sealed_end)
    {
        return Err(LifecycleError::CatalogBehind { stream: record.name.clone(), sealed_end, end });
    }
    let from = record.end_offset.max(live.start_offset);
    let files = log.iter().flat_map(|log| &log.files).filter(|file| file.end > from);
    let files: Vec<DataFile> = files.map(|file| to_data_file(file)).collect();
    let metadata_store = storage.metadata_store(&record.name);
    let mut known = metadata_store.read_holes(current).await?.unwrap_or_default();
    // Check now whether the data root is an outdated backup. Once the repair has skipped offsets, no later startup
    // could detect that.
    let staleness = match metadata_store.check_epoch(&current.metadata).await {
        Ok(()) => metadata_store.staleness(current, known.end().unwrap_or(0).max(record.end_offset)).await,
        Err(error) => Err(error),
    };
    // Repair the journal even if another data root has taken the stream over; otherwise this data root could not be
    // opened.
    let is_fenced = matches!(staleness, Err(MetadataError::Fenced { .. }));
    // If the metadata copy next to the tables has a newer retention period, it already lists the live log and must not
    // be overwritten with this data root's older metadata.
    let is_copy_newer = matches!(staleness, Ok(MetadataStaleness::RetentionChanged(_)));
    if !is_fenced {
        staleness?;
    }
    known.holes.retain(|hole| hole.marker.unwrap_or(hole.first) >= record.end_offset);
    known.erasures.retain(|erasure| erasure.marker >= record.end_offset);
    let known_end = known.holes.last().map_or(sealed_end, |last| last.end.max(sealed_end));
    let end = known_end.max(lost.end);
    let layout = layout(&record.name, live)?;
    let data = data_directory(storage.root, &record.name, &live.name, &live.table());
    // Fail if a Parquet file missing from the catalog has newer rows: after the repair it would be deleted as an
    // orphan. Skip the check if another data root owns the local table, since the file may be that owner's.
    let has_other_owner = file_uri_to_path(&live.table()).is_some()
        && table.as_ref().is_some_and(|table| table.check_owner(current.metadata.owner.as_ref()).is_err());
    if !has_other_owner
        && let Some((file, last)) =
            find_newer_file(storage.catalog, log.as_ref().map(|log| log.id), &data, &layout, from.max(sealed_end))?
    {
        return Err(LifecycleError::UncatalogedFile { stream: record.name.clone(), file, last });
    }
    let mut holes = scan_holes(storage.store, &layout, known.holes.clone(), &files, (from, end)).await?;
    // Report only offset gaps above the sealed offset as lost. Gaps in rows that were already sealed come from
    // erasures.
    let mut lost_ranges = holes.iter().filter(|hole| hole.end > sealed_end && !known.holes.contains(hole));
    let lost_offsets =
        lost_ranges.next().map(|first| (first.first.max(sealed_end), lost_ranges.next_back().unwrap_or(first).end - 1));
    // After a power loss, more offsets may have been assigned than any record shows, so skip a safety gap.
    let needs_gap = current.metadata.retirement.is_none() && (lost_offsets.is_some() || known_end > lost.end);
    let exhausted = || MetadataError::OffsetsExhausted { stream: record.name.clone() };
    let next_offset = if needs_gap { end.checked_add(RESTORE_OFFSET_GAP).ok_or_else(exhausted)? } else { end };
    if needs_gap {
        holes.push(EmptyOffsetRange { first: end, end: next_offset, marker: None });
    }
    if needs_gap && !is_fenced && (table.is_some() || is_copy_newer || sync_copy_before_table(&metadata_store).await?) {
        let mut table = match table {
            Some(table) => table,
            None => IcebergTable::create_or_open(storage.store, &table_spec(&layout, live)?).await?,
        };
        match table.issue_through(next_offset - 1, current.metadata.owner.as_ref()).await {
            // Ignore a fencing error: a table that another data root owns accepts no rows from this one, so it need not
            // record the offsets that the repair skips.
            Ok(()) | Err(TableError::OwnerMismatch { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    // Also scan older Parquet files for offset gaps. A seal omits erased rows immediately, so a gap may be the only
    // trace of an erasure that `holes.json` did not record yet.
    let sealed = log.iter().flat_map(|log| &log.files).filter(|file| file.start < from);
    let sealed: Vec<DataFile> = sealed.map(|file| to_data_file(file)).collect();
    if let Some(first) = sealed.first() {
        let mut all_holes = [recorded, holes.clone()].concat();
        all_holes.sort_unstable_by_key(|hole| hole.first);
        match unknown_holes(storage.store, &layout, &all_holes, &sealed, (first.start, from.min(sealed_end))).await {
            Ok(earlier) => holes.extend(earlier),
            Err(error) => tracing::warn!(
                stream = record.name,
                error = %error.coded(),
                help = error.help_text(),
                "cannot determine the holes in older files"
            ),
        }
    }
    let last_ts_us = last_timestamp(&current.metadata, &files, &known.erasures);
    let repair = DataLossRepairPlan { holes, erasures: known.erasures, end_offset: next_offset, last_ts_us };
    Ok((repair, DataLossReport { stream: record.name.clone(), lost_offsets, next_offset }))
}

/// Updates the metadata copy next to the tables before the live log's table is created; otherwise a restore would not
/// know that log and would reuse its table for a new one. Returns false if another data root has already restored the
/// stream.
async fn sync_copy_before_table(metadata_store: &MetadataStore) -> Result<bool, LifecycleError> {
    match metadata_store.sync_copies().await {
        Ok(()) => Ok(true),
        Err(MetadataError::Fenced { .. }) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Converts a Parquet file's catalog entry to a `DataFile` without column statistics, using the local path if there is
/// one.
fn to_data_file(file: &ParquetFileEntry) -> DataFile {
    let uri = file.path.as_deref().map_or_else(|| file.uri.clone(), local_uri);
    let ParquetFileEntry { start, end, rows, size_bytes, ts_us, .. } = *file;
    DataFile { uri, start, end, rows, size_bytes, ts_us, split_offsets: Vec::new(), columns: Vec::new() }
}
