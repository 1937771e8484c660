//! Lifecycle operations (retire, migrate) on stopped streams of a running broker. Journal changes go through the writer
//! thread.

use std::sync::Arc;

use streamcast_lake::{
    JournalToTableFlusher, LifecycleError, LiveLogMetadata, MetadataStore, MetadataVersion,
    StreamLifecycleDependencies, evict_finished_logs, is_journal_behind, migrate_stream, reconcile_stream,
    register_unserved_stream, retire_stream,
};
use streamcast_proto::{JournalStreamMetadata, Schema};

use super::lake_setup::maintenance_settings;
use super::manager::StreamManager;
use crate::broker::error::BrokerError;

/// Returns the up-to-date journal record of a stream about to be served. If the stream metadata shows a migration that
/// the journal failed to record, for example on a full disk, the journal is updated first.
pub(crate) fn current_record(
    streams: &StreamManager,
    record: JournalStreamMetadata,
) -> Result<JournalStreamMetadata, BrokerError> {
    match MetadataStore::read_local(streams.root(), &record.name)? {
        Some(current) if is_journal_behind(&record, &current.metadata) => Ok(catch_up(streams, &record, current)?.0),
        _ => Ok(record),
    }
}

/// Completes an interrupted lifecycle operation according to the stream metadata. Returns the updated record and
/// metadata.
fn catch_up(
    streams: &StreamManager,
    record: &JournalStreamMetadata,
    current: MetadataVersion,
) -> Result<(JournalStreamMetadata, MetadataVersion), BrokerError> {
    let current = reconcile_stream(streams.root(), &mut streams.journal(), record, current)?;
    let record =
        streams.record(&record.name)?.ok_or_else(|| LifecycleError::StreamNotFound { stream: record.name.clone() })?;
    evict_finished_logs(streams.root(), streams.lake().catalog(), &record)?;
    Ok((record, current))
}

/// Retires a stream that is no longer served: makes it read-only and publishes its remaining rows to its Iceberg table.
pub(crate) fn retire(streams: &Arc<StreamManager>, name: &str) -> Result<(), BrokerError> {
    run_lifecycle_operation(streams, name, async |context| retire_stream(context, name).await.map(|_| true))
}

/// Migrates a stopped stream to a new log with `schema`.
pub(crate) fn migrate(
    streams: &Arc<StreamManager>,
    name: &str,
    schema: &Schema,
    sort_by: Option<&[String]>,
) -> Result<(), BrokerError> {
    run_lifecycle_operation(streams, name, async |context| {
        Ok(migrate_stream(context, name, schema, sort_by).await?.changed)
    })
}

/// Reads the stored JSON of one row of a stopped stream, from the journal or from its Parquet files.
pub(crate) fn row(
    streams: &Arc<StreamManager>,
    record: &JournalStreamMetadata,
    live: &LiveLogMetadata,
    offset: i64,
) -> Result<Option<String>, BrokerError> {
    let lake = streams.lake();
    register_unserved_stream(lake, record, live, &maintenance_settings(&streams.config().lake), true)?;
    let row = streams.row(record.id, offset);
    lake.unregister(record.id);
    row
}

/// Runs the lifecycle operation `work`, such as a migration or retirement, on a stopped stream. If `work` returns
/// `true`, the stream's current log (schema generation) has ended: its local rows are evicted and remain only in the
/// Iceberg table.
fn run_lifecycle_operation(
    streams: &Arc<StreamManager>,
    name: &str,
    work: impl AsyncFnOnce(&mut StreamLifecycleDependencies<'_>) -> Result<bool, LifecycleError>,
) -> Result<(), BrokerError> {
    let lake = Arc::clone(streams.lake());
    let missing = || LifecycleError::StreamNotFound { stream: name.to_owned() };
    let record = streams.record(name)?.ok_or_else(missing)?;
    let current = MetadataStore::read_local(streams.root(), name)?.ok_or_else(missing)?;
    let (record, current) = catch_up(streams, &record, current)?;
    register_unserved_stream(
        &lake,
        &record,
        &current.metadata.live_log,
        &maintenance_settings(&streams.config().lake),
        false,
    )?;
    let flusher = JournalToTableFlusher(Arc::clone(&lake));
    let mut context =
        StreamLifecycleDependencies { storage: lake.storage(), journal: &mut streams.journal(), flusher: &flusher };
    let outcome = lake
        .check_before_metadata_write(name)
        .map_err(LifecycleError::from)
        .and_then(|()| lake.block_on(work(&mut context)));
    let evicted = matches!(outcome, Ok(true)).then(|| lake.evict(name));
    lake.unregister(record.id);
    outcome?;
    evicted.transpose()?;
    Ok(())
}
