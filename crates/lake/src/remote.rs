//! A data file in a bucket, for a thread that may wait.

use std::io;

use bytes::Bytes;
use streamcast_table::columns::{ReadRange, Source};
use streamcast_table::store::Store;
use tokio::runtime::Handle;

/// The object at `uri`, whose ranges are fetched by the runtime of `handle`.
pub(super) fn source(store: &Store, handle: Handle, uri: &str, size_bytes: u64) -> Source {
    Source::ranges(uri, size_bytes, Box::new(Remote { store: store.clone(), handle, uri: uri.to_owned() }))
}

struct Remote {
    store: Store,
    handle: Handle,
    uri: String,
}

impl ReadRange for Remote {
    fn read_range(&self, start: u64, length: usize) -> io::Result<Bytes> {
        let range = start..start.saturating_add(length as u64);
        let (store, uri) = (self.store.clone(), self.uri.clone());
        // As a task it is dropped when the runtime ends; polled from here, its timers would panic then.
        let read = self.handle.spawn(async move { store.get_range(&uri, range).await });
        self.handle.block_on(read)?.map_err(io::Error::other)
    }
}
