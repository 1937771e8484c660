//! What a stream that was deleted has published goes: the tables of its logs, and the documents beside them.

use std::path::Path;

use streamcast_sys::disk::may_exist;
use streamcast_sys::steps::step;
use streamcast_sys::telemetry::now_us;
use streamcast_table::Owner;
use streamcast_table::store::{Store, absent, local_uri};
use streamcast_table::table::{Table, delete_all, delete_unnamed};

use super::error::LifeError;
use super::finish::mark;
use crate::LakeError;
use crate::documents::{Document, Documents, below, lies_in, lies_in_log, local_path, log_number};

/// A stream that was deleted.
#[derive(Debug, Clone, Copy)]
pub struct Gone<'a> {
    /// Its name, which may be another stream's by now.
    pub stream: &'a str,
    /// Its UUID.
    pub stream_id: &'a str,
    /// Where its directory is now: `<home>/<stream>`.
    pub home: &'a Path,
    /// The data root that had its directory, with the tables that were in it.
    pub root: &'a Path,
}

/// Refuses to begin the deletion of a stream unless a document tells where its tables are, and none in its directory is another's.
///
/// # Errors
/// Those of [`check_own_directory`], and when no document makes sense.
pub async fn check_deletable(store: &Store, root: &Path, stream: &str) -> Result<(), LifeError> {
    let documents = Documents::new(root, stream, None);
    let current = documents.current_or_plain().await?.ok_or_else(|| LakeError::Missing { path: root.join(stream) })?;
    check_own_tables(store, root, stream, &current.document).await
}

/// Refuses a stream whose directory has tables of a data root that has restored the stream from this one.
/// Where no document makes sense, nothing is refused.
///
/// # Errors
/// Those of [`Table::check_owner_at`], and when the disk does not tell what there is.
pub async fn check_own_directory(store: &Store, root: &Path, stream: &str) -> Result<(), LifeError> {
    let Some(document) = Documents::sound_at_home(root, stream)? else { return Ok(()) };
    check_own_tables(store, root, stream, &document).await
}

async fn check_own_tables(store: &Store, root: &Path, stream: &str, document: &Document) -> Result<(), LifeError> {
    let inside = document.tables().filter(|(prefix, _)| lies_in(prefix, root, stream));
    // Not only those that the document names: the other one may have begun logs beside them.
    for path in inside.filter_map(|(prefix, _)| local_path(prefix)) {
        let entries = match path.read_dir().and_then(Iterator::collect::<Result<Vec<_>, _>>) {
            Err(error) if absent(&error) => continue,
            entries => entries.map_err(|source| LakeError::Io { action: "list", path, source })?,
        };
        // What else is there, `lost+found` say, need not be readable.
        for entry in entries.iter().filter(|entry| log_number(stream, &entry.file_name().to_string_lossy()).is_some()) {
            Table::check_owner_at(store, &local_uri(&entry.path()), document.owner.as_ref()).await?;
        }
    }
    Ok(())
}

/// Deletes everything that the stream has published outside of the directories of its logs, as its documents tell: tables first, each
/// as [`delete_all`] does, documents last. A call that was cut off is made again. Nothing outside of the directories of
/// its tables is touched, and nothing that belongs to a stream with another `stream_id`, or to a data root that has
/// restored this one.
///
/// # Errors
/// When documents or a store cannot be read or written; what is deleted by then stays so.
pub async fn delete_published(store: &Store, gone: &Gone<'_>) -> Result<(), LifeError> {
    let documents = Documents::new(gone.home, gone.stream, Some(std::sync::Arc::new(store.clone())));
    let Some(current) = documents.current_or_plain().await? else { return Ok(()) };
    let document = &current.document;
    if document.stream_id != gone.stream_id {
        return Ok(());
    }
    document.require_directory(store);
    let _claim = document.lock_claim(gone.root).await?;
    let has_lost_directory = document.has_lost_directory(gone.root)?;
    let (mut own, mut is_whole) = (Vec::new(), true);
    for (prefix, log) in document.tables() {
        // What was among its logs has gone with them, and another stream may be there by now.
        let is_missing = || local_path(prefix).is_some_and(|path| !may_exist(&path));
        let moved = lies_in_log(&format!("{prefix}/{log}"), gone.root, gone.stream)
            || lies_in(prefix, gone.root, gone.stream) && is_missing();
        if moved || has_lost_directory || document.is_anothers(prefix, gone.root) {
            continue;
        }
        if is_of_successor(store, document, prefix, log).await? {
            continue;
        }
        if documents.is_owned_below(prefix, document).await? {
            own.push(below(prefix, log));
        } else {
            is_whole = false;
        }
    }
    if document.has_copy(gone.root)
        && own.contains(&document.live_log.table())
        && !forestall_restores(store, document).await?
    {
        let published = document.live_log.published.as_deref();
        tracing::warn!(
            stream = gone.stream,
            published,
            "a restore has begun to take its tables, which stay; finish that, and delete it there"
        );
        return Ok(());
    }
    for location in own {
        is_whole &= delete_if_own(store, &location, document.owner.as_ref()).await?;
        step("delete: a table is deleted");
    }
    // Until here the copy of the documents has told whose the place is.
    if is_whole && !has_lost_directory && document.has_copy(gone.root) {
        documents.leave_tombstone(document).await?;
    }
    for (prefix, _) in document.tables() {
        documents.remove_below(prefix, document).await?;
    }
    if is_whole {
        document.release_directory(|claimant| claimant == document.stream_id)?;
    }
    Ok(())
}

/// Whether an earlier attempt has deleted the table of `log` from the data root that the stream was restored from, and the next stream
/// of the name there has its place. A table that was restored alone has two UUIDs as well, but it has an owner.
pub(super) async fn is_of_successor(
    store: &Store,
    document: &Document,
    prefix: &str,
    log: &str,
) -> Result<bool, LifeError> {
    if !document.is_named_by_another(prefix, log)? {
        return Ok(false);
    }
    let location = format!("{prefix}/{log}");
    Ok(Table::remains(store, &location).await?.is_none_or(|table| table.check_owner(None).is_ok()))
}

/// Marks the last table of `document` before any is deleted: a restore takes that first, and refuses one that is marked. False if one
/// has taken it, or the next where it revives the stream, and needs the others and the documents. A next one that nobody has taken goes.
async fn forestall_restores(store: &Store, document: &Document) -> Result<bool, LifeError> {
    let (live, owner) = (&document.live_log, document.owner.as_ref());
    let name = document.next_log_name().ok().filter(|_| document.retirement.is_some());
    let next = match live.published.as_deref().zip(name) {
        Some((published, name)) => Table::remains(store, &below(published, &name)).await?,
        None => None,
    };
    let is_revived = next.as_ref().is_some_and(|next| next.check_owner(owner).is_err());
    if is_revived || !mark_if_own(store, &live.table(), owner).await? {
        return Ok(false);
    }
    // A restore has made it and not taken it. The next stream of the name would meet it when it is migrated.
    let Some(next) = next.filter(|next| next.snapshot_count() == 0) else { return Ok(true) };
    delete_if_own(store, next.location(), owner).await
}

/// Deletes a table. False if it has another owner, and stays.
pub(super) async fn delete_if_own(store: &Store, location: &str, owner: Option<&Owner>) -> Result<bool, LifeError> {
    let is_own = mark_if_own(store, location, owner).await?;
    if is_own {
        delete_all(store, location, false).await?;
    }
    Ok(is_own)
}

/// Makes a table ready to be deleted, for which it needs the mark. False if it has another owner.
async fn mark_if_own(store: &Store, location: &str, owner: Option<&Owner>) -> Result<bool, LifeError> {
    match Table::remains(store, location).await? {
        Some(table) if table.check_owner(owner).is_err() => return Ok(false),
        // Without a hint none is marked.
        Some(table) if table.retired().is_none() => {
            table.put_hint_back().await?;
            mark(store, location, owner, 0, now_us()).await?;
        }
        Some(_) => {}
        // Files that were uploaded before there was a table to name them.
        None => delete_unnamed(store, location).await?,
    }
    Ok(true)
}
