//! Deleting the table of a log that is dropped.

use streamcast_proto::stream::place::is_in_bucket;
use streamcast_sys::steps::step;

use super::error::TableError;
use super::live::Table;
use super::properties::RETIRED;
use super::{names, version};
use crate::store::{Object, Store};

/// Files deleted at a time.
const BATCH_FILES: usize = 1000;

/// What else belongs to a table. The Python package keeps a replica of its buffer there, which has rows, and a lease.
const BESIDE_DATA: [&str; 4] = ["metadata/", "_wal/", "_lease.json", "_lease.lock"];

/// What a deletion has, or would have, deleted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Deletion {
    /// Files.
    pub files: u64,
    /// Their bytes.
    pub bytes: u64,
}

/// Deletes the files of the table at `location`, whose log must be marked as finished (`litelink.retired`): data
/// first, then metadata, then the hint, and the version that has the mark last. So a call that was cut off can be made
/// again until nothing is left. Nothing there is deleted already. What else is below `location`, such as the tables of
/// somebody who publishes there, stays.
///
/// # Errors
/// [`TableError::NotRetired`], or the store's.
pub async fn delete_all(store: &Store, location: &str, dry_run: bool) -> Result<Deletion, TableError> {
    let location = location.trim_end_matches('/');
    let Some(mut table) = marked(store, location).await? else {
        return left_over(store, location, dry_run).await;
    };
    // The version that it names must outlast it.
    if table.hint_is_behind && !dry_run {
        table.repair().await?;
    }
    let last = table.metadata_uri();
    let (hint, lock) = (names::hint(location), format!("{}/.lock", names::metadata_directory(location)));
    let mut deletion = Deletion::default();
    let lasting = [hint.clone(), last.clone(), lock.clone()];
    delete_data(store, location, dry_run, &mut deletion).await?;
    let own = BESIDE_DATA.map(|name| format!("{location}/{name}"));
    let goes_now = |uri: &str| own.iter().any(|own| uri.starts_with(own)) && !lasting.iter().any(|it| it == uri);
    delete_below(store, location, goes_now, dry_run, &mut deletion).await?;
    for uri in [hint, last, lock] {
        if let Some(object) = store.head(&uri).await? {
            count(&mut deletion, &object);
        }
        // Also what seems to be missing: the 404 to a HEAD may be a gateway's, and a hint that stays keeps the next table out.
        if !dry_run {
            step("part of a table is deleted");
            store.delete(&uri).await?;
        }
    }
    if !dry_run {
        store.delete_empty_directories(location).await?;
    }
    Ok(deletion)
}

/// Deletes data files below a place where no table is, unless there are versions of one: a deletion that was cut off has
/// left these, and [`delete_all`] goes on with it.
///
/// # Errors
/// The store's.
pub async fn delete_unnamed(store: &Store, location: &str) -> Result<(), TableError> {
    if version::find(store, location).await?.is_some() || version::highest(store, location, |_| true).await?.is_some() {
        return Ok(());
    }
    delete_data(store, location, false, &mut Deletion::default()).await
}

/// Completes a deletion that has left nothing but the last version, if that has an owner. Nobody can take it over, and it would keep
/// every later owner of the stream out.
///
/// # Errors
/// As [`Table::remains`], or the store's.
pub async fn delete_last_version(store: &Store, location: &str) -> Result<(), TableError> {
    let is_left = |table: Table| table.lacks_hint && table.retired().is_some() && table.owner().is_some();
    if !Table::remains(store, location).await?.is_some_and(is_left) {
        return Ok(());
    }
    let mut data = store.list(&format!("{location}/data"))?;
    if data.next_page().await?.is_empty() {
        delete_all(store, location, false).await?;
    }
    Ok(())
}

/// On disk they are listed twice. A thread that waits for the disk outlives the work on its stream, and may give a file its name
/// after that was listed by the temporary one. Afterwards it has none to rename.
async fn delete_data(store: &Store, location: &str, dry_run: bool, deletion: &mut Deletion) -> Result<(), TableError> {
    let data = format!("{location}/data");
    delete_below(store, &data, |_| true, dry_run, deletion).await?;
    if dry_run || is_in_bucket(location) {
        return Ok(());
    }
    delete_below(store, &data, |_| true, dry_run, deletion).await
}

/// The table at the version that has the mark; `None` if there is no version at all.
async fn marked(store: &Store, location: &str) -> Result<Option<Table>, TableError> {
    // A deletion that was cut off may have left only the version that the hint had named.
    let Some(table) = Table::remains(store, location).await? else { return Ok(None) };
    if table.properties().contains_key(RETIRED) {
        Ok(Some(table))
    } else {
        Err(TableError::NotRetired { location: location.to_owned() })
    }
}

/// Where there is no version there must be nothing of a table; a lock and empty directories may be left.
async fn left_over(store: &Store, location: &str, dry_run: bool) -> Result<Deletion, TableError> {
    let lock = format!("{}/.lock", names::metadata_directory(location));
    for directory in [format!("{location}/data"), names::metadata_directory(location)] {
        let mut listing = store.list(&directory)?;
        while let page = listing.next_page().await?
            && !page.is_empty()
        {
            if let Some(object) = page.iter().find(|object| object.uri != lock && object.size_bytes > 0) {
                let what = "there are files at this place and no table's metadata, so it is not deleted".to_owned();
                return Err(TableError::Damaged { uri: object.uri.clone(), what });
            }
        }
    }
    if !dry_run {
        store.delete(&lock).await?;
        store.delete_empty_directories(location).await?;
    }
    Ok(Deletion::default())
}

async fn delete_below(
    store: &Store,
    prefix: &str,
    wanted: impl Fn(&str) -> bool,
    dry_run: bool,
    deletion: &mut Deletion,
) -> Result<(), TableError> {
    let mut listing = store.list(prefix)?;
    let mut batch = Vec::new();
    loop {
        let page = listing.next_page().await?;
        let done = page.is_empty();
        for object in page.into_iter().filter(|object| wanted(&object.uri)) {
            count(deletion, &object);
            batch.push(object.uri);
        }
        if !dry_run && (done || batch.len() >= BATCH_FILES) {
            store.delete_many(&std::mem::take(&mut batch)).await?;
        }
        if dry_run {
            batch.clear();
        }
        if done {
            return Ok(());
        }
    }
}

fn count(deletion: &mut Deletion, object: &Object) {
    deletion.files += 1;
    deletion.bytes += object.size_bytes;
}
