//! Lifecycle operations (retire, migrate) on stopped streams of a running broker. Journal changes go through the writer
//! thread.

use streamcast_journal::JournalHandle;
use streamcast_lake::{
    DataRoot, LifecycleError, MetadataStore, MetadataVersion, evict_finished_logs, is_journal_behind, reconcile_stream,
    reconcile_with_catalog, register_unserved_stream,
};
use streamcast_proto::JournalStreamMetadata;
use streamcast_table::LiveLogMetadata;

use super::lake_setup::maintenance_settings;
use super::stream_manager::StreamManager;
use crate::error::ServiceError;

/// Returns the up-to-date journal record of a stream about to be served. Completes the recovery that startup skips for
/// a failed stream, such as a migration that the journal could not record on a full disk.
pub(crate) fn current_record(
    streams: &StreamManager,
    record: JournalStreamMetadata,
) -> Result<JournalStreamMetadata, ServiceError> {
    streams.check_responsive(&record.name, None)?;
    streams.lake().ensure_taken_over(&record)?;
    let is_unrecovered = streams.failed.unrecovered().contains(&record.name);
    let record = match MetadataStore::read_local(streams.root(), &record.name)? {
        Some(current) if is_unrecovered || is_journal_behind(&record, &current.metadata) => {
            catch_up(streams, &record, current)?.0
        }
        _ => return Ok(record),
    };
    if !is_unrecovered {
        return Ok(record);
    }
    let (lake, mut journal) = (streams.lake(), streams.journal());
    let reread = || streams.record(&record.name)?.ok_or_else(|| ServiceError::NotServed { name: record.name.clone() });
    reconcile_with_catalog(streams.root(), lake.catalog(), &mut journal, &record)?;
    lake.claim_streams(&mut journal, &[reread()?])?;
    streams.failed.unrecovered().remove(&record.name);
    reread()
}

/// Completes an interrupted lifecycle operation according to the stream metadata. Returns the updated record and
/// metadata.
fn catch_up(
    streams: &StreamManager,
    record: &JournalStreamMetadata,
    current: MetadataVersion,
) -> Result<(JournalStreamMetadata, MetadataVersion), ServiceError> {
    if is_journal_behind(record, &current.metadata) || current.metadata.retirement.is_some() {
        streams.lake().replicate_metadata(&record.name)?;
    }
    let current = reconcile_stream(streams.root(), &mut streams.journal(), record, current)?;
    let record =
        streams.record(&record.name)?.ok_or_else(|| LifecycleError::StreamNotFound { stream: record.name.clone() })?;
    evict_finished_logs(streams.root(), streams.lake().catalog(), &record)?;
    Ok((record, current))
}

/// Replays a stopped stream from its first offset to its end, as a subscriber would. Returns the number of rows, and
/// the stored JSON of the row at `offset` if there is one.
pub(crate) fn scan_history(
    streams: &StreamManager,
    record: &JournalStreamMetadata,
    live: &LiveLogMetadata,
    offset: i64,
) -> Result<(i64, Option<Vec<u8>>), ServiceError> {
    let lake = streams.lake();
    register_unserved_stream(lake, record, live, &maintenance_settings(&streams.config().lake), true)?;
    let scan = || {
        let (mut from, mut total) = (record.first_offset, 0);
        while from < record.end_offset {
            let (rows, next) = streams.read_page(record.id, from..record.end_offset)?;
            (from, total) = (next, total + rows.len() as i64);
        }
        if !(record.first_offset..record.end_offset).contains(&offset) {
            return Ok((total, None));
        }
        let (rows, _) = streams.read_page(record.id, offset..offset + 1)?;
        Ok((total, rows.get(0).map(|row| row.json.to_vec())))
    };
    let scanned = scan();
    lake.unregister(record.id);
    scanned
}

/// Runs `work`, such as a migration or retirement, on a stream that the control API has stopped.
pub(crate) fn change_stopped_stream<T>(
    streams: &StreamManager,
    name: &str,
    work: impl FnOnce(&mut DataRoot<JournalHandle>) -> Result<T, LifecycleError>,
) -> Result<(), ServiceError> {
    streams.check_responsive(name, None)?;
    let _name_lock = streams.lock_name(name);
    let missing = || LifecycleError::StreamNotFound { stream: name.to_owned() };
    let record = streams.record(name)?.ok_or_else(missing)?;
    streams.clear_stable_mark(name)?;
    streams.lake().ensure_taken_over(&record)?;
    catch_up(streams, &record, MetadataStore::read_local(streams.root(), name)?.ok_or_else(missing)?)?;
    let outcome = work(&mut streams.data_root(name));
    streams.unregister_unserved(name);
    Ok(outcome.map(drop)?)
}
