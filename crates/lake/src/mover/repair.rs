//! What a crash left half: files that were noted and not recorded.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use streamcast_sys::disk::may_exist;
use streamcast_sys::telemetry::now_us;
use streamcast_table::data_file::DataFile;
use streamcast_table::table::Table;

use super::clean::{is_kept, remove};
use super::error::MoverError;
use super::evict::{LOCAL_GRACE, due_us};
use super::publish::commit;
use super::shared::Shared;
use super::stream::Moved;
use crate::catalog::{Intent, LogView, NewFile, Tier};

/// Who may be asked what became of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Asks {
    /// The table.
    Table,
    /// Nobody: files that only the table can judge are left as they are.
    Nobody,
}

/// How long a file of a merge that has failed is kept: the store is in trouble, and the upload may yet arrive.
const GIVEN_UP: Duration = Duration::from_secs(120);

/// Settles every file of a stream's log that an earlier process noted, or a merge that has failed. Merging begins only after
/// this, because a merge that the table knows and the catalog does not has to be completed first. Returns false while the table
/// may still come to know a file that it does not have.
///
/// The caller holds `rewriting`.
pub(super) async fn repair(shared: &Arc<Shared>, stream: &Arc<Moved>, asks: Asks) -> Result<bool, MoverError> {
    let mut settled = true;
    if left(shared, stream)?.is_empty() {
        return Ok(settled);
    }
    // With that and `rewriting` nobody else is merging.
    let _table = stream.table.lock().await;
    for intent in left(shared, stream)? {
        if asks == Asks::Table || (intent.file.is_none() && !may_be_named(stream, &intent)) {
            settled &= settle(shared, stream, &intent).await?;
        }
    }
    Ok(settled)
}

/// What is noted and may be a leftover: rows are sealed at any time, and only an earlier process can have left that half.
pub(super) fn left(shared: &Shared, stream: &Moved) -> Result<Vec<Intent>, MoverError> {
    let mut intents = shared.catalog.intents()?;
    intents.retain(|intent| intent.log == stream.log && (intent.is_inherited || intent.tier == Tier::Compacted));
    Ok(intents)
}

/// Whether the table may name a file of which, by the catalog, it was never told: the data root may be a snapshot of a disk, taken
/// while the file was noted.
pub(super) fn may_be_named(stream: &Moved, intent: &Intent) -> bool {
    intent.is_inherited && stream.is_local() && may_exist(&intent.path)
}

/// Records a file that the table has in the place of those of `range`. It is kept here if any of these is: the first may have
/// been evicted while a merge was in doubt, and replays need the others.
pub(super) fn conclude(
    shared: &Shared,
    stream: &Moved,
    range: (i64, i64),
    (file, tier, path): (DataFile, Tier, &Path),
    grace: Duration,
) -> Result<Arc<LogView>, MoverError> {
    let view = stream.view(&shared.catalog)?;
    let mut replaced = view.files.iter().filter(|file| file.start < range.1 && file.end > range.0);
    let local = replaced.any(|file| file.local);
    let kept = local || stream.is_local();
    let new = NewFile { file, path: kept.then(|| path.to_owned()), tier, local, published: true };
    let view = shared.catalog.replace(stream.log, range, &[new], due_us(grace))?;
    if !kept {
        remove(path)?;
        shared.catalog.forget_intent(path)?;
    }
    Ok(view)
}

async fn settle(shared: &Arc<Shared>, stream: &Arc<Moved>, intent: &Intent) -> Result<bool, MoverError> {
    // A file on a disk that is away would come back without its note, and pass for one of a later time.
    shared.store.check_there(&stream.location)?;
    if let Some(file) = &intent.file {
        // The table was about to be told of it. Only the table knows whether it was.
        let mut table = Table::open_own(&shared.store, &stream.location, stream.owner.as_ref()).await?;
        let mut known = has(table.as_mut(), &file.uri).await?;
        if !known && !stream.is_local() {
            if !intent.is_inherited && Duration::from_micros(now_us().abs_diff(intent.created_us)) < GIVEN_UP {
                return Ok(false);
            }
            // A request has no time by which it is carried out or never, and outlives the process that made it.
            if let Some(table) = &mut table {
                table.fence(&commit(shared, stream)).await?;
            }
            known = has(table.as_mut(), &file.uri).await?;
        }
        let (start, end) = intent.range;
        let is_left_to_table = if known {
            // Retention has taken what it replaces out of the catalog, and is about to take it out of the table.
            stream.view(&shared.catalog)?.files.iter().all(|file| file.end <= start || file.start >= end)
        } else if let Some(table) = table.as_ref().filter(|table| table.check_owner(stream.owner.as_ref()).is_err()) {
            // Whoever has restored the stream may have replaced it since, and keeps it for readers of the state before.
            table.refers_to(&file.uri).await?
        } else {
            false
        };
        if is_left_to_table {
            if !stream.is_local() {
                remove(&intent.path)?;
            }
            shared.catalog.forget_intent(&intent.path)?;
            return Ok(true);
        }
        if known {
            conclude(shared, stream, intent.range, (file.clone(), intent.tier, &intent.path), LOCAL_GRACE)?;
            tracing::info!(stream = stream.name, file = file.uri, "a merge that was interrupted is completed");
            return Ok(true);
        }
        if !stream.is_local() {
            match shared.store.delete(&file.uri).await {
                // Keys that may not delete would keep all merges and purges waiting, and each attempt would add a version.
                Err(error) if table.is_some() => {
                    tracing::warn!(stream = stream.name, %error, "a file that the table does not name is left to the sweep");
                }
                deleted => deleted?,
            }
        }
    } else if may_be_named(stream, intent) {
        let mut table = Table::look(&shared.store, &stream.location).await?;
        if has(table.as_mut(), &stream.uri(intent.tier, &intent.path)).await? {
            shared.catalog.forget_intent(&intent.path)?;
            return Ok(true);
        }
    }
    let recorded = stream.view(&shared.catalog)?.files.iter().any(|file| file.path.as_ref() == Some(&intent.path));
    // The sweep takes one that is kept when what it was to replace is back.
    if !recorded && !is_kept(shared, stream, &intent.path).await? {
        remove(&intent.path)?;
        tracing::info!(stream = stream.name, path = %intent.path.display(), "a file that was left over is deleted");
    }
    shared.catalog.forget_intent(&intent.path)?;
    Ok(true)
}

async fn has(table: Option<&mut Table>, uri: &str) -> Result<bool, MoverError> {
    let Some(table) = table else { return Ok(false) };
    Ok(table.files().await?.iter().any(|known| known.uri == uri))
}
