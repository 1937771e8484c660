//! On-demand flushing of streams that are not being served.

use std::sync::Arc;

use futures_util::future::{BoxFuture, FutureExt as _};
use streamcast_proto::{JournalStreamMetadata, Schema};
use streamcast_sys::{SharedStreamState, spawn_blocking};
use streamcast_table::LiveLogMetadata;

use super::context::StreamFlusher;
use super::error::LifecycleError;
use crate::maintenance::{MaintenanceSettings, StreamMaintenanceParams, TableMaintenanceService};

/// [`StreamFlusher`] backed by a [`TableMaintenanceService`] with which the stream is registered.
#[derive(Debug)]
pub struct JournalToTableFlusher(pub Arc<TableMaintenanceService>);

impl StreamFlusher for JournalToTableFlusher {
    fn flush<'a>(&'a self, stream: &'a str) -> BoxFuture<'a, Result<(), LifecycleError>> {
        let (lake, name) = (Arc::clone(&self.0), stream.to_owned());
        async move {
            // `TableMaintenanceService` methods block, so run them on the blocking pool.
            match spawn_blocking(move || lake.verify_published(&name).and_then(|()| lake.flush(&name))).await {
                Ok(flushed) => Ok(flushed.map(|_| ())?),
                Err(error) => Err(LifecycleError::TaskFailed { stream: stream.to_owned(), reason: error.to_string() }),
            }
        }
        .boxed()
    }
}

/// Registers a stream that is not being served, so that it can be flushed on demand and read. With `replay_published`,
/// rows that exist only in the table are readable too.
///
/// # Errors
/// Fails if the schema cannot be stored in a table or the registration fails.
pub fn register_unserved_stream(
    lake: &TableMaintenanceService,
    record: &JournalStreamMetadata,
    live: &LiveLogMetadata,
    settings: &MaintenanceSettings,
    replay_published: bool,
) -> Result<(), LifecycleError> {
    let invalid_schema = |reason: String| LifecycleError::InvalidSchema { stream: record.name.clone(), reason };
    let schema = Schema::compile(&live.schema, true).map_err(|error| invalid_schema(error.to_string()))?;
    Ok(lake.register(&StreamMaintenanceParams {
        record,
        schema: &schema,
        published: live.published.as_deref().unwrap_or_default(),
        start_offset: live.start_offset,
        replay_published,
        // Disable background tasks: this stream is flushed only on request.
        settings: MaintenanceSettings { maintain: false, purge: false, ..settings.clone() },
        shared: Arc::new(SharedStreamState::new(&record.name, true, Some(record.end_offset))),
    })?)
}
