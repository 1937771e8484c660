//! Storage backends for metadata files. The local disk and object stores share one interface, so both use the same
//! commit protocol.

use std::fmt::Debug;
use std::path::Path;

use futures_util::future::{BoxFuture, FutureExt as _, ready};
use streamcast_store::{ObjectMetadata, ObjectStoreClient, PutOutcome};

use super::error::MetadataError;
use super::files;

/// Whole-file storage for stream metadata. Writes are atomic, and durable when they return.
pub trait MetadataBackend: Debug + Send + Sync {
    /// Reads a file, returning `None` if it does not exist.
    fn get<'a>(&'a self, uri: &'a str) -> BoxFuture<'a, Result<Option<Vec<u8>>, MetadataError>>;
    /// Creates or replaces a file.
    fn put<'a>(&'a self, uri: &'a str, bytes: Vec<u8>) -> BoxFuture<'a, Result<(), MetadataError>>;
    /// Writes a file only if its contents equal `expected` (`None` means absent), and returns whether it did. Atomic
    /// only in an object store.
    fn compare_and_swap<'a>(
        &'a self,
        uri: &'a str,
        expected: Option<&'a [u8]>,
        bytes: Vec<u8>,
    ) -> BoxFuture<'a, Result<bool, MetadataError>> {
        async move { Ok(self.get(uri).await?.as_deref() == expected && self.put(uri, bytes).await.map(|()| true)?) }
            .boxed()
    }
    /// Deletes a file. A missing file is not an error.
    fn delete<'a>(&'a self, uri: &'a str) -> BoxFuture<'a, Result<(), MetadataError>>;
    /// Lists the file names directly under `directory`. A missing directory is empty.
    fn list_names<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, Result<Vec<String>, MetadataError>>;
}

/// Metadata backend for absolute local paths. It does blocking I/O and returns ready futures.
#[derive(Debug)]
pub(crate) struct LocalDiskBackend;

impl MetadataBackend for LocalDiskBackend {
    fn get<'a>(&'a self, uri: &'a str) -> BoxFuture<'a, Result<Option<Vec<u8>>, MetadataError>> {
        ready(files::read(Path::new(uri))).boxed()
    }

    fn put<'a>(&'a self, uri: &'a str, bytes: Vec<u8>) -> BoxFuture<'a, Result<(), MetadataError>> {
        ready(files::write(Path::new(uri), &bytes)).boxed()
    }

    fn delete<'a>(&'a self, uri: &'a str) -> BoxFuture<'a, Result<(), MetadataError>> {
        ready(files::delete(Path::new(uri))).boxed()
    }

    fn list_names<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, Result<Vec<String>, MetadataError>> {
        ready(files::list_names(Path::new(directory))).boxed()
    }
}

impl MetadataBackend for ObjectStoreClient {
    fn get<'a>(&'a self, uri: &'a str) -> BoxFuture<'a, Result<Option<Vec<u8>>, MetadataError>> {
        async move { Ok(ObjectStoreClient::get(self, uri).await?.map(Vec::from)) }.boxed()
    }

    fn put<'a>(&'a self, uri: &'a str, bytes: Vec<u8>) -> BoxFuture<'a, Result<(), MetadataError>> {
        async move { Ok(self.replace(uri, bytes.into()).await?) }.boxed()
    }

    fn compare_and_swap<'a>(
        &'a self,
        uri: &'a str,
        expected: Option<&'a [u8]>,
        bytes: Vec<u8>,
    ) -> BoxFuture<'a, Result<bool, MetadataError>> {
        async move {
            let outcome = match expected {
                Some(expected) => ObjectStoreClient::compare_and_swap(self, uri, expected, bytes.into()).await?,
                None => self.put_if_absent(uri, bytes.into()).await?,
            };
            Ok(outcome == PutOutcome::Written)
        }
        .boxed()
    }

    fn delete<'a>(&'a self, uri: &'a str) -> BoxFuture<'a, Result<(), MetadataError>> {
        async move { Ok(ObjectStoreClient::delete(self, uri).await?) }.boxed()
    }

    fn list_names<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, Result<Vec<String>, MetadataError>> {
        async move {
            let mut names = Vec::new();
            let collect_name = |object: ObjectMetadata| {
                let below = object.uri.strip_prefix(directory).and_then(|rest| rest.strip_prefix('/'));
                names.extend(below.filter(|name| !name.is_empty() && !name.contains('/')).map(str::to_owned));
            };
            self.list(directory)?.for_each(collect_name).await?;
            Ok(names)
        }
        .boxed()
    }
}
