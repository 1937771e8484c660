//! How a restore takes a stream from a data root that may still be at work, and from other restores.
//!
//! The table of the last log decides: whoever has that gets the rest. So each of the others is read, then it is made sure that the last
//! table is still this restore's, and then it is written only if it is as it was read.

use streamcast_table::Owner;
use streamcast_table::store::{Lock, Store};
use streamcast_table::table::{Commit, Table, TableError, TableSpec, delete_last_version};

use super::again::again_if_changed;
use super::delete::delete_if_own;
use super::error::LifeError;
use super::estate::Grounds;
use super::origin::find;
use super::restore::Wanted;
use crate::LakeError;
use crate::documents::{Current, Document};

/// Waits for a deletion on disk that is under way, and keeps others out while the value lasts.
///
/// # Errors
/// When the stream is no longer as it was `found`, or the deletion takes too long.
pub(super) async fn keep_deletions_out(
    grounds: Grounds<'_>,
    wanted: &Wanted<'_>,
    found: &Document,
) -> Result<Option<Lock>, LifeError> {
    let lock = found.lock_claim(grounds.root).await?;
    if lock.is_some() {
        check_as_found(found, &find(grounds, wanted).await?.current.document)?;
    }
    Ok(lock)
}

/// Makes the table of the last log, which had none when the stream was `found`.
///
/// # Errors
/// [`LakeError::Changed`] if another has made it since.
pub(super) async fn make_last(store: &Store, found: &Document, spec: &TableSpec) -> Result<Table, LifeError> {
    match Table::create(store, spec).await {
        Err(TableError::Exists { .. }) => Err(changed(found)),
        made => Ok(made?),
    }
}

/// Takes over the `table` of the last log. Where the stream turns out to be deleted, one that has never told of an offset goes: the
/// deletion may not have seen it, and with its owner it would keep the next stream of the name out.
///
/// # Errors
/// [`LakeError::Changed`] if the stream is no longer as it was `found`: its data root has ended the log or deleted the stream.
pub(super) async fn take_last(
    grounds: Grounds<'_>,
    wanted: &Wanted<'_>,
    found: &Document,
    table: &mut Table,
    commit: &Commit,
) -> Result<(), LifeError> {
    let was_unused = table.issued_through().is_none();
    if !table.take_over(commit).await? {
        return Err(changed(found));
    }
    // A log ends in the document first.
    let now = find(grounds, wanted).await.map(|origin| origin.current.document);
    let is_deleted = match &now {
        Ok(now) => now.stream_id != found.stream_id,
        Err(error) => matches!(error, LifeError::NothingThere { .. }),
    };
    if is_deleted
        && was_unused
        && table.snapshot_count() == 0
        && let Err(error) = delete_if_bare(grounds.store, table.location(), commit.owner.as_ref()).await
    {
        tracing::warn!(table = table.location(), %error, "the empty table of a deleted stream is left; delete it by hand");
    }
    check_as_found(found, &now?)
}

/// Deletes a table unless it has data files. They are there before it names them, and may be those of the next stream of the name, or
/// of this one, if its documents were only out of sight.
async fn delete_if_bare(store: &Store, location: &str, owner: Option<&Owner>) -> Result<(), LifeError> {
    let mut data = store.list(&format!("{location}/data"))?;
    if data.next_page().await?.is_empty() {
        delete_if_own(store, location, owner).await?;
    }
    Ok(())
}

fn check_as_found(found: &Document, now: &Document) -> Result<(), LifeError> {
    if now.stream_id != found.stream_id || found.has_ended_in(now) { Err(changed(found)) } else { Ok(()) }
}

/// Takes over the table at `location`, of an earlier log of `document`: rows are purged and cut off there, and it is deleted in time.
pub(super) async fn take_earlier(
    store: &Store,
    document: &Document,
    location: &str,
    commit: &Commit,
) -> Result<(), LifeError> {
    again_if_changed(|| async {
        let Some(mut table) = Table::open(store, location).await? else {
            return Ok(delete_last_version(store, location).await?);
        };
        check_has_last(store, document).await?;
        match table.take_over(commit).await {
            Ok(true) => Ok(()),
            Ok(false) | Err(TableError::Owned { .. }) => Err(changed(document)),
            Err(error) => Err(error.into()),
        }
    })
    .await
}

/// Makes the document that was `written` to the data root that beside the tables.
pub(super) async fn take_documents(grounds: Grounds<'_>, written: &Current) -> Result<(), LifeError> {
    let documents = grounds.documents(&written.document.stream);
    again_if_changed(|| documents.take_over(written, check_has_last(grounds.store, &written.document))).await
}

async fn check_has_last(store: &Store, document: &Document) -> Result<(), LifeError> {
    let location = document.live_log.table();
    let table = Table::open(store, &location).await?.ok_or(TableError::Missing { location })?;
    Ok(table.check_owner(document.owner.as_ref())?)
}

fn changed(document: &Document) -> LifeError {
    LakeError::Changed { stream: document.stream.clone() }.into()
}
