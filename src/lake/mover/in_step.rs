//! Whether the journal, the catalog and the table of a stream are of the same time. Whoever has put one of them back from a copy,
//! or deleted it, is told before an offset is given out again or a file is taken for nobody's.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use tokio::time::timeout;

use super::clean::{list, recorded_here};
use super::error::MoverError;
use super::shared::Shared;
use super::stream::Moved;
use crate::journal::{self, StreamRecord};
use crate::lake::catalog::LogView;
use crate::lake::documents::{Current, Documents, lies_in};
use crate::lake::store::StoreError;
use crate::lake::table::{Table, TableError};

/// How long the start of a data root that may be a copy waits for buckets, over all streams.
const BUCKET_PATIENCE: Duration = Duration::from_secs(10);

/// The catalog is neither ahead of the journal, nor has it forgotten files whose rows have left that.
pub(super) fn check_catalog(shared: &Shared, stream: &Moved, record: &StreamRecord) -> Result<(), MoverError> {
    let view = stream.view(&shared.catalog)?;
    let (sealed_end, end) = (view.sealed_end, record.end_offset);
    if sealed_end > end {
        // The next rows would count as sealed, and be deleted.
        return Err(MoverError::Ahead { stream: stream.name.clone(), sealed_end, end });
    }
    let from = sealed_end.max(record.floor.unwrap_or(i64::MIN));
    if from >= end {
        return Ok(());
    }
    let (to, skipped) = shared.read(|reader| {
        let to = reader.first_offset(stream.id)?.unwrap_or(end).max(from);
        Ok((to, reader.skipped_between(stream.id, from, to)?))
    })?;
    if skipped == to.abs_diff(from) {
        return Ok(());
    }
    let known = recorded_here(shared, stream)?;
    for directory in stream.directories() {
        let mut files = list(&directory)?.into_iter().map(|(path, _)| path);
        if let Some(file) = files.find(|path| path.extension() == Some("parquet".as_ref()) && !known.contains(path)) {
            return Err(MoverError::Forgotten { stream: stream.name.clone(), from, to, file });
        }
    }
    // Nothing here has them; sealing says so, and the other streams are served.
    Ok(())
}

/// Tells of files that the catalog names and that are not there. The stream is served all the same: only whoever needs
/// their rows is refused.
pub(super) fn tell_missing(shared: &Shared, stream: &Moved, view: &LogView) {
    let mut missing = view.files.iter().filter_map(|file| {
        let path = file.path.as_deref().filter(|path| matches!(path.try_exists(), Ok(false)))?;
        // Of a disk that is away others tell.
        shared.store.check_there(&file.uri).is_ok().then_some(path)
    });
    if let Some(first) = missing.next() {
        tracing::warn!(
            stream = stream.name,
            first = %first.display(),
            files = 1 + missing.count(),
            "files that lake.db names are missing, and their rows cannot be replayed: put them back, or the lake.db of their time; \
             or `restore` the stream into a new data root"
        );
    }
}

/// The table knows of no offset that is still to be given out, and of no end that the data root does not
/// know of: a later log has the offsets behind that.
pub(super) fn check_table(shared: &Shared, stream: &Moved, table: &Table) -> Result<(), MoverError> {
    let (issued, end) = (table.issued_through().unwrap_or(i64::MIN), stream.undisputed_end());
    if issued >= end {
        return Err(MoverError::Behind { location: stream.location.clone(), issued, end });
    }
    // One in the data root is put back together with it: there it is the documents that were lost, and `retire` mends them.
    if table.retired().is_none() || lies_in(&stream.location, &shared.root, &stream.name) {
        return Ok(());
    }
    // A table is marked only after the document has said that its log is over.
    match Documents::read_home(&shared.root, &stream.name).map_err(MoverError::documents)? {
        Some(Current { document, .. })
            if document.retirement.is_none() && document.live_log.name == stream.log_name =>
        {
            Err(MoverError::Ended { location: stream.location.clone() })
        }
        _ => Ok(()),
    }
}

/// The same of whatever is at the place of the table, unless that has been compared; and no later stream of the name has the place. A
/// table that is somebody else's by now is for publishing to tell of.
pub(super) async fn compare(shared: &Shared, stream: &Moved, table: Option<&Table>) -> Result<(), MoverError> {
    if stream.is_compared() || table.is_some_and(|table| table.check_owner(stream.owner.as_ref()).is_err()) {
        return Ok(());
    }
    table.map_or(Ok(()), |table| check_table(shared, stream, table))?;
    let documents = Documents::new(&shared.root, &stream.name, Some(Arc::new(shared.store.clone())));
    if documents.is_replaced(&shared.root).await? {
        return Err(MoverError::Replaced { location: stream.location.clone() });
    }
    stream.note_compared();
    Ok(())
}

async fn look_and_compare(shared: &Shared, stream: &Moved) -> Result<(), MoverError> {
    compare(shared, stream, Table::look(&shared.store, &stream.location).await?.as_ref()).await
}

/// The same before a bucket gets documents of this data root. A table that is damaged is for publishing to tell of.
pub(super) async fn check_bucket(shared: &Shared, stream: &Moved) -> Result<(), MoverError> {
    if stream.is_local() || stream.is_compared() {
        return Ok(());
    }
    match look_and_compare(shared, stream).await {
        Err(MoverError::Table(error)) if !matches!(error, TableError::Store(_)) => Ok(()),
        outcome => outcome,
    }
}

/// The same before the first row is taken. A bucket is asked only where the data root may be a copy, so that no other start waits
/// for one; and only such a root needs the disk of its tables to be mounted. A table that cannot be read is for publishing to
/// tell of.
pub(super) async fn check_table_first(
    shared: &Shared,
    stream: &Moved,
    record: &StreamRecord,
) -> Result<(), MoverError> {
    let may_be_copied = journal::may_be_copied(&shared.root, record);
    let outcome = if stream.is_local() {
        if may_be_copied && let Err(StoreError::Away { directory }) = shared.store.check_there(&stream.location) {
            return Err(MoverError::MayBeBehind { directory, location: stream.location.clone() });
        }
        Some(look_and_compare(shared, stream).await)
    } else if may_be_copied && stream.has_tasks() {
        let (began, waited) = (Instant::now(), Duration::from_micros(shared.asked_buckets_us.load(Relaxed)));
        let outcome = timeout(BUCKET_PATIENCE.saturating_sub(waited), look_and_compare(shared, stream)).await.ok();
        let is_answered = outcome.as_ref().is_some_and(|it| it.as_ref().err().is_none_or(MoverError::is_of_older_copy));
        // Streams that come into service later use up the time only where they get no answer.
        if shared.jobs.get().is_none() || !is_answered {
            shared.asked_buckets_us.fetch_add(began.elapsed().as_micros() as u64, Relaxed);
        }
        if !is_answered {
            tracing::warn!(
                stream = stream.name,
                table = stream.location,
                "the table cannot be asked whether it is ahead; if this data root is an older copy, offsets are given out again"
            );
        }
        outcome
    } else {
        None
    };
    match outcome {
        Some(Ok(())) if may_be_copied => journal::note_original(&shared.root, record),
        Some(Err(error)) if error.is_of_older_copy() => return Err(error),
        _ => {}
    }
    Ok(())
}
