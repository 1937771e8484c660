//! What the manifest says of a log that is over follows its files when erased rows leave them.

use streamcast_sys::steps::step;
use streamcast_table::columns::{log_statistics, read_manifest_parquet};
use streamcast_table::table::Table;

use super::again::again_if_changed;
use super::error::LifeError;
use super::estate::Grounds;
use super::finish::{layout, manifest_rows, written};
use crate::documents::{Change, Current, Documents, LiveLog, Order};

/// The manifest does not say any more how many rows a log has, if it did.
///
/// # Errors
/// When documents cannot be read or written.
pub async fn forget_count(grounds: Grounds<'_>, stream: &str, log: &str) -> Result<(), LifeError> {
    let documents = grounds.documents(stream);
    again_if_changed(|| async {
        let Some(current) = documents.current().await? else { return Ok(()) };
        let mut rows = manifest_rows(&documents, &current).await?;
        // One that is lost is given up: if it were put back, it would have the count from before the purge.
        let is_lost = rows.is_empty() && current.document.manifest.is_some();
        let count = rows.iter_mut().find(|row| row.log == log).and_then(|row| row.record_count.take());
        if is_lost || count.is_some() {
            commit(&documents, &current, written(&current.document, rows)?).await?;
            step("recount: the count is open");
        }
        Ok(())
    })
    .await
}

/// The manifest says of a log what the files of its table say now. They are always looked at: whoever has changed them may not have
/// got here.
///
/// # Errors
/// When documents or the table cannot be read or written.
pub async fn count_anew(grounds: Grounds<'_>, stream: &str, log: &str) -> Result<(), LifeError> {
    again_if_changed(|| count(grounds, stream, log)).await
}

async fn count(grounds: Grounds<'_>, stream: &str, log: &str) -> Result<(), LifeError> {
    let documents = grounds.documents(stream);
    let Some(current) = documents.current().await? else { return Ok(()) };
    let mut rows = manifest_rows(&documents, &current).await?;
    let Some(place) = rows.iter().position(|row| row.log == log) else { return Ok(()) };
    let document = &current.document;
    let sealed = document.sealed_logs.iter().find(|sealed| sealed.name == log);
    let found: LiveLog = match sealed {
        Some(sealed) => LiveLog {
            name: sealed.name.clone(),
            published: sealed.published.clone(),
            start_offset: sealed.start_offset,
            start_ts: sealed.start_ts,
            schema: sealed.schema.clone(),
            system_schema: sealed.system_schema.clone(),
            sort_by: sealed.sort_by.clone(),
        },
        None if document.live_log.name == log => document.live_log.clone(),
        None => return Ok(()),
    };
    let Some(mut table) = Table::look(grounds.store, &found.table()).await? else { return Ok(()) };
    let files = table.files_with_columns().await?;
    let (start, end) = (rows[place].start_offset, rows[place].end_offset);
    let counted = log_statistics(&layout(stream, &found)?, log, start, end, &files);
    // A purge leaves the count open. One that is too high tells readers of rows that are lost.
    if rows[place].record_count > counted.record_count {
        return Ok(());
    }
    let before = rows.clone();
    rows[place] = counted;
    let manifest = written(document, rows)?;
    // A manifest has its own order of columns, and not all of them.
    if let Change::Replace(bytes) = &manifest
        && read_manifest_parquet(log, bytes.clone().into())? != before
    {
        commit(&documents, &current, manifest).await?;
        step("recount: the log is counted");
    }
    Ok(())
}

async fn commit(documents: &Documents, current: &Current, manifest: Change) -> Result<(), LifeError> {
    // Readers must not be promised rows that are about to go.
    documents.commit(current.document.clone(), manifest, Some(current), Order::CopyFirst).await?;
    Ok(())
}
