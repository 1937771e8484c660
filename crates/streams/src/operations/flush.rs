//! The `flush` operation.

use std::sync::Arc;

use streamcast_journal::JournalAccess;

use super::context::StreamOperations;
use super::report::FlushedStream;
use super::service::{Locking, StreamRef};
use crate::{ServiceError, StreamService};

impl StreamService {
    /// Publishes all rows of a stream to its table. With `evict`, also removes their local copies.
    ///
    /// # Errors
    /// Fails if the table cannot be written.
    pub fn flush(self: &Arc<Self>, stream: StreamRef<'_>, evict: bool) -> Result<FlushedStream, ServiceError> {
        self.run(stream, Locking::Name, |operations| operations.flush(stream.name, evict))
    }
}

impl<J: JournalAccess> StreamOperations<'_, J> {
    pub(super) fn flush(&mut self, name: &str, evict: bool) -> Result<FlushedStream, ServiceError> {
        let published = self.root.flush(name, evict)?;
        let table = self.live_log(name, false)?.table;
        Ok(FlushedStream { name: name.to_owned(), rows: published.rows, end_offset: published.end, table })
    }
}
