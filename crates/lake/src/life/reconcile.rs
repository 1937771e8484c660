//! The journal follows the document: what a crash between the two left is done when the data root is opened.

use std::path::Path;

use streamcast_journal::{Journal, RowReader};
use streamcast_proto::schema::Schema;
use streamcast_proto::stream::name::check_durable_name;
use streamcast_proto::stream::record::StreamRecord;
use streamcast_sys::telemetry::now_us;
use streamcast_table::UNKNOWN_STAMPS;

use super::error::LifeError;
use super::ledger::Ledger;
use super::restore::FENCE;
use crate::catalog::{Catalog, LogView, Tier};
use crate::documents::{Current, Document, Documents, at_home, check_same};
use crate::error::LakeError;

/// Brings the journal of a data root to what the documents of its streams say. To be called when it is opened, before
/// streams are declared.
///
/// # Errors
/// When documents cannot be read, the data root is a copy of one that is still there, or the journal cannot be written.
pub fn reconcile(root: &Path, journal: &mut Journal) -> Result<(), LifeError> {
    for record in journal.streams() {
        if let Some(current) = document_of(root, &record)? {
            catch_up(root, journal, &record, current)?;
        }
    }
    Ok(())
}

/// As [`reconcile`], as far as the journal has room. Returns the names of the streams that it has in another log than their documents:
/// they must not be served before [`catch_up`] has succeeded. A retired one may be: its document says so, and what the journal still
/// has of it is in nobody's way until it is revived, which only a command does.
///
/// # Errors
/// As there, but for a journal without room.
pub fn reconcile_to_serve(root: &Path, journal: &mut Journal) -> Result<Vec<String>, LifeError> {
    let mut behind = Vec::new();
    for record in journal.streams() {
        let Some(current) = document_of(root, &record)? else { continue };
        let is_behind = is_behind(&record, &current.document);
        let error = match catch_up(root, journal, &record, current) {
            Ok(_) => continue,
            Err(LifeError::Journal(error)) if error.is_out_of_room() => error,
            Err(error) => return Err(error),
        };
        let stream = record.name;
        if is_behind {
            tracing::warn!(%error, stream, "a stream is not served until the journal has room to begin its log");
            behind.push(stream);
        } else {
            tracing::warn!(%error, stream, "a retired stream leaves the journal at a later start");
        }
    }
    Ok(behind)
}

/// The document in the data root that belongs to a record.
fn document_of(root: &Path, record: &StreamRecord) -> Result<Option<Current>, LifeError> {
    // One that is called like a file of the broker is not served, and that file is none of its documents.
    if check_durable_name(&record.name).is_err() {
        return Ok(None);
    }
    Ok(Documents::read_home(root, &record.name)?.filter(|current| current.document.stream_id == record.stream_id))
}

/// As [`reconcile`] for one stream, whose document in the data root is `current`. Gives that back as it is afterwards.
///
/// # Errors
/// As [`reconcile`], and when the document is another stream's, or older than the journal.
pub fn catch_up(
    root: &Path,
    ledger: &mut dyn Ledger,
    record: &StreamRecord,
    current: Current,
) -> Result<Current, LifeError> {
    check_same(&current, record)?;
    let documents = Documents::new(root, &record.name, None);
    // Before anything else is done: a copy must not touch what another data root has.
    let current = at_home(documents.take_along(root, record, current)).map_err(|source| LakeError::Io {
        action: "wait for the documents below",
        path: root.to_owned(),
        source,
    })??;
    if is_behind(record, &current.document) || current.document.retirement.is_some() {
        documents.sync_home()?;
    }
    follow(ledger, record, &current.document)?;
    Ok(current)
}

/// Whether the journal has a stream in another log than its `document`.
#[must_use]
pub fn is_behind(record: &StreamRecord, document: &Document) -> bool {
    document.stream_id == record.stream_id && document.live_log.name != record.log
}

/// Moves the ends of streams behind their files: those of a bulk load were never in the journal.
///
/// # Errors
/// When documents cannot be read or the journal cannot be written.
pub fn follow_files(root: &Path, catalog: &Catalog, journal: &mut Journal) -> Result<(), LifeError> {
    for record in journal.streams() {
        leave_finished(root, catalog, &record)?;
        let Ok(log) = catalog.find(&record.name, &record.log) else { continue };
        if !log.is_of(&record.stream_id) {
            // It was another stream's, which had the name before.
            continue;
        }
        follow_fence(catalog, journal, &log, &record)?;
        // Of the others the lake is going to tell.
        let last = log.files.last().filter(|last| last.end > record.end_offset && !is_of_later_journal(&log, &record));
        let Some(last) = last else { continue };
        if Documents::read_home(root, &record.name)?
            .is_some_and(|current| current.document.stream_id == record.stream_id)
        {
            tracing::info!(stream = record.name, end = last.end, "the journal goes on behind files that were loaded");
            let last_ts_us = if last.ts_us == UNKNOWN_STAMPS { 0 } else { last.ts_us.1 };
            journal.advance(record.id, last.end, last_ts_us)?;
        }
    }
    Ok(())
}

/// Takes the files of finished logs out of the local tier, for a stream that is not served.
///
/// # Errors
/// When documents cannot be read, or the catalog refuses for another reason than want of room.
pub fn leave_finished(root: &Path, catalog: &Catalog, record: &StreamRecord) -> Result<(), LifeError> {
    for log in catalog.logs_of(&record.name, &record.stream_id) {
        let starts: Vec<i64> = log.files.iter().filter(|file| file.local).map(|file| file.start).collect();
        // A finished log is read from its table, and so is the last one of a retired stream.
        if !starts.is_empty() && (log.name != record.log || is_retired(root, record)?) {
            match catalog.leave_local(log.id, &starts, now_us()) {
                Err(error) if error.is_out_of_room() => {
                    tracing::warn!(%error, stream = record.name, "files of a finished log stay for now");
                }
                outcome => drop(outcome?),
            }
        }
    }
    Ok(())
}

/// Tells the catalog of the offsets that a restore has left out, if that was cut off before it could.
fn follow_fence(catalog: &Catalog, journal: &Journal, log: &LogView, record: &StreamRecord) -> Result<(), LifeError> {
    let (from, end) = (log.sealed_end, record.end_offset);
    // What counts as sealed leaves the journal, so there must be no row among them.
    if end - from >= FENCE
        && log.files.iter().all(|file| file.published)
        && RowReader::open(journal.path())?.skipped_between(record.id, from, end)? == end.abs_diff(from)
        && let Err(error) = catalog.leave_out(log.id, end)
    {
        tracing::warn!(%error, stream = record.name, "the catalog does not know yet of the offsets that are left out");
    }
    Ok(())
}

/// Whether the log of a stream has files of rows that its journal never had, and that were not loaded.
pub(super) fn is_of_later_journal(log: &LogView, record: &StreamRecord) -> bool {
    let mut beyond = log.files.iter().rev().take_while(|file| file.end > record.end_offset);
    log.is_of(&record.stream_id) && beyond.any(|file| file.tier != Tier::Ingested)
}

/// Whether the document of a stream says that it has ended. One that is called like a file of the broker has none.
fn is_retired(root: &Path, record: &StreamRecord) -> Result<bool, LifeError> {
    let has_ended = |document: &Document| document.stream_id == record.stream_id && document.retirement.is_some();
    Ok(check_durable_name(&record.name).is_ok()
        && Documents::read_home(root, &record.name)?.is_some_and(|current| has_ended(&current.document)))
}

/// Brings one stream's record to what its document says, which has passed `check_same`. Rows of a log that is finished are in its table.
///
/// # Errors
/// When the journal cannot be written.
pub(super) fn follow(ledger: &mut dyn Ledger, record: &StreamRecord, document: &Document) -> Result<(), LifeError> {
    let live = &document.live_log;
    if let Some(retirement) = &document.retirement {
        ledger.evict(record.id, retirement.end_offset)?;
        ledger.forget_marks(record.id)?;
    }
    if record.log == live.name {
        return Ok(());
    }
    let refused = |why: String| LifeError::Schema { stream: record.name.clone(), why };
    let schema = Schema::compile(&live.schema, true).map_err(|error| refused(error.to_string()))?;
    tracing::info!(stream = record.name, log = live.name, "the journal goes on in another log");
    ledger.evict(record.id, live.start_offset)?;
    let sort_by = live.sort_by.clone().unwrap_or_default();
    ledger.begin_log(record.id, &live.name, schema.canonical(), &sort_by, document.floor())?;
    Ok(())
}
