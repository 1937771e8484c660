//! The first row that came after a moment.

use streamcast_table::DataFile;
use streamcast_table::columns::{Layout, first_offset_after};
use streamcast_table::store::Store;
use streamcast_table::table::Table;

use super::error::LifeError;
use super::estate::Grounds;
use super::finish::layout;
use super::read::read_file;
use crate::documents::{Document, LiveLog};

/// The lowest offset in `files`, which are a log's in order, whose stamp is above `cutoff_us`; `None` if there is none.
/// Files follow each other in offsets, so the first that has such a row has the lowest. One file is read at most, but where a
/// table does not say which stamps its files have: there all are, up to that one.
pub(super) async fn first_newer(
    store: &Store,
    layout: &Layout,
    files: &[DataFile],
    cutoff_us: i64,
) -> Result<Option<i64>, LifeError> {
    for file in files.iter().filter(|file| file.ts_us.1 > cutoff_us) {
        if file.ts_us.0 > cutoff_us {
            return Ok(Some(file.start));
        }
        let layout = layout.clone();
        let found = read_file(store, file, move |source| first_offset_after(source, &layout, cutoff_us)).await?;
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}

/// The same of the log that is written; where it ends if nothing in it is newer.
pub(super) async fn first_newer_in_live(
    grounds: Grounds<'_>,
    document: &Document,
    cutoff_us: i64,
) -> Result<i64, LifeError> {
    let (stream, live): (&str, &LiveLog) = (&document.stream, &document.live_log);
    let layout = layout(stream, live)?;
    // Rows that are not published yet are there to be published: the floor stays at or below them. So it does where the table has
    // them and the catalog has not heard of that: they would be offered to it again after they have left it.
    let known = grounds.catalog.find(stream, &live.name).ok();
    let files = match Table::look(grounds.store, &live.table()).await? {
        Some(mut table) => table.files().await?,
        None => Vec::new(),
    };
    let first = first_newer(grounds.store, &layout, &files, cutoff_us).await?;
    // A table that is gone, or was set back, lacks rows that are no older for that.
    let end = files.last().map_or(i64::MIN, |file| file.end);
    let mut sealed = known.iter().flat_map(|known| known.files.iter());
    let lacking = sealed.find(|file| file.end > end && file.ts_us.1 > cutoff_us).map(|file| file.start);
    let floor = [first, lacking, known.as_ref().map(|known| known.published_end)].into_iter().flatten().min();
    Ok(floor.map_or(live.start_offset, |floor| floor.max(live.start_offset)))
}
