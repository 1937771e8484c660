//! Purging: rewrites Parquet files without their erased rows, locally and in the table
//! (docs/internals/storage-format.md#purging).
//!
//! A file contains erased rows if it has more rows than non-hole offsets. Its replacement is written, recorded as an
//! intent, uploaded and committed like a compaction output. Once all live files are clean, every obsolete file of the
//! log is recorded as *condemned*, since it may hold erased rows until snapshot expiry deletes it. An erasure is purged
//! when the last condemned file is gone.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use streamcast_journal::JournalRowReader;
use streamcast_proto::is_s3_uri;
use streamcast_store::local_uri;
use streamcast_sys::{
    failpoint, ignore_not_found, may_exist, release_disk_reserve, should_log_blocker, sync_directory,
};
use streamcast_table::{DataFile, IcebergTable, rewrite_without_rows};
use tokio::runtime::Handle;

use super::finished_logs;
use super::finished_logs::FinishedLogsToPurge;
use crate::catalog::{FileWriteIntent, ParquetFileEntry, ParquetFileOrigin};
use crate::maintenance::compaction::intent_recovery::{
    WriteIntentRecoveryScope, record_replacement, recover_intents, unresolved_intents,
};
use crate::maintenance::compaction::merge;
use crate::maintenance::context::{SharedMaintenanceResources, run_blocking};
use crate::maintenance::error::MaintenanceError;
use crate::maintenance::file_source::open_source;
use crate::maintenance::gc::cleanup::{
    empty_trash, expire_snapshots, list_data_files, referenced_uris, sweep_local, sweep_orphans,
};
use crate::maintenance::gc::eviction::deadline_us;
use crate::maintenance::pipeline::publishing::{check_owner, commit_options, open_or_create_table, publish};
use crate::maintenance::pipeline::republish::open_table;
use crate::maintenance::pipeline::sealing::{delete_failed_seals, seal_all, view_metrics};
use crate::maintenance::stream_state::StreamMaintenanceState;
use crate::maintenance::stream_table::remove_copies_of_replaced_files;
use crate::metadata::file_uri_to_path;

/// Maximum number of failed purge attempts whose output files are kept. Each is about as large as the file being
/// purged.
const MAX_ATTEMPTS_IN_DOUBT: usize = 3;

/// Amount of cleanup that a purge performs on the old Parquet files that it has replaced with copies without the erased
/// rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ObsoleteFileCleanupLevel {
    /// Do not clean up the replaced Parquet files now; a later purge run does.
    Skip,
    /// Expire old Iceberg snapshots, then check which of the replaced Parquet files were deleted.
    ExpireSnapshots,
    /// Expire old Iceberg snapshots and also delete orphan files.
    SweepOrphans,
}

/// Purges all logs of a stream as far as currently possible. Returns whether work remains.
pub(crate) async fn purge(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    action: ObsoleteFileCleanupLevel,
) -> Result<bool, MaintenanceError> {
    let id = stream.id;
    let Some(newest) = context.read_journal(|reader| Ok(reader.last_unpurged(id)?))? else { return Ok(false) };
    release_disk_reserve(&context.root);
    let FinishedLogsToPurge { logs, is_retired, has_pending_deletion, deleting_below, incomplete } =
        finished_logs::find_unpurged(context, stream, newest).await?;
    let (mut through, mut failed) = (newest, None);
    let finished_states = logs.into_iter().map(|log| (log, true));
    for (log, is_finished) in [(Arc::clone(stream), is_retired)].into_iter().chain(finished_states) {
        // Purging may add a snapshot to the log's Iceberg table, so the log needs garbage collection again.
        stream.collected_logs().remove(&log.log_name);
        match purge_log(context, &log, (newest, deleting_below), (action, is_finished)).await {
            Ok(purged) => through = through.min(purged),
            // Stop purging on a transient error, because the stream's other logs use the same store and would fail too.
            Err(error) if error.is_transient() => return Err(failed.unwrap_or(error)),
            // Report any other error, such as a corrupt file, only after the stream's other logs were purged.
            Err(error) => failed = failed.or(Some(error)),
        }
    }
    failed.or(incomplete).map_or(Ok(()), Err)?;
    // Files that retention has expired are not rewritten and may still hold erased rows, so the purge is incomplete
    // until they are deleted.
    if has_pending_deletion {
        return Ok(true);
    }
    if through > stream.purged_through.load(Relaxed) {
        context.cursors.close(id);
        remove_copies_of_replaced_files(context, stream).await?;
        let worker = Arc::clone(context);
        if !run_blocking(move || Ok(worker.catalog.truncate_wal()?)).await? {
            if should_log_blocker("reader", "lake.db") {
                tracing::warn!(
                    help = "End that transaction.",
                    "purging is blocked by another process's open transaction on lake.db"
                );
            }
            return Ok(true);
        }
    }
    stream.purged_through.fetch_max(through, Relaxed);
    Ok(through < newest)
}

/// Purges one log. Returns the offset through which all erasures are gone from its files.
async fn purge_log(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    (newest, deleting_below): (i64, Option<i64>),
    (action, is_finished): (ObsoleteFileCleanupLevel, bool),
) -> Result<i64, MaintenanceError> {
    // Fail if the table's volume is unmounted, because its files would be mistaken for deleted and the purge for
    // complete.
    stream.check_directory_mounted(context)?;
    let log = stream.log;
    let is_rewritten = context.catalog.rewritten_through(log)?.is_some_and(|through| through >= newest);
    if !is_rewritten {
        // The replacements of an amendment follow its marker, and must reach the table before the old rows leave it.
        let end = stream.shared.end_offset.load(Relaxed);
        if !is_finished && end > newest + 1 && next_with_erased_rows(context, stream, i64::MIN, end).await?.is_some() {
            // A failure is reported by the sealing task, and must not delay the erasure.
            _ = seal_all(context, stream, end, false).await;
        }
        rewrite_all(context, stream, is_finished).await?;
        if is_finished {
            // Delete temporary files left by a crash; startup does this only for the live log.
            let rewriting = stream.rewrite_lock.lock().await;
            sweep_local(context, stream, Duration::ZERO, false).await?;
            drop(rewriting);
            finished_logs::after_purge(context, stream).await?;
        }
        condemn_obsolete_files(context, stream, newest, deleting_below).await?;
    }
    if (action != ObsoleteFileCleanupLevel::Skip || !is_rewritten)
        && context.catalog.oldest_condemned_marker(log)?.is_some()
    {
        // Outputs of failed compactions and purges may contain erased rows too. Resolve their write intents here,
        // because a stream without compaction has no other task that does.
        let rewriting = stream.rewrite_lock.lock().await;
        recover_intents(context, stream, WriteIntentRecoveryScope::CheckTable).await?;
        if is_finished && is_rewritten {
            // Delete orphan files from the log's local data directory too: after a move of the data root, the catalog's
            // paths of files awaiting deletion are outdated.
            sweep_local(context, stream, Duration::ZERO, false).await?;
        }
        drop(rewriting);
        empty_trash(context, &stream.domain).await?;
        // If the Iceberg table has lost rows, snapshot expiry fails. For a table in a bucket, continue and record which
        // replaced files are already deleted. For a local table, stop, because its files may merely have been moved.
        let lost = match expire_snapshots(context, stream).await {
            Err(lost @ MaintenanceError::TableLostRows { .. }) if !stream.is_local() => Some(lost),
            expired => expired.map(|_| None)?,
        };
        release_deleted_files(context, stream, deleting_below).await?;
        warn_stray_files(context, stream)?;
        if let Some(lost) = lost {
            return context.catalog.oldest_condemned_marker(log)?.map_or(Ok(newest), |_| Err(lost));
        }
        // Remove orphan files when due, since snapshot expiry never deletes files left by an interrupted commit. For a
        // finished log with at most one snapshot, do so immediately.
        let is_last = |slot: &Option<IcebergTable>| slot.as_ref().is_some_and(|table| table.snapshot_count() <= 1);
        let is_due =
            action == ObsoleteFileCleanupLevel::SweepOrphans || (is_finished && is_last(&*stream.table.lock().await));
        if is_due && context.catalog.oldest_condemned_marker(log)?.is_some() {
            sweep_orphans(context, stream, false).await?;
        }
    }
    Ok(context.catalog.oldest_condemned_marker(log)?.map_or(newest, |marker| marker - 1))
}

/// Rewrites every file that has erased rows, including rows erased while this runs.
async fn rewrite_all(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    is_finished: bool,
) -> Result<(), MaintenanceError> {
    let (lake, log) = (Arc::clone(context), Arc::clone(stream));
    // Take the seal lock to wait for a running seal: it may have read rows before they were erased, so its output must
    // be purged too.
    run_blocking(move || {
        delete_failed_seals(&lake, &log, &log.seal_lock.lock().unwrap_or_else(PoisonError::into_inner))
    })
    .await?;
    let sealed_end = stream.view(&context.catalog)?.sealed_end;
    // Publish all sealed files before purging: a file cannot be replaced while it is unknown whether the Iceberg table
    // has it.
    publish(context, stream).await?;
    let (mut from, mut changed) = (i64::MIN, false);
    loop {
        let rewriting = stream.rewrite_lock.lock().await;
        recover_intents(context, stream, WriteIntentRecoveryScope::CheckTable).await?;
        let Some(file) = next_with_erased_rows(context, stream, from, sealed_end).await? else { return Ok(()) };
        if !file.published {
            // The Iceberg table lost this file meanwhile, so publish it again before rewriting it.
            drop(rewriting);
            publish(context, stream).await?;
            continue;
        }
        if unresolved_intents(context, stream)?.len() >= MAX_ATTEMPTS_IN_DOUBT {
            return Err(MaintenanceError::PurgeInDoubt {
                location: stream.location.clone(),
                attempts: MAX_ATTEMPTS_IN_DOUBT,
            });
        }
        if is_finished && !changed {
            finished_logs::before_purge(context, stream).await?;
        }
        rewrite_file(context, stream, &file).await?;
        (from, changed) = (file.end, true);
    }
}

/// Whether a file contains erased rows, that is, has more `rows` than `offsets` outside holes.
fn has_erased(
    reader: &JournalRowReader,
    stream: &StreamMaintenanceState,
    offsets: Range<i64>,
    rows: u64,
) -> Result<bool, MaintenanceError> {
    let holes = reader.skipped_between(stream.id, offsets.start, offsets.end)?;
    Ok(rows.saturating_add(holes) > offsets.end.abs_diff(offsets.start))
}

/// Returns the next file after the offset `from` that has erased rows and is published or starts below `sealed_end`.
async fn next_with_erased_rows(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    from: i64,
    sealed_end: i64,
) -> Result<Option<Arc<ParquetFileEntry>>, MaintenanceError> {
    let (context, stream) = (Arc::clone(context), Arc::clone(stream));
    run_blocking(move || {
        let view = stream.view(&context.catalog)?;
        context.read_journal(|reader| {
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

/// Rewrites a Parquet file without its erased rows, or removes the file if all its rows are erased.
pub(crate) async fn rewrite_file(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    file: &Arc<ParquetFileEntry>,
) -> Result<(), MaintenanceError> {
    check_owner(context, stream).await?;
    // Limit concurrent downloads only for files in a bucket. A missing local path alone does not show that, because
    // catalog entries loaded from a local table have none either.
    let survivors = if file.path.is_some() || !is_s3_uri(&file.uri) {
        stream.domain.with_merge_permit(write_survivors(context, stream, file)).await?
    } else {
        let _permit = context.bucket_purge_permits.acquire().await;
        write_survivors(context, stream, file).await?
    };
    if let Some(((data, path), bucket)) = survivors.as_ref().zip(stream.bucket()) {
        context.upload_merged(bucket, path, &data.uri).await?;
        failpoint("purge: file uploaded");
    }
    context.wait_until_replicated().await?;
    let range = (file.start, file.end);
    let mut slot = stream.table.lock().await;
    let table = open_or_create_table(context, stream, &mut slot).await?;
    let files: Vec<DataFile> = survivors.iter().map(|(data, _)| data.clone()).collect();
    if let Err(error) = table.purge(range.0..range.1, &files, &commit_options(stream)).await {
        // The table commit may have succeeded despite the error. Recovery of the write intent checks that before the
        // next purge attempt.
        *slot = None;
        return Err(error.into());
    }
    failpoint("purge: table committed");
    let view = match survivors {
        Some((data, path)) => {
            record_replacement(context, stream, range, (data, ParquetFileOrigin::Compacted, &path), Duration::ZERO)?
        }
        None => context.catalog.replace(stream.log, range, &[], deadline_us(Duration::ZERO))?,
    };
    failpoint("purge: catalog updated");
    stream.shared.lake.update(&view_metrics(&view));
    Ok(())
}

/// Removes the catalog entries of fully erased files that an interrupted purge already removed from the Iceberg table.
/// Such a purge writes no replacement file, so it leaves no write intent to recover. The caller holds `rewrite_lock`.
pub(crate) async fn remove_emptied_files(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
) -> Result<(), MaintenanceError> {
    for file in stream.view(&context.catalog)?.files.iter().filter(|file| file.published) {
        let holes = context.read_journal(|reader| Ok(reader.skipped_between(stream.id, file.start, file.end)?))?;
        if holes < file.end.abs_diff(file.start) {
            continue;
        }
        let table_files = open_or_create_table(context, stream, &mut *stream.table.lock().await).await?.files().await?;
        if table_files.iter().all(|existing| existing.end <= file.start || existing.start >= file.end) {
            context.catalog.replace(stream.log, (file.start, file.end), &[], deadline_us(Duration::ZERO))?;
        }
    }
    Ok(())
}

/// Writes the unerased rows of `file` to a new file and records its write intent. Returns `None` if no row survives.
async fn write_survivors(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    file: &Arc<ParquetFileEntry>,
) -> Result<Option<(DataFile, PathBuf)>, MaintenanceError> {
    stream.check_directory_mounted(context)?;
    context.store.check_available(&stream.location)?;
    let source = open_source(&context.store, Some(&Handle::current()), file)?;
    let (lake, log, into) = (Arc::clone(context), Arc::clone(stream), stream.directory(ParquetFileOrigin::Compacted));
    let survivors = run_blocking(move || {
        lake.read_journal(|reader| {
            let mut in_hole = reader.in_hole(log.id);
            let mut is_erased = |offset| in_hole(offset).map_err(|error| error.to_string());
            Ok(rewrite_without_rows(&source, &log.layout, &into, &log.options, &mut is_erased)?)
        })
    })
    .await?;
    if survivors.omitted == 0 {
        return Err(MaintenanceError::Aborted(format!("{} has more rows than its offset range allows", file.uri)));
    }
    let found = survivors.omitted + survivors.file.as_ref().map_or(0, |survivors| survivors.file().rows);
    if found != file.rows {
        return Err(MaintenanceError::Aborted(format!("{} has {found} rows, expected {}", file.uri, file.rows)));
    }
    failpoint("purge: file written");
    let Some(staged) = survivors.file else { return Ok(None) };
    merge::install_output(context, stream, staged, (file.start, file.end), "purge").await.map(Some)
}

/// Records in the catalog that all replaced or unreferenced files of a log may contain rows erased up to the offset
/// `newest`. The purge is complete only when those files are deleted.
async fn condemn_obsolete_files(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    newest: i64,
    deleting_below: Option<i64>,
) -> Result<(), MaintenanceError> {
    let _rewrite_guard = stream.rewrite_lock.lock().await;
    // Lock the Iceberg table, so that no compaction of unpublished files runs while obsolete files are listed.
    let mut slot = stream.table.lock().await;
    let found = list_obsolete_files(context, stream, &mut slot, deleting_below).await;
    // On error, drop the cached Iceberg table so that it is reopened; a stream without maintenance has no other task
    // that would do so.
    let Some(mut found) = found.inspect_err(|_| *slot = None)? else { return Ok(()) };
    // Read the catalog after listing the files: a new file's write intent is recorded before the file becomes visible,
    // so it cannot be mistaken for an obsolete one.
    let view = stream.view(&context.catalog)?;
    let mut needed: HashSet<String> =
        view.files.iter().filter_map(|file| Some(local_uri(file.path.as_ref()?))).collect();
    // No compaction is running, so any compaction output with a pending write intent is a leftover. Treat it as
    // obsolete, because it may contain erased rows.
    let is_in_progress =
        |intent: &&FileWriteIntent| intent.log == stream.log && intent.tier != ParquetFileOrigin::Compacted;
    for intent in context.catalog.intents()?.iter().filter(is_in_progress) {
        needed.insert(local_uri(&intent.path));
        needed.insert(stream.uri(intent.tier, &intent.path));
    }
    needed.extend(view.files.iter().map(|file| file.uri.clone()));
    found.retain(|uri| !needed.contains(uri));
    context.catalog.record_condemned(stream.log, newest, &found)?;
    failpoint("purge: obsolete files recorded");
    Ok(())
}

/// Fails if a file that is in the Iceberg table but not in the catalog has erased rows, because a purge rewrites only
/// cataloged files. Such files arise when an outdated data root seals rows that the table already has.
async fn check_uncataloged_files(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    files: Vec<DataFile>,
) -> Result<(), MaintenanceError> {
    let (context, stream) = (Arc::clone(context), Arc::clone(stream));
    run_blocking(move || {
        context.read_journal(|reader| {
            for file in files {
                if has_erased(reader, &stream, file.start..file.end, file.rows)? {
                    return Err(MaintenanceError::UnpurgeableFile { uri: file.uri });
                }
            }
            Ok(())
        })
    })
    .await
}

/// Updates the catalog's list of obsolete files that may contain erased rows, removing the files that no longer exist.
async fn release_deleted_files(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    deleting_below: Option<i64>,
) -> Result<(), MaintenanceError> {
    let Some(existing) = list_obsolete_files(context, stream, &mut *stream.table.lock().await, deleting_below).await?
    else {
        return Ok(());
    };
    let existing: HashSet<String> = existing.into_iter().collect();
    let gone: Vec<String> =
        context.catalog.condemned_files(stream.log)?.into_iter().filter(|uri| !existing.contains(uri)).collect();
    if gone.is_empty() {
        return Ok(());
    }
    let directories = gone.iter().filter_map(|uri| Some(file_uri_to_path(uri)?.parent()?.to_owned())).collect();
    run_blocking(move || sync_directories(directories)).await?;
    Ok(context.catalog.remove_condemned(stream.log, &gone)?)
}

/// Warns about obsolete files that may contain erased rows and that orphan file removal will never delete: those
/// outside `data/` and `metadata/`, and those named like a live file.
fn warn_stray_files(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
) -> Result<(), MaintenanceError> {
    fn name(uri: &str) -> &str {
        uri.rsplit('/').next().unwrap_or(uri)
    }
    let (view, table) = (stream.view(&context.catalog)?, format!("{}/", stream.location));
    // When looking for duplicates of live files, ignore live files whose URI reaches the table directory through
    // another path: each would be reported as a duplicate of itself.
    let own = view.files.iter().filter(|file| file.uri.starts_with(table.as_str()));
    let in_use: HashMap<&str, &str> = own.map(|file| (name(&file.uri), file.uri.as_str())).collect();
    let mut strays = context.catalog.condemned_files(stream.log)?;
    strays.retain(|uri| {
        let Some(path) = uri.strip_prefix(table.as_str()) else { return false };
        let is_copy = in_use.get(name(uri)).is_some_and(|original| *original != uri.as_str());
        is_copy || !(path.starts_with("data/") || path.starts_with("metadata/"))
    });
    if let Some(first) = strays.first()
        && should_log_blocker("stray", first)
    {
        tracing::warn!(
            stream = stream.name,
            first = first.as_str(),
            files = strays.len(),
            help = "Remove these files.",
            "purging is blocked by foreign files under the table that may contain erased rows"
        );
    }
    Ok(())
}

/// Syncs `directories` to make deletions durable, since the deleting process may have been killed before its own sync.
fn sync_directories(directories: HashSet<PathBuf>) -> Result<(), MaintenanceError> {
    for path in directories.into_iter().filter(|path| may_exist(path)) {
        ignore_not_found(sync_directory(&path)).map_err(|source| MaintenanceError::Io {
            action: "sync",
            path,
            source,
        })?;
    }
    Ok(())
}

/// Lists the files that may still contain erased rows: those superseded in the Iceberg table and, for a table in a
/// bucket, all local copies including live ones.
///
/// Returns `None` while retention has removed files below `deleting_below` from the catalog but not yet from the table.
async fn list_obsolete_files(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    slot: &mut Option<IcebergTable>,
    deleting_below: Option<i64>,
) -> Result<Option<Vec<String>>, MaintenanceError> {
    // If the Iceberg table has lost rows, still list its obsolete files, but do not cache the table, so that other
    // tasks cannot append to it.
    let mut lossy_table = match open_table(context, stream, slot).await {
        Err(MaintenanceError::TableLostRows { .. }) => IcebergTable::open(&context.store, &stream.location).await?,
        opened => opened.map(|()| None)?,
    };
    let mut found = match slot.as_mut().or(lossy_table.as_mut()) {
        Some(table) => {
            let superseded = table.superseded_files().await?;
            table.check_owner(stream.owner.as_ref())?;
            let (mut unknown, known) = (table.files().await?, referenced_uris(context, stream)?);
            unknown.retain(|file| !known.contains(&file.uri));
            if deleting_below.is_some_and(|floor| unknown.iter().any(|file| file.end <= floor)) {
                return Ok(None);
            }
            // Check table files unknown to the catalog for erased rows: rolling back an Iceberg table can make it
            // reference files from before a purge.
            check_uncataloged_files(context, stream, unknown).await?;
            superseded
        }
        None => files_without_table(context, stream).await?,
    };
    if !stream.is_local() {
        let worker = Arc::clone(stream);
        let local_files = run_blocking(move || list_data_files(&worker.data_dir)).await?;
        found.extend(local_files.iter().map(|(path, _)| local_uri(path)).filter(|uri| uri.ends_with(".parquet")));
        // Count the output files of failed compactions as obsolete too, since their upload may still complete and they
        // may contain erased rows. Holding the Iceberg table's lock keeps that list from changing.
        found.extend(unresolved_intents(context, stream)?.into_iter().filter_map(|intent| Some(intent.file?.uri)));
    }
    Ok(Some(found))
}

/// Lists the Parquet files at a table location where no Iceberg table exists. Fails if the catalog does not know one of
/// them, because nothing would ever purge or delete that file.
async fn files_without_table(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
) -> Result<Vec<String>, MaintenanceError> {
    let found = list_table_data(context, &stream.location).await?;
    let known = referenced_uris(context, stream)?;
    match found.iter().find(|uri| !known.contains(*uri)) {
        Some(uri) => Err(MaintenanceError::FilesWithoutTable { location: stream.location.clone(), uri: uri.clone() }),
        None => Ok(found),
    }
}

/// Lists the Parquet files under `<location>/data`, whether or not a table exists there.
pub(crate) async fn list_table_data(
    context: &SharedMaintenanceResources,
    location: &str,
) -> Result<Vec<String>, MaintenanceError> {
    let (listing, mut found) = (context.store.list(&format!("{location}/data"))?, Vec::new());
    listing.for_each(|object| found.extend(object.uri.ends_with(".parquet").then_some(object.uri))).await?;
    Ok(found)
}
