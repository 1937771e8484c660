//! Opens a cataloged Parquet file for reading.

use std::path::Path;

use streamcast_table::{ObjectStoreClient, ParquetCodecError, ParquetSource};
use tokio::runtime::Handle;

use crate::catalog::CatalogFile;
use crate::object_reader;

/// Returns a source for the local file if there is one, else for the object, read through `handle` from a blocking
/// thread.
pub(crate) fn open_source(
    store: &ObjectStoreClient,
    handle: Option<&Handle>,
    file: &CatalogFile,
) -> Result<ParquetSource, ParquetCodecError> {
    match (&file.path, handle) {
        (Some(path), _) => ParquetSource::from_path(path),
        (None, Some(handle)) => Ok(object_reader::object_source(store, handle.clone(), &file.uri, file.size_bytes)),
        (None, None) => ParquetSource::from_path(Path::new(&file.uri)),
    }
}
