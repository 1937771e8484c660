//! The object store client: reads, writes and deletes objects by URI.

use std::collections::HashMap;
use std::fmt;
use std::fs::File;
use std::io::Write as _;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use streamcast_sys::spawn_blocking;

use super::config::StoreConfig;
use super::error::StoreError;
use super::listing::ObjectListing;
use super::mounts::MountCheckedDirectories;
use super::s3::S3Bucket;
use super::s3::aws_env::AwsEnv;
use super::uri::ObjectLocation;
use super::{local, s3};

/// Maximum size in bytes of an object that is read into memory whole.
pub(crate) const MAX_GET_BYTES: u64 = 512 << 20;

/// Metadata of a stored object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectMetadata {
    /// Absolute URI of the object.
    pub uri: String,
    /// Size of the object in bytes.
    pub size_bytes: u64,
    /// Last modification time in Unix milliseconds, by the store's clock.
    pub modified_ms: i64,
}

/// The outcome of a conditional write ([`ObjectStoreClient::put_if_absent`] or
/// [`ObjectStoreClient::compare_and_swap`]).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PutOutcome {
    /// The conditional write succeeded: the object has the given bytes, possibly from an earlier attempt of the same
    /// request.
    Written,
    /// The conditional write was rejected, because another writer created, changed or deleted the object.
    Conflict,
}

/// Guard of an advisory file lock, released on drop.
#[derive(Debug)]
pub struct AdvisoryFileLockGuard {
    _file: Option<File>,
}

impl AdvisoryFileLockGuard {
    /// Locks an existing local file. If the file does not exist, returns a guard that holds nothing.
    ///
    /// # Errors
    /// If the file cannot be opened or the lock times out.
    pub async fn on_existing_file(path: PathBuf) -> Result<Self, StoreError> {
        Ok(Self { _file: run_blocking(move || local::lock_existing(&path)).await? })
    }
}

/// Client for objects addressed by absolute URI: `file:///path`, `/path` or `s3://bucket/key`. Clones share
/// connections.
#[derive(Clone)]
pub struct ObjectStoreClient {
    inner: Arc<ObjectStoreClientInner>,
}

/// A bucket's name, and the index of the [`StoreConfig::prefixes`] entry whose settings the connection uses.
type BucketConnectionKey = (String, Option<usize>);

struct ObjectStoreClientInner {
    config: StoreConfig,
    aws_env: AwsEnv,
    buckets: Mutex<HashMap<BucketConnectionKey, S3Bucket>>,
    required: MountCheckedDirectories,
}

impl fmt::Debug for ObjectStoreClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store").field("config", &self.inner.config).finish_non_exhaustive()
    }
}

impl Default for ObjectStoreClient {
    fn default() -> Self {
        Self::new(StoreConfig::default())
    }
}

impl ObjectStoreClient {
    /// Creates a client from `config` and the process environment. Buckets are connected on first use.
    #[must_use]
    pub fn new(config: StoreConfig) -> Self {
        Self::with_aws_env(config, AwsEnv::from_process())
    }

    pub(crate) fn with_aws_env(config: StoreConfig, aws_env: AwsEnv) -> Self {
        Self {
            inner: Arc::new(ObjectStoreClientInner {
                config,
                aws_env,
                buckets: Mutex::default(),
                required: MountCheckedDirectories::default(),
            }),
        }
    }

    /// Reads a whole object; `None` if it does not exist.
    ///
    /// # Errors
    /// If the request fails, the bucket is missing, or the object exceeds 512 MiB.
    pub async fn get(&self, uri: &str) -> Result<Option<Bytes>, StoreError> {
        match self.resolve(uri)? {
            ObjectLocation::Local(path) => run_blocking(move || local::get(&path)).await,
            ObjectLocation::S3 { bucket, key } => self.bucket(&bucket, &key)?.get(&key).await,
        }
    }

    /// Reads a byte range of an object.
    ///
    /// # Errors
    /// If the object is missing or too short, or the request fails.
    pub async fn get_range(&self, uri: &str, range: Range<u64>) -> Result<Bytes, StoreError> {
        match self.resolve(uri)? {
            ObjectLocation::Local(path) => run_blocking(move || local::get_range(&path, &range)).await,
            ObjectLocation::S3 { bucket, key } => self.bucket(&bucket, &key)?.get_range(&key, range).await,
        }
    }

    /// Returns an object's metadata; `None` if it does not exist.
    ///
    /// # Errors
    /// If the request fails or the bucket is missing.
    pub async fn head(&self, uri: &str) -> Result<Option<ObjectMetadata>, StoreError> {
        match self.resolve(uri)? {
            ObjectLocation::Local(path) => run_blocking(move || local::head(&path)).await,
            ObjectLocation::S3 { bucket, key } => self.bucket(&bucket, &key)?.head(&key).await,
        }
    }

    /// Returns an object's size in bytes; `None` if it does not exist.
    ///
    /// # Errors
    /// As for [`ObjectStoreClient::head`].
    pub async fn size(&self, uri: &str) -> Result<Option<u64>, StoreError> {
        Ok(self.head(uri).await?.map(|object| object.size_bytes))
    }

    /// Writes an object atomically, overwriting any existing one.
    ///
    /// # Errors
    /// If the write fails. After [`StoreError::AmbiguousWrite`] it may still take effect.
    pub async fn put(&self, uri: &str, bytes: Bytes) -> Result<(), StoreError> {
        match self.resolve(uri)? {
            ObjectLocation::Local(path) => {
                let temp_file = self
                    .write_local(path.clone(), move |path| local::write_temp_file(path, |file| file.write_all(&bytes)))
                    .await?;
                rename_and_sync(temp_file, path).await
            }
            ObjectLocation::S3 { bucket, key } => self.bucket(&bucket, &key)?.put(&key, bytes).await,
        }
    }

    /// Overwrites an object that is written repeatedly. On S3 the request carries `If-Match` with the current ETag, so
    /// that a delayed request cannot undo a later write or deletion.
    ///
    /// # Errors
    /// As for [`ObjectStoreClient::put`].
    pub async fn replace(&self, uri: &str, bytes: Bytes) -> Result<(), StoreError> {
        match self.resolve(uri)? {
            ObjectLocation::Local(_) => self.put(uri, bytes).await,
            ObjectLocation::S3 { bucket, key } => {
                self.bucket(&bucket, &key)?.replace(&key, None, bytes).await.map(drop)
            }
        }
    }

    /// Overwrites an object only if its content equals `expected`. On S3, an earlier attempt that wrote the same bytes
    /// counts as success. On a local disk, the comparison and the write are not atomic.
    ///
    /// # Errors
    /// As for [`ObjectStoreClient::put`].
    pub async fn compare_and_swap(&self, uri: &str, expected: &[u8], bytes: Bytes) -> Result<PutOutcome, StoreError> {
        match self.resolve(uri)? {
            ObjectLocation::Local(_) if self.get(uri).await?.as_deref() != Some(expected) => Ok(PutOutcome::Conflict),
            ObjectLocation::Local(_) => self.put(uri, bytes).await.map(|()| PutOutcome::Written),
            ObjectLocation::S3 { bucket, key } => {
                self.bucket(&bucket, &key)?.replace(&key, Some(expected), bytes).await
            }
        }
    }

    /// Creates an object only if it does not exist. After a conflict or a lost response, reads the object back, so that
    /// a write that took effect is reported as [`PutOutcome::Written`].
    ///
    /// # Errors
    /// If the write fails; [`StoreError::AmbiguousWrite`] if its outcome cannot be determined.
    pub async fn put_if_absent(&self, uri: &str, bytes: Bytes) -> Result<PutOutcome, StoreError> {
        match self.resolve(uri)? {
            ObjectLocation::Local(path) => {
                let ours = bytes.clone();
                let temp_file = self
                    .write_local(path.clone(), move |path| local::write_temp_file(path, |file| file.write_all(&bytes)))
                    .await?;
                // Hard-link the file into place on the async task, not on the blocking pool, where work outlives
                // cancellation. The files of a cancelled Iceberg commit get deleted, so the commit must not take effect
                // later.
                let is_linked = temp_file.link(&path)?;
                run_blocking(move || match is_linked {
                    true => local::sync_parent(&path).map(|()| PutOutcome::Written),
                    false => {
                        Ok(if local::get(&path)? == Some(ours) { PutOutcome::Written } else { PutOutcome::Conflict })
                    }
                })
                .await
            }
            ObjectLocation::S3 { bucket, key } => self.bucket(&bucket, &key)?.put_if_absent(&key, bytes).await,
        }
    }

    /// Deletes an object. Succeeds if it does not exist.
    ///
    /// # Errors
    /// If the object may still exist.
    pub async fn delete(&self, uri: &str) -> Result<(), StoreError> {
        self.delete_many(&[uri.to_owned()]).await
    }

    /// Durably deletes objects in no particular order, ignoring missing ones.
    ///
    /// # Errors
    /// The first failure. Other objects may have been deleted.
    pub async fn delete_many(&self, uris: &[String]) -> Result<(), StoreError> {
        let mut paths: Vec<PathBuf> = Vec::new();
        let mut keys: HashMap<BucketConnectionKey, Vec<String>> = HashMap::new();
        for uri in uris {
            match self.resolve(uri)? {
                ObjectLocation::Local(path) => paths.push(path),
                ObjectLocation::S3 { bucket, key } => {
                    let prefix = self.inner.config.prefix_index(&bucket, &key);
                    keys.entry((bucket, prefix)).or_default().push(key);
                }
            }
        }
        if !paths.is_empty() {
            run_blocking(move || local::delete(&paths)).await?;
        }
        for ((bucket, _), keys) in keys {
            self.bucket(&bucket, &keys[0])?.delete(keys).await?;
        }
        Ok(())
    }

    /// Removes the empty local directories under and including `prefix`. Does nothing on S3.
    ///
    /// # Errors
    /// If a file system operation fails.
    pub async fn delete_empty_directories(&self, prefix: &str) -> Result<(), StoreError> {
        match self.resolve(prefix)? {
            ObjectLocation::Local(path) => run_blocking(move || local::delete_empty_directories(&path)).await,
            ObjectLocation::S3 { .. } => Ok(()),
        }
    }

    /// Takes an exclusive advisory lock on the local file `uri`, waiting up to 30 s. On S3 this does nothing.
    ///
    /// # Errors
    /// If the file cannot be created or locked. [`StoreError::NotFound`] if its directory is missing; creating the
    /// directory could mask an unmounted volume.
    pub async fn lock(&self, uri: &str) -> Result<AdvisoryFileLockGuard, StoreError> {
        match self.resolve(uri)? {
            ObjectLocation::Local(path) => {
                Ok(AdvisoryFileLockGuard { _file: Some(run_blocking(move || local::lock(&path)).await?) })
            }
            ObjectLocation::S3 { .. } => Ok(AdvisoryFileLockGuard { _file: None }),
        }
    }

    /// Lists all objects under the directory `prefix`, recursively. No request is sent until the first page is read.
    ///
    /// # Errors
    /// If `prefix` is not a valid URI or the S3 configuration is invalid.
    pub fn list(&self, prefix: &str) -> Result<ObjectListing, StoreError> {
        match self.resolve(prefix)? {
            ObjectLocation::Local(path) => Ok(ObjectListing::local(path)),
            ObjectLocation::S3 { bucket, key } => self.bucket(&bucket, &key)?.list(&key),
        }
    }

    /// Returns the names of the directories directly under `prefix`, in any order. A missing prefix has none.
    ///
    /// # Errors
    /// As for [`ObjectStoreClient::list`], or if a request fails.
    pub async fn list_directories(&self, prefix: &str) -> Result<Vec<String>, StoreError> {
        match self.resolve(prefix)? {
            ObjectLocation::Local(path) => run_blocking(move || local::list_directories(&path)).await,
            ObjectLocation::S3 { bucket, key } => self.bucket(&bucket, &key)?.list_directories(&key).await,
        }
    }

    pub(crate) fn required(&self) -> &MountCheckedDirectories {
        &self.inner.required
    }

    /// Returns the connection to the bucket `name` that has the settings for the object `key`.
    pub(crate) fn bucket(&self, name: &str, key: &str) -> Result<S3Bucket, StoreError> {
        let connection = (name.to_owned(), self.inner.config.prefix_index(name, key));
        let mut buckets = self.inner.buckets.lock().unwrap_or_else(PoisonError::into_inner);
        let (config, aws_env) = (self.inner.config.s3_at(connection.1), &self.inner.aws_env);
        if let Some(bucket) = buckets.get(&connection).filter(|bucket| !bucket.is_outdated(config, aws_env)) {
            return Ok(bucket.clone());
        }
        let bucket = s3::connect(name, config, aws_env)?;
        buckets.insert(connection, bucket.clone());
        Ok(bucket)
    }
}

/// Renames a finished temporary file to `path` and syncs the directory.
pub(crate) async fn rename_and_sync(temp_file: local::TempFile, path: PathBuf) -> Result<(), StoreError> {
    // Rename the file on the async task, not on the blocking pool: there the rename would continue after cancellation,
    // and could overwrite a newer file or resurrect a deleted one.
    temp_file.rename(&path)?;
    run_blocking(move || local::sync_parent(&path)).await
}

/// Runs file system work on the blocking thread pool.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    match spawn_blocking(work).await {
        Ok(done) => done,
        Err(error) => Err(StoreError::Unavailable {
            action: "access",
            uri: "local files".to_owned(),
            reason: format!("the blocking task failed ({error})"),
        }),
    }
}
