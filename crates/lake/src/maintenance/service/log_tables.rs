//! Lists a stream's logs and reads their Iceberg metadata, for the REST catalog.

use bytes::Bytes;
use streamcast_table::{IcebergTable, TableError, log_number};

use super::TableMaintenanceService;
use crate::maintenance::error::MaintenanceError;
use crate::metadata::{MetadataError, MetadataStore};

impl TableMaintenanceService {
    /// Returns the numbers of the logs that retention has not dropped, ascending. A stream's first log has number 1.
    ///
    /// # Errors
    /// Fails if the stream metadata cannot be read.
    pub fn log_numbers(&self, journal_id: u32, stream: &str) -> Result<Vec<u64>, MaintenanceError> {
        if self.context.stream(journal_id).is_some_and(|state| state.log_name == stream) {
            return Ok(vec![1]);
        }
        Ok(self.log_locations(stream)?.into_iter().map(|(number, _)| number).collect())
    }

    /// Returns the URI and JSON of the current Iceberg metadata of the log `number`, or `None` if there is no such log.
    /// A live log gets its table with the first commit; until then it has the metadata of an empty table, and no URI.
    ///
    /// # Errors
    /// Fails if the stream metadata or the table cannot be read, or a table with rows is missing.
    pub fn log_table_metadata(
        &self,
        journal_id: u32,
        stream: &str,
        number: u64,
    ) -> Result<Option<(Option<String>, Bytes)>, MaintenanceError> {
        let Some((_, location)) = self.log_locations(stream)?.into_iter().find(|log| log.0 == number) else {
            return Ok(None);
        };
        // Checked first, so that a first commit during the read is not taken for a missing table.
        let unpublished = self.context.stream(journal_id).filter(|state| {
            state.location == location
                && state.view(&self.context.catalog).is_ok_and(|view| view.files.iter().all(|file| !file.published))
        });
        match (self.block_on(IcebergTable::open_for_read(self.store(), &location))?, unpublished) {
            (Some(table), _) => Ok(Some((Some(table.metadata_uri()), table.metadata_json()?))),
            (None, Some(state)) => Ok(Some((None, state.table_spec()?.metadata_json()?))),
            (None, None) => Err(TableError::NotFound { location }.into()),
        }
    }

    /// Returns the number and table URI of each log, oldest first.
    fn log_locations(&self, stream: &str) -> Result<Vec<(u64, String)>, MaintenanceError> {
        let missing = || MetadataError::Missing { path: self.root().join(stream) };
        let current = MetadataStore::read_local(self.root(), stream).and_then(|current| current.ok_or_else(missing));
        let metadata = current.map_err(MaintenanceError::metadata)?.metadata;
        let finished = metadata.sealed_logs.iter().map(|log| (&log.name, log.table()));
        let logs = finished.chain([(&metadata.live_log.name, metadata.live_log.table())]).zip(1..);
        Ok(logs.map(|((name, table), position)| (log_number(stream, name).unwrap_or(position), table)).collect())
    }
}
