//! A table that does not have what it had: it was deleted, or an earlier state of it was brought back. What is still here
//! goes to it once more, and nothing is added behind rows that nobody has.

use std::sync::Arc;

use streamcast_sys::steps::step;
use streamcast_table::columns::{Source, describe};
use streamcast_table::table::{Table, TableError};

use super::error::MoverError;
use super::in_step;
use super::seal::view_numbers;
use super::shared::{Shared, blocking};
use super::stream::Moved;

/// Opens the table of a stream, if there is one and it is not open. Files that count as published and that it does not have
/// wait to be published again.
///
/// # Errors
/// [`MoverError::Lost`] when some of them are not here either; when the data root is an older copy, or something cannot be read.
pub(super) async fn find(
    shared: &Arc<Shared>,
    stream: &Arc<Moved>,
    slot: &mut Option<Table>,
) -> Result<(), MoverError> {
    if slot.is_none() {
        let mut table = Table::open_own(&shared.store, &stream.location, stream.owner.as_ref()).await?;
        // A table that is compared now tells whose it is. Without one, a stream that has files is about to make it.
        let is_in_doubt =
            if table.is_some() { stream.is_compared() } else { !stream.view(&shared.catalog)?.files.is_empty() };
        in_step::compare(shared, stream, table.as_ref()).await?;
        if is_in_doubt {
            in_step::check_place(shared, stream).await?;
        }
        recall(shared, stream, table.as_mut()).await?;
        *slot = table;
    }
    Ok(())
}

/// Makes sure that the table has, now, the files that are copies here and begin at or below `through`: they are about to be the
/// only ones. An object that is missing or of another size is uploaded again. The caller keeps others from rewriting files.
///
/// # Errors
/// As [`find`], and when the table is somebody else's, is damaged, or lacks an object that is not here.
pub(super) async fn confirm(shared: &Arc<Shared>, stream: &Arc<Moved>, through: i64) -> Result<(), MoverError> {
    if stream.is_local() {
        return Ok(());
    }
    let named = {
        let mut slot = stream.table.lock().await;
        if let Some(table) = slot.as_mut()
            && !table.is_as_known().await
        {
            *slot = None;
        }
        find(shared, stream, &mut slot).await?;
        let Some(table) = slot.as_mut() else { return Ok(()) };
        table.check_owner(stream.owner.as_ref())?;
        table.check_readable().await?;
        table.files().await?
    };
    let view = stream.view(&shared.catalog)?;
    for file in view.files.iter().filter(|file| file.start <= through && file.published) {
        let Some(path) = file.path.as_deref() else { continue };
        // Its own object, unless somebody else has written the table anew or set it back.
        let first = named.partition_point(|there| there.end <= file.start);
        for there in named[first..].iter().take_while(|there| there.start < file.end) {
            if shared.store.size(&there.uri).await? == Some(there.size_bytes) {
                continue;
            }
            if there.uri != file.uri || !path.metadata().is_ok_and(|found| found.len() == there.size_bytes) {
                let what = format!("it is missing or cut, and {} is kept for that", path.display());
                return Err(TableError::Damaged { uri: there.uri.clone(), what }.into());
            }
            shared.store.upload(path, &file.uri).await?;
            tracing::warn!(
                stream = stream.name,
                file = file.uri,
                "a file of the table was missing or cut; it is there again"
            );
        }
    }
    Ok(())
}

async fn recall(shared: &Arc<Shared>, stream: &Arc<Moved>, table: Option<&mut Table>) -> Result<(), MoverError> {
    let view = stream.view(&shared.catalog)?;
    let Some(published) = view.files.iter().rev().find(|file| file.published).map(|file| file.end) else {
        return Ok(());
    };
    let extent = match table {
        Some(table) => table.extent().await?,
        None => None,
    };
    let end = extent.map_or(i64::MIN, |(_, end)| end);
    if end >= published {
        return Ok(());
    }
    let missing: Vec<_> = view.files.iter().filter(|file| file.published && file.end > end).cloned().collect();
    let (worker, lake) = (Arc::clone(stream), Arc::clone(shared));
    let (here, lost) = blocking(move || {
        // One whose rows were all purged is not missed.
        let missing = lake.read(|reader| {
            let mut with_rows = Vec::new();
            for file in missing {
                let start = file.start.max(end);
                if reader.skipped_between(worker.id, start, file.end)? < file.end.abs_diff(start) {
                    with_rows.push(file);
                }
            }
            Ok(with_rows)
        })?;
        let (mut here, mut lost) = (Vec::new(), None);
        for file in missing {
            match file.path.as_deref().filter(|path| file.start >= end && path.exists()) {
                Some(path) => here.push((file.start, describe(Source::file(path)?, &worker.layout, &file.uri)?)),
                None => lost = Some((lost.map_or(file.start.max(end), |(from, _)| from), file.end)),
            }
        }
        Ok((here, lost))
    })
    .await?;
    if !here.is_empty() {
        let view = shared.catalog.recall(stream.log, &here)?;
        step("recall: the catalog knows what the table lacks");
        stream.counters.lake.saw(&view_numbers(&view));
        // Where files went, documents may have gone as well.
        stream.holes_due.ask();
        stream.documents_may_differ();
        let (table, files) = (&stream.location, here.len());
        tracing::warn!(
            stream = stream.name,
            table,
            files,
            "the table lacks files that it had; they are published again"
        );
    }
    match lost {
        Some((from, to)) => Err(MoverError::Lost { location: stream.location.clone(), from, to }),
        None => Ok(()),
    }
}
