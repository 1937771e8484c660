//! Bringing a log to its end: every row in its table, counted and described.

use std::collections::BTreeMap;

use streamcast_proto::stream::record::StreamRecord;
use streamcast_sys::steps::step;
use streamcast_sys::telemetry::now_us;
use streamcast_table::columns::{Layout, LogStatistics, log_statistics, read_manifest_parquet, write_manifest_parquet};
use streamcast_table::store::{Store, StoreError};
use streamcast_table::table::{Retired, Table, TableSpec};
use streamcast_table::{DataFile, Owner, UNKNOWN_STAMPS};

use super::error::LifeError;
use super::estate::{Estate, Grounds};
use super::time;
use crate::documents::{Change, Current, Document, Documents, LiveLog};

/// A log whose rows are all in its table.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Finished {
    /// The offset after its last row.
    pub end: i64,
    /// The lowest and the highest stamp, in microseconds, if they are known.
    pub ts_us: Option<(i64, i64)>,
    /// What the manifest says of it.
    pub statistics: LogStatistics,
}

/// Moves every row of a stream into its table, makes the table if there is none, and counts what is in it.
pub(super) async fn finish(
    estate: &mut Estate<'_>,
    record: &StreamRecord,
    document: &Document,
) -> Result<Finished, LifeError> {
    let live = &document.live_log;
    if document.bucket_prefix().is_some() && !document.sealed_logs.is_empty() {
        // The bucket may not have heard of this log. A restore would refuse the mark on the one before, and not find its table.
        estate.grounds.documents(&record.name).complete_current().await?;
    }
    // A crash may have left the log before this one without its mark, and nobody looks at that once it is not the last.
    if let Err(error) = mark_finished(estate.grounds.store, document, now_us()).await {
        tracing::warn!(stream = record.name, %error, "the table of an earlier log may lack its mark");
    }
    estate.moving.flush(&record.name).await?;
    step("rows published");
    let layout = layout(&record.name, live)?;
    let mut table = live_table(estate.grounds, document, &layout).await?;
    step("table there");
    let files = table.files_with_columns().await?;
    let known = estate.grounds.catalog.find(&record.name, &live.name)?;
    let (published, sealed) = (files.iter().map(|file| file.rows).sum::<u64>(), known.rows());
    if published < sealed || known.files.iter().any(|file| !file.published) {
        return Err(LifeError::Short { location: table.location().to_owned(), published, sealed });
    }
    // No refusal: no copy of them is left to save, and a stream whose files are lost for good could never end or go on.
    match lost(estate.grounds.store, table.location(), &files).await.as_deref() {
        Ok([]) => {}
        Ok(lost @ [first, ..]) => tracing::warn!(
            stream = record.name,
            first = first.uri,
            files = lost.len(),
            rows = lost.iter().map(|file| file.rows).sum::<u64>(),
            "the log ends with files of its table missing or cut; whoever reads their rows fails until they are put back"
        ),
        Err(error) => tracing::warn!(stream = record.name, %error, "it is not known whether the table has its files"),
    }
    let end = record.end_offset;
    let statistics = log_statistics(&layout, &live.name, live.start_offset, Some(end), &files);
    Ok(Finished { end, ts_us: stamps(&files), statistics })
}

/// The table of the last log of `document`, which is made if there is none. One of another data root is refused.
pub(super) async fn live_table(grounds: Grounds<'_>, document: &Document, layout: &Layout) -> Result<Table, LifeError> {
    let (store, live, owner) = (grounds.store, &document.live_log, document.owner.as_ref());
    let table = match Table::open_own(store, &live.table(), owner).await? {
        Some(table) => table,
        None => {
            let documents = grounds.documents(&document.stream);
            // The retention of one that has restored the stream may have deleted it, and nobody would do so again.
            documents.check_place(document).await?;
            // The log may go on after all, and rows do not wait for the copy where there is a table. A restore would not find them.
            documents.complete_current().await?;
            Table::create_or_open(store, &table_spec(layout, live)?).await?
        }
    };
    table.check_owner(owner)?;
    Ok(table)
}

/// When so many files have proved to be lost, the listing is believed for the others.
const MAX_CONFIRMED: usize = 16;

/// Those of the `files` of the table at `location` that are missing or of another size.
async fn lost(store: &Store, location: &str, files: &[DataFile]) -> Result<Vec<DataFile>, StoreError> {
    let mut listed = BTreeMap::new();
    store
        .list(&format!("{location}/data"))?
        .for_each(|object| _ = listed.insert(object.uri, object.size_bytes))
        .await?;
    let mut lost = Vec::new();
    for file in files {
        // Another program may have put it elsewhere, or spell its directory in another way.
        if listed.get(&file.uri) != Some(&file.size_bytes)
            && (lost.len() >= MAX_CONFIRMED || store.size(&file.uri).await? != Some(file.size_bytes))
        {
            lost.push(file.clone());
        }
    }
    Ok(lost)
}

/// The lowest and the highest stamp in `files`, if all of them tell theirs.
pub(super) fn stamps(files: &[DataFile]) -> Option<(i64, i64)> {
    let all = files.iter().map(|file| file.ts_us).reduce(|one, other| (one.0.min(other.0), one.1.max(other.1)));
    all.filter(|all| *all != UNKNOWN_STAMPS)
}

/// The manifest with the row of a log that is finished.
pub(super) async fn manifest_with(
    documents: &Documents,
    current: &Current,
    statistics: LogStatistics,
) -> Result<Change, LifeError> {
    let mut rows = manifest_rows(documents, current).await?;
    rows.retain(|row| row.log != statistics.log);
    rows.push(statistics);
    written(&current.document, rows)
}

/// The rows of the manifest that a document names; none if that is missing or damaged.
pub(super) async fn manifest_rows(documents: &Documents, current: &Current) -> Result<Vec<LogStatistics>, LifeError> {
    let Some(bytes) = documents.manifest(current).await? else { return Ok(Vec::new()) };
    let name = current.document.manifest.as_deref().unwrap_or_default();
    Ok(read_manifest_parquet(name, bytes.into())?)
}

/// The manifest of `document` with `rows`, or none if there are none. It does not say how many rows a log has of which some
/// are about to be deleted: its table is going to have fewer, and readers would take it for short.
pub(super) fn written(document: &Document, mut rows: Vec<LogStatistics>) -> Result<Change, LifeError> {
    if rows.is_empty() {
        return Ok(Change::Clear);
    }
    if let Some((cut, _)) = cut_log(document) {
        set_count(&mut rows, cut, None);
    }
    Ok(Change::Replace(write_manifest_parquet(&rows)?))
}

/// The log whose first rows are cut off and not deleted yet, if there is one, and where its table is.
pub(super) fn cut_log(document: &Document) -> Option<(&str, String)> {
    let floor = document.pending.as_ref()?.floor;
    let (start, name, table) = match document.sealed_logs.first() {
        Some(log) => (log.start_offset, &log.name, log.table()),
        None => (document.live_log.start_offset, &document.live_log.name, document.live_log.table()),
    };
    (start == floor).then_some((name.as_str(), table))
}

/// Says in the manifest how many rows a log has, or that it is not known.
pub(super) fn set_count(rows: &mut [LogStatistics], log: &str, count: Option<i64>) {
    for row in rows.iter_mut().filter(|row| row.log == log) {
        row.record_count = count;
    }
}

/// Marks the table of a finished log, if it is not marked: other programs delete or cut no table without the mark. One that is
/// not `owner`'s is refused, marked or not.
pub(super) async fn mark(
    store: &Store,
    location: &str,
    owner: Option<&Owner>,
    through: i64,
    at_us: i64,
) -> Result<(), LifeError> {
    let Some(mut table) = Table::open_own(store, location, owner).await? else { return Ok(()) };
    table.check_owner(owner)?;
    if table.retired().is_none() {
        table.retire(&Retired { through: (through > 1).then(|| through - 1), at: time::iso(at_us) }, owner).await?;
        step("table marked");
    } else if table.is_hint_behind() {
        table.repair().await?;
    }
    Ok(())
}

/// Marks the table that a document says is finished, if a crash came before it was.
pub(crate) async fn mark_finished(store: &Store, document: &Document, now_us: i64) -> Result<(), LifeError> {
    let (location, through, at_us) = match (&document.retirement, document.sealed_logs.last()) {
        (Some(retirement), _) => (document.live_log.table(), retirement.end_offset, retirement.at),
        (None, Some(sealed)) => (sealed.table(), sealed.end_offset, now_us),
        (None, None) => return Ok(()),
    };
    mark(store, &location, document.owner.as_ref(), through, at_us).await
}

/// The columns of a log's files.
pub(super) fn layout(stream: &str, live: &LiveLog) -> Result<Layout, LifeError> {
    Layout::from_document(&live.schema, &live.system_schema)
        .map_err(|error| LifeError::Schema { stream: stream.to_owned(), why: error.to_string() })
}

/// What the table of a log is made of.
pub(super) fn table_spec(layout: &Layout, live: &LiveLog) -> Result<TableSpec, LifeError> {
    Ok(TableSpec {
        location: live.table(),
        schema: layout.iceberg_schema()?,
        sort_by: live.sort_by.clone().unwrap_or_default(),
        arrow_schema: Some(layout.arrow_schema_hex()?),
        properties: BTreeMap::new(),
    })
}
