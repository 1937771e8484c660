//! Whether the journal, the catalog and the table of a stream are of the same time. Whoever has put one of them back from a copy,
//! or deleted it, is told before an offset is given out again or a file is taken for nobody's.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use tokio::time::timeout;

use super::clean::{list, recorded_here};
use super::error::MoverError;
use super::shared::Shared;
use super::stream::Moved;
use crate::journal::{self, StreamRecord};
use crate::lake::catalog::LogView;
use crate::lake::documents::{Current, Documents};
use crate::lake::store::StoreError;
use crate::lake::table::Table;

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

/// The table knows of no offset that is still to be given out, and of no end that the data root does not know of: a later log has
/// the offsets behind that. One that is somebody else's by now is for publishing to tell of.
pub(super) fn check_table(shared: &Shared, stream: &Moved, table: &Table) -> Result<(), MoverError> {
    if table.check_owner(stream.owner.as_ref()).is_err() {
        return Ok(());
    }
    let (issued, end) = (table.issued_through().unwrap_or(i64::MIN), stream.counters.end_offset.load(Relaxed));
    if issued >= end {
        return Err(MoverError::Behind { location: stream.location.clone(), issued, end });
    }
    if table.retired().is_none() {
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

/// The same before a bucket gets documents of this data root. A table that is damaged is for publishing to tell of.
pub(super) async fn check_bucket(shared: &Shared, stream: &Moved) -> Result<(), MoverError> {
    match Table::look(&shared.store, &stream.location).await {
        Ok(Some(table)) => check_table(shared, stream, &table),
        Err(error) if error.is_transient() => Err(error.into()),
        _ => Ok(()),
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
    let check = |table: Option<Table>| table.map_or(Ok(()), |table| check_table(shared, stream, &table));
    let settle = |table| check(table).map(|()| journal::note_original(&shared.root, record));
    let open = || Table::look(&shared.store, &stream.location);
    if stream.is_local() {
        if !journal::may_be_copied(&shared.root, record) {
            return check(open().await.ok().flatten());
        }
        if let Err(StoreError::Away { directory }) = shared.store.check_there(&stream.location) {
            return Err(MoverError::MayBeBehind { directory, location: stream.location.clone() });
        }
        return open().await.map_or(Ok(()), settle);
    }
    if !stream.has_tasks() || !journal::may_be_copied(&shared.root, record) {
        return Ok(());
    }
    let (began, waited) = (Instant::now(), Duration::from_micros(shared.asked_buckets_us.load(Relaxed)));
    let answer = timeout(BUCKET_PATIENCE.saturating_sub(waited), open()).await;
    // Streams that come into service later use up the time only where they get no answer.
    if shared.jobs.get().is_none() || !matches!(answer, Ok(Ok(_))) {
        shared.asked_buckets_us.fetch_add(began.elapsed().as_micros() as u64, Relaxed);
    }
    match answer {
        Ok(Ok(table)) => settle(table),
        _ => {
            tracing::warn!(
                stream = stream.name,
                table = stream.location,
                "the table cannot be asked whether it is ahead; if this data root is an older copy, offsets are given out again"
            );
            Ok(())
        }
    }
}
