//! S3 backend: requests against one bucket of an S3-compatible store.

pub(crate) mod aws_env;
mod connector;
pub(crate) mod content_md5;
mod credentials;
pub(crate) mod error_mapping;
pub(crate) mod if_match;
mod instance_region;
pub(crate) mod limits;
pub(super) mod preconditions;
mod resolve;
mod slow_requests;
pub(crate) mod trust_roots;

use std::collections::VecDeque;
use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use object_store::aws::AmazonS3;
use object_store::path::Path as Key;
use object_store::{MultipartUpload, ObjectStore as _, ObjectStoreExt as _, PutMode, UpdateVersion};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::OnceCell;
use tokio::task::{JoinError, JoinSet};

use self::aws_env::AwsEnv;
use self::connector::{S3Clients, S3Connector};
use self::error_mapping::{
    S3RequestKind, is_invalid_token, is_not_implemented, is_per_key_delete_error, is_unknown_operation, to_store_error,
};
use self::if_match::S3IfMatchSupportTracker;
use self::limits::{UploadBudget, UploadPermit};
use self::resolve::resolve_config;
use super::client::{MAX_GET_BYTES, ObjectMetadata, PutOutcome, run_blocking};
use super::config::S3Config;
use super::error::StoreError;
use super::listing::{self, ObjectListing};
use super::local::{self, TempFile};
use super::uri;

/// Maximum parts per multipart upload, safely below S3's limit of 10,000.
const MAX_PARTS: u64 = 9_000;

/// Maximum bytes per ranged GET, so that a request finishes within its timeout on a slow link.
const MAX_RANGE_BYTES: u64 = 16 << 20;
/// Maximum number of retries of a conditional write whose outcome was inconclusive.
const MAX_RESENDS: usize = 3;
/// Minimum age of a role's credentials before a rejection makes the client fetch new ones.
const MIN_CREDENTIAL_AGE: Duration = Duration::from_secs(1);
/// Maximum number of concurrent requests of one deletion on a store without `DeleteObjects`.
const MAX_CONCURRENT_DELETES: usize = 16;

/// Client for one S3 bucket. Clones share connections.
#[derive(Clone)]
pub(crate) struct S3Bucket {
    state: Arc<S3BucketClientInner>,
}

struct S3BucketClientInner {
    connector: S3Connector,
    /// Built by the first request, because the region may have to be fetched.
    clients: OnceCell<S3Clients>,
    created_at: Instant,
    name: String,
    /// Credentials to redact from error messages.
    secrets: Vec<String>,
    /// Set when a request failed for lack of valid credentials; cleared when the AWS environment is re-read.
    was_denied: AtomicBool,
    /// Set when the store called the session token expired or invalid.
    was_token_rejected: AtomicBool,
    /// Set when the store refused `DeleteObjects` and then deleted the same objects one by one.
    lacks_bulk_delete: AtomicBool,
    conditional_put: bool,
    if_match: S3IfMatchSupportTracker,
    part_bytes: usize,
    max_parts_in_flight: usize,
    upload_budget: UploadBudget,
}

pub(super) fn connect(name: &str, config: &S3Config, aws_env: &AwsEnv) -> Result<S3Bucket, StoreError> {
    let resolved = resolve_config(config, aws_env)?;
    let keys = resolved.credentials.iter().flat_map(|(id, key, token)| [id, key].into_iter().chain(token));
    let secrets = keys.map(|secret| secret.expose().to_owned()).collect();
    Ok(S3Bucket {
        state: Arc::new(S3BucketClientInner {
            connector: S3Connector::new(name, config, resolved, aws_env)?,
            clients: OnceCell::new(),
            created_at: Instant::now(),
            name: name.to_owned(),
            secrets,
            was_denied: AtomicBool::new(false),
            was_token_rejected: AtomicBool::new(false),
            lacks_bulk_delete: AtomicBool::new(false),
            conditional_put: config.conditional_put,
            if_match: S3IfMatchSupportTracker::default(),
            part_bytes: config.part_bytes.max(5 << 20),
            max_parts_in_flight: config.max_parts_in_flight.max(1),
            upload_budget: UploadBudget::new(config.request_timeout),
        }),
    })
}

impl S3Bucket {
    async fn clients(&self) -> Result<&S3Clients, StoreError> {
        let clients = self.state.clients.get_or_try_init(|| Box::pin(self.state.connector.connect())).await;
        clients.inspect_err(|_| self.state.was_denied.store(true, Relaxed))
    }

    async fn client(&self) -> Result<&AmazonS3, StoreError> {
        Ok(&self.clients().await?.main)
    }

    fn key(&self, key: &str) -> Result<Key, StoreError> {
        Key::parse(key).map_err(|_| StoreError::InvalidUri {
            uri: self.uri(key),
            reason: "S3 keys must not have control characters or empty segments".into(),
        })
    }

    fn uri(&self, key: &str) -> String {
        uri::from_key(&self.state.name, key)
    }

    fn map_error(&self, kind: S3RequestKind, key: &str) -> impl FnOnce(object_store::Error) -> StoreError + '_ {
        let uri = self.uri(key);
        move |error| {
            self.state.connector.trust.record_error(&error);
            self.state.was_token_rejected.fetch_or(is_invalid_token(&error), Relaxed);
            let error = to_store_error(&error, kind, &uri, &self.state.secrets);
            if matches!(error, StoreError::AccessDenied { .. } | StoreError::NoCredentials { .. }) {
                self.state.was_denied.store(true, Relaxed);
            }
            error
        }
    }

    /// Whether the S3 client should be rebuilt: it rejected the store's TLS certificate, the store rejected a role's
    /// token, or access was denied and the configured credentials have changed since. Re-reads the AWS profile files once
    /// per denial.
    pub(super) fn is_outdated(&self, config: &S3Config, aws_env: &AwsEnv) -> bool {
        let S3Connector { trust, resolved, .. } = &self.state.connector;
        let needs_new_token = resolved.credentials.is_none()
            && self.state.was_token_rejected.load(Relaxed)
            && self.state.created_at.elapsed() >= MIN_CREDENTIAL_AGE;
        trust.is_outdated()
            || needs_new_token
            || self.state.was_denied.swap(false, Relaxed)
                && resolve_config(config, aws_env).is_ok_and(|current| current != *resolved)
    }

    pub(super) async fn get(&self, key: &str) -> Result<Option<Bytes>, StoreError> {
        let response = match self.client().await?.get(&self.key(key)?).await {
            Ok(response) => response,
            Err(error) => return none_if_not_found(self.map_error(S3RequestKind::Read, key)(error)),
        };
        if response.meta.size > MAX_GET_BYTES {
            let size_bytes = response.meta.size;
            return Err(StoreError::TooLarge { uri: self.uri(key), size_bytes, max_bytes: MAX_GET_BYTES });
        }
        response.bytes().await.map(Some).map_err(self.map_error(S3RequestKind::Read, key))
    }

    pub(super) async fn get_range(&self, key: &str, range: Range<u64>) -> Result<Bytes, StoreError> {
        let (location, end) = (self.key(key)?, range.end);
        let client = self.client().await?;
        let chunk = async |start: u64| {
            let chunk = client.get_range(&location, start..end.min(start.saturating_add(MAX_RANGE_BYTES)));
            chunk.await.map_err(self.map_error(S3RequestKind::Read, key))
        };
        if end.saturating_sub(range.start) <= MAX_RANGE_BYTES {
            return chunk(range.start).await;
        }
        let mut whole = Vec::new();
        for start in range.step_by(MAX_RANGE_BYTES as usize) {
            let chunk = chunk(start).await?;
            whole.reserve_exact(chunk.len());
            whole.extend_from_slice(&chunk);
            if (chunk.len() as u64) < MAX_RANGE_BYTES {
                break;
            }
        }
        Ok(whole.into())
    }

    pub(super) async fn head(&self, key: &str) -> Result<Option<ObjectMetadata>, StoreError> {
        match self.client().await?.head(&self.key(key)?).await {
            Ok(meta) => Ok(Some(ObjectMetadata {
                uri: self.uri(key),
                size_bytes: meta.size,
                modified_ms: meta.last_modified.timestamp_millis(),
            })),
            Err(error) => none_if_not_found(self.map_error(S3RequestKind::Read, key)(error)),
        }
    }

    pub(super) async fn put(&self, key: &str, bytes: Bytes) -> Result<(), StoreError> {
        let done = self.client().await?.put(&self.key(key)?, bytes.into()).await;
        done.map(|_| ()).map_err(self.map_error(S3RequestKind::Write, key))
    }

    /// Overwrites an S3 object, with `If-Match` if the store supports it. If `expected` is given, writes only if the
    /// object currently has that content.
    pub(super) async fn replace(
        &self,
        key: &str,
        expected: Option<&[u8]>,
        bytes: Bytes,
    ) -> Result<PutOutcome, StoreError> {
        let is_conditional = self.state.conditional_put && self.state.if_match.is_enabled(Instant::now());
        if is_conditional && let Some(outcome) = self.put_if_match(key, expected, &bytes).await? {
            return Ok(outcome);
        }
        if let Some(outcome) = self.check_expected(key, expected, &bytes).await? {
            return Ok(outcome);
        }
        self.put(key, bytes).await?;
        // If the PUT failed with `If-Match` but succeeded without it, the S3 store does not support the header, so stop
        // sending it for a while.
        if is_conditional {
            self.state.if_match.suspend(&self.state.name, Instant::now());
        }
        Ok(PutOutcome::Written)
    }

    /// Compares an S3 object's content with `expected` before a compare-and-swap. Returns `None` if it matches and the
    /// write can proceed, otherwise the final outcome.
    async fn check_expected(
        &self,
        key: &str,
        expected: Option<&[u8]>,
        ours: &Bytes,
    ) -> Result<Option<PutOutcome>, StoreError> {
        let Some(expected) = expected else { return Ok(None) };
        Ok(match self.get(key).await? {
            Some(existing) if existing == expected => None,
            Some(existing) if existing == ours => Some(PutOutcome::Written),
            _ => Some(PutOutcome::Conflict),
        })
    }

    /// Overwrites an object conditionally on its current ETag. Returns `None` if the store does not support `If-Match`.
    async fn put_if_match(
        &self,
        key: &str,
        expected: Option<&[u8]>,
        bytes: &Bytes,
    ) -> Result<Option<PutOutcome>, StoreError> {
        let (location, mut rejected_etag) = (self.key(key)?, None);
        for _ in 0..=MAX_RESENDS {
            let mode = match self.client().await?.head(&location).await {
                // Fall back to an unconditional PUT if `If-Match` cannot work: the S3 store returns no ETag, or has
                // just rejected the ETag that it still reports.
                Ok(existing) if existing.e_tag.is_none() || existing.e_tag == rejected_etag => return Ok(None),
                Ok(existing) => PutMode::Update(UpdateVersion { e_tag: existing.e_tag, version: None }),
                Err(object_store::Error::NotFound { .. }) => PutMode::Create,
                Err(error) => return Err(self.map_error(S3RequestKind::Read, key)(error)),
            };
            // For the compare-and-swap, read the S3 object's content after its ETag, so that the PUT's `If-Match`
            // catches any change made after the comparison.
            if let Some(outcome) = self.check_expected(key, expected, bytes).await? {
                return Ok(Some(outcome));
            }
            let sent = self.client().await?.put_opts(&location, bytes.clone().into(), mode.clone().into()).await;
            rejected_etag = match (sent, mode) {
                (Ok(_), _) => return Ok(Some(PutOutcome::Written)),
                (Err(object_store::Error::Precondition { .. }), PutMode::Update(version)) => version.e_tag,
                (Err(object_store::Error::AlreadyExists { .. } | object_store::Error::Precondition { .. }), _) => None,
                (Err(error), _) if is_not_implemented(&error) => return Ok(None),
                (Err(error), _) => return Err(self.map_error(S3RequestKind::Write, key)(error)),
            };
            // The precondition may have failed because an earlier attempt of the same PUT succeeded, so compare the
            // stored bytes.
            if self.get(key).await?.is_some_and(|existing| existing == bytes) {
                return Ok(Some(PutOutcome::Written));
            }
        }
        Err(StoreError::AmbiguousWrite { uri: self.uri(key), reason: "concurrent writes keep conflicting".to_owned() })
    }

    pub(super) async fn put_if_absent(&self, key: &str, bytes: Bytes) -> Result<PutOutcome, StoreError> {
        if !self.state.conditional_put {
            return match self.get(key).await? {
                Some(existing) if existing != bytes => Ok(PutOutcome::Conflict),
                _ => self.put(key, bytes).await.map(|()| PutOutcome::Written),
            };
        }
        let location = self.key(key)?;
        let mut resends = 0;
        loop {
            let sent = self.client().await?.put_opts(&location, bytes.clone().into(), PutMode::Create.into()).await;
            let lost = match sent {
                Ok(_) => return Ok(PutOutcome::Written),
                // Do not report a conflict yet if the S3 object already exists: an earlier attempt of the same PUT may
                // have created it, so it is read back and compared.
                Err(object_store::Error::AlreadyExists { .. } | object_store::Error::Precondition { .. }) => None,
                Err(error) => match self.map_error(S3RequestKind::Write, key)(error) {
                    lost @ StoreError::AmbiguousWrite { .. } => Some(lost),
                    rejected => return Err(rejected),
                },
            };
            match (self.get(key).await, lost) {
                (Ok(Some(existing)), _) => {
                    return Ok(if existing == bytes { PutOutcome::Written } else { PutOutcome::Conflict });
                }
                (Ok(None), Some(lost)) if resends == MAX_RESENDS => return Err(lost),
                // Out of retries: each put-if-absent found an existing S3 object that was gone when read back. Report
                // the write's outcome as unknown.
                (Ok(None), None) if resends == MAX_RESENDS => {
                    return Err(StoreError::AmbiguousWrite {
                        uri: self.uri(key),
                        reason: "the conflicting object keeps disappearing".to_owned(),
                    });
                }
                (Ok(None), _) => resends += 1,
                (Err(_), Some(lost)) => return Err(lost),
                (Err(unreadable), None) => return Err(unreadable),
            }
        }
    }

    /// Deletes objects from the S3 bucket. Converts into an error the panic that `object_store` raises when a response
    /// names a key that was not requested.
    pub(super) async fn delete(&self, keys: Vec<String>) -> Result<(), StoreError> {
        let uri = self.uri(keys.first().map_or("", String::as_str));
        AssertUnwindSafe(self.send_delete(keys)).catch_unwind().await.unwrap_or_else(|_| {
            let reason = "the response names a key that was not in the request".to_owned();
            Err(StoreError::Unavailable { action: "delete", uri, reason })
        })
    }

    async fn send_delete(&self, keys: Vec<String>) -> Result<(), StoreError> {
        if self.state.lacks_bulk_delete.load(Relaxed) {
            return self.delete_one_by_one(keys).await;
        }
        let locations = keys.iter().map(|key| self.key(key).map(Ok)).collect::<Result<VecDeque<_>, _>>()?;
        let mut deleted = self.client().await?.delete_stream(stream::iter(locations).boxed());
        let mut outcome = Ok(());
        // Match S3 bulk delete results to the keys by position. There may be fewer results than keys, because a failed
        // request yields a single error for all of its keys.
        for key in &keys {
            match deleted.next().await {
                None => break,
                Some(Ok(_)) => {}
                Some(Err(error)) if is_unknown_operation(&error) => {
                    drop(deleted);
                    self.delete_one_by_one(keys.clone()).await?;
                    self.state.lacks_bulk_delete.store(true, Relaxed);
                    return Ok(());
                }
                Some(Err(error)) => {
                    let is_per_key = is_per_key_delete_error(&error);
                    let error = self.map_error(S3RequestKind::Delete, key)(error);
                    if !(is_per_key && error.is_not_found()) {
                        outcome = outcome.and(Err(error));
                    }
                    if !is_per_key {
                        break;
                    }
                }
            }
        }
        outcome
    }

    /// Tries every key, and returns the first failure. Stops early if the store is unavailable.
    async fn delete_one_by_one(&self, keys: Vec<String>) -> Result<(), StoreError> {
        let client = &self.clients().await?.single_delete;
        let delete = |key: String| async move {
            let Err(error) = client.delete(&self.key(&key)?).await else { return Ok(()) };
            none_if_not_found::<()>(self.map_error(S3RequestKind::Delete, &key)(error)).map(drop)
        };
        let mut deleted = stream::iter(keys).map(delete).buffer_unordered(MAX_CONCURRENT_DELETES);
        let mut outcome = Ok(());
        while let Some(result) = deleted.next().await {
            let is_unavailable = result.as_ref().is_err_and(StoreError::is_transient);
            outcome = outcome.and(result);
            if is_unavailable {
                break;
            }
        }
        outcome
    }

    pub(super) fn list(&self, prefix: &str) -> Result<ObjectListing, StoreError> {
        let location = if prefix.is_empty() { None } else { Some(self.key(prefix)?) };
        let (this, prefix) = (self.clone(), prefix.to_owned());
        let listed = stream::once(async move {
            let objects = listing::list_prefix(this.client().await?.clone(), location);
            Ok::<_, StoreError>(objects.map(move |found| match found {
                Ok(meta) => Ok(ObjectMetadata {
                    uri: this.uri(meta.location.as_ref()),
                    size_bytes: meta.size,
                    modified_ms: meta.last_modified.timestamp_millis(),
                }),
                Err(error) => Err(this.map_error(S3RequestKind::List, &prefix)(error)),
            }))
        });
        // Fuse the stream of listed objects, because it is polled again after it ends.
        Ok(ObjectListing::s3(listed.try_flatten().fuse().boxed()))
    }

    pub(super) async fn list_directories(&self, prefix: &str) -> Result<Vec<String>, StoreError> {
        let location = if prefix.is_empty() { None } else { Some(self.key(prefix)?) };
        let listed = listing::list_directories(self.client().await?.clone(), location).await;
        listed.map_err(self.map_error(S3RequestKind::List, prefix))
    }

    pub(super) async fn upload(&self, from: &Path, key: &str, is_urgent: bool) -> Result<u64, StoreError> {
        let read = |source| StoreError::Io { action: "read", uri: uri::local_uri(from), source };
        let mut file = tokio::fs::File::open(from).await.map_err(read)?;
        let size_bytes = file.metadata().await.map_err(read)?.len();
        let part_bytes = (self.state.part_bytes as u64).max(size_bytes / MAX_PARTS + 1);
        let part_bytes = usize::try_from(part_bytes).unwrap_or(usize::MAX);
        if size_bytes <= part_bytes as u64 {
            let permit = self.acquire_upload_permit(key, size_bytes as usize, is_urgent).await?;
            let mut bytes = Vec::with_capacity(size_bytes as usize);
            file.read_to_end(&mut bytes).await.map_err(read)?;
            permit.hold_during(self.put(key, bytes.into())).await?;
        } else {
            let created = self.client().await?.put_multipart(&self.key(key)?).await;
            let mut upload = created.map_err(self.map_error(S3RequestKind::Write, key))?;
            let outcome =
                match self.send_parts(file.take(size_bytes), &mut *upload, part_bytes, (key, is_urgent), read).await {
                    Ok(()) => upload.complete().await.map(drop).map_err(self.map_error(S3RequestKind::Write, key)),
                    Err(error) => Err(error),
                };
            if let Err(error) = outcome {
                // Abort the failed multipart upload; S3 bills for its parts until then.
                let _ = upload.abort().await;
                // The multipart upload may have completed with only the response lost, so count it as successful if the
                // object exists with the expected size.
                let existing = self.head(key).await.ok().flatten();
                let is_complete = existing.is_some_and(|object| object.size_bytes == size_bytes);
                return if is_complete { Ok(size_bytes) } else { Err(error) };
            }
        }
        match self.head(key).await? {
            Some(object) if object.size_bytes == size_bytes => Ok(size_bytes),
            existing => Err(StoreError::AmbiguousWrite {
                uri: self.uri(key),
                reason: format!(
                    "{size_bytes} bytes were sent, but {} are stored",
                    existing.map_or_else(|| "none".to_owned(), |object| object.size_bytes.to_string())
                ),
            }),
        }
    }

    /// Reserves `bytes` of the bucket's limit on in-flight upload data. Urgent uploads bypass the limit, so they do not
    /// queue behind a backlog.
    async fn acquire_upload_permit(
        &self,
        key: &str,
        bytes: usize,
        is_urgent: bool,
    ) -> Result<UploadPermit, StoreError> {
        if is_urgent {
            return Ok(UploadPermit::default());
        }
        self.state.upload_budget.acquire(bytes).await.ok_or_else(|| StoreError::Unavailable {
            action: "write",
            uri: self.uri(key),
            reason: "timed out waiting for earlier uploads".to_owned(),
        })
    }

    async fn send_parts(
        &self,
        mut file: tokio::io::Take<tokio::fs::File>,
        upload: &mut dyn MultipartUpload,
        part_bytes: usize,
        (key, is_urgent): (&str, bool),
        read: impl Fn(std::io::Error) -> StoreError,
    ) -> Result<(), StoreError> {
        // Dropping the `JoinSet` cancels any part uploads still in flight.
        let mut in_flight = JoinSet::new();
        let sent = |outcome: Result<object_store::Result<()>, JoinError>| match outcome {
            Ok(sent) => sent.map_err(self.map_error(S3RequestKind::Write, key)),
            Err(error) => Err(read(std::io::Error::other(error))),
        };
        while file.limit() > 0 {
            while in_flight.len() >= self.state.max_parts_in_flight
                && let Some(outcome) = in_flight.join_next().await
            {
                sent(outcome)?;
            }
            let bytes = file.limit().min(part_bytes as u64) as usize;
            let permit = self.acquire_upload_permit(key, bytes, is_urgent).await?;
            // Stop early if a part upload failed while the next part waited for upload capacity.
            while let Some(outcome) = in_flight.try_join_next() {
                sent(outcome)?;
            }
            let mut part = vec![0; bytes];
            file.read_exact(&mut part).await.map_err(&read)?;
            in_flight.spawn(permit.hold_during(upload.put_part(part.into())));
        }
        while let Some(outcome) = in_flight.join_next().await {
            sent(outcome)?;
        }
        Ok(())
    }

    /// Downloads an object to a temporary file next to `to`; also returns the size in bytes.
    pub(super) async fn download(&self, key: &str, to: &Path) -> Result<(TempFile, u64), StoreError> {
        let location = self.key(key)?;
        let size_bytes =
            self.client().await?.head(&location).await.map_err(self.map_error(S3RequestKind::Read, key))?.size;
        let target = to.to_owned();
        let (copy, file) =
            run_blocking(move || local::create_parent(None, &target).and_then(|()| TempFile::create_beside(&target)))
                .await?;
        let write = |source| StoreError::Io { action: "write", uri: uri::local_uri(to), source };
        let mut file = tokio::fs::File::from_std(file);
        let mut received = 0;
        while received < size_bytes {
            let range = received..size_bytes.min(received + MAX_RANGE_BYTES);
            let chunk = self.get_range(key, range).await?;
            if chunk.is_empty() {
                break;
            }
            received += chunk.len() as u64;
            file.write_all(&chunk).await.map_err(write)?;
        }
        if received != size_bytes {
            let reason = format!("received {received} of {size_bytes} bytes");
            return Err(StoreError::Unavailable { action: "read", uri: self.uri(key), reason });
        }
        file.flush().await.map_err(write)?;
        file.sync_all().await.map_err(write)?;
        Ok((copy, size_bytes))
    }
}

fn none_if_not_found<T>(error: StoreError) -> Result<Option<T>, StoreError> {
    if error.is_not_found() { Ok(None) } else { Err(error) }
}

#[cfg(test)]
mod tests;
