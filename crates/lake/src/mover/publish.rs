//! Publishing: sealed files become part of the Iceberg table.
//!
//! Files are uploaded under their own names where the table is elsewhere, then one commit adds all of them, then the
//! catalog marks them. Every step can be made again: an upload overwrites the same bytes, and the table leaves out
//! files whose offsets it has.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use streamcast_sys::steps::step;
use streamcast_table::columns::{Source, describe};
use streamcast_table::table::{Commit, Table};

use super::error::MoverError;
use super::seal::view_numbers;
use super::shared::{Shared, blocking};
use super::stream::Moved;
use super::{holes, recall};
use crate::catalog::{LogView, SealedFile};

/// Files that one commit adds, at most.
const MAX_FILES_PER_COMMIT: usize = 512;

/// Bytes of them, about: none of the files counts as published, and can leave the disk, before the last is uploaded.
const MAX_BYTES_PER_COMMIT: u64 = 1 << 30;

/// Publishes everything that is sealed when its turn comes, and notes since when the rest waits.
pub(super) async fn publish(shared: &Arc<Shared>, stream: &Arc<Moved>) -> Result<(), MoverError> {
    let mut table = stream.table.lock().await;
    // Files may be sealed faster than they are committed.
    let end = stream.view(&shared.catalog)?.sealed_end;
    while stream.view(&shared.catalog)?.files.iter().any(|file| !file.published && file.start < end) {
        let outcome = publish_next(shared, stream, &mut table).await;
        stream.reachable.store(outcome.is_ok(), Relaxed);
        // Whatever it was, the next attempt looks at the table anew.
        outcome.inspect_err(|_| *table = None)?;
        // What an outage has left can take hours, and evictions are what makes room on the disk meanwhile.
        drop(table);
        table = stream.table.lock().await;
    }
    stream.reachable.store(true, Relaxed);
    look_at_lag(shared, stream)
}

/// The first files that wait, as many as one commit takes.
fn next_commit(view: &LogView) -> impl Iterator<Item = &Arc<SealedFile>> {
    let mut bytes = 0;
    let fits = move |file: &&Arc<SealedFile>| {
        bytes += file.size_bytes;
        bytes == file.size_bytes || bytes <= MAX_BYTES_PER_COMMIT
    };
    view.files.iter().filter(|file| !file.published).take(MAX_FILES_PER_COMMIT).take_while(fits)
}

/// Whether more wait.
pub(super) fn has_backlog(view: &LogView) -> bool {
    view.files.iter().filter(|file| !file.published).count() > next_commit(view).count()
}

/// Publishes the files of the next commit.
async fn publish_next(shared: &Arc<Shared>, stream: &Arc<Moved>, slot: &mut Option<Table>) -> Result<(), MoverError> {
    // Files that the table lacks go before those that it never had.
    recall::find(shared, stream, slot).await?;
    let view = stream.view(&shared.catalog)?;
    let waiting: Vec<_> = next_commit(&view).cloned().collect();
    let Some(last) = waiting.last() else { return Ok(()) };
    let published_end = last.end;
    let starts: Vec<i64> = waiting.iter().map(|file| file.start).collect();
    // Nothing is uploaded to somebody else's table, or for one that `open` would refuse to make afterwards.
    if let Some(table) = slot.as_ref() {
        table.check_owner(stream.owner.as_ref())?;
        super::in_step::check_table(shared, stream, table)?;
    } else {
        holes::name_log(shared, stream).await?;
    }
    for file in &waiting {
        // A table that names a file which is not there, or whose footer is damaged, cannot be read at all.
        if file.is_shared() && shared.store.size(&file.uri).await? != Some(file.size_bytes) {
            return Err(MoverError::FileGone { uri: file.uri.clone() });
        }
        let Some(path) = &file.path else { continue };
        let (worker, here) = (Arc::clone(stream), path.clone());
        blocking(move || Ok(describe(Source::file(&here)?, &worker.layout, "")?)).await?;
        // An attempt that fails at a later file, or that the catalog had no room to note, is made again every few seconds.
        let may_be_sent = file.end <= stream.told_end.load(Relaxed) || !stream.reachable.load(Relaxed);
        if !(file.is_shared() || may_be_sent && shared.store.size(&file.uri).await? == Some(file.size_bytes)) {
            shared.store.upload_awaited(path, &file.uri, stream.acknowledging.try_lock().is_err()).await?;
            step("publish: a file is uploaded");
        }
    }
    let mut files = shared.catalog.data_files(stream.log, &starts)?;
    for (file, known) in files.iter_mut().zip(&waiting) {
        file.uri.clone_from(&known.uri);
    }
    if files.len() != waiting.len() {
        return Err(MoverError::Broken(format!(
            "the catalog describes {} of {} files of log {:?}",
            files.len(),
            waiting.len(),
            stream.log_name
        )));
    }
    let table = open(shared, stream, slot).await?;
    stream.told_end.fetch_max(published_end, Relaxed);
    table.append(&files, &commit(shared, stream)).await?;
    step("publish: the table has the files");
    let view = shared.catalog.mark_published(stream.log, &starts, published_end)?;
    step("publish: the catalog knows");
    stream.counters.lake.saw(&view_numbers(&view));
    Ok(())
}

/// The table, opened or created.
pub(super) async fn open<'a>(
    shared: &Arc<Shared>,
    stream: &Arc<Moved>,
    slot: &'a mut Option<Table>,
) -> Result<&'a mut Table, MoverError> {
    recall::find(shared, stream, slot).await?;
    let table = match slot.take() {
        Some(table) => table,
        None => {
            stream.check_home(shared)?;
            holes::name_log(shared, stream).await?;
            Table::create_or_open(&shared.store, &stream.table_spec()?).await?
        }
    };
    Ok(slot.insert(table))
}

/// Makes sure that the table is not somebody else's, before a file is written for it.
pub(super) async fn check_owner(shared: &Arc<Shared>, stream: &Arc<Moved>) -> Result<(), MoverError> {
    Ok(open(shared, stream, &mut *stream.table.lock().await).await?.check_owner(stream.owner.as_ref())?)
}

/// What goes with every change of the table.
pub(super) fn commit(shared: &Shared, stream: &Moved) -> Commit {
    Commit {
        issued_through: Some(stream.undisputed_end() - 1).filter(|issued| *issued >= 0),
        writer_epoch: Some(shared.catalog.writer_epoch()),
        owner: stream.owner.clone(),
        ..Commit::default()
    }
}

/// Notes since when rows wait to be in the table.
pub(super) fn look_at_lag(shared: &Shared, stream: &Moved) -> Result<(), MoverError> {
    let view = stream.view(&shared.catalog)?;
    let mut numbers = view_numbers(&view);
    if numbers.unpublished_since_us.is_none() {
        let sealed_end = view.sealed_end;
        let since_us = if stream.has_unsealed() {
            shared.read(|reader| Ok(reader.ts_us_at(stream.id, sealed_end)?))?
        } else {
            None
        };
        numbers.unpublished_since_us = Some(since_us.unwrap_or(0));
    }
    stream.counters.lake.saw(&numbers);
    Ok(())
}
