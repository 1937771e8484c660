//! Compaction: merges adjacent small Parquet files, locally and in the Iceberg table.
//!
//! The output is written, verified and recorded as a write intent. One table commit then replaces the inputs, and
//! finally the catalog does. After a crash in between, intent recovery checks which files the table has.

use std::collections::HashSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_sys::{failpoint, now_us};
use streamcast_table::{DataFile, FileNameFormat, ParquetCodecError, ParquetSource, StagedParquetFile, merge_files};

use super::file_sizes::planning_sizes;
use super::intent_recovery::{WriteIntentRecoveryScope, recover_intents};
use super::plan::{CompactionCandidate, CompactionEligibility, next_merge};
use crate::catalog::{LogFileListView, NewParquetFileEntry, ParquetFileEntry, ParquetFileOrigin};
use crate::lifecycle::read_retention;
use crate::maintenance::context::{SharedMaintenanceResources, run_blocking};
use crate::maintenance::error::MaintenanceError;
use crate::maintenance::gc::eviction::{LOCAL_DELETE_DELAY, deadline_us};
use crate::maintenance::pipeline::publishing::{check_owner, commit_options, has_backlog, open_or_create_table};
use crate::maintenance::pipeline::sealing::view_metrics;
use crate::maintenance::stream_state::StreamMaintenanceState;

/// A compacted file spans at most the retention period divided by this number, but at least `MIN_SPAN_US` is allowed.
const SPANS_PER_RETENTION: i64 = 4;
const MIN_SPAN_US: i64 = 15 * 60 * 1_000_000;

/// Corrupt or missing files that are excluded from compaction. Otherwise the same merge would keep failing and block
/// all later ones.
#[derive(Default)]
pub(crate) struct UnreadableCompactionInputs {
    uris: HashSet<String>,
    pub until: Option<Instant>,
}

/// Time after which excluded files are tried again, in case an operator has restored them.
const UNREADABLE_RETRY_DELAY: Duration = Duration::from_secs(600);

/// Task name under which unreadable files appear in the stream's status.
const READ_TASK: &str = "reading a file";

/// Compacts one group of adjacent Parquet files, if any qualifies. Returns whether it did.
pub(crate) async fn compact_once(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
) -> Result<bool, MaintenanceError> {
    let _rewrite_guard = stream.rewrite_lock.lock().await;
    let reachable = stream.reachable.load(Relaxed);
    if reachable && has_backlog(&*stream.view(&context.catalog)?) {
        // Skip compaction while many files await publishing: it would wait for the Iceberg table while holding the lock
        // that eviction needs to free disk space.
        return Ok(false);
    }
    if !recover_intents(
        context,
        stream,
        if reachable { WriteIntentRecoveryScope::CheckTable } else { WriteIntentRecoveryScope::LocalOnly },
    )
    .await?
    {
        // Skip compaction while an earlier compaction's Iceberg commit has an unknown outcome, or the same inputs could
        // be merged twice.
        return Ok(false);
    }
    let view = stream.view(&context.catalog)?;
    let commit_attempted_end = stream.commit_attempted_end.load(Relaxed);
    let unreadable = still_unreadable(stream);
    let sizes = planning_sizes(stream, &view).await?;
    let plan = |since_us| {
        let part = |(file, size_bytes): (&Arc<ParquetFileEntry>, &u64)| {
            let kind = if unreadable.contains(&file.uri) {
                CompactionEligibility::Excluded
            } else {
                kind(file, reachable, commit_attempted_end, since_us)
            };
            CompactionCandidate { size_bytes: *size_bytes, kind }
        };
        let parts: Vec<CompactionCandidate> = view.files.iter().zip(&sizes).map(part).collect();
        next_merge(&parts, stream.target_compact_bytes(), stream.settings.compact_min_files)
    };
    let Some(range) = plan(i64::MIN) else { return Ok(false) };
    // Limit the time span of a file: retention deletes whole files, so one that kept absorbing new rows would never
    // expire.
    let retention_us = read_retention(context.storage(), &stream.name).await.map(|policy| policy.max_age_us);
    let range = match retention_us.map_or(stream.retention_us.load(Relaxed), Option::unwrap_or_default) {
        0 => Some(range),
        period_us => plan(now_us().saturating_sub((period_us / SPANS_PER_RETENTION).max(MIN_SPAN_US))),
    };
    let Some(range) = range else { return Ok(false) };
    let inputs = view.files[range].to_vec();
    if !context.may_compact(stream, inputs.iter().map(|file| file.size_bytes).sum()) {
        return Ok(false);
    }
    let merged = if inputs[0].published {
        merge_published(context, stream, &view, &inputs).await
    } else {
        merge_unpublished(context, stream, &view, &inputs).await
    };
    merged.inspect_err(|error| record_unreadable(stream, &inputs, error))?;
    stream.shared.metrics.merged_files_total.fetch_add(inputs.len() as u64, Relaxed);
    Ok(true)
}

/// Excludes the inputs that caused `error` from compaction: the corrupt file, or all missing files.
fn record_unreadable(stream: &StreamMaintenanceState, inputs: &[Arc<ParquetFileEntry>], error: &MaintenanceError) {
    let is_affected = |path: &Path| match error {
        MaintenanceError::Parquet(ParquetCodecError::Unreadable { file, .. }) => path == Path::new(file),
        MaintenanceError::Parquet(ParquetCodecError::Io { source, .. }) => {
            source.kind() == ErrorKind::NotFound && !path.exists()
        }
        _ => false,
    };
    let found = inputs.iter().filter(|file| file.path.as_deref().is_some_and(is_affected));
    let uris: Vec<_> = found.map(|file| file.uri.clone()).collect();
    if !uris.is_empty() {
        let mut unreadable = stream.unreadable();
        unreadable.uris.extend(uris);
        unreadable.until = Some(Instant::now() + UNREADABLE_RETRY_DELAY);
        stream.shared.lake.record_failure(READ_TASK, error.with_help().to_string());
    }
}

/// Returns the URIs of the files currently excluded from compaction.
fn still_unreadable(stream: &StreamMaintenanceState) -> HashSet<String> {
    let mut unreadable = stream.unreadable();
    if unreadable.until.take_if(|until| *until <= Instant::now()).is_some() {
        unreadable.uris.clear();
        stream.shared.lake.record_success(READ_TASK);
    }
    unreadable.uris.clone()
}

/// Classifies a file for the compaction plan. While the table is reachable only published files are merged, otherwise
/// only unpublished ones. Files with a table commit in doubt or with rows older than `since_us` are excluded.
fn kind(file: &ParquetFileEntry, reachable: bool, commit_attempted_end: i64, since_us: i64) -> CompactionEligibility {
    match (file.path.is_some() && file.local && file.ts_us.0 >= since_us, file.published) {
        (true, true) if reachable => CompactionEligibility::Published,
        (true, false) if !reachable && file.start >= commit_attempted_end => CompactionEligibility::Unpublished,
        _ => CompactionEligibility::Excluded,
    }
}

async fn merge_published(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    view: &LogFileListView,
    inputs: &[Arc<ParquetFileEntry>],
) -> Result<(), MaintenanceError> {
    check_owner(context, stream).await?;
    let new = stream.domain.with_merge_permit(write_merged(context, stream, view, inputs)).await?;
    let Some(path) = new.path.as_deref() else { return Ok(()) };
    if let Some(bucket) = stream.bucket() {
        context.upload_merged(bucket, path, &new.file.uri).await?;
        failpoint("compact: file uploaded");
    }
    let mut slot = stream.table.lock().await;
    let table = open_or_create_table(context, stream, &mut slot).await?;
    let range = new.file.start..new.file.end;
    if let Err(error) = table.replace(range, std::slice::from_ref(&new.file), &commit_options(stream)).await {
        // The table commit may have succeeded despite the error. Recovery of the write intent checks that before the
        // next compaction.
        *slot = None;
        return Err(error.into());
    }
    failpoint("compact: table committed");
    let range = (new.file.start, new.file.end);
    let new = NewParquetFileEntry { published: true, ..new };
    let view = context.catalog.replace(stream.log, range, &[new], deadline_us(LOCAL_DELETE_DELAY))?;
    failpoint("compact: catalog updated");
    stream.shared.lake.update(&view_metrics(&view));
    Ok(())
}

async fn merge_unpublished(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    view: &LogFileListView,
    inputs: &[Arc<ParquetFileEntry>],
) -> Result<(), MaintenanceError> {
    // Lock the Iceberg table, so that no input file is published while it is being compacted.
    let _table = stream.table.lock().await;
    let now = stream.view(&context.catalog)?;
    let commit_attempted_end = stream.commit_attempted_end.load(Relaxed);
    let still = |input: &Arc<ParquetFileEntry>| {
        now.files.iter().any(|file| file.uri == input.uri && !file.published && file.start >= commit_attempted_end)
    };
    if !inputs.iter().all(still) {
        return Ok(());
    }
    let new = stream.domain.with_merge_permit(write_merged(context, stream, view, inputs)).await?;
    let range = (new.file.start, new.file.end);
    let view = context.catalog.replace(stream.log, range, &[new], deadline_us(LOCAL_DELETE_DELAY))?;
    failpoint("compact: catalog updated");
    stream.shared.lake.update(&view_metrics(&view));
    Ok(())
}

/// Writes the merged file and records its write intent.
pub(crate) async fn write_merged(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    view: &LogFileListView,
    inputs: &[Arc<ParquetFileEntry>],
) -> Result<NewParquetFileEntry, MaintenanceError> {
    context.store.check_available(&stream.location)?;
    let paths: Vec<PathBuf> = inputs.iter().filter_map(|file| file.path.clone()).collect();
    let worker = Arc::clone(stream);
    let merged = run_blocking(move || {
        let sources = paths.iter().map(|path| ParquetSource::from_path(path)).collect::<Result<Vec<_>, _>>()?;
        let directory = worker.directory(ParquetFileOrigin::Compacted);
        Ok(merge_files(&sources, &worker.layout, &directory, u64::MAX, &worker.options)?)
    })
    .await?;
    failpoint("compact: file written");
    let staged = verify_output(view, inputs, merged)?;
    let range = (staged.file().start, staged.file().end);
    let (file, path) = install_output(context, stream, staged, range, "compact").await?;
    Ok(NewParquetFileEntry {
        file,
        path: Some(path),
        tier: ParquetFileOrigin::Compacted,
        local: true,
        published: false,
    })
}

/// Records a write intent for a file that replaces the offsets in `range`, and gives the file its final name. Not done
/// in the blocking task that wrote the file: that task outlives cancellation and could bring back rows erased
/// meanwhile.
pub(crate) async fn install_output(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
    staged: StagedParquetFile,
    range: (i64, i64),
    operation: &str,
) -> Result<(DataFile, PathBuf), MaintenanceError> {
    let file_name = FileNameFormat::StartOnly.new_name(staged.file().start, staged.file().end);
    let path = stream.directory(ParquetFileOrigin::Compacted).join(&file_name);
    context.catalog.record_intent(stream.log, ParquetFileOrigin::Compacted, &path, range)?;
    failpoint(&format!("{operation}: intent recorded"));
    let mut file = run_blocking(move || Ok(staged.persist(&file_name)?)).await?;
    failpoint(&format!("{operation}: file renamed"));
    // Check that the table's volume is still mounted. The compaction inputs will be deleted, so the output must not
    // have been written to an empty mount point.
    context.store.check_available(&stream.location)?;
    file.uri = stream.uri(ParquetFileOrigin::Compacted, &path);
    context.catalog.describe_intent(&path, &file)?;
    failpoint(&format!("{operation}: intent described"));
    Ok((file, path))
}

/// Verifies that the merge produced one file with the offset range and row count of its inputs.
fn verify_output(
    view: &LogFileListView,
    inputs: &[Arc<ParquetFileEntry>],
    mut outputs: Vec<StagedParquetFile>,
) -> Result<StagedParquetFile, MaintenanceError> {
    let (start, end) = (inputs.first().map_or(0, |file| file.start), inputs.last().map_or(0, |file| file.end));
    let rows: u64 = inputs.iter().map(|file| file.rows).sum();
    let problem = match outputs.iter().map(StagedParquetFile::file).collect::<Vec<_>>()[..] {
        [file] if (file.start, file.end, file.rows) == (start, end, rows) => return Ok(outputs.swap_remove(0)),
        [file] => format!("{} rows from {} to {} instead of {rows}", file.rows, file.start, file.end),
        _ => format!("{} files", outputs.len()),
    };
    Err(MaintenanceError::MergeMismatch { log: view.name.clone(), start, end, parts: inputs.len(), problem })
}
