//! How long rows are kept: setting it, and cutting off what is older.
//!
//! Cutting off takes two passes, an hour apart. The first moves the floor in the document, so that readers stop seeing
//! what is below it; the second deletes the files, which by then nobody reads any more.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use streamcast_sys::disk::remove_for_good;
use streamcast_sys::steps::step;
use streamcast_sys::telemetry::{is_obstacle_news, now_us};
use streamcast_table::columns::Layout;
use streamcast_table::table::{Commit, Table, delete_all};

use super::again::again_if_changed;
use super::delete::is_of_successor;
use super::error::LifeError;
use super::estate::Grounds;
use super::finish::{cut_log, manifest_rows, mark, set_count, written};
use super::first_newer::{first_newer, first_newer_in_live};
use crate::LakeError;
use crate::documents::{Change, Current, Document, Documents, Dropped, Order, Pending, SealedLog, lies_in, local_path};

/// What a pass did.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Passed {
    /// Nothing is too old, or nothing is to be deleted yet.
    Nothing,
    /// Rows below the floor are not shown any more; these logs are not in the document any more.
    CutOff {
        /// The first offset that is kept.
        floor: i64,
        /// The logs.
        dropped: Vec<String>,
    },
    /// The files of what was cut off are deleted.
    Deleted {
        /// The first offset that is kept.
        floor: i64,
        /// The logs whose files are gone.
        dropped: Vec<String>,
    },
}

/// Sets how long the rows of a stream are kept, in microseconds; for ever with `None`. No file is touched.
///
/// # Errors
/// When the stream has no document, or it cannot be written.
pub async fn retain(documents: &Documents, stream: &str, window_us: Option<i64>) -> Result<(), LifeError> {
    note(documents, stream, |document| document.retention = window_us).await
}

/// Changes what a document says about its stream besides its logs.
async fn note(documents: &Documents, stream: &str, change: impl Fn(&mut Document)) -> Result<(), LifeError> {
    again_if_changed(|| async {
        let missing = || LifeError::NoStream { stream: stream.to_owned() };
        let current = documents.current().await?.ok_or_else(missing)?;
        let mut document = current.document.clone();
        change(&mut document);
        if document == current.document {
            documents.sync_home()?;
            // A change that failed may have reached the bucket all the same, and this takes it back.
            return Ok(documents.complete_current().await?);
        }
        // The data root last: where the bucket cannot be written nothing has changed here, and the same may be asked for again.
        documents.commit(document, Change::Keep, Some(&current), Order::CopyFirst).await?;
        Ok(())
    })
    .await
}

/// How long the rows of a stream are kept, in microseconds; for ever with `None`.
///
/// # Errors
/// When its document cannot be read.
pub async fn retention(grounds: Grounds<'_>, stream: &str) -> Result<Option<i64>, LifeError> {
    Ok(grounds.documents(stream).current().await?.and_then(|current| current.document.retention))
}

/// One pass over a stream: cuts off what is older than its window at `now_us`, or deletes what an earlier pass has cut
/// off an hour ago.
///
/// # Errors
/// When documents, tables or files cannot be read or written. The next pass does the rest.
pub async fn retention_pass(grounds: Grounds<'_>, stream: &str, now_us: i64) -> Result<Passed, LifeError> {
    pass_if(grounds, stream, now_us, |_| true).await
}

/// The first half of [`retention_pass`] alone: cuts nothing off before what was cut off earlier is deleted.
///
/// # Errors
/// As there.
pub async fn cutting_pass(grounds: Grounds<'_>, stream: &str, now_us: i64) -> Result<Passed, LifeError> {
    pass_if(grounds, stream, now_us, |document| document.pending.is_none()).await
}

/// The second half of [`retention_pass`] alone, also for streams of which nothing more is cut off.
///
/// # Errors
/// As there.
pub async fn deletion_pass(grounds: Grounds<'_>, stream: &str, now_us: i64) -> Result<Passed, LifeError> {
    pass_if(grounds, stream, now_us, |document| document.pending.is_some()).await
}

/// A pass over a stream whose document is as `wanted`.
async fn pass_if(
    grounds: Grounds<'_>,
    stream: &str,
    now_us: i64,
    wanted: impl Fn(&Document) -> bool,
) -> Result<Passed, LifeError> {
    let documents = grounds.documents(stream);
    again_if_changed(|| async {
        match documents.current().await? {
            Some(current) if wanted(&current.document) => pass(grounds, &documents, &current, now_us, false).await,
            _ => Ok(Passed::Nothing),
        }
    })
    .await
}

/// What a pass would do, under `window_us` or the window that is set.
///
/// # Errors
/// As [`retention_pass`], and when there is no such stream.
pub async fn preview(
    grounds: Grounds<'_>,
    stream: &str,
    window_us: Option<Option<i64>>,
    now_us: i64,
) -> Result<Passed, LifeError> {
    let documents = grounds.documents(stream);
    let missing = || LifeError::NoStream { stream: stream.to_owned() };
    let mut current = documents.current().await?.ok_or_else(missing)?;
    if let Some(window_us) = window_us {
        current.document.retention = window_us;
    }
    pass(grounds, &documents, &current, now_us, true).await
}

async fn pass(
    grounds: Grounds<'_>,
    documents: &Documents,
    current: &Current,
    now_us: i64,
    dry_run: bool,
) -> Result<Passed, LifeError> {
    current.document.require_directory(grounds.store);
    if let Some(pending) = current.document.pending.clone() {
        if pending.is_due(now_us) {
            return delete(grounds, documents, current, pending, dry_run).await;
        }
        // A cut by a clock that was ahead would hold up all others until its time comes. What it has taken is older than now, and
        // so has to go one window from now in any case.
        let latest_us = now_us.saturating_add(current.document.retention.unwrap_or(i64::MAX));
        let stream = current.document.stream.as_str();
        if current.document.retention.is_none() && pending.at > now_us && is_obstacle_news("cut ahead", stream) {
            tracing::warn!(
                stream,
                until = super::time::iso(pending.at),
                "rows were cut off by a clock that was ahead: their files stay until then, and erasures may not count as purged; \
                 set a retention, and they go when that has passed"
            );
        }
        if pending.at > latest_us && !dry_run {
            let document = Document { pending: Some(Pending { at: latest_us, ..pending }), ..current.document.clone() };
            documents.commit(document, Change::Keep, Some(current), Order::HomeFirst).await?;
        }
        return Ok(Passed::Nothing);
    }
    let is_cut = current.document.retirement.is_none() && !grounds.guarded.contains(&current.document.stream);
    let Some(window_us) = current.document.retention.filter(|_| is_cut) else {
        return Ok(Passed::Nothing);
    };
    cut_off(grounds, documents, current, now_us, now_us.saturating_sub(window_us), dry_run).await
}

async fn cut_off(
    grounds: Grounds<'_>,
    documents: &Documents,
    current: &Current,
    now_us: i64,
    cutoff_us: i64,
    dry_run: bool,
) -> Result<Passed, LifeError> {
    let before = &current.document;
    let mut document = before.clone();
    let mut floor = None;
    let mut dropped = Vec::new();
    while floor.is_none() && !document.sealed_logs.is_empty() {
        floor = first_kept(grounds, &document.sealed_logs[0], cutoff_us).await?;
        if floor.is_none() {
            let log = document.sealed_logs.remove(0);
            dropped.push(Dropped { name: log.name, published: log.published });
        }
    }
    let floor = match floor {
        Some(floor) => floor,
        None => first_newer_in_live(grounds, &document, cutoff_us).await?,
    };
    let mut rows = manifest_rows(documents, current).await?;
    rows.retain(|row| !dropped.iter().any(|log| log.name == row.log));
    let start =
        document.sealed_logs.first_mut().map_or(&mut document.live_log.start_offset, |log| &mut log.start_offset);
    if dropped.is_empty() && floor <= *start {
        return Ok(Passed::Nothing);
    }
    *start = floor.max(*start);
    let floor = *start;
    let names: Vec<String> = dropped.iter().map(|log| log.name.clone()).collect();
    if dry_run {
        return Ok(Passed::CutOff { floor, dropped: names });
    }
    document.pending = Some(Pending { floor, at: now_us, dropped });
    let manifest = written(&document, rows)?;
    documents.commit(document, manifest, Some(current), Order::CopyFirst).await?;
    step("floor committed");
    Ok(Passed::CutOff { floor, dropped: names })
}

/// The first offset of a finished log that is kept; `None` if nothing of it is.
async fn first_kept(grounds: Grounds<'_>, log: &SealedLog, cutoff_us: i64) -> Result<Option<i64>, LifeError> {
    if log.start_offset == log.end_offset || log.end_ts.is_some_and(|end_ts| end_ts <= cutoff_us) {
        return Ok(None);
    }
    if !is_stamped(log) {
        return Ok(Some(log.start_offset));
    }
    let location = log.table();
    let Some(mut table) = Table::look(grounds.store, &location).await? else {
        return Err(LifeError::NoTable { location });
    };
    let files = table.files().await?;
    let layout = Layout::from_document(&log.schema, &log.system_schema)?;
    let first = first_newer(grounds.store, &layout, &files, cutoff_us).await?;
    // A table that was set back lacks rows that are no older for that.
    let end = files.last().map_or(log.start_offset, |file| file.end);
    let lacking = (log.end_ts.is_some() && end < log.end_offset).then_some(end);
    Ok(first.or(lacking).map(|offset| offset.max(log.start_offset)))
}

/// Whether rows of a log have the moment they came.
fn is_stamped(log: &SealedLog) -> bool {
    log.system_schema["properties"].get("streamcast_ts").is_some()
}

async fn delete(
    grounds: Grounds<'_>,
    documents: &Documents,
    current: &Current,
    pending: Pending,
    dry_run: bool,
) -> Result<Passed, LifeError> {
    let names: Vec<String> = pending.dropped.iter().map(|log| log.name.clone()).collect();
    let floor = pending.floor;
    if dry_run {
        return Ok(Passed::Deleted { floor, dropped: names });
    }
    // Since the cut another data root may have restored and deleted the stream.
    documents.check_place(&current.document).await?;
    let mut document = current.document.clone();
    for log in &pending.dropped {
        drop_log(grounds, &document, log, floor, pending.at).await?;
        step("log deleted");
    }
    let mut rows = manifest_rows(documents, current).await?;
    if let Some((cut, table)) = cut_log(&document) {
        let count = cut_table(grounds, &document, &table, cut, floor).await?;
        set_count(&mut rows, cut, count.and_then(|count| i64::try_from(count).ok()));
    }
    step("table cut");
    document.pending = None;
    let manifest = written(&document, rows)?;
    documents.commit(document, manifest, Some(current), Order::CopyFirst).await?;
    Ok(Passed::Deleted { floor, dropped: names })
}

/// Deletes a log that no document names any more: its table, its directory and what the catalog knows.
async fn drop_log(
    grounds: Grounds<'_>,
    document: &Document,
    log: &Dropped,
    through: i64,
    at_us: i64,
) -> Result<(), LifeError> {
    let (stream, published) = (&document.stream, log.published.as_deref().unwrap_or_default());
    if !is_of_successor(grounds.store, document, published, &log.name).await? {
        // A log that was finished by a crashed process may lack the mark, without which no table is deleted.
        mark(grounds.store, &log.table(), document.owner.as_ref(), through, at_us).await?;
        delete_all(grounds.store, &log.table(), false).await?;
    }
    step("table deleted");
    let own = format!("{stream}/{}", log.name);
    let is_inside = |prefix: &str| lies_in(prefix, grounds.root, &own);
    // The tables of later logs are in there if these were begun by another data root, or while this was another one.
    let has_others = document.tables().any(|(prefix, other)| other != log.name && is_inside(prefix))
        || may_have_more(&grounds.root.join(&own).join("published"), &log.name);
    if log.name.starts_with(stream) && (local_path(published).is_none() || is_inside(published)) && !has_others {
        let path = grounds.root.join(&own);
        remove_for_good(&path, fs::remove_dir_all).map_err(|source| LakeError::Io {
            action: "delete",
            path,
            source,
        })?;
    }
    if let Ok(known) = grounds.catalog.find(stream, &log.name) {
        grounds.catalog.remove_log(known.id)?;
    }
    Ok(())
}

/// Whether a directory has anything but `name`, or cannot be read.
fn may_have_more(directory: &Path, name: &str) -> bool {
    match directory.read_dir() {
        Ok(mut entries) => entries.any(|entry| !entry.is_ok_and(|entry| entry.file_name() == name)),
        Err(error) => error.kind() != ErrorKind::NotFound,
    }
}

/// Takes the files that lie wholly below `floor` out of a table and the catalog. Returns how many rows are left.
async fn cut_table(
    grounds: Grounds<'_>,
    document: &Document,
    location: &str,
    log: &str,
    floor: i64,
) -> Result<Option<u64>, LifeError> {
    let Some(mut table) = Table::open_own(grounds.store, location, document.owner.as_ref()).await? else {
        return Ok(None);
    };
    table.check_owner(document.owner.as_ref())?;
    // The catalog first: what it knows and the table lacks would be taken for lost, and published again.
    if let Ok(known) = grounds.catalog.find(&document.stream, log) {
        // After a purge that was cut off the table has the rest of a file, which may end sooner than the catalog knows.
        let (named, mut purged) = (table.files().await?, grounds.catalog.intents()?);
        let goes = |uri: &str| named.iter().any(|file| file.uri == uri && file.end <= floor);
        purged.retain(|intent| intent.log == known.id && intent.file.as_ref().is_some_and(|rest| goes(&rest.uri)));
        let is_below = |start: i64, end: i64| end <= floor || purged.iter().any(|intent| intent.range == (start, end));
        let below = known.files.iter().filter(|file| file.published && is_below(file.start, file.end));
        let starts: Vec<i64> = below.map(|file| file.start).collect();
        let now_us = now_us();
        grounds.catalog.leave_local(known.id, &starts, now_us)?;
        grounds.catalog.remove_files(known.id, &starts)?;
        step("files left the catalog");
    }
    let (writer_epoch, owner) = (Some(grounds.catalog.writer_epoch()), document.owner.clone());
    table.truncate(floor, &Commit { writer_epoch, owner, ..Commit::default() }).await?;
    step("files left the table");
    Ok(Some(table.row_count().await?))
}
