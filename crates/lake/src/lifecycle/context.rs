//! Handles that lifecycle operations need: storage, the journal and a flusher.

use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use streamcast_journal::{JournalAccess, RetentionFloor};
use streamcast_proto::JournalStreamMetadata;
use streamcast_store::ObjectStoreClient;

use super::error::LifecycleError;
use crate::TableLocations as _;
use crate::catalog::ParquetFileCatalog;
use crate::metadata::{MetadataStore, MetadataVersion};

/// Flushes a stream's journal rows to its Iceberg table on behalf of a lifecycle operation.
pub trait StreamFlusher: Debug + Send + Sync {
    /// Seals and publishes all rows of `stream`. On success every row is in the table.
    fn flush<'a>(&'a self, stream: &'a str) -> BoxFuture<'a, Result<(), LifecycleError>>;
}

/// Borrowed handles to the data root, the object store and the catalog.
#[derive(Debug, Clone, Copy)]
pub struct DataRootStorageHandles<'a> {
    /// Absolute path of the data root.
    pub root: &'a Path,
    /// Store that holds the Iceberg tables.
    pub store: &'a ObjectStoreClient,
    /// Catalog of each log's Parquet files.
    pub catalog: &'a ParquetFileCatalog,
    /// Names of streams that are exempt from retention, even if a retention period was set earlier.
    pub guarded_streams: &'a [String],
    /// The floor that the readers of a served stream check. A retention pass raises it before it commits.
    pub retention_floor: Option<&'a RetentionFloor>,
}

/// Dependencies of a lifecycle operation. The caller must keep the affected stream from accepting rows while the
/// operation runs.
pub struct StreamLifecycleDependencies<'a> {
    /// Data root, object store and catalog.
    pub storage: DataRootStorageHandles<'a>,
    /// Administrative access to the journal.
    pub journal: &'a mut dyn JournalAccess,
    /// Seals and publishes a stream's pending rows.
    pub flusher: &'a dyn StreamFlusher,
}

impl Debug for StreamLifecycleDependencies<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Estate").field("grounds", &self.storage).finish_non_exhaustive()
    }
}

impl DataRootStorageHandles<'_> {
    /// Returns the metadata store of `stream`.
    #[must_use]
    pub fn metadata_store(&self, stream: &str) -> MetadataStore {
        MetadataStore::new(self.root, stream, Some(Arc::new(self.store.clone())))
    }
}

impl StreamLifecycleDependencies<'_> {
    /// Returns the stream's journal record, metadata store and current metadata version.
    pub(crate) async fn load_stream(
        &mut self,
        stream: &str,
    ) -> Result<(JournalStreamMetadata, MetadataStore, MetadataVersion), LifecycleError> {
        let missing = || LifecycleError::StreamNotFound { stream: stream.to_owned() };
        let record = self.journal.record(stream)?.ok_or_else(missing)?;
        let metadata_store = self.storage.metadata_store(stream);
        let current = metadata_store.current().await?.ok_or_else(missing)?;
        current.metadata.require_directory(self.storage.store);
        Ok((record, metadata_store, current))
    }
}
