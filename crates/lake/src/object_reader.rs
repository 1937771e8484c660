//! Blocking range reads of a Parquet file in an object store.

use std::io;

use bytes::Bytes;
use streamcast_store::ObjectStoreClient;
use streamcast_table::{ParquetSource, RangeReader};
use tokio::runtime::Handle;

/// Returns a Parquet source for the object at `uri`. Reads block the calling thread while the runtime of `handle`
/// fetches the range.
pub(crate) fn object_source(store: &ObjectStoreClient, handle: Handle, uri: &str, size_bytes: u64) -> ParquetSource {
    ParquetSource::from_range_reader(
        uri,
        size_bytes,
        Box::new(ObjectRangeReader { store: store.clone(), handle, uri: uri.to_owned() }),
    )
}

struct ObjectRangeReader {
    store: ObjectStoreClient,
    handle: Handle,
    uri: String,
}

impl RangeReader for ObjectRangeReader {
    fn read_range(&self, start: u64, length: usize) -> io::Result<Bytes> {
        let range = start..start.saturating_add(length as u64);
        let (store, uri) = (self.store.clone(), self.uri.clone());
        // Spawn the request, so runtime shutdown cancels it. If it were polled on this thread, its timers would panic
        // at shutdown.
        let read = self.handle.spawn(async move { store.get_range(&uri, range).await });
        self.handle.block_on(read)?.map_err(io::Error::other)
    }
}
