//! A stream ends, and is taken up again.

use streamcast_sys::steps::step;
use streamcast_sys::telemetry::now_us;
use streamcast_table::table::Table;

use super::delete::check_own_directory;
use super::error::LifeError;
use super::estate::{Estate, Grounds};
use super::{finish, reconcile};
use crate::documents::{Change, Document, LiveLog, Order, Retirement, system_schema};

/// Ends a stream: no row follows. One that is retired already stays as it is.
///
/// Done in this order: every row into the table; the document, which makes it true; the journal, which keeps no row
/// and no mark; the mark on the table.
///
/// # Errors
/// When the stream is not there, rows cannot be moved or documents written.
pub async fn retire(estate: &mut Estate<'_>, stream: &str) -> Result<Retirement, LifeError> {
    let (record, documents, current) = estate.find(stream).await?;
    if let Some(retirement) = &current.document.retirement {
        // One that was cut off after the document, by a crash or a bucket, is completed.
        documents.complete_current().await?;
        reconcile::follow(estate.ledger, &record, &current.document)?;
        finish::mark_finished(estate.grounds.store, &current.document, now_us()).await?;
        return Ok(retirement.clone());
    }
    let live = current.document.live_log.clone();
    let finished = finish::finish(estate, &record, &current.document).await?;
    let manifest = finish::manifest_with(&documents, &current, finished.statistics).await?;
    let retirement = Retirement {
        at: now_us(),
        end_offset: finished.end,
        sort_by: live.sort_by.clone().filter(|columns| !columns.is_empty()),
        start_ts: live.start_ts.or(finished.ts_us.map(|ts| ts.0)),
        end_ts: finished.ts_us.map(|ts| ts.1),
    };
    let document = Document { retirement: Some(retirement.clone()), ..current.document.clone() };
    let done = documents.commit(document, manifest, Some(&current), Order::HomeFirst).await?;
    step("document committed");
    reconcile::follow(estate.ledger, &record, &done.document)?;
    step("journal follows");
    finish::mark_finished(estate.grounds.store, &done.document, now_us()).await?;
    Ok(retirement)
}

/// Takes a retired stream up again: a new log of the same columns, at exactly the offset where it ended. Publishers
/// begin at 1 again. Returns the new log.
///
/// # Errors
/// When the stream is not there, not retired or another data root's by now, a table with rows is in the place of the new log, or
/// documents cannot be written.
pub async fn revive(estate: &mut Estate<'_>, stream: &str) -> Result<LiveLog, LifeError> {
    let (record, documents, current) = estate.find(stream).await?;
    // The table that says who has taken the stream over may be gone with its retention; those that he began beside it say so too.
    check_own_directory(estate.grounds.store, estate.grounds.root, stream).await?;
    // What a crash in the middle of the retirement left to do, or one of this; the new log must not be kept waiting by it later.
    documents.complete_current().await?;
    finish::mark_finished(estate.grounds.store, &current.document, now_us()).await?;
    let document = revived(estate.grounds, &current.document)?;
    // A restore that was cut off may have taken this one alone.
    if let Some(table) = Table::remains(estate.grounds.store, &document.live_log.table()).await? {
        table.check_owner(document.owner.as_ref())?;
        if table.snapshot_count() > 0 {
            let why = "it has rows of a log that the stream does not know. If this data root was put back from a backup, \
                       `restore --revive` the stream into a new one; otherwise move the table away, and revive again";
            return Err(LifeError::TableMisfit { location: document.live_log.table(), why: why.to_owned() });
        }
    }
    if document.has_copy(estate.grounds.root) {
        // The copy may never hear of the revival. Then only this tells a restore that offsets may have been given out.
        let layout = finish::layout(stream, &document.live_log)?;
        finish::live_table(estate.grounds, &document, &layout).await?;
    }
    let done = documents.commit(document, Change::Keep, Some(&current), Order::HomeFirst).await?;
    step("document committed");
    reconcile::follow(estate.ledger, &record, &done.document)?;
    step("journal follows");
    Ok(done.document.live_log)
}

/// The document of a retired stream that goes on.
pub(super) fn revived(grounds: Grounds<'_>, document: &Document) -> Result<Document, LifeError> {
    let stream = &document.stream;
    let Some(retirement) = document.retirement.clone() else {
        return Err(LifeError::NotRetired { stream: stream.clone() });
    };
    let mut next = document.clone();
    let old = document.live_log.clone();
    let name = document.next_log_name()?;
    let published = document.next_prefix(grounds.root, &name)?;
    next.live_log = LiveLog {
        name,
        published: Some(published),
        start_offset: retirement.end_offset,
        start_ts: None,
        schema: old.schema.clone(),
        system_schema: system_schema(),
        sort_by: Some(retirement.sort_by.unwrap_or_default()),
    };
    next.sealed_logs.push(old.seal(retirement.end_offset, retirement.start_ts, retirement.end_ts));
    next.retirement = None;
    Ok(next)
}
