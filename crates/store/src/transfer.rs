//! Uploads and downloads of whole files with bounded memory.

use std::path::Path;

use super::client::{ObjectStoreClient, rename_and_sync, run_blocking};
use super::error::StoreError;
use super::local;
use super::uri::ObjectLocation;

impl ObjectStoreClient {
    /// Uploads the local file `from` to `uri`, overwriting it, and returns the size in bytes. Large files use an S3
    /// multipart upload; the stored size is verified afterwards.
    ///
    /// # Errors
    /// If the file cannot be read or the write fails. After [`StoreError::AmbiguousWrite`] the object may exist.
    pub async fn upload(&self, from: &Path, uri: &str) -> Result<u64, StoreError> {
        self.upload_with_priority(from, uri, false).await
    }

    /// Uploads a file like [`ObjectStoreClient::upload`]. With `is_urgent`, bypasses the bucket's upload budget, for
    /// when a publisher is waiting.
    ///
    /// # Errors
    /// As for [`ObjectStoreClient::upload`].
    pub async fn upload_with_priority(&self, from: &Path, uri: &str, is_urgent: bool) -> Result<u64, StoreError> {
        let from = from.to_owned();
        match self.resolve(uri)? {
            ObjectLocation::Local(to) => {
                let (copy, size_bytes) = self.write_local(to.clone(), move |to| local::copy(&from, to)).await?;
                rename_and_sync(copy, to).await.map(|()| size_bytes)
            }
            ObjectLocation::S3 { bucket, key } => self.bucket(&bucket, &key)?.upload(&from, &key, is_urgent).await,
        }
    }

    /// Downloads the object `uri` atomically to the local file `to` and returns the size in bytes.
    ///
    /// # Errors
    /// If the object is missing or unreadable, or the file cannot be written.
    pub async fn download(&self, uri: &str, to: &Path) -> Result<u64, StoreError> {
        let (copy, size_bytes) = match self.resolve(uri)? {
            ObjectLocation::Local(from) => {
                let (uri, to) = (uri.to_owned(), to.to_owned());
                run_blocking(move || match local::head(&from)? {
                    Some(_) => local::create_parent(None, &to).and_then(|()| local::copy(&from, &to)),
                    None => Err(StoreError::NotFound { uri }),
                })
                .await?
            }
            ObjectLocation::S3 { bucket, key } => self.bucket(&bucket, &key)?.download(&key, to).await?,
        };
        rename_and_sync(copy, to.to_owned()).await.map(|()| size_bytes)
    }
}
