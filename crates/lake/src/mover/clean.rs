//! Deleting what nobody reads any more: states of the table that are too old, files that were merged or have left the
//! local tier, and what crashes have left.

use std::cell::LazyCell;
use std::collections::HashSet;
use std::io::ErrorKind;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant, SystemTime};

use streamcast_sys::disk::remove_for_good;
use streamcast_sys::telemetry::{is_obstacle_news, now_us};
use streamcast_table::columns::{ColumnsError, FileName, Layout, Source, UNFINISHED_SUFFIX, describe};
use streamcast_table::store::{StoreError, local_uri};
use streamcast_table::table::{Expire, Sweep, Swept, Table, TableError};
use tokio::time::timeout;

use super::error::MoverError;
use super::evict::due_us;
use super::in_step::check_copy;
use super::publish::commit;
use super::recall;
use super::shared::{Shared, blocking};
use super::stream::Moved;
use crate::catalog::{LogView, Tier, Trash};
use crate::documents::local_path;
use crate::life::{LifeError, Passed, cutting_pass, deletion_pass, retention};

/// Files that are deleted in one pass, at most.
const MAX_TRASH: usize = 500;

/// How long a file that cannot be deleted is left alone.
const REFUSED_PAUSE: Duration = Duration::from_secs(60);

/// The kind of work that fails then, for the stream whose file it is.
const DELETING: &str = "deleting";

/// Files younger than this are not taken for left-overs: they may be in the making.
pub(super) const SAFETY_AGE: Duration = Duration::from_secs(3600);

/// What came of emptying the trash.
#[derive(Debug, Default)]
pub(super) struct Emptied {
    /// Files that are gone.
    pub deleted: usize,
    /// Whether it has taken as many as it does at once, and deleted some.
    pub more: bool,
    /// Why the first of those stays that could not be deleted although their disk is there.
    pub refusal: Option<StoreError>,
}

/// Deletes files that are due, unless the task of another stream is at it. They are those of all streams: one that cannot be
/// deleted has its turn again later, and is no failure of the caller's.
pub(super) async fn empty_trash(shared: &Arc<Shared>) -> Result<Emptied, MoverError> {
    let mut emptied = Emptied::default();
    let Ok(mut stuck) = shared.emptying.try_lock() else { return Ok(emptied) };
    let due = shared.catalog.due_trash(MAX_TRASH)?;
    let is_full = due.len() == MAX_TRASH;
    for trash in due {
        if is_part_of_missing(shared, &trash).await? {
            shared.catalog.discard(&trash, due_us(REFUSED_PAUSE))?;
            continue;
        }
        let owner = || shared.all().into_iter().find(|stream| stream.log == trash.log);
        let Err(error) = shared.store.delete(&trash.uri).await else {
            shared.catalog.forget_trash(&trash.uri)?;
            emptied.deleted += 1;
            if stuck.get(&trash.log) == Some(&trash.uri) {
                stuck.remove(&trash.log);
                owner().inspect(|stream| stream.counters.lake.went_well(DELETING));
            }
            continue;
        };
        shared.catalog.discard(&trash, due_us(REFUSED_PAUSE))?;
        // Of a disk that is away its own stream tells.
        if matches!(error, StoreError::Away { .. } | StoreError::Replaced { .. }) {
            continue;
        }
        if *stuck.entry(trash.log).or_insert_with(|| trash.uri.clone()) == trash.uri {
            tracing::warn!(%error, "files that nobody needs cannot be deleted; it is tried again in a minute");
            owner().inspect(|stream| stream.counters.lake.failed(DELETING, error.to_string()));
        }
        emptied.refusal.get_or_insert(error);
    }
    Ok(Emptied { more: is_full && emptied.deleted > 0, ..emptied })
}

/// The URIs of all files that [`empty_trash`] would delete now.
pub(super) async fn due_trash(shared: &Shared) -> Result<Vec<String>, MoverError> {
    let mut uris = Vec::new();
    let due = shared.catalog.due_trash(isize::MAX as usize)?;
    for trash in due {
        if !is_part_of_missing(shared, &trash).await? {
            uris.push(trash.uri);
        }
    }
    Ok(uris)
}

/// Whether a file of the trash has gone into one that is missing and that no bucket has. By its name, for its stream need not be in the lake.
async fn is_part_of_missing(shared: &Shared, trash: &Trash) -> Result<bool, MoverError> {
    let (Some(view), Some(part)) = (shared.catalog.log(trash.log), local_path(&trash.uri)) else { return Ok(false) };
    let Some(start) = FileName::first_offset(&part) else { return Ok(false) };
    let whole = view.files.get(view.files.partition_point(|file| file.end <= start));
    let only_here = whole.filter(|file| file.start <= start && (!file.published || file.is_shared()));
    let Some(path) = only_here.and_then(|file| file.path.clone()) else { return Ok(false) };
    blocking(move || {
        // On a disk that is away neither is there.
        let is_needed = !path.exists() && part.exists();
        if is_needed && is_obstacle_news("parts", &view.location) {
            tracing::warn!(
                stream = view.stream,
                kept = %part.display(),
                missing = %path.display(),
                "a file is missing, and its parts are kept for its rows; no erasure counts as purged meanwhile: put it back"
            );
        }
        Ok(is_needed)
    })
    .await
}

/// An expiry that has taken so long and could not delete is followed by so many times as long without one. Each reads all that those
/// before it have left, and nothing is published meanwhile.
const LONG_EXPIRY: Duration = Duration::from_secs(1);
const RESTS: u32 = 9;

/// The kind of work that fails during such a rest.
const EXPIRING: &str = "expiry";

pub(super) fn is_resting(stream: &Moved) -> bool {
    stream.expiry_rests_until().is_some_and(|until| Instant::now() < until)
}

/// Lets go of states of the table that were superseded too long ago. False if that rests.
pub(super) async fn expire(shared: &Arc<Shared>, stream: &Arc<Moved>) -> Result<bool, MoverError> {
    if is_resting(stream) {
        return Ok(false);
    }
    let view = stream.view(&shared.catalog)?;
    let mut slot = stream.table.lock().await;
    recall::find(shared, stream, &mut slot).await?;
    let Some(table) = slot.as_mut() else { return Ok(true) };
    table.check_owner(stream.owner.as_ref())?;
    let mut keep: HashSet<String> = view.files.iter().map(|file| file.uri.clone()).collect();
    if stream.is_local() {
        keep.extend(with_missed_rows(shared, stream).await?);
    }
    let expire =
        Expire { retention: stream.settings.snapshot_retention, keep, owner: stream.owner.clone(), now_ms: None };
    let began = Instant::now();
    let outcome = table.expire(&expire).await;
    match &outcome {
        Err(error @ TableError::Undeleted(_)) if began.elapsed() >= LONG_EXPIRY => {
            *stream.expiry_rests_until() = Some(Instant::now() + RESTS * began.elapsed());
            stream.counters.lake.failed(EXPIRING, error.to_string());
        }
        _ => stream.counters.lake.went_well(EXPIRING),
    }
    if outcome.is_err() {
        *slot = None;
    }
    let expired = outcome?;
    if expired.snapshots > 0 {
        tracing::debug!(stream = stream.name, ?expired, "old states of the table are gone");
    }
    Ok(true)
}

/// The URIs of the files here that may be all that is left of a missing one, such as its parts. The sweep takes them when that is back.
pub(super) async fn with_missed_rows(shared: &Arc<Shared>, stream: &Arc<Moved>) -> Result<Vec<String>, MoverError> {
    let (shared, stream) = (Arc::clone(shared), Arc::clone(stream));
    blocking(move || {
        let view = stream.view(&shared.catalog)?;
        let missing = missing_files(&stream, &view);
        if missing.is_empty() {
            return Ok(Vec::new());
        }
        let known = recorded_here(&shared, &stream)?;
        let unknown = list(&stream.data)?.into_iter().map(|(path, _)| path).filter(|path| !known.contains(path));
        Ok(unknown.filter(|path| has_missed_rows(&stream, &missing, path)).map(|path| local_uri(&path)).collect())
    })
    .await
}

/// Whether the file at `path`, which the catalog has not recorded, is one of those.
pub(super) async fn is_kept(shared: &Shared, stream: &Arc<Moved>, path: &Path) -> Result<bool, MoverError> {
    let view = stream.view(&shared.catalog)?;
    let (stream, path) = (Arc::clone(stream), path.to_owned());
    blocking(move || {
        let missing = missing_files(&stream, &view);
        Ok(has_missed_rows(&stream, &missing, &path))
    })
    .await
}

/// The two kinds of work of retention, as a stream's figures name them when they fail.
pub(super) const CUTTING: &str = "retention";
const DELETING_CUT_OFF: &str = "deleting what retention has cut off";

/// How long retention in a bucket waits for its turn, before it is left to the next cleaning.
const TURN_PATIENCE: Duration = Duration::from_secs(2);

/// Cuts off rows that are kept no longer. What fails is tried again at the next such look. Their files are deleted by the task
/// that purges, so that no log is cut while its rows are counted after an erasure.
pub(super) async fn retain(shared: &Arc<Shared>, stream: &Arc<Moved>) {
    let window_us = retention(shared.grounds(), &stream.name).await;
    if let Ok(window_us) = window_us {
        stream.retained_us.store(window_us.unwrap_or(0), Relaxed);
    }
    let mut _turn = None;
    if matches!(window_us, Ok(Some(_))) {
        if !stream.is_local() {
            // Waited for without the stream's locks, and not for long: its other work goes on.
            let Ok(turn) = timeout(TURN_PATIENCE, shared.far_retentions.acquire()).await else {
                return stream.retain_due.store(true, Relaxed);
            };
            _turn = Some(turn);
        }
        // The retention of an older copy may be one that was given up.
        if let Err(error) = check_copy(shared, stream).await {
            return tell(stream, CUTTING, Err(error.into()));
        }
    }
    // Nobody else takes files out of the log meanwhile, or changes its table.
    let _rewriting = stream.rewriting.lock().await;
    let _table = stream.table.lock().await;
    tell(stream, CUTTING, cutting_pass(shared.grounds(), &stream.name, now_us()).await);
}

/// Deletes what was cut off an hour ago, also of a stream that was retired since. What fails is tried again as well.
pub(super) async fn delete_cut_off(shared: &Arc<Shared>, stream: &Arc<Moved>) {
    let _rewriting = stream.rewriting.lock().await;
    let _table = stream.table.lock().await;
    tell(stream, DELETING_CUT_OFF, deletion_pass(shared.grounds(), &stream.name, now_us()).await);
}

fn tell(stream: &Moved, what: &'static str, passed: Result<Passed, LifeError>) {
    match &passed {
        Ok(_) => stream.counters.lake.went_well(what),
        Err(error) => stream.counters.lake.failed(what, error.to_string()),
    }
    match passed {
        Ok(Passed::Nothing) => {}
        Ok(Passed::CutOff { floor, dropped }) => {
            tracing::info!(stream = stream.name, floor, ?dropped, "older rows are cut off; their files go in an hour");
        }
        Ok(Passed::Deleted { floor, dropped }) => {
            tracing::info!(stream = stream.name, floor, ?dropped, "files of rows that were cut off are deleted");
            stream.cleared().clear();
            // Meanwhile others have become too old.
            stream.retain_due.store(true, Relaxed);
        }
        Err(error) => {
            stream.documents_may_differ();
            tracing::warn!(stream = stream.name, %error, "retention failed and is tried again later");
        }
    }
}

/// Finds the files of a log that nothing refers to, below the table and here, and deletes them unless it is a dry run.
pub(super) async fn sweep_all(
    shared: &Arc<Shared>,
    stream: &Arc<Moved>,
    dry_run: bool,
) -> Result<(Swept, Vec<PathBuf>), MoverError> {
    let _rewriting = stream.rewriting.lock().await;
    let here = sweep_here(shared, stream, SAFETY_AGE, dry_run).await?;
    if is_resting(stream) {
        // It reads as much as an expiry, and one orphan that cannot be deleted would have it do so every few seconds.
        return Ok((Swept::default(), here));
    }
    let swept = sweep(shared, stream, dry_run).await?;
    stream.sweep_due.store(swept.more, Relaxed);
    Ok((swept, here))
}

/// Finds files below the table that nothing refers to, and deletes them unless it is a dry run. The caller holds `rewriting`.
///
/// No file is safe by its age alone, which is by another clock. Nothing is merged or published meanwhile, and a seal notes its file
/// before that has its name: so the catalog is asked once more when the files have been listed.
pub(super) async fn sweep(shared: &Arc<Shared>, stream: &Arc<Moved>, dry_run: bool) -> Result<Swept, MoverError> {
    let mut slot = stream.table.lock().await;
    if dry_run && slot.is_none() {
        // A hint that is missing is told, and not written.
        Table::open(&shared.store, &stream.location).await?;
    }
    super::recall::find(shared, stream, &mut slot).await?;
    let Some(table) = slot.as_mut() else { return Ok(Swept::default()) };
    table.check_owner(stream.owner.as_ref())?;
    let (keep, condemned) = (claimed(shared, stream)?, shared.catalog.condemned(stream.log)?.into_iter().collect());
    let mut swept = table.orphans(&Sweep { min_age: SAFETY_AGE, keep, condemned, ..Sweep::default() }).await?;
    // It may have been taken over since it was last read, and the files that wait for it are the other's then.
    table.check_owner(stream.owner.as_ref())?;
    let keep = claimed(shared, stream)?;
    swept.orphans.retain(|orphan| !keep.contains(&orphan.uri));
    if stream.is_local() && !swept.orphans.is_empty() {
        let (worker, view) = (Arc::clone(stream), stream.view(&shared.catalog)?);
        swept = blocking(move || {
            let missing = missing_files(&worker, &view);
            let is_needed = |uri: &str| local_path(uri).is_some_and(|path| has_missed_rows(&worker, &missing, &path));
            swept.orphans.retain(|orphan| !is_needed(&orphan.uri));
            // Otherwise the next sweep would find the same ones.
            swept.more &= !swept.orphans.is_empty();
            Ok(swept)
        })
        .await?;
    }
    if !dry_run {
        swept.delete(&shared.store).await?;
        if swept.wants_version {
            // An idle table gets none by itself.
            table.fence(&commit(shared, stream)).await?;
        }
    }
    Ok(swept)
}

/// The URIs of the files of a log that are noted, in use, or waiting to be deleted; asked for in the order in which they become that.
pub(super) fn claimed(shared: &Shared, stream: &Moved) -> Result<HashSet<String>, MoverError> {
    let noted = shared.catalog.intents()?.into_iter().filter(|intent| intent.log == stream.log);
    let mut uris: HashSet<String> = noted.map(|intent| stream.uri(intent.tier, &intent.path)).collect();
    uris.extend(stream.view(&shared.catalog)?.files.iter().map(|file| file.uri.clone()));
    uris.extend(shared.catalog.trash_of(stream.log)?.into_iter().map(|trash| trash.uri));
    Ok(uris)
}

/// As [`sweep`], for the files of a log on this machine. Those of a table that is here, too, are the table's.
pub(super) async fn sweep_here(
    shared: &Arc<Shared>,
    stream: &Arc<Moved>,
    min_age: Duration,
    dry_run: bool,
) -> Result<Vec<PathBuf>, MoverError> {
    let _table = stream.table.lock().await;
    let (shared, stream) = (Arc::clone(shared), Arc::clone(stream));
    blocking(move || {
        let listed = list(&stream.data)?;
        let mut known: HashSet<PathBuf> = shared.catalog.intents()?.into_iter().map(|intent| intent.path).collect();
        known.extend(recorded_here(&shared, &stream)?);
        let view = stream.view(&shared.catalog)?;
        // Most sweeps find no file to ask about.
        let missing = LazyCell::new(|| missing_files(&stream, &view));
        let mut orphans = Vec::new();
        for (path, age) in listed {
            let unfinished = path.to_string_lossy().ends_with(UNFINISHED_SUFFIX);
            let orphan = unfinished
                || (!stream.is_local() && !known.contains(&path) && !has_missed_rows(&stream, &missing, &path));
            if orphan && age >= min_age {
                if !dry_run {
                    remove(&path)?;
                }
                orphans.push(path);
            }
        }
        Ok(orphans)
    })
    .await
}

/// The offsets and paths of the files that the catalog names on this machine and that are not there; and the offsets whose
/// files it has forgotten, with their directory.
fn missing_files<'a>(stream: &'a Moved, view: &'a LogView) -> Vec<(Range<i64>, &'a Path)> {
    let named = view.files.iter().filter_map(|file| Some((file.start..file.end, file.path.as_deref()?)));
    let forgotten = stream.forgotten.get().map(|offsets| (offsets.clone(), stream.data.as_path()));
    named.filter(|(_, path)| !path.exists()).chain(forgotten).collect()
}

/// The offsets of a file. `None` if it is gone, or is no file of the log's rows.
///
/// # Errors
/// [`MoverError::Unread`] when it cannot be opened or read now.
pub(super) fn offsets_in(layout: &Layout, path: &Path) -> Result<Option<Range<i64>>, MoverError> {
    let unread = || MoverError::Unread { file: path.to_owned() };
    match Source::file(path) {
        Ok(source) => match describe(source.clone(), layout, "") {
            Ok(found) => Ok(Some(found.start..found.end)),
            Err(_) if source.disk_has_failed() => Err(unread()),
            Err(_) => Ok(None),
        },
        Err(ColumnsError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => Ok(None),
        Err(_) => Err(unread()),
    }
}

/// Whether a file may have offsets of one of the [`missing_files`]. The catalog may be a copy from before that one was merged into
/// it, and then it is all that is left of the rows, here or anywhere.
pub(super) fn has_missed_rows(stream: &Moved, missing: &[(Range<i64>, &Path)], path: &Path) -> bool {
    if missing.is_empty() {
        return false;
    }
    // One that cannot be read may have any.
    let Some(found) = offsets_in(&stream.layout, path).unwrap_or(Some(i64::MIN..i64::MAX)) else { return false };
    let Some((_, missing)) = missing.iter().find(|(offsets, _)| offsets.start < found.end && offsets.end > found.start)
    else {
        return false;
    };
    if is_obstacle_news("kept", &stream.location) {
        tracing::warn!(
            stream = stream.name,
            kept = %path.display(),
            missing = %missing.display(),
            "a file that lake.db does not know is kept for the rows of one that is missing, and no erasure counts as purged \
             meanwhile: put the missing files back, or the right lake.db; or `restore` the stream into a new data root"
        );
    }
    true
}

/// The files of a log on this machine that the catalog has recorded, in use or waiting to be deleted.
pub(super) fn recorded_here(shared: &Shared, stream: &Moved) -> Result<HashSet<PathBuf>, MoverError> {
    let mut paths: HashSet<PathBuf> =
        stream.view(&shared.catalog)?.files.iter().filter_map(|file| file.path.clone()).collect();
    let trash = shared.catalog.trash_of(stream.log)?;
    paths.extend(trash.iter().filter_map(|trash| trash.uri.strip_prefix("file://")).map(PathBuf::from));
    Ok(paths)
}

/// The files of all tiers in the `data` directory of a log, and how long ago they were changed.
pub(super) fn list(data: &Path) -> Result<Vec<(PathBuf, Duration)>, MoverError> {
    let mut files = Vec::new();
    for tier in [Tier::Sealed, Tier::Compacted, Tier::Ingested] {
        files.extend(list_tier(&data.join(tier.as_str()))?);
    }
    Ok(files)
}

/// Those of one tier; none if it has no directory.
fn list_tier(directory: &Path) -> Result<Vec<(PathBuf, Duration)>, MoverError> {
    let fail = |source| MoverError::Io { action: "list", path: directory.to_owned(), source };
    let entries = match std::fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(fail(error)),
    };
    let now = SystemTime::now();
    let mut files = Vec::new();
    for entry in entries {
        let entry = entry.map_err(fail)?;
        let metadata = match entry.metadata() {
            Ok(metadata) => metadata,
            // One that is gone by now is nobody's.
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            Err(source) => return Err(MoverError::Io { action: "look at", path: entry.path(), source }),
        };
        if metadata.is_file() {
            let age = metadata.modified().ok().and_then(|changed| now.duration_since(changed).ok());
            files.push((entry.path(), age.unwrap_or_default()));
        }
    }
    Ok(files)
}

/// Deletes a file for good, as it may have erased rows; one that is not there is deleted.
pub(super) fn remove(path: &Path) -> Result<(), MoverError> {
    let failed = |source| MoverError::Io { action: "delete", path: path.to_owned(), source };
    remove_for_good(path, std::fs::remove_file).map_err(failed)
}
