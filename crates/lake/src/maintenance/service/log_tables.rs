//! Lists a stream's logs and reads their Iceberg metadata, for the REST catalog.

use bytes::Bytes;
use serde_json::Value;
use streamcast_proto::json;
use streamcast_table::{IcebergTable, StreamMetadata, StreamTable, TableError, log_number};
use uuid::Uuid;

use super::TableMaintenanceService;
use crate::maintenance::error::MaintenanceError;
use crate::maintenance::stream_table;
use crate::metadata::{MetadataError, MetadataStore};

/// The logs of a stream that retention has not dropped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamLogs {
    /// The logs' numbers, ascending. A stream's first log has number 1.
    pub numbers: Vec<u64>,
    /// Whether one table can have the rows of all logs.
    pub has_stream_table: bool,
}

impl TableMaintenanceService {
    /// Lists a stream's logs.
    ///
    /// # Errors
    /// Fails if the stream metadata cannot be read.
    pub fn stream_logs(&self, journal_id: u32, stream: &str) -> Result<StreamLogs, MaintenanceError> {
        if self.context.stream(journal_id).is_some_and(|state| state.log_name == stream) {
            return Ok(StreamLogs { numbers: vec![1], has_stream_table: true });
        }
        let metadata = self.required_metadata(stream)?;
        Ok(StreamLogs {
            numbers: log_locations(&metadata).into_iter().map(|(number, _)| number).collect(),
            has_stream_table: metadata.sealed_logs.is_empty() || StreamTable::plan(&metadata).is_some(),
        })
    }

    /// Like [`Self::log_table_metadata`], for the table with the rows of all logs; `None` if there can be no such table.
    /// Its UUID is the stream's id, because clients refuse to refresh a table whose UUID has changed.
    ///
    /// # Errors
    /// As for [`Self::log_table_metadata`], or [`MaintenanceError::ConversionPending`].
    pub fn stream_table_metadata(
        &self,
        journal_id: u32,
        stream: &str,
    ) -> Result<Option<(Option<String>, Bytes)>, MaintenanceError> {
        let metadata = self.required_metadata(stream)?;
        if let [(_, location)] = &log_locations(&metadata)[..] {
            return self.table_metadata(journal_id, location, &metadata.stream_id).map(Some);
        }
        let Some(table) = StreamTable::plan(&metadata) else { return Ok(None) };
        let state = self.context.stream(journal_id);
        let state = state.ok_or_else(|| MaintenanceError::StreamNotRegistered(stream.to_owned()))?;
        self.block_on(stream_table::load(&self.context, &state, &table))
    }

    /// Returns the URI and JSON of the current Iceberg metadata of the log `number`, or `None` if there is no such log.
    /// A live log gets its table with the first commit; until then it has the metadata of an empty table, and no URI.
    /// The UUID derives from the stream's id and `number`, so that commit does not change it.
    ///
    /// # Errors
    /// Fails if the stream metadata or the table cannot be read, or a table with rows is missing.
    pub fn log_table_metadata(
        &self,
        journal_id: u32,
        stream: &str,
        number: u64,
    ) -> Result<Option<(Option<String>, Bytes)>, MaintenanceError> {
        let metadata = self.required_metadata(stream)?;
        let Some((_, location)) = log_locations(&metadata).into_iter().find(|log| log.0 == number) else {
            return Ok(None);
        };
        let stream_id = Uuid::parse_str(&metadata.stream_id).unwrap_or_default();
        let uuid = Uuid::from_u128(stream_id.as_u128() ^ u128::from(number));
        self.table_metadata(journal_id, &location, &uuid.to_string()).map(Some)
    }

    /// Returns the URI and JSON of the metadata of the table at `location`, with `uuid` in place of its own.
    fn table_metadata(
        &self,
        journal_id: u32,
        location: &str,
        uuid: &str,
    ) -> Result<(Option<String>, Bytes), MaintenanceError> {
        // Checked first, so that a first commit during the read is not taken for a missing table.
        let unpublished = self.context.stream(journal_id).filter(|state| {
            state.location == location
                && state.view(&self.context.catalog).is_ok_and(|view| view.files.iter().all(|file| !file.published))
        });
        let (uri, json) = match (self.block_on(IcebergTable::open_for_read(self.store(), location))?, unpublished) {
            (Some(table), _) => (Some(table.metadata_uri()), table.metadata_json()?),
            (None, Some(state)) => (None, state.table_spec()?.metadata_json()?),
            (None, None) => return Err(TableError::NotFound { location: location.to_owned() }.into()),
        };
        let corrupt =
            |error: serde_json::Error| TableError::Corrupt { uri: location.to_owned(), reason: error.to_string() };
        let mut document: Value = json::deserialize(&json).map_err(corrupt)?;
        document["table-uuid"] = uuid.into();
        Ok((uri, document.to_string().into()))
    }

    fn required_metadata(&self, stream: &str) -> Result<StreamMetadata, MaintenanceError> {
        let missing = || MetadataError::Missing { path: self.root().join(stream) };
        let current = MetadataStore::read_local(self.root(), stream).and_then(|current| current.ok_or_else(missing));
        Ok(current.map_err(MaintenanceError::metadata)?.metadata)
    }
}

/// Returns the number and table URI of each log, oldest first.
fn log_locations(metadata: &StreamMetadata) -> Vec<(u64, String)> {
    let finished = metadata.sealed_logs.iter().map(|log| (&log.name, log.table()));
    let logs = finished.chain([(&metadata.live_log.name, metadata.live_log.table())]).zip(1..);
    logs.map(|((name, table), position)| (log_number(&metadata.stream, name).unwrap_or(position), table)).collect()
}
