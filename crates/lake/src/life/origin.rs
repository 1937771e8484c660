//! What a stream is restored from: the documents at the place that is named, their copy beside the tables, or a table alone.

use std::path::Path;

use streamcast_table::store::{Store, is_same};
use streamcast_table::table::Table;

use super::error::LifeError;
use super::estate::Grounds;
use super::restore::Wanted;
use super::successors::as_table_has_it;
use crate::documents::{Current, Document, Documents, Holes, below, has_table, local_path, unless_damaged};

/// Where the stream may be below the prefix: in its own directory, or right there.
pub(super) fn places(wanted: &Wanted<'_>) -> [String; 2] {
    let prefix = wanted.published.trim_end_matches('/');
    [format!("{prefix}/{}", wanted.stream), prefix.to_owned()]
}

/// What a restore goes by.
pub(super) struct Origin {
    /// The newest document that is known.
    pub current: Current,
    /// The newest holes that are known.
    pub holes: Holes,
    /// Whether the document was made of what a table says.
    pub is_of_table_alone: bool,
}

/// Finds the documents of the stream. The place that is named may be a backup, so the copy beside the tables is asked as well.
pub(super) async fn find(grounds: Grounds<'_>, wanted: &Wanted<'_>) -> Result<Origin, LifeError> {
    let documents = grounds.documents(wanted.stream);
    let Some((named, is_copy)) = named(&documents, wanted).await? else {
        return Ok(Origin {
            current: of_table(grounds.store, wanted).await?,
            holes: Holes::default(),
            is_of_table_alone: true,
        });
    };
    let copy = unless_damaged(documents.copy_of(&named.document).await)?.filter(|copy| copy.source != named.source);
    let is_anothers = copy.as_ref().is_some_and(|copy| copy.document.stream_id != named.document.stream_id);
    if is_anothers || named.document.has_lost_directory(grounds.root)? {
        let published = named.document.live_log.published.unwrap_or_default();
        return Err(LifeError::Succeeded { stream: wanted.stream.to_owned(), published });
    }
    let holes = documents.holes(&named).await;
    // A copy is given up with `table_alone`, a data root's own documents never.
    let mut holes = if is_copy && wanted.table_alone { unless_damaged(holes)? } else { holes? }.unwrap_or_default();
    let Some(copy) = copy else { return Ok(Origin { current: named, holes, is_of_table_alone: false }) };
    // It may have erasures that a backup lacks, and whose rows are still in the tables.
    let there = documents.holes(&copy).await;
    let there = if wanted.table_alone { unless_damaged(there)? } else { there? };
    if let Some(there) = there.filter(|there| there.end() > holes.end()) {
        holes = there;
    }
    let current = if documents.is_later(&copy, &named).await? { copy } else { named };
    Ok(Origin { current, holes, is_of_table_alone: false })
}

/// The document at the place that is named, and whether it is the copy beside tables on disk.
async fn named(documents: &Documents, wanted: &Wanted<'_>) -> Result<Option<(Current, bool)>, LifeError> {
    for place in places(wanted) {
        if let Some(found) = documents.current_below(&place).await? {
            return Ok(Some((found, false)));
        }
        let Some(directory) = local_path(&place) else { continue };
        let copy = documents.of_claimant(&directory).await;
        if let Some(found) = if wanted.table_alone { unless_damaged(copy)? } else { copy? } {
            let live = &found.document.live_log;
            if !live.published.as_deref().is_some_and(|made| is_at(made, &directory)) {
                return Err(LifeError::TableMoved { found: below(&place, &live.name), recorded: live.table() });
            }
            return Ok(Some((found, true)));
        }
    }
    Ok(None)
}

/// Whether tables that were made below `published` are those in `directory`. A copy of a table names the files of its original, and
/// would delete them in time.
fn is_at(published: &str, directory: &Path) -> bool {
    local_path(published).is_some_and(|made| is_same(&made, directory))
}

/// A document for a table on disk that has none beside it, if that is of a stream's first log and still takes rows. The table's
/// UUID becomes the stream's: a restore that is made again comes to the same.
async fn of_table(store: &Store, wanted: &Wanted<'_>) -> Result<Current, LifeError> {
    let stream = wanted.stream;
    for place in places(wanted) {
        let Some(directory) = place.strip_prefix("file://").filter(|_| wanted.table_alone) else { break };
        let table = Table::open(store, &format!("{place}/{stream}")).await?;
        let Some(mut table) = table.filter(|table| table.retired().is_none()) else { continue };
        let recorded = table.recorded_location().to_owned();
        let is_here = |made: &&str| is_at(made, Path::new(directory));
        let Some(published) = recorded.strip_suffix(&format!("/{stream}")).filter(is_here) else {
            return Err(LifeError::TableMoved { found: table.location().to_owned(), recorded });
        };
        let start_offset = table.extent().await?.map_or(1, |(start, _)| start);
        let live = as_table_has_it(stream, stream.to_owned(), Some(published.to_owned()), start_offset, &table)?;
        let (document, source) = (Document::new(stream, &table.uuid(), live), format!("{directory}/{stream}"));
        return Ok(Current { version: None, document, source });
    }
    Err(LifeError::NothingThere { stream: stream.to_owned(), published: wanted.published.to_owned() })
}

/// Whether `document` is that of a backup, and no copy beside the tables tells what came after it: the data root may have revived the
/// stream since, or given offsets to erasures.
pub(super) fn may_be_old(root: &Path, wanted: &Wanted<'_>, document: &Document) -> bool {
    let is_named = |own: &str| {
        let home = Path::new(own).join(wanted.stream);
        places(wanted).iter().filter_map(|place| local_path(place)).any(|place| is_same(&place, &home))
    };
    !document.has_copy(root) && document.data_root.as_deref().is_some_and(|own| !is_named(own))
}

/// A table that is missing is taken for one that was never made, but not that of a data root whose document was found in another
/// place: then both were moved, and the stream would begin again without its rows.
pub(super) async fn check_place(store: &Store, wanted: &Wanted<'_>, document: &Document) -> Result<(), LifeError> {
    let table = document.live_log.table();
    let is_below = |place: &str| table.starts_with(&format!("{}/", place.trim_end_matches('/')));
    let is_in_root = document.data_root.as_ref().is_some_and(|root| is_below(&format!("file://{root}")));
    if !is_in_root || is_below(wanted.published) || Table::open(store, &table).await?.is_some() {
        return Ok(());
    }
    // With the table before it in its place nothing was moved, and retention has not come this far.
    let log = &document.live_log.name;
    if let Some(before) = document.sealed_logs.last()
        && !places(wanted).iter().any(|home| has_table(&format!("{home}/{log}/published"), log))
        && Table::open(store, &before.table()).await?.is_some()
    {
        return Ok(());
    }
    Err(LifeError::TableElsewhere { published: wanted.published.to_owned(), table })
}
