//! Purging: files with erased rows are written anew without them, here and in the table (docs/storage.md, "Purging").
//!
//! A file has such rows as long as it has more rows than offsets that are no holes: nothing else has to be known of it.
//! The rest is written, noted and uploaded before the table is told; the table takes it for the file in one commit; then
//! the catalog does. A crash in between is settled as that of a merge is. When no file of the log has such rows any more,
//! everything else that lies below the table is condemned: superseded files may hold them until they are deleted, which
//! is when no reader can be using them any more. The rows are gone when the last condemned file is.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use streamcast_journal::RowReader;
use streamcast_proto::stream::place::is_in_bucket;
use streamcast_sys::disk::{may_exist, sync_directory, unless_gone};
use streamcast_sys::steps::step;
use streamcast_sys::telemetry::is_obstacle_news;
use streamcast_table::columns::omit;
use streamcast_table::data_file::DataFile;
use streamcast_table::store::local_uri;
use streamcast_table::table::Table;
use tokio::runtime::Handle;

use super::clean::{claimed, empty_trash, expire, list, sweep_all, sweep_here};
use super::compact;
use super::error::MoverError;
use super::finished::{self, Finished};
use super::publish::{check_owner, commit, open, publish};
use super::repair::{Asks, conclude, left, repair};
use super::seal::{delete_failed, view_numbers};
use super::shared::{Shared, blocking};
use super::source::source_of;
use super::stream::Moved;
use crate::catalog::{Intent, SealedFile, Tier};
use crate::documents::local_path;

/// Files of failed attempts that may wait to be given up. Each is as large as the one that is purged.
const MAX_UNSETTLED: usize = 3;

/// What a pass does about a log that was written anew before, and whose condemned files are still there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Waiting {
    /// Nothing.
    Leave,
    /// It has old states of the table expire, and looks which files are gone.
    Look,
    /// It deletes those that nothing refers to as well.
    Sweep,
}

/// Purges every log of a stream as far as it can be done now. Returns whether anything is left to do.
pub(super) async fn purge(shared: &Arc<Shared>, stream: &Arc<Moved>, waiting: Waiting) -> Result<bool, MoverError> {
    let id = stream.id;
    let Some(newest) = shared.read(|reader| Ok(reader.last_unpurged(id)?))? else { return Ok(false) };
    let Finished { logs, is_retired, has_dropped, cut_below, untold } = finished::find(shared, stream, newest).await?;
    let (mut through, mut failed) = (newest, None);
    let over = logs.into_iter().map(|log| (log, true));
    for (log, is_over) in [(Arc::clone(stream), is_retired)].into_iter().chain(over) {
        // Its table may get another state, which leaves something behind.
        stream.cleared().remove(&log.log_name);
        match purge_log(shared, &log, (newest, cut_below), (waiting, is_over)).await {
            Ok(purged) => through = through.min(purged),
            // The others are in the same store.
            Err(error) if error.is_transient() => return Err(failed.unwrap_or(error)),
            // A file that is damaged keeps no erased rows in other logs.
            Err(error) => failed = failed.or(Some(error)),
        }
    }
    failed.or(untold).map_or(Ok(()), Err)?;
    // Logs that retention has dropped are neither searched nor written anew: what they have goes when they are deleted.
    if has_dropped {
        return Ok(true);
    }
    if through > stream.purged_through.load(Relaxed) {
        shared.cursors.close(id);
        let worker = Arc::clone(shared);
        if !blocking(move || Ok(worker.catalog.empty_log()?)).await? {
            if is_obstacle_news("reader", "lake.db") {
                tracing::warn!(
                    "no erasure counts as purged while another process has a transaction open on lake.db; end that"
                );
            }
            return Ok(true);
        }
    }
    stream.purged_through.fetch_max(through, Relaxed);
    Ok(through < newest)
}

/// Purges one log. Returns the latest erasure of whose rows nothing is left in its files.
async fn purge_log(
    shared: &Arc<Shared>,
    stream: &Arc<Moved>,
    (newest, cut_below): (i64, Option<i64>),
    (waiting, is_over): (Waiting, bool),
) -> Result<i64, MoverError> {
    // Files that are away would count as deleted.
    stream.check_home(shared)?;
    let log = stream.log;
    let begun = shared.catalog.rewritten_through(log)?.is_some_and(|through| through >= newest);
    if !begun {
        rewrite_all(shared, stream, is_over).await?;
        if is_over {
            // What a crash left half written. A start looks only after the log that takes rows.
            let rewriting = stream.rewriting.lock().await;
            sweep_here(shared, stream, Duration::ZERO, false).await?;
            drop(rewriting);
            finished::after(shared, stream).await?;
        }
        condemn(shared, stream, newest, cut_below).await?;
    }
    if (waiting != Waiting::Leave || !begun) && shared.catalog.first_condemned(log)?.is_some() {
        // What a failed attempt has written is condemned, and kept for a while. Where no rows move nobody else comes back for it.
        let rewriting = stream.rewriting.lock().await;
        repair(shared, stream, Asks::Table).await?;
        if is_over && begun {
            // Copies are condemned, and wait in the trash, by paths that a data root which was moved does not have.
            sweep_here(shared, stream, Duration::ZERO, false).await?;
        }
        drop(rewriting);
        empty_trash(shared).await?;
        // Nothing expires in a table that has lost rows, but what is gone from a bucket is gone. On disk it may have been moved.
        let lost = match expire(shared, stream).await {
            Err(lost @ MoverError::Lost { .. }) if !stream.is_local() => Some(lost),
            expired => expired.map(|_| None)?,
        };
        acquit(shared, stream, cut_below).await?;
        tell_strays(shared, stream)?;
        if let Some(lost) = lost {
            return shared.catalog.first_condemned(log)?.map_or(Ok(newest), |_| Err(lost));
        }
        // What a commit that was cut off has left goes with no state. A log that is over gets no more states to wait for.
        let is_last = |slot: &Option<Table>| slot.as_ref().is_some_and(|table| table.snapshot_count() <= 1);
        let is_due = waiting == Waiting::Sweep || (is_over && is_last(&*stream.table.lock().await));
        if is_due && shared.catalog.first_condemned(log)?.is_some() {
            sweep_all(shared, stream, false).await?;
        }
    }
    Ok(shared.catalog.first_condemned(log)?.map_or(newest, |marker| marker - 1))
}

/// Writes every file anew that has erased rows, also of erasures that are made meanwhile.
async fn rewrite_all(shared: &Arc<Shared>, stream: &Arc<Moved>, is_over: bool) -> Result<(), MoverError> {
    let (lake, log) = (Arc::clone(shared), Arc::clone(stream));
    // A seal that read rows before they were erased records its file before this goes on, or has failed.
    blocking(move || delete_failed(&lake, &log, &log.sealing.lock().unwrap_or_else(PoisonError::into_inner))).await?;
    let sealed_end = stream.view(&shared.catalog)?.sealed_end;
    // A file that the table may or may not have cannot be exchanged.
    publish(shared, stream).await?;
    let (mut from, mut changed) = (i64::MIN, false);
    loop {
        let rewriting = stream.rewriting.lock().await;
        repair(shared, stream, Asks::Table).await?;
        let Some(file) = next_with_holes(shared, stream, from, sealed_end).await? else { return Ok(()) };
        if !file.published {
            // The table was found to lack it since.
            drop(rewriting);
            publish(shared, stream).await?;
            continue;
        }
        if left(shared, stream)?.len() >= MAX_UNSETTLED {
            return Err(MoverError::Unsettled { location: stream.location.clone(), attempts: MAX_UNSETTLED });
        }
        if is_over && !changed {
            finished::before(shared, stream).await?;
        }
        rewrite(shared, stream, &file).await?;
        (from, changed) = (file.end, true);
    }
}

/// Whether a file has more `rows` than `offsets` that are no holes.
fn has_erased(reader: &RowReader, stream: &Moved, offsets: Range<i64>, rows: u64) -> Result<bool, MoverError> {
    let holes = reader.skipped_between(stream.id, offsets.start, offsets.end)?;
    Ok(rows.saturating_add(holes) > offsets.end.abs_diff(offsets.start))
}

/// The next file that reaches beyond `from` and has erased rows, of those that are published or begin before `sealed_end`.
async fn next_with_holes(
    shared: &Arc<Shared>,
    stream: &Arc<Moved>,
    from: i64,
    sealed_end: i64,
) -> Result<Option<Arc<SealedFile>>, MoverError> {
    let (shared, stream) = (Arc::clone(shared), Arc::clone(stream));
    blocking(move || {
        let view = stream.view(&shared.catalog)?;
        shared.read(|reader| {
            for file in view.files.iter().filter(|file| file.end > from && (file.published || file.start < sealed_end))
            {
                if has_erased(reader, &stream, file.start..file.end, file.rows)? {
                    return Ok(Some(Arc::clone(file)));
                }
            }
            Ok(None)
        })
    })
    .await
}

/// Exchanges a file for one without the rows in holes, or for none.
pub(super) async fn rewrite(
    shared: &Arc<Shared>,
    stream: &Arc<Moved>,
    file: &Arc<SealedFile>,
) -> Result<(), MoverError> {
    check_owner(shared, stream).await?;
    // A table on this machine has files without a path, too: those that the catalog knows from the table alone.
    let rest = if file.path.is_some() || !is_in_bucket(&file.uri) {
        shared.merging(write_rest(shared, stream, file)).await?
    } else {
        let _permit = shared.far_purges.acquire().await;
        write_rest(shared, stream, file).await?
    };
    if let Some(((data, path), bucket)) = rest.as_ref().zip(stream.bucket()) {
        shared.upload_merged(bucket, path, &data.uri).await?;
        step("purge: the rest is uploaded");
    }
    let range = (file.start, file.end);
    let mut slot = stream.table.lock().await;
    let table = open(shared, stream, &mut slot).await?;
    let files: Vec<DataFile> = rest.iter().map(|(data, _)| data.clone()).collect();
    if let Err(error) = table.purge(range.0..range.1, &files, &commit(shared, stream)).await {
        // What became of it is found out before the next attempt.
        *slot = None;
        return Err(error.into());
    }
    step("purge: the table has the rest");
    let view = match rest {
        Some((data, path)) => conclude(shared, stream, range, (data, Tier::Compacted, &path), Duration::ZERO)?,
        None => shared.catalog.replace(stream.log, range, &[], super::evict::due_us(Duration::ZERO))?,
    };
    step("purge: the catalog has the rest");
    stream.counters.lake.saw(&view_numbers(&view));
    Ok(())
}

/// Has the catalog forget files of which a purge has left nothing in the table, if a crash came before it did. Without a rest
/// nothing was noted that would tell. The caller holds `rewriting`.
pub(super) async fn forget_emptied(shared: &Arc<Shared>, stream: &Arc<Moved>) -> Result<(), MoverError> {
    for file in stream.view(&shared.catalog)?.files.iter().filter(|file| file.published) {
        let holes = shared.read(|reader| Ok(reader.skipped_between(stream.id, file.start, file.end)?))?;
        if holes < file.end.abs_diff(file.start) {
            continue;
        }
        let named = open(shared, stream, &mut *stream.table.lock().await).await?.files().await?;
        if named.iter().all(|there| there.end <= file.start || there.start >= file.end) {
            shared.catalog.replace(stream.log, (file.start, file.end), &[], super::evict::due_us(Duration::ZERO))?;
        }
    }
    Ok(())
}

/// Writes the rows of a file that are not in holes, and notes in the catalog what came of it; `None` if there are none.
async fn write_rest(
    shared: &Arc<Shared>,
    stream: &Arc<Moved>,
    file: &Arc<SealedFile>,
) -> Result<Option<(DataFile, PathBuf)>, MoverError> {
    stream.check_home(shared)?;
    shared.store.check_there(&stream.location)?;
    let source = source_of(&shared.store, Some(&Handle::current()), file)?;
    let (lake, log, into) = (Arc::clone(shared), Arc::clone(stream), stream.directory(Tier::Compacted));
    let rest = blocking(move || {
        lake.read(|reader| {
            let mut in_hole = reader.in_hole(log.id);
            let mut is_erased = |offset| in_hole(offset).map_err(|error| error.to_string());
            Ok(omit(&source, &log.layout, &into, &log.options, &mut is_erased)?)
        })
    })
    .await?;
    if rest.omitted == 0 {
        return Err(MoverError::Broken(format!("{} has more rows than the stream has offsets there", file.uri)));
    }
    let found = rest.omitted + rest.file.as_ref().map_or(0, |rest| rest.file().rows);
    if found != file.rows {
        return Err(MoverError::Broken(format!("{} has {found} rows and was written with {}", file.uri, file.rows)));
    }
    step("purge: the rest is written");
    let Some(unnamed) = rest.file else { return Ok(None) };
    compact::name(shared, stream, unnamed, (file.start, file.end), "purge").await.map(Some)
}

/// Notes which files may hold rows that erasures up to `newest` took: all that are not the log's any more.
async fn condemn(
    shared: &Arc<Shared>,
    stream: &Arc<Moved>,
    newest: i64,
    cut_below: Option<i64>,
) -> Result<(), MoverError> {
    let _rewriting = stream.rewriting.lock().await;
    // Nothing is gathered meanwhile.
    let mut slot = stream.table.lock().await;
    let found = lying_about(shared, stream, &mut slot, cut_below).await;
    // The next attempt looks at the table anew: where no rows move nobody else does.
    let Some(mut found) = found.inspect_err(|_| *slot = None)? else { return Ok(()) };
    // Asked afterwards: a file is noted before it has its name.
    let view = stream.view(&shared.catalog)?;
    let mut needed: HashSet<String> =
        view.files.iter().filter_map(|file| Some(local_uri(file.path.as_ref()?))).collect();
    // What merges have left may hold erased rows as well: none is under way.
    let is_made = |intent: &&Intent| intent.log == stream.log && intent.tier != Tier::Compacted;
    for intent in shared.catalog.intents()?.iter().filter(is_made) {
        needed.insert(local_uri(&intent.path));
        needed.insert(stream.uri(intent.tier, &intent.path));
    }
    needed.extend(view.files.iter().map(|file| file.uri.clone()));
    found.retain(|uri| !needed.contains(uri));
    shared.catalog.condemn(stream.log, newest, &found)?;
    step("purge: what may hold erased rows is noted");
    Ok(())
}

/// Makes sure that those `files` of the table which the catalog does not know, and which so were not written anew, have no erased
/// rows. A data root that was set back seals rows again that the table has, and the table keeps its own file of them.
async fn check_unknown(shared: &Arc<Shared>, stream: &Arc<Moved>, files: Vec<DataFile>) -> Result<(), MoverError> {
    let (shared, stream) = (Arc::clone(shared), Arc::clone(stream));
    blocking(move || {
        shared.read(|reader| {
            for file in files {
                if has_erased(reader, &stream, file.start..file.end, file.rows)? {
                    return Err(MoverError::Unpurgeable { uri: file.uri });
                }
            }
            Ok(())
        })
    })
    .await
}

/// Forgets condemned files that are deleted.
async fn acquit(shared: &Arc<Shared>, stream: &Arc<Moved>, cut_below: Option<i64>) -> Result<(), MoverError> {
    let Some(there) = lying_about(shared, stream, &mut *stream.table.lock().await, cut_below).await? else {
        return Ok(());
    };
    let there: HashSet<String> = there.into_iter().collect();
    let gone: Vec<String> =
        shared.catalog.condemned(stream.log)?.into_iter().filter(|uri| !there.contains(uri)).collect();
    if gone.is_empty() {
        return Ok(());
    }
    let directories = gone.iter().filter_map(|uri| Some(local_path(uri)?.parent()?.to_owned())).collect();
    blocking(move || sync_directories(directories)).await?;
    Ok(shared.catalog.forget_condemned(stream.log, &gone)?)
}

/// Tells of condemned files below the table that no sweep takes: it looks into two directories, and goes by the names of files.
fn tell_strays(shared: &Shared, stream: &Moved) -> Result<(), MoverError> {
    fn name(uri: &str) -> &str {
        uri.rsplit('/').next().unwrap_or(uri)
    }
    let (view, table) = (stream.view(&shared.catalog)?, format!("{}/", stream.location));
    // One that is named by another path to the table would pass for a copy of itself.
    let own = view.files.iter().filter(|file| file.uri.starts_with(table.as_str()));
    let in_use: HashMap<&str, &str> = own.map(|file| (name(&file.uri), file.uri.as_str())).collect();
    let mut strays = shared.catalog.condemned(stream.log)?;
    strays.retain(|uri| {
        let Some(path) = uri.strip_prefix(table.as_str()) else { return false };
        let is_copy = in_use.get(name(uri)).is_some_and(|original| *original != uri.as_str());
        is_copy || !(path.starts_with("data/") || path.starts_with("metadata/"))
    });
    if let Some(first) = strays.first()
        && is_obstacle_news("stray", first)
    {
        tracing::warn!(
            stream = stream.name,
            first = first.as_str(),
            files = strays.len(),
            "files that somebody has put below the table may have erased rows, and no erasure counts as purged while they are \
             there; take them away"
        );
    }
    Ok(())
}

/// Makes it last that files are missing in `directories`: whoever deleted them may have been killed before the sync.
fn sync_directories(directories: HashSet<PathBuf>) -> Result<(), MoverError> {
    for path in directories.into_iter().filter(|path| may_exist(path)) {
        unless_gone(sync_directory(&path)).map_err(|source| MoverError::Io { action: "sync", path, source })?;
    }
    Ok(())
}

/// The files of a log that its table does not need, in the table's store and here; those here that are in use included. `None` while
/// retention is half through with those below `cut_below`: they were not written anew, and are not superseded yet.
async fn lying_about(
    shared: &Arc<Shared>,
    stream: &Arc<Moved>,
    slot: &mut Option<Table>,
    cut_below: Option<i64>,
) -> Result<Option<Vec<String>>, MoverError> {
    // One that has lost rows is looked through all the same, and not kept for others to add to.
    let mut short = match super::recall::find(shared, stream, slot).await {
        Err(MoverError::Lost { .. }) => Table::open(&shared.store, &stream.location).await?,
        opened => opened.map(|()| None)?,
    };
    let mut found = match slot.as_mut().or(short.as_mut()) {
        Some(table) => {
            let superseded = table.superseded().await?;
            table.check_owner(stream.owner.as_ref())?;
            let (mut unknown, known) = (table.files().await?, claimed(shared, stream)?);
            unknown.retain(|file| !known.contains(&file.uri));
            if cut_below.is_some_and(|floor| unknown.iter().any(|file| file.end <= floor)) {
                return Ok(None);
            }
            // A table that was set back names files again that are condemned, or were deleted before.
            check_unknown(shared, stream, unknown).await?;
            superseded
        }
        None => without_table(shared, stream).await?,
    };
    if !stream.is_local() {
        let worker = Arc::clone(stream);
        let here = blocking(move || list(&worker.data)).await?;
        found.extend(here.iter().map(|(path, _)| local_uri(path)).filter(|uri| uri.ends_with(".parquet")));
        // The upload of a merge that has failed may yet arrive. Nobody settles it while the table is held.
        found.extend(left(shared, stream)?.into_iter().filter_map(|intent| Some(intent.file?.uri)));
    }
    Ok(Some(found))
}

/// The data files at a place that has no table, all of which the catalog has to know: others have outlasted their table, and
/// nobody would look into them or delete them.
async fn without_table(shared: &Shared, stream: &Moved) -> Result<Vec<String>, MoverError> {
    let found = data_files(shared, &stream.location).await?;
    let known = claimed(shared, stream)?;
    match found.iter().find(|uri| !known.contains(*uri)) {
        Some(uri) => Err(MoverError::Outlasted { location: stream.location.clone(), uri: uri.clone() }),
        None => Ok(found),
    }
}

/// The data files at the place of a table, whether or not there is one.
pub(super) async fn data_files(shared: &Shared, location: &str) -> Result<Vec<String>, MoverError> {
    let (listing, mut found) = (shared.store.list(&format!("{location}/data"))?, Vec::new());
    listing.for_each(|object| found.extend(object.uri.ends_with(".parquet").then_some(object.uri))).await?;
    Ok(found)
}
