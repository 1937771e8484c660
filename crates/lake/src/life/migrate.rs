//! A stream goes on under other columns: a new log behind the old one, without a hole between them.

use std::path::Path;

use streamcast_proto::schema::Schema;
use streamcast_sys::steps::step;
use streamcast_sys::telemetry::now_us;
use streamcast_table::columns::Layout;
use streamcast_table::table::Table;

use super::error::LifeError;
use super::estate::Estate;
use super::{finish, plan, reconcile};
use crate::documents::{Document, Documents, Order};

/// What a migration came to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Migrated {
    /// The log that takes rows now.
    pub log: String,
    /// Its first offset.
    pub start_offset: i64,
    /// Whether it is a new one.
    pub changed: bool,
}

/// Whether a stream may go on like that, as far as its document in the data root tells. One that has none may.
///
/// # Errors
/// Those of [`migrate`] that trying again does not mend.
pub fn may_migrate(root: &Path, stream: &str, schema: &Schema, sort_by: Option<&[String]>) -> Result<(), LifeError> {
    let begins_log = match Documents::read_home(root, stream)? {
        Some(current) => plan::migration(&current.document, schema, sort_by, 0)?.is_some(),
        None => true,
    };
    if begins_log {
        Layout::of_new_log(schema)?;
    }
    Ok(())
}

/// Begins a new log with the columns `schema`, sorted by `sort_by` or as before. Nothing happens if the stream is like
/// that already.
///
/// Done in this order: every row into the table; the document, which makes it true; the journal; the mark on the old
/// table. After a crash the stream is as before until the document is there, and as after from then on.
///
/// # Errors
/// When the stream is not there, is retired, or may not become so, and when rows cannot be moved or documents written.
pub async fn migrate(
    estate: &mut Estate<'_>,
    stream: &str,
    schema: &Schema,
    sort_by: Option<&[String]>,
) -> Result<Migrated, LifeError> {
    let (record, documents, current) = estate.find(stream).await?;
    let Some(plan) = plan::migration(&current.document, schema, sort_by, record.end_offset)? else {
        // One that was cut off after the document, by a crash or a bucket, is completed.
        documents.complete_current().await?;
        reconcile::follow(estate.ledger, &record, &current.document)?;
        finish::mark_finished(estate.grounds.store, &current.document, now_us()).await?;
        let live = current.document.live_log;
        return Ok(Migrated { log: live.name, start_offset: live.start_offset, changed: false });
    };
    Layout::of_new_log(schema)?;
    let live = current.document.live_log.clone();
    let finished = finish::finish(estate, &record, &current.document).await?;
    let manifest = finish::manifest_with(&documents, &current, finished.statistics.clone()).await?;
    let mut next = plan.live_log;
    next.start_offset = finished.end;
    next.published = Some(current.document.next_prefix(estate.grounds.root, &next.name)?);
    // Refuses the table of another program in that place, too.
    if Table::remains(estate.grounds.store, &next.table()).await?.is_some_and(|table| table.snapshot_count() > 0) {
        let why = "it has rows of a log that the stream does not know; move it away, and migrate again".to_owned();
        return Err(LifeError::TableMisfit { location: next.table(), why });
    }
    let mut document: Document = current.document.clone();
    let stamps = finished.ts_us;
    document.sealed_logs.push(live.seal(finished.end, stamps.map(|ts| ts.0), stamps.map(|ts| ts.1)));
    document.live_log = next;
    let done = documents.commit(document, manifest, Some(&current), Order::HomeFirst).await?;
    step("document committed");
    reconcile::follow(estate.ledger, &record, &done.document)?;
    step("journal follows");
    finish::mark_finished(estate.grounds.store, &done.document, now_us()).await?;
    let live = done.document.live_log;
    Ok(Migrated { log: live.name, start_offset: live.start_offset, changed: true })
}
