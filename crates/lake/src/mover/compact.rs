//! Merging: neighbouring small files become one, here and in the table.
//!
//! The merged file is written, verified and described in the catalog before the table is told; the table replaces the
//! parts in one commit; then the catalog does. A crash in between is settled at the next start by asking the table.

use std::collections::HashSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use streamcast_sys::steps::step;
use streamcast_sys::telemetry::now_us;
use streamcast_table::columns::{ColumnsError, FileName, Source, Unnamed, merge};
use streamcast_table::data_file::DataFile;

use super::error::MoverError;
use super::evict::{LOCAL_GRACE, due_us};
use super::plan::{Kind, Part, next_merge};
use super::publish::{check_owner, commit, has_backlog, open};
use super::repair::{Asks, repair};
use super::seal::view_numbers;
use super::shared::{Shared, blocking};
use super::stream::Moved;
use crate::catalog::{LogView, NewFile, SealedFile, Tier};
use crate::life::retention;

/// The rows of a merged file span at most one such part of the time for which rows are kept, or a quarter of an hour.
const SPANS_PER_RETENTION: i64 = 4;
const LEAST_SPAN_US: i64 = 15 * 60 * 1_000_000;

/// Files that are damaged or gone, and are left out: the same merge would fail again and again, and no later one be made.
#[derive(Default)]
pub(super) struct Unreadable {
    uris: HashSet<String>,
    pub until: Option<Instant>,
}

/// How long that lasts after the last of them was found. Somebody may have put them back.
const LEFT_OUT: Duration = Duration::from_secs(600);

/// The kind of work that fails meanwhile.
const READING: &str = "reading a file";

/// Merges once, if there is something to merge. Returns whether there was.
pub(super) async fn compact(shared: &Arc<Shared>, stream: &Arc<Moved>) -> Result<bool, MoverError> {
    let _rewriting = stream.rewriting.lock().await;
    let reachable = stream.reachable.load(Relaxed);
    if reachable && has_backlog(&*stream.view(&shared.catalog)?) {
        // It would wait for the table from commit to commit, and keep evictions out meanwhile.
        return Ok(false);
    }
    if !repair(shared, stream, if reachable { Asks::Table } else { Asks::Nobody }).await? {
        // The same files would be merged again beside it.
        return Ok(false);
    }
    let view = stream.view(&shared.catalog)?;
    let told_end = stream.told_end.load(Relaxed);
    let unreadable = still_unreadable(stream);
    let plan = |since_us| {
        let part = |file: &Arc<SealedFile>| {
            let kind =
                if unreadable.contains(&file.uri) { Kind::Fixed } else { kind(file, reachable, told_end, since_us) };
            Part { size_bytes: file.size_bytes, kind }
        };
        let parts: Vec<Part> = view.files.iter().map(part).collect();
        next_merge(&parts, stream.settings.target_compact_bytes, stream.settings.compact_min_files)
    };
    let Some(range) = plan(i64::MIN) else { return Ok(false) };
    // Retention deletes whole files: one that went on taking in new rows would keep its old ones.
    let kept = retention(shared.grounds(), &stream.name).await;
    let range = match kept.map_or(stream.retained_us.load(Relaxed), Option::unwrap_or_default) {
        0 => Some(range),
        kept_us => plan(now_us().saturating_sub((kept_us / SPANS_PER_RETENTION).max(LEAST_SPAN_US))),
    };
    let Some(range) = range else { return Ok(false) };
    let inputs = view.files[range].to_vec();
    let merged = if inputs[0].published {
        merge_published(shared, stream, &view, &inputs).await
    } else {
        merge_unpublished(shared, stream, &view, &inputs).await
    };
    merged.inspect_err(|error| note_unreadable(stream, &inputs, error))?;
    stream.counters.lake.merged_files_total.fetch_add(inputs.len() as u64, Relaxed);
    Ok(true)
}

/// Has those of the inputs left out of merges that `error` is about: one that is damaged, or all that are gone.
fn note_unreadable(stream: &Moved, inputs: &[Arc<SealedFile>], error: &MoverError) {
    let is_about = |path: &Path| match error {
        MoverError::Columns(ColumnsError::File { file, .. }) => path == Path::new(file),
        MoverError::Columns(ColumnsError::Io { source, .. }) => source.kind() == ErrorKind::NotFound && !path.exists(),
        _ => false,
    };
    let found = inputs.iter().filter(|file| file.path.as_deref().is_some_and(is_about));
    let uris: Vec<_> = found.map(|file| file.uri.clone()).collect();
    if !uris.is_empty() {
        let mut unreadable = stream.unreadable();
        unreadable.uris.extend(uris);
        unreadable.until = Some(Instant::now() + LEFT_OUT);
        stream.counters.lake.failed(READING, error.to_string());
    }
}

/// The URIs of the files that are left out now.
fn still_unreadable(stream: &Moved) -> HashSet<String> {
    let mut unreadable = stream.unreadable();
    if unreadable.until.take_if(|until| *until <= Instant::now()).is_some() {
        unreadable.uris.clear();
        stream.counters.lake.went_well(READING);
    }
    unreadable.uris.clone()
}

/// While the table can be reached, files are published first: then the table needs to be told only once. A file of which
/// it may have been told stays as it is until it is known to be there, and one with a row from before `since_us` for good.
fn kind(file: &SealedFile, reachable: bool, told_end: i64, since_us: i64) -> Kind {
    match (file.path.is_some() && file.local && file.ts_us.0 >= since_us, file.published) {
        (true, true) if reachable => Kind::Published,
        (true, false) if !reachable && file.start >= told_end => Kind::Unpublished,
        _ => Kind::Fixed,
    }
}

async fn merge_published(
    shared: &Arc<Shared>,
    stream: &Arc<Moved>,
    view: &LogView,
    inputs: &[Arc<SealedFile>],
) -> Result<(), MoverError> {
    check_owner(shared, stream).await?;
    let new = shared.merging(write(shared, stream, view, inputs)).await?;
    let Some(path) = new.path.as_deref() else { return Ok(()) };
    if let Some(bucket) = stream.bucket() {
        shared.upload_merged(bucket, path, &new.file.uri).await?;
        step("compact: the file is uploaded");
    }
    let mut slot = stream.table.lock().await;
    let table = open(shared, stream, &mut slot).await?;
    let range = new.file.start..new.file.end;
    if let Err(error) = table.replace(range, std::slice::from_ref(&new.file), &commit(shared, stream)).await {
        // What became of it is found out before the next merge.
        *slot = None;
        return Err(error.into());
    }
    step("compact: the table has the file");
    let range = (new.file.start, new.file.end);
    let new = NewFile { published: true, ..new };
    let view = shared.catalog.replace(stream.log, range, &[new], due_us(LOCAL_GRACE))?;
    step("compact: the catalog has the file");
    stream.counters.lake.saw(&view_numbers(&view));
    Ok(())
}

async fn merge_unpublished(
    shared: &Arc<Shared>,
    stream: &Arc<Moved>,
    view: &LogView,
    inputs: &[Arc<SealedFile>],
) -> Result<(), MoverError> {
    // Nothing is published meanwhile, so that no part gets into the table.
    let _table = stream.table.lock().await;
    let now = stream.view(&shared.catalog)?;
    let told_end = stream.told_end.load(Relaxed);
    let still = |input: &Arc<SealedFile>| {
        now.files.iter().any(|file| file.uri == input.uri && !file.published && file.start >= told_end)
    };
    if !inputs.iter().all(still) {
        return Ok(());
    }
    let new = shared.merging(write(shared, stream, view, inputs)).await?;
    let range = (new.file.start, new.file.end);
    let view = shared.catalog.replace(stream.log, range, &[new], due_us(LOCAL_GRACE))?;
    step("compact: the catalog has the file");
    stream.counters.lake.saw(&view_numbers(&view));
    Ok(())
}

/// Writes the merged file and notes in the catalog what it is.
pub(super) async fn write(
    shared: &Arc<Shared>,
    stream: &Arc<Moved>,
    view: &LogView,
    inputs: &[Arc<SealedFile>],
) -> Result<NewFile, MoverError> {
    shared.store.check_there(&stream.location)?;
    let paths: Vec<PathBuf> = inputs.iter().filter_map(|file| file.path.clone()).collect();
    let worker = Arc::clone(stream);
    let merged = blocking(move || {
        let sources = paths.iter().map(|path| Source::file(path)).collect::<Result<Vec<_>, _>>()?;
        let directory = worker.directory(Tier::Compacted);
        Ok(merge(&sources, &worker.layout, &directory, u64::MAX, &worker.options)?)
    })
    .await?;
    step("compact: the file is written");
    let unnamed = checked(view, inputs, merged)?;
    let range = (unnamed.file().start, unnamed.file().end);
    let (file, path) = name(shared, stream, unnamed, range, "compact").await?;
    Ok(NewFile { file, path: Some(path), tier: Tier::Compacted, local: true, published: false })
}

/// Names a file that is to replace those of the offsets in `range`, and notes it in the catalog. Not done by the thread that wrote it:
/// that goes on when its task was broken off, and would bring back rows that were erased meanwhile.
pub(super) async fn name(
    shared: &Shared,
    stream: &Moved,
    unnamed: Unnamed,
    range: (i64, i64),
    work: &str,
) -> Result<(DataFile, PathBuf), MoverError> {
    let name = FileName::Start.new_name(unnamed.file().start, unnamed.file().end);
    let path = stream.directory(Tier::Compacted).join(&name);
    shared.catalog.intend(stream.log, Tier::Compacted, &path, range)?;
    step(&format!("{work}: the file is noted"));
    let mut file = blocking(move || Ok(unnamed.place(&name)?)).await?;
    step(&format!("{work}: the file has its name"));
    // What it replaces is deleted for it, so it has to be where that is.
    shared.store.check_there(&stream.location)?;
    file.uri = stream.uri(Tier::Compacted, &path);
    shared.catalog.describe_intent(&path, &file)?;
    step(&format!("{work}: the file is described"));
    Ok((file, path))
}

/// Whether one file has all the rows of its parts.
fn checked(view: &LogView, inputs: &[Arc<SealedFile>], mut outputs: Vec<Unnamed>) -> Result<Unnamed, MoverError> {
    let (start, end) = (inputs.first().map_or(0, |file| file.start), inputs.last().map_or(0, |file| file.end));
    let rows: u64 = inputs.iter().map(|file| file.rows).sum();
    let what = match outputs.iter().map(Unnamed::file).collect::<Vec<_>>()[..] {
        [file] if (file.start, file.end, file.rows) == (start, end, rows) => return Ok(outputs.swap_remove(0)),
        [file] => format!("{} rows from {} to {} instead of {rows}", file.rows, file.start, file.end),
        _ => format!("{} files", outputs.len()),
    };
    Err(MoverError::Merge { log: view.name.clone(), start, end, parts: inputs.len(), what })
}
