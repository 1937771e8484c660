//! Whether the journal, the catalog and the table of a stream are of the same time. Whoever has put one of them back from a copy,
//! or deleted it, is told before an offset is given out again or a file is taken for nobody's.

use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use streamcast_journal::{self, StreamRecord};
use streamcast_sys::disk::{is_missing_or_empty, may_exist};
use streamcast_table::store::{StoreError, absent, put_file_if_absent};
use streamcast_table::table::{Table, TableError};
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::clean::{list, recorded_here, remove};
use super::error::MoverError;
use super::later::later_file;
use super::shared::{Shared, blocking};
use super::stream::Moved;
use crate::LakeError;
use crate::boxed::boxed;
use crate::catalog::LogView;
use crate::documents::{Current, Documents, Standing, lies_in, note_of};

/// How long the start of a data root that may be a copy waits for buckets, over all streams.
const BUCKET_PATIENCE: Duration = Duration::from_secs(10);

/// Streams that come into service later have as much again in every such span: a bucket that was silent once may answer now.
const RENEWED_AFTER: Duration = Duration::from_secs(60);

/// How long buckets were waited for to learn whether the data root is an older copy.
#[derive(Default)]
pub(super) struct Waited {
    time: Duration,
    since: Option<Instant>,
}

impl Waited {
    /// How long the next one may be waited for.
    fn left(&mut self, now: Instant, is_start: bool) -> Duration {
        if self.since.is_none_or(|since| !is_start && now >= since + RENEWED_AFTER) {
            *self = Self { time: Duration::ZERO, since: Some(now) };
        }
        BUCKET_PATIENCE.saturating_sub(self.time)
    }
}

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
    let mut files = list(&stream.data)?.into_iter().map(|(path, _)| path);
    if let Some(file) = files.find(|path| path.extension() == Some("parquet".as_ref()) && !known.contains(path)) {
        return Err(MoverError::Forgotten { stream: stream.name.clone(), from, to, file });
    }
    // Nothing here has them; sealing says so, and the other streams are served. Their disk may come yet.
    let _ = stream.forgotten.set(from..to);
    Ok(())
}

/// No file that would be taken for a leftover has offsets from `end` on.
pub(super) fn check_left_over(shared: &Shared, stream: &Moved, end: i64) -> Result<(), MoverError> {
    let later = later_file(&shared.catalog, Some(stream.log), &stream.data, &stream.layout, end)?;
    later.map_or(Ok(()), |(file, issued)| Err(MoverError::Outlived { file, issued, end }))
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

/// Where a log ended when the data root was put back, if a broker has found its table ahead of that.
pub(super) fn noted_end(root: &Path, stream: &str, log: &str) -> Result<Option<i64>, MoverError> {
    let path = note_of(root, stream, log);
    match std::fs::read(&path) {
        Ok(note) => Ok(String::from_utf8_lossy(&note).strip_suffix('\n').and_then(|end| end.parse().ok())),
        Err(error) if absent(&error) => Ok(None),
        // Without the end the data root would pass for the original, and the note would be deleted.
        Err(source) => Err(MoverError::Io { action: "read", path, source }),
    }
}

/// The data root is an older copy. Where it takes rows that is noted: they would count when the stream next comes into the lake.
fn behind(shared: &Shared, stream: &Moved, issued: i64, end: i64) -> MoverError {
    if shared.jobs.get().is_some() && !stream.is_compared() {
        write_note(shared, stream, &format!("{end}\n"));
    }
    MoverError::Behind { location: stream.location.clone(), issued, end }
}

/// Notes that the data root is an older copy, unless that is noted, or the disk of the stream is away: the note would pass for that.
fn write_note(shared: &Shared, stream: &Moved, text: &str) {
    let note = note_of(&shared.root, &stream.name, &stream.log_name);
    if !note.exists()
        && !is_missing_or_empty(&shared.root.join(&stream.name))
        && let Err(error) = put_file_if_absent(&note, text.as_bytes())
    {
        tracing::warn!(%error, stream = stream.name, "the next start may not know that the data root is an older copy");
    }
}

/// The table knows of no offset that is still to be given out, and of no end that the data root does not
/// know of: a later log has the offsets behind that.
pub(super) fn check_table(shared: &Shared, stream: &Moved, table: &Table) -> Result<(), MoverError> {
    let (issued, end) = (table.issued_through().unwrap_or(i64::MIN), stream.undisputed_end());
    if issued >= end {
        return Err(behind(shared, stream, issued, end));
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
/// table that is somebody else's by now is for publishing to tell of, unless this data root is a copy in the place of that one.
pub(super) async fn compare(
    shared: &Arc<Shared>,
    stream: &Arc<Moved>,
    table: Option<&Table>,
) -> Result<(), MoverError> {
    if stream.is_compared() {
        return Ok(());
    }
    if let Some(Err(TableError::Owned { location, owner })) =
        table.map(|table| table.check_owner(stream.owner.as_ref()))
    {
        let is_backup = stream.may_be_copied && owner.was_at(&shared.root);
        return if is_backup { Err(MoverError::Restored { location, at: owner.at }) } else { Ok(()) };
    }
    table.map_or(Ok(()), |table| check_table(shared, stream, table))?;
    compare_versions(shared, stream, table).await?;
    compare_documents(shared, stream).await?;
    compare_files(shared, stream).await?;
    let (root, name, log) = (&shared.root, &stream.name, &stream.log_name);
    if note_of(root, name, log).exists() && (table.is_some() || noted_end(root, name, log)?.is_none()) {
        // The table was set back as well, or a later backup has come. Without a table this may be the wrong bucket, so a note with
        // an end is kept for the right one. An empty note only tells of a refusal, and the stream is served now.
        remove(&note_of(root, name, log))?;
    }
    stream.note_compared();
    if stream.may_be_copied {
        streamcast_journal::note_original_in_service(&shared.root, stream.id);
    }
    Ok(())
}

/// Where the documents have no copy, their later versions tell of a migration, if a backup was copied over the data root.
async fn compare_versions(shared: &Shared, stream: &Moved, table: Option<&Table>) -> Result<(), MoverError> {
    if stream.has_copy {
        return Ok(());
    }
    let documents = shared.grounds().documents(&stream.name);
    let is_marked = table.is_some_and(|table| table.retired().is_some());
    if documents.has_gone_on_at_home(&stream.log_name, is_marked).await.map_err(MoverError::documents)? {
        return Err(MoverError::Ended { location: stream.location.clone() });
    }
    Ok(())
}

/// The table alone does not tell everything: retention may have deleted it since, or have been changed, and an erasure comes to it late.
async fn compare_documents(shared: &Shared, stream: &Moved) -> Result<(), MoverError> {
    if stream.is_copy_compared.load(Relaxed) {
        return Ok(());
    }
    let (documents, location) = (shared.grounds().documents(&stream.name), stream.location.clone());
    let current = match documents.current().await {
        Ok(Some(current)) => current,
        // Otherwise the data root would count as the original from here on.
        Err(error @ LakeError::Io { .. }) if stream.may_be_copied => return Err(MoverError::documents(error)),
        _ => return Ok(()),
    };
    let end = stream.undisputed_end();
    let standing = match documents.standing(&current, end).await {
        // Rows are published without it, but a data root that may be old learns from nowhere else how long they are to be kept.
        Err(LakeError::Io { .. }) if !stream.may_be_copied => Standing::Current,
        standing => standing.map_err(MoverError::place)?,
    };
    match standing {
        Standing::Erased(issued) => return Err(behind(shared, stream, issued, end)),
        Standing::Ended => return Err(MoverError::Ended { location }),
        // In the data root that wrote it, it is a change that failed, and is taken back.
        Standing::Retained(window_us) if stream.may_be_copied => {
            documents.take_retention(window_us).await.map_err(MoverError::documents)?;
            let (was_us, is_us) = (current.document.retention, window_us);
            tracing::warn!(
                stream = stream.name,
                was_us,
                is_us,
                "its retention was changed since this data root was copied; the change holds"
            );
        }
        Standing::Retained(_) | Standing::Current => {}
    }
    stream.is_copy_compared.store(true, Relaxed);
    Ok(())
}

/// Rows are sealed into the directory of a table on disk before that knows of them. Such files tell only once the table is known to be
/// nobody else's: they may be those of a data root that has restored the stream.
async fn compare_files(shared: &Arc<Shared>, stream: &Arc<Moved>) -> Result<(), MoverError> {
    if !stream.is_local() {
        return Ok(());
    }
    let (lake, worker, end) = (Arc::clone(shared), Arc::clone(stream), stream.undisputed_end());
    let checked = blocking(move || check_left_over(&lake, &worker, end)).await;
    // Another task was first, and the catalog does not know what was published and merged away since.
    if stream.is_compared() {
        return Ok(());
    }
    checked.inspect_err(|error| {
        // As in `behind`. One that is only coming into the lake is refused, and takes no rows.
        if error.is_of_older_copy() && shared.stream(stream.id).is_some() {
            write_note(shared, stream, &format!("{end}\n"));
        }
    })
}

/// The place of the tables is still the stream's: another data root may have restored and deleted it while this one was running.
pub(super) async fn check_place(shared: &Shared, stream: &Moved) -> Result<(), MoverError> {
    if !stream.has_copy {
        return Ok(());
    }
    let (documents, is_local) = (shared.grounds().documents(&stream.name), stream.is_local());
    let check = boxed(async move {
        let Ok(Some(ours)) = documents.current().await else { return Ok(()) };
        documents.check_place(&ours.document).await.map_err(MoverError::place)
    });
    // A directory that hangs keeps the thread that asks it.
    if is_local { blocking(move || Handle::current().block_on(check)).await } else { check.await }
}

async fn look_and_compare(shared: &Arc<Shared>, stream: &Arc<Moved>) -> Result<(), MoverError> {
    let error = match Table::look(&shared.store, &stream.location).await {
        Ok(table) => return compare(shared, stream, table.as_ref()).await,
        Err(error) => error,
    };
    // The documents beside a damaged table tell what they can.
    let is_in_reach = if stream.is_local() {
        shared.store.check_there(&stream.location).is_ok()
    } else {
        !matches!(error, TableError::Store(_))
    };
    if is_in_reach {
        compare_documents(shared, stream).await?;
    }
    Err(error.into())
}

/// The same before the copy gets documents of this data root. A table that is damaged, or a disk that is away, is for publishing to tell of.
/// Without a copy its own documents are those that a restore goes by, and are not changed once the tables are somebody else's.
pub(super) async fn check_copy(shared: &Arc<Shared>, stream: &Arc<Moved>) -> Result<(), MoverError> {
    if !stream.has_copy {
        return Ok(Table::check_owner_at(&shared.store, &stream.location, stream.owner.as_ref()).await?);
    }
    if stream.is_compared() {
        return Ok(());
    }
    match look_and_compare(shared, stream).await {
        Err(MoverError::Table(error)) if stream.is_local() || !matches!(error, TableError::Store(_)) => Ok(()),
        outcome => outcome,
    }
}

/// The same before the first row is taken. A bucket is asked only where the data root may be a copy, so that no other start waits
/// for one; and only such a root needs the disk of its tables to be mounted. A table that cannot be read is for publishing to
/// tell of.
pub(super) async fn check_table_first(
    shared: &Arc<Shared>,
    stream: &Arc<Moved>,
    record: &StreamRecord,
) -> Result<(), MoverError> {
    let note = note_of(&shared.root, &stream.name, &stream.log_name);
    let was_found = may_exist(&note);
    let may_be_copied = stream.may_be_copied || was_found;
    let outcome = if stream.is_local() {
        if may_be_copied && let Err(StoreError::Away { directory }) = shared.store.check_there(&stream.location) {
            return Err(MoverError::MayBeBehind { directory, location: stream.location.clone() });
        }
        Some(look_and_compare(shared, stream).await)
    } else if may_be_copied && stream.has_tasks() {
        let (began, is_start) = (Instant::now(), shared.jobs.get().is_none());
        let waited = || shared.asked_buckets.lock().unwrap_or_else(PoisonError::into_inner);
        let left = waited().left(began, is_start);
        let outcome = timeout(left, boxed(look_and_compare(shared, stream))).await.ok();
        let is_answered = outcome.as_ref().is_some_and(|it| it.as_ref().err().is_none_or(MoverError::is_answer));
        // Streams that come into service later use up the time only where they get no answer.
        if is_start || !is_answered {
            waited().time += began.elapsed();
        }
        if !is_answered && !was_found {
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
        Some(Ok(())) if may_be_copied => streamcast_journal::note_original(&shared.root, record),
        Some(Err(error)) if error.is_of_older_copy() => {
            // Without an end, for it has taken no row. A service manager starts it again and again, also when the table is away.
            if stream.has_tasks() {
                write_note(shared, stream, "");
            }
            return Err(error);
        }
        // The look for later files has failed.
        Some(Err(error @ (MoverError::Unread { .. } | MoverError::Io { .. } | MoverError::Catalog(_)))) => {
            return Err(error);
        }
        // What was found once holds until the table says otherwise.
        Some(Err(error)) if was_found && stream.has_tasks() && error.is_answer() => return Err(error),
        outcome if was_found && stream.has_tasks() => {
            if let Some(Err(error)) = outcome {
                tracing::warn!(stream = stream.name, %error, "the table cannot be asked whether it is ahead");
            }
            return Err(MoverError::WasBehind { location: stream.location.clone(), note });
        }
        _ => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_for_buckets_comes_back_after_the_start() {
        let (mut waited, began) = (Waited::default(), Instant::now());
        assert_eq!(waited.left(began, true), BUCKET_PATIENCE);
        waited.time += BUCKET_PATIENCE;
        assert_eq!(waited.left(began + RENEWED_AFTER / 2, false), Duration::ZERO);
        assert_eq!(waited.left(began + RENEWED_AFTER, true), Duration::ZERO);
        assert_eq!(waited.left(began + RENEWED_AFTER, false), BUCKET_PATIENCE);
    }
}
