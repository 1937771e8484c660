//! Where the bytes of a file of the catalog come from.

use std::path::Path;

use tokio::runtime::Handle;

use crate::lake::catalog::SealedFile;
use crate::lake::columns::{ColumnsError, Source};
use crate::lake::remote;
use crate::lake::store::Store;

/// The file on this machine, or the object, which is read through `handle` from threads that may wait.
pub(super) fn source_of(store: &Store, handle: Option<&Handle>, file: &SealedFile) -> Result<Source, ColumnsError> {
    match (&file.path, handle) {
        (Some(path), _) => Source::file(path),
        (None, Some(handle)) => Ok(remote::source(store, handle.clone(), &file.uri, file.size_bytes)),
        (None, None) => Source::file(Path::new(&file.uri)),
    }
}
