//! Whole files to and from a store, in bounded memory.

use std::path::Path;

use super::error::StoreError;
use super::local;
use super::objects::{Store, blocking, put_in_place};
use super::uri::Place;

impl Store {
    /// Copies the local file `from` to `uri`, over what was there, and returns its size in bytes. A large file goes to
    /// S3 in parts, of which a few are in memory; afterwards the size over there is compared.
    ///
    /// # Errors
    /// When the file cannot be read, or the object was not written, or, [`StoreError::Ambiguous`], may have been.
    pub async fn upload(&self, from: &Path, uri: &str) -> Result<u64, StoreError> {
        self.upload_awaited(from, uri, false).await
    }

    /// The same, past the other uploads to its bucket if a sender `is_waiting` for it.
    ///
    /// # Errors
    /// As [`Store::upload`].
    pub async fn upload_awaited(&self, from: &Path, uri: &str, is_waiting: bool) -> Result<u64, StoreError> {
        let from = from.to_owned();
        match self.place(uri)? {
            Place::Local(to) => {
                let (copy, size_bytes) = self.write(to.clone(), move |to| local::copy(&from, to)).await?;
                put_in_place(copy, to).await.map(|()| size_bytes)
            }
            Place::S3 { bucket, key } => self.bucket(&bucket)?.upload(&from, &key, is_waiting).await,
        }
    }

    /// Copies the object `uri` to the local file `to`, which has the whole of it or is not touched, and returns its
    /// size in bytes.
    ///
    /// # Errors
    /// When the object is not there or cannot be read, or the file cannot be written.
    pub async fn download(&self, uri: &str, to: &Path) -> Result<u64, StoreError> {
        let (copy, size_bytes) = match self.place(uri)? {
            Place::Local(from) => {
                let (uri, to) = (uri.to_owned(), to.to_owned());
                blocking(move || match local::head(&from)? {
                    Some(_) => local::make_parent(None, &to).and_then(|()| local::copy(&from, &to)),
                    None => Err(StoreError::NotFound { uri }),
                })
                .await?
            }
            Place::S3 { bucket, key } => self.bucket(&bucket)?.download(&key, to).await?,
        };
        put_in_place(copy, to.to_owned()).await.map(|()| size_bytes)
    }
}
