//! Logs and purges that a document does not know of. Tables in a data root have no copy of the documents beside them,
//! and those of a backup may be from before a migration: the tables tell the rest.

use std::path::PathBuf;

use streamcast_proto::schema::json;
use streamcast_proto::stream::holes::Hole;
use streamcast_table::columns::{Layout, LogStatistics, log_statistics};
use streamcast_table::store::Store;
use streamcast_table::table::Table;

use super::error::LifeError;
use super::finish::{layout, stamps};
use super::holes::unknown_holes;
use crate::documents::{Document, LiveLog, SealedLog, has_table, local_path, system_schema};

/// Ends the last log of `document` for as long as its table is marked as finished or has a successor, and goes on with that. One that has
/// no table gets the columns of the log before it: it may have had rows, so the stream does not count as retired. Adds the holes of these logs
/// to `known`, and returns what the manifest has to say of them.
///
/// Only for documents of this program: another may mark a table first, and be about to write its document.
pub(super) async fn follow_tables(
    store: &Store,
    document: &mut Document,
    known: &mut Vec<Hole>,
) -> Result<Vec<LogStatistics>, LifeError> {
    let mut finished = Vec::new();
    let is_on_disk = local_path(&document.live_log.table()).is_some();
    let Some(root) = document.data_root.as_ref().filter(|_| is_on_disk).map(PathBuf::from) else { return Ok(finished) };
    while let Some(mut table) = Table::open_unknown(store, &document.live_log.table()).await? {
        let (name, mark) = (document.next_log_name()?, table.retired());
        let made = document.made_after(document.live_log.published.as_deref(), &name);
        // A crash may have come between the document and the mark.
        if mark.is_none() && (made.is_none() || document.has_copy(&root)) {
            break;
        }
        let old = document.live_log.clone();
        let end = mark
            .and_then(|mark| mark.through)
            .max(table.issued_through())
            .map_or(1, |last| last.saturating_add(1))
            .max(old.start_offset);
        let (layout, files) = (layout(&document.stream, &old)?, table.files_with_columns().await?);
        // Those of later logs may be known already, and stay: a backup that is copied over a data root leaves its document of holes.
        let found = unknown_holes(store, &layout, known, &files, (old.start_offset, end)).await?;
        known.extend(found);
        known.sort_unstable_by_key(|hole| hole.first);
        finished.push(log_statistics(&layout, &old.name, old.start_offset, Some(end), &files));
        let published = Some(made.map_or_else(|| document.next_prefix(&root, &name), Ok)?);
        let next = LiveLog {
            name,
            published,
            start_offset: end,
            start_ts: None,
            system_schema: system_schema(),
            ..old.clone()
        };
        document.live_log = match Table::open_unknown(store, &next.table()).await? {
            Some(table) => as_table_has_it(&document.stream, next.name, next.published, end, &table)?,
            None => next,
        };
        let ts_us = stamps(&files);
        document.sealed_logs.push(old.seal(end, ts_us.map(|ts| ts.0), ts_us.map(|ts| ts.1)));
    }
    Ok(finished)
}

/// Gives the last log of `document` the table that another data root has made for it, if it has none or `is_new` in the document.
pub(super) fn take_made_table(document: &mut Document, is_new: bool) {
    let live = &document.live_log;
    if (is_new || live.published.as_deref().is_some_and(|prefix| !has_table(prefix, &live.name)))
        && let Some(before) = document.sealed_logs.last()
        && let Some(made) = document.made_after(before.published.as_deref(), &live.name)
    {
        document.live_log.published = Some(made);
    }
}

/// Adds to `known` the holes in the finished logs of `document`, such as were purged since it was written: a purge finds the files that it has to
/// write anew by counting rows and holes. Returns what the manifest has to say of these logs. One with a damaged file is passed over.
pub(super) async fn follow_purges(store: &Store, document: &Document, known: &mut Vec<Hole>) -> Vec<LogStatistics> {
    let mut counted = Vec::new();
    for log in &document.sealed_logs {
        match follow_purge(store, log, known).await {
            Ok(statistics) => counted.extend(statistics),
            Err(error) => tracing::warn!(log = log.name, %error, "the holes of a finished log are not known"),
        }
    }
    counted
}

async fn follow_purge(
    store: &Store,
    log: &SealedLog,
    known: &mut Vec<Hole>,
) -> Result<Option<LogStatistics>, LifeError> {
    let Some(mut table) = Table::look(store, &log.table()).await? else { return Ok(None) };
    let (layout, files) = (Layout::from_document(&log.schema, &log.system_schema)?, table.files_with_columns().await?);
    let Some((first, last)) = files.first().zip(files.last()) else { return Ok(None) };
    let found =
        unknown_holes(store, &layout, known, &files, (first.start.min(log.start_offset), log.end_offset)).await?;
    // What is missing at its ends may have been cut off or lost. Readers tell that by the count, which stays then.
    let (inside, at_ends): (Vec<_>, Vec<_>) =
        found.into_iter().partition(|hole| (first.start..last.end).contains(&hole.first));
    known.extend(inside);
    known.sort_unstable_by_key(|hole| hole.first);
    Ok(at_ends.is_empty().then(|| log_statistics(&layout, &log.name, log.start_offset, Some(log.end_offset), &files)))
}

/// A log with the columns and the order of its table.
pub(super) fn as_table_has_it(
    stream: &str,
    name: String,
    published: Option<String>,
    start_offset: i64,
    table: &Table,
) -> Result<LiveLog, LifeError> {
    let layout = match table.arrow_schema() {
        Some(hex) => Layout::from_arrow_schema_hex(hex)?,
        None => Layout::from_iceberg_schema(table.schema())?,
    };
    let refused = |error: serde_json::Error| LifeError::Schema { stream: stream.to_owned(), why: error.to_string() };
    Ok(LiveLog {
        name,
        published,
        start_offset,
        start_ts: None,
        schema: json::deserialize(layout.schema().canonical()).map_err(refused)?,
        system_schema: system_schema(),
        sort_by: Some(table.sort_by().unwrap_or_else(|| table.sort_order())),
    })
}
