//! What a deleted stream leaves behind: out of the way of the next one of its name first, gone later. The journal says that
//! it is deleted before anything of it is touched, so a crash or a full disk may keep the rest from it.

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use streamcast_journal::{Deleted, Journal};
use streamcast_lake::LakeError;
use streamcast_lake::catalog::Catalog;
use streamcast_lake::documents::{Document, Documents, TABLE_PARTS, below, local_path, vacate};
use streamcast_lake::life::check_own_directory;
use streamcast_lake::mover::{Lake, MoverError};
use streamcast_proto::stream::name::TRASH;
use streamcast_sys::disk::{may_exist, remove_for_good, sync_directory, unless_gone};
use streamcast_sys::runtime::block_on;
use streamcast_table::store::{Store, StoreConfig};

use super::error::BrokerError;
use crate::config::Config;

/// What such a directory is called while it is removed.
const DOOMED: &str = ".doomed";

/// The directory that takes a deleted stream's.
pub(super) fn trash(root: &Path, deleted: &Deleted) -> PathBuf {
    root.join(TRASH).join(&deleted.stream_id)
}

/// Takes what there is of deleted streams of one name out of the way of the next one, which may be recorded already.
///
/// # Errors
/// When the disk refuses.
pub(super) fn clear_the_way<'a>(
    root: &Path,
    catalog: &Catalog,
    deletions: impl IntoIterator<Item = &'a Deleted>,
    is_recorded: bool,
) -> Result<(), BrokerError> {
    let deletions: Vec<_> = deletions.into_iter().collect();
    if !is_recorded {
        deletions.iter().try_for_each(|deleted| forget_files(catalog, deleted))?;
    }
    move_away(root, deletions, is_recorded)
}

/// Takes the logs of a deleted stream out of the catalog, where none of its name is recorded: the next has other files. Those of a later
/// stream stay, of which an older journal knows nothing.
///
/// # Errors
/// When the disk refuses.
pub(super) fn forget_files(catalog: &Catalog, deleted: &Deleted) -> Result<(), BrokerError> {
    for log in catalog.logs_of(&deleted.name, &deleted.stream_id) {
        catalog.remove_log(log.id).map_err(MoverError::from)?;
    }
    Ok(())
}

/// Takes the directory of a deleted stream called `name` out of the way where no broker runs, and none of that name is recorded.
///
/// # Errors
/// When the disk refuses, and while it may have tables below `published`, where those of the next one are to be.
pub fn clear_name(journal: &Journal, name: &str, published: Option<&str>) -> Result<(), BrokerError> {
    let (root, deletions) = (journal.root(), unfinished(journal, name)?);
    move_away(root, &deletions, false)?;
    check_place(root, &deletions, name, published)
}

/// Refuses the next stream called `name` while one of its `deletions` may have tables below `published`.
pub(super) fn check_place(
    root: &Path,
    deletions: &[Deleted],
    name: &str,
    published: Option<&str>,
) -> Result<(), BrokerError> {
    if published.is_some_and(|published| deletions.iter().any(|deleted| may_have_place(root, deleted, published))) {
        return Err(BrokerError::Deleting { name: name.to_owned() });
    }
    Ok(())
}

/// The deleted streams called `name` of which something may be left.
pub(super) fn unfinished(journal: &Journal, name: &str) -> Result<Vec<Deleted>, BrokerError> {
    let deletions = journal.recorded()?.deleted.into_iter();
    Ok(deletions.filter(|deleted| deleted.name == name && deleted.purged_us.is_none()).collect())
}

/// Whether a deleted stream whose directory is out of the way may still have tables below `published`. Its documents go after them.
fn may_have_place(root: &Path, deleted: &Deleted, published: &str) -> bool {
    let (trash, place) = (trash(root, deleted), below(published, &deleted.name));
    deleted.purged_us.is_none()
        && match Documents::sound_at_home(&trash, &deleted.name) {
            Ok(Some(document)) => {
                document.tables().any(|(prefix, _)| prefix == place) || encloses(&document, published)
            }
            Ok(None) => may_exist(&trash.join(&deleted.name)),
            Err(_) => true,
        }
}

/// Whether its deletion is in the way of the next stream of its name below `published`, although nothing there need tell of that: it
/// takes the table of that along, or waits for the disk of the same place.
pub(super) fn is_in_the_way(root: &Path, deleted: &Deleted, published: &str) -> bool {
    let Ok(Some(document)) = Documents::sound_at_home(&trash(root, deleted), &deleted.name) else { return false };
    let place = below(published, &deleted.name);
    let has_place =
        document.has_directory && document.has_copy(root) && document.tables().any(|(prefix, _)| prefix == place);
    encloses(&document, published) || has_place && local_path(&place).is_some_and(|directory| !may_exist(&directory))
}

/// Whether that table would be in a directory of a table of `document`, which is deleted with all that is in it. For a stream called
/// `data` it is enough that the one place is `PREFIX` and the other `PREFIX/data`.
fn encloses(document: &Document, published: &str) -> bool {
    let next = Path::new(published).join(&document.stream).join(&document.stream);
    let is_in = |table: PathBuf| TABLE_PARTS.iter().any(|part| next.starts_with(table.join(part)));
    document.tables().any(|(prefix, log)| is_in(Path::new(prefix).join(log)))
}

/// [`clear_the_way`] for every name, before streams are served.
///
/// # Errors
/// When the disk refuses, and `config` declares a stream that it is in the way of. Others are told when they come.
pub(super) fn clear_all_ways(
    config: &Config,
    lake: &Lake,
    journal: &Journal,
    deletions: &[Deleted],
) -> Result<(), BrokerError> {
    let mut by_name: BTreeMap<&str, Vec<&Deleted>> = BTreeMap::new();
    for deleted in deletions {
        by_name.entry(&deleted.name).or_default().push(deleted);
    }
    for (name, same) in by_name {
        let cleared = clear_the_way(lake.root(), lake.catalog(), same, journal.record(name).is_some());
        if config.streams.iter().any(|declared| declared.name == name) {
            cleared?;
        } else if let Err(error) = cleared {
            tracing::warn!(%error, stream = name, "what is left of a deleted stream is still in its place");
        }
    }
    Ok(())
}

/// Tells of streams that have documents in the data root and of which the journal knows nothing, not even their deletion. Their
/// directory is all that tells of those that were made within commits that are lost.
pub(super) fn tell_unrecorded(journal: &Journal, deletions: &[Deleted]) {
    let names =
        journal.root().read_dir().into_iter().flatten().filter_map(|home| home.ok()?.file_name().into_string().ok());
    let recorded: HashSet<String> = journal.streams().into_iter().map(|record| record.name).collect();
    for stream in names.filter(|name| !recorded.contains(name)) {
        if let Ok(Some(found)) = Documents::read_home(journal.root(), &stream)
            && !deletions.iter().any(|deleted| deleted.stream_id == found.document.stream_id)
        {
            let error = LakeError::Unrecorded { stream, path: found.source.into() };
            tracing::warn!(%error, "a stream is not served; if journal.db-wal was lost, so are its rows that were in no file");
        }
    }
}

/// Takes what the deleted streams of one name have in its directory out of the way, unless that is the next one's by now. Where streams
/// are served, the caller has the claim of the name.
///
/// # Errors
/// When the disk refuses, and while the directory has tables of another data root.
pub(super) fn move_away<'a>(
    root: &Path,
    deletions: impl IntoIterator<Item = &'a Deleted>,
    is_recorded: bool,
) -> Result<(), BrokerError> {
    let mut unfinished = deletions.into_iter().filter(|deleted| deleted.purged_us.is_none()).peekable();
    let Some(&Deleted { name, .. }) = unfinished.peek() else { return Ok(()) };
    let owner = match Documents::sound_at_home(root, name) {
        Ok(Some(document)) => unfinished.find(|deleted| deleted.stream_id == document.stream_id),
        // Each was out of the way before the next was made.
        _ => unfinished.max_by_key(|deleted| deleted.stream).filter(|_| !is_recorded),
    };
    let Some(trash) = owner.map(|deleted| trash(root, deleted)).filter(|trash| !trash.join(name).exists()) else {
        return Ok(());
    };
    let failed = |source| LakeError::Io { action: "move away", path: root.join(name), source };
    if may_exist(&root.join(name)) && !root.join(name).is_file() {
        // Another data root may have restored the stream since its deletion began. Not every caller has a lake, and no bucket is asked.
        block_on(check_own_directory(&Store::new(StoreConfig::default()), root, name)).map_err(failed)??;
    }
    Ok(vacate(root, name, &trash).map_err(failed)?)
}

/// Deletes what [`move_away`] has moved of the stream `name`, so that no crash brings it back.
pub(super) fn remove(trash: &Path, name: &str) -> io::Result<()> {
    // Its documents go at once: half of them would be damaged ones for the next attempt, and for all after it.
    let doomed = trash.join(DOOMED);
    unless_gone(fs::remove_dir_all(&doomed))?;
    unless_gone(fs::rename(trash.join(name), &doomed).and_then(|()| sync_directory(trash)))?;
    remove_for_good(trash, fs::remove_dir_all)
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd as _;

    use super::*;

    #[test]
    fn a_directory_without_documents_is_of_the_last_stream_that_had_the_name() {
        let root = tempfile::tempdir().expect("a directory");
        fs::create_dir_all(root.path().join("t/t/data")).expect("made");
        let deleted = |stream: u32| Deleted {
            stream_id: stream.to_string(),
            stream,
            name: "t".to_owned(),
            deleted_us: 1,
            purged_us: None,
        };
        move_away(root.path(), &[deleted(1), deleted(3), deleted(2)], false).expect("moved");
        assert!(trash(root.path(), &deleted(3)).join("t/t/data").is_dir());
    }

    #[test]
    fn no_document_is_deleted_where_the_next_attempt_would_read_the_others() {
        let root = tempfile::tempdir().expect("a directory");
        let (trash, versions) = (root.path().join("id"), root.path().join("id/t/t.metadata"));
        for directory in [&versions, &trash.join(DOOMED).join("of an earlier attempt")] {
            fs::create_dir_all(directory).expect("made");
        }
        let hint = fs::File::create(versions.join("version-hint.text")).expect("made");
        remove(&trash, "t").expect("removed");
        assert!(!trash.exists());
        let last_seen = fs::read_link(format!("/proc/self/fd/{}", hint.as_raw_fd())).expect("it is open");
        assert!(!last_seen.to_string_lossy().contains("/id/t/"), "{}", last_seen.display());
        remove(&trash, "t").expect("nothing is left");
    }
}
