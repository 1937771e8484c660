//! Documents of a stream beside its tables: those that a start has left to be written there, and that of holes, which follows the
//! journal, so that a stream that is restored knows what was erased.

use std::sync::Arc;

use futures_util::future::OptionFuture;
use streamcast_sys::telemetry::now_us;
use streamcast_table::table::TableError;

use super::error::MoverError;
use super::repair::{Asks, repair};
use super::shared::{Shared, blocking};
use super::stream::Moved;
use crate::boxed::boxed;
use crate::documents::Holes;
use crate::life::mark_finished;

/// Writes what the copy lacks of the data root's documents, settles what a crash left in a bucket, and marks finished tables: once
/// after a start, which does not wait for a bucket.
pub(super) async fn complete_documents(shared: &Arc<Shared>, stream: &Arc<Moved>) -> Result<(), MoverError> {
    if !stream.documents_due.is_due() {
        return Ok(());
    }
    let begun = stream.documents_due.begin();
    // Retention, which commits documents, holds it as well.
    let _rewriting = stream.rewriting.lock().await;
    match complete_copy(shared, stream).await {
        // Without a copy only the mark on the table was due, which is left to the data root that has taken that.
        Err(MoverError::Table(TableError::Owned { .. })) if !stream.has_copy => {
            stream.documents_due.end(&begun);
            return Ok(());
        }
        completed => completed?,
    }
    // On disk the start has done it.
    if !stream.is_local() {
        repair(shared, stream, Asks::Table).await?;
    }
    if let Some(current) = shared.grounds().documents(&stream.name).current().await.map_err(MoverError::documents)? {
        mark_finished(&shared.store, &current.document, now_us()).await.map_err(MoverError::documents)?;
    }
    stream.documents_due.end(&begun);
    Ok(())
}

async fn complete_copy(shared: &Arc<Shared>, stream: &Arc<Moved>) -> Result<(), MoverError> {
    super::in_step::check_copy(shared, stream).await?;
    let places = stream.bucket().map(|bucket| shared.places_of(bucket));
    let _place = OptionFuture::from(places.as_ref().map(|places| places.completing.acquire())).await;
    shared.grounds().documents(&stream.name).complete_current().await.map_err(MoverError::documents)
}

/// Has the copy of the documents name the log whose table is about to be made. A restore goes by that: it would not find the rows of the
/// table.
pub(super) async fn name_log(shared: &Arc<Shared>, stream: &Arc<Moved>) -> Result<(), MoverError> {
    if stream.documents_due.is_due() { boxed(complete_copy(shared, stream)).await } else { Ok(()) }
}

/// Has a copy on disk follow: a table that exists does not wait for one that cannot be written, so it may lack any change.
pub(super) async fn follow_on_disk(shared: &Arc<Shared>, stream: &Arc<Moved>) -> Result<(), MoverError> {
    if stream.has_copy && stream.is_local() { complete_copy(shared, stream).await } else { Ok(()) }
}

/// Publishes which offsets of a stream hold no rows, if that has changed.
pub(super) async fn publish_holes(shared: &Arc<Shared>, stream: &Arc<Moved>) -> Result<(), MoverError> {
    let id = stream.id;
    let mut published = stream.holes_published.lock().await;
    let Some(last) = shared.read(|reader| Ok(reader.last_hole(id)?))? else { return Ok(()) };
    if *published == last && !stream.holes_due.is_due() {
        return Ok(());
    }
    let begun = stream.holes_due.begin();
    super::in_step::check_copy(shared, stream).await?;
    let documents = shared.grounds().documents(&stream.name);
    let Some(current) = documents.current().await.map_err(MoverError::documents)? else { return Ok(()) };
    let worker = Arc::clone(shared);
    let (holes, erasures) = blocking(move || worker.read(|reader| Ok(reader.holes(id)?))).await?;
    let holes = Holes { stream_id: current.document.stream_id.clone(), holes, erasures };
    documents.write_holes(&current.document, &holes).await.map_err(MoverError::documents)?;
    *published = last;
    stream.holes_due.end(&begun);
    if let Err(error) = follow_on_disk(shared, stream).await {
        tracing::warn!(stream = stream.name, %error, "the copy of the documents beside the tables gets the holes later");
    }
    Ok(())
}
