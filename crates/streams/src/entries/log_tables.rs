//! Access to the Iceberg tables of a stream's logs, for the REST catalog.

use std::sync::Arc;

use bytes::Bytes;
use streamcast_lake::StreamLogs;
use streamcast_proto::DiagnosticDisplayExt as _;

use super::error::RequestError;
use super::service::{DurableStream, StreamService};

/// The current Iceberg metadata of one log, or of all logs of a stream.
#[derive(Debug, Clone)]
pub struct LogTableMetadata {
    /// URI of the metadata file; `None` before the log's first commit.
    pub location: Option<String>,
    /// The table metadata as a JSON object.
    pub json: Bytes,
}

impl StreamService {
    /// Returns the name and the logs of each of `streams`.
    pub async fn stream_logs(
        &self,
        streams: Vec<Arc<DurableStream>>,
    ) -> Result<Vec<(String, StreamLogs)>, RequestError> {
        let manager = Arc::clone(&self.manager);
        let read = move |stream: Arc<DurableStream>| {
            let taken_over = manager.wait_for_takeover(Some(&stream.served.name));
            taken_over.map_err(|error| RequestError::unavailable(error.coded().to_string()))?;
            Ok((stream.served.name.clone(), manager.stream_logs(stream.journal_id, &stream.served.name)?))
        };
        self.run_blocking(move || streams.into_iter().map(read).collect()).await
    }

    /// Whether a new leader has yet to take over the tables of the stream `name`.
    pub fn awaits_takeover(&self, name: &str) -> bool {
        self.manager.takeovers.contains(name)
    }

    /// Returns the table metadata of the log `number`, or without a number that of all logs. Returns `None` if the
    /// stream has no such table.
    pub async fn log_table(
        &self,
        stream: &DurableStream,
        number: Option<u64>,
    ) -> Result<Option<LogTableMetadata>, RequestError> {
        let (manager, id, name) = (Arc::clone(&self.manager), stream.journal_id, stream.served.name.clone());
        let table = self.run_store_io(stream, move || manager.log_table(id, &name, number)).await;
        // A migration or deletion during the read replaces the served stream.
        self.check_served(stream).and(table)
    }
}
