//! Opens a cataloged Parquet file for reading.

use std::path::Path;

use streamcast_store::ObjectStoreClient;
use streamcast_table::{ParquetCodecError, ParquetSource};
use tokio::runtime::Handle;

use crate::catalog::ParquetFileEntry;
use crate::object_reader;

/// Opens a cataloged Parquet file from its local path if it has one, else from the object store. Object reads run on
/// the runtime `handle` and block the calling thread.
pub(crate) fn open_source(
    store: &ObjectStoreClient,
    handle: Option<&Handle>,
    file: &ParquetFileEntry,
) -> Result<ParquetSource, ParquetCodecError> {
    match (&file.path, handle) {
        (Some(path), _) => ParquetSource::from_path(path),
        (None, Some(handle)) => Ok(object_reader::object_source(store, handle.clone(), &file.uri, file.size_bytes)),
        (None, None) => ParquetSource::from_path(Path::new(&file.uri)),
    }
}
