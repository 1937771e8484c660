//! Probes whether a store enforces conditional writes. A store that ignores preconditions reports success, so the probe
//! sends writes that must fail.

use object_store::{Error, ObjectStore as _, PutMode, PutPayload, UpdateVersion};

use super::S3Bucket;
use super::error_mapping::{S3RequestKind, is_not_implemented};
use crate::uri::ObjectLocation;
use crate::{ObjectStoreClient, StoreError};

/// A well-formed ETag that matches no object, sent to test whether an S3 store enforces `If-Match`.
const BOGUS_ETAG: &str = "\"00000000000000000000000000000000\"";

/// The write preconditions that an S3 store enforces.
#[derive(Debug, Clone, Copy)]
pub struct S3ConditionalWriteSupport {
    /// Whether `If-None-Match: *` is enforced, as used by [`ObjectStoreClient::put_if_absent`].
    pub if_none_match: bool,
    /// Whether `If-Match` is enforced, as used by [`ObjectStoreClient::replace`] and
    /// [`ObjectStoreClient::compare_and_swap`].
    pub if_match: bool,
}

impl ObjectStoreClient {
    /// Tests whether an S3 store enforces conditional writes, by trying to overwrite the existing scratch object `uri`
    /// with preconditions that must fail.
    ///
    /// # Errors
    /// If a write fails for another reason, or `conditional_put` is disabled.
    pub async fn probe_preconditions(&self, uri: &str) -> Result<S3ConditionalWriteSupport, StoreError> {
        let ObjectLocation::S3 { bucket, key } = self.resolve(uri)? else {
            return Err(StoreError::InvalidUri { uri: uri.to_owned(), reason: "not an s3:// URI".into() });
        };
        let bucket = self.bucket(&bucket, &key)?;
        let if_none_match = bucket.rejects_put(&key, PutMode::Create).await?;
        let stale_version = UpdateVersion { e_tag: Some(BOGUS_ETAG.to_owned()), version: None };
        let if_match = bucket.rejects_put(&key, PutMode::Update(stale_version)).await?;
        Ok(S3ConditionalWriteSupport { if_none_match, if_match })
    }
}

impl S3Bucket {
    async fn rejects_put(&self, key: &str, mode: PutMode) -> Result<bool, StoreError> {
        let location = self.key(key)?;
        match self.client().await?.put_opts(&location, PutPayload::from_static(b"second"), mode.into()).await {
            Ok(_) => Ok(false),
            Err(Error::AlreadyExists { .. } | Error::Precondition { .. }) => Ok(true),
            Err(error) if is_not_implemented(&error) => Ok(false),
            Err(error) => Err(self.map_error(S3RequestKind::Write, key)(error)),
        }
    }
}
