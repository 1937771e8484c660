//! The `columns` parameter of reads (docs/reference/protocol.md#projection).

use std::sync::Arc;

use streamcast_journal::{PageEncodeError, PageEncoder, RowPage, StoredRow};
use streamcast_proto::{RowProjection, RowProjector};
use tokio::sync::OwnedSemaphorePermit;

use crate::entries::error::RequestError;
use crate::entries::service::{DurableStream, StreamService};

/// The projection of a read. A large one holds filter memory budget until it is dropped.
pub struct ReadProjection {
    /// The fields that each row keeps.
    pub fields: RowProjection,
    _permit: Option<OwnedSemaphorePermit>,
}

impl StreamService {
    /// Resolves the comma-separated `names` against the stream's schema.
    ///
    /// # Errors
    /// `Invalid` if the list is invalid for this stream, `Busy` if the filter memory budget is exhausted.
    pub fn projection(&self, stream: &DurableStream, names: &str) -> Result<Arc<ReadProjection>, RequestError> {
        let fields = RowProjection::parse(names, stream.served.schema.as_ref())
            .map_err(|error| RequestError::invalid(error.to_string()))?;
        Ok(Arc::new(ReadProjection { _permit: self.reserve_filter_memory(fields.memory_bytes())?, fields }))
    }
}

/// Collects the rows of a page, projected if the read has a projection. Size limits apply to the projected rows.
pub(super) struct ProjectingEncoder {
    projection: Option<Arc<ReadProjection>>,
    projector: RowProjector,
    page: RowPage,
}

impl ProjectingEncoder {
    pub(super) fn new(projection: Option<Arc<ReadProjection>>) -> Self {
        Self { projection, projector: RowProjector::default(), page: RowPage::default() }
    }
}

impl PageEncoder for ProjectingEncoder {
    type Page = RowPage;

    fn reserve(&mut self, bytes: usize) {
        self.page.reserve(bytes);
    }

    #[inline]
    fn push(&mut self, row: StoredRow<'_>, max_bytes: usize) -> bool {
        let json = self.projector.project(self.projection.as_ref().map(|projection| &projection.fields), row.json);
        self.page.push(StoredRow { json, ..row }, max_bytes)
    }

    fn bytes(&self) -> usize {
        self.page.bytes()
    }

    fn finish(&mut self) -> Result<RowPage, PageEncodeError> {
        self.page.finish()
    }
}
