//! Going on with a stream whose journal has lost its last commits. Files and documents may know more than what is left of it.

use streamcast_journal::{Lost, Mended, StreamRecord};
use streamcast_proto::stream::holes::Hole;
use streamcast_table::DataFile;
use streamcast_table::store::local_uri;
use streamcast_table::table::{Table, TableError};

use super::error::LifeError;
use super::estate::Grounds;
use super::finish::{layout, table_spec};
use super::holes::{holes, unknown_holes};
use super::restore::{FENCE, last_stamp};
use crate::LakeError;
use crate::catalog::SealedFile;
use crate::documents::{Current, Documents, Standing, data_directory, local_path};
use crate::mover::later_file;

/// What became of a stream that had lost commits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GivenUp {
    /// The stream.
    pub stream: String,
    /// The first and the last offset whose rows are gone, if any are that files and documents do not account for.
    pub offsets: Option<(i64, i64)>,
    /// The offset of its next row.
    pub next_offset: i64,
}

/// What the journal has to record, beside the holes that are `recorded` in it, to agree with the files and the documents of a stream, and what that comes to. Nothing is
/// changed but the table, which learns first of offsets that are left out, and the copy of the documents that leads to it: this data root may be
/// lost as well.
pub(super) async fn mend(
    grounds: Grounds<'_>,
    (record, current): (&StreamRecord, &Current),
    (lost, recorded): (&Lost, Vec<Hole>),
) -> Result<(Mended, GivenUp), LifeError> {
    let live = &current.document.live_log;
    let log = grounds.catalog.find(&record.name, &live.name).ok().filter(|log| log.is_of(&record.stream_id));
    let sealed_end = log.as_ref().map_or(live.start_offset, |log| log.sealed_end.max(live.start_offset));
    current.document.require_directory(grounds.store);
    let mut table = Table::open_unknown(grounds.store, &live.table()).await?;
    if let Some(table) = &mut table
        && let Some((_, end)) = table.extent().await?.filter(|(_, end)| *end > sealed_end)
    {
        return Err(LifeError::CatalogBehind { stream: record.name.clone(), sealed_end, end });
    }
    let from = record.end_offset.max(live.start_offset);
    let files = log.iter().flat_map(|log| &log.files).filter(|file| file.end > from);
    let files: Vec<DataFile> = files.map(|file| readable(file)).collect();
    let documents = grounds.documents(&record.name);
    let mut known = documents.holes(current).await?.unwrap_or_default();
    // The offsets that are left out would hide it from every later start.
    let standing = documents.standing(current, known.end().unwrap_or(0).max(record.end_offset)).await;
    if matches!(standing, Err(LakeError::Replaced { .. }) | Ok(Standing::Ended | Standing::Erased(_))) {
        return Err(LifeError::Backup { stream: record.name.clone() });
    }
    // Its journal is mended all the same, or the data root would not start.
    let is_deleted = matches!(standing, Err(LakeError::Deleted { .. }));
    // Such a copy names the log, and is not to get the retention of this data root.
    let is_copy_later = matches!(standing, Ok(Standing::Retained(_)));
    if !is_deleted {
        standing?;
    }
    known.holes.retain(|hole| hole.marker.unwrap_or(hole.first) >= record.end_offset);
    known.erasures.retain(|erasure| erasure.marker >= record.end_offset);
    let told_end = known.holes.last().map_or(sealed_end, |last| last.end.max(sealed_end));
    let end = told_end.max(lost.end);
    let layout = layout(&record.name, live)?;
    let data = data_directory(grounds.root, &record.name, &live.name, &live.table());
    // Beside somebody else's table on disk they may be his. Any others would be deleted as leftovers once their offsets are left out.
    let is_anothers = local_path(&live.table()).is_some()
        && table.as_ref().is_some_and(|table| table.check_owner(current.document.owner.as_ref()).is_err());
    if !is_anothers
        && let Some((file, last)) =
            later_file(grounds.catalog, log.as_ref().map(|log| log.id), &data, &layout, from.max(sealed_end))?
    {
        return Err(LifeError::SealedUnknown { stream: record.name.clone(), file, last });
    }
    let mut holes = holes(grounds.store, &layout, known.holes.clone(), &files, (from, end)).await?;
    // Gaps among the files are of rows that were erased.
    let mut gone = holes.iter().filter(|hole| hole.end > sealed_end && !known.holes.contains(hole));
    let offsets = gone.next().map(|first| (first.first.max(sealed_end), gone.next_back().unwrap_or(first).end - 1));
    // After a loss of power more may have been given out than is known of.
    let is_unsure = current.document.retirement.is_none() && (offsets.is_some() || told_end > lost.end);
    let exhausted = || LifeError::Exhausted { stream: record.name.clone() };
    let next_offset = if is_unsure { end.checked_add(FENCE).ok_or_else(exhausted)? } else { end };
    if is_unsure {
        holes.push(Hole { first: end, end: next_offset, marker: None });
    }
    if is_unsure && !is_deleted && (table.is_some() || is_copy_later || name_log(&documents).await?) {
        let mut table = match table {
            Some(table) => table,
            None => Table::create_or_open(grounds.store, &table_spec(&layout, live)?).await?,
        };
        match table.issue_through(next_offset - 1, current.document.owner.as_ref()).await {
            // Somebody else's takes no rows from here.
            Ok(()) | Err(TableError::Owned { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    // A seal leaves erased rows out at once, and may have done so before the document of holes was written.
    let sealed = log.iter().flat_map(|log| &log.files).filter(|file| file.start < from);
    let sealed: Vec<DataFile> = sealed.map(|file| readable(file)).collect();
    if let Some(first) = sealed.first() {
        let mut told = [recorded, holes.clone()].concat();
        told.sort_unstable_by_key(|hole| hole.first);
        match unknown_holes(grounds.store, &layout, &told, &sealed, (first.start, from.min(sealed_end))).await {
            Ok(earlier) => holes.extend(earlier),
            Err(error) => tracing::warn!(stream = record.name, %error, "the holes of its older files are not known"),
        }
    }
    let last_ts_us = last_stamp(&current.document, &files, &known.erasures);
    let mended = Mended { holes, erasures: known.erasures, end_offset: next_offset, last_ts_us };
    Ok((mended, GivenUp { stream: record.name.clone(), offsets, next_offset }))
}

/// Has the copy of the documents name the log whose table is about to be made: a data root that restores the stream without that log
/// would take the table for that of its next. False if one has restored it already.
async fn name_log(documents: &Documents) -> Result<bool, LifeError> {
    match documents.complete_current().await {
        Ok(()) => Ok(true),
        Err(LakeError::Owned { .. }) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// A file as far as it takes to read its offsets, here if it is here.
fn readable(file: &SealedFile) -> DataFile {
    let uri = file.path.as_deref().map_or_else(|| file.uri.clone(), local_uri);
    let SealedFile { start, end, rows, size_bytes, ts_us, .. } = *file;
    DataFile { uri, start, end, rows, size_bytes, ts_us, split_offsets: Vec::new(), columns: Vec::new() }
}
