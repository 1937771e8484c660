//! Where the bytes of a file of the catalog come from.

use std::path::Path;

use streamcast_table::columns::{ColumnsError, Source};
use streamcast_table::store::Store;
use tokio::runtime::Handle;

use crate::catalog::SealedFile;
use crate::remote;

/// The file on this machine, or the object, which is read through `handle` from threads that may wait.
pub(super) fn source_of(store: &Store, handle: Option<&Handle>, file: &SealedFile) -> Result<Source, ColumnsError> {
    match (&file.path, handle) {
        (Some(path), _) => Source::file(path),
        (None, Some(handle)) => Ok(remote::source(store, handle.clone(), &file.uri, file.size_bytes)),
        (None, None) => Source::file(Path::new(&file.uri)),
    }
}
