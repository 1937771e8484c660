//! What is uploaded names its MD5, so that the store refuses bytes that were changed on the way. Not every store compares the
//! SHA-256 of the signature or `x-amz-checksum-…`, and some refuse the latter.
//!
//! `object_store` has no place for the header before it signs, and AWS refuses one that is not signed: so it is signed again.

use std::error::Error;
use std::sync::{Arc, OnceLock, Weak};

use data_encoding::{BASE64, HEXLOWER};
use futures_util::StreamExt as _;
use md5::{Digest as _, Md5};
use object_store::CredentialProvider;
use object_store::aws::{AmazonS3, AwsAuthorizer, AwsCredential};
use object_store::client::{HttpRequest, HttpResponseBody};

/// The directory buckets of AWS (S3 Express One Zone) answer 501 to the header. These endings are reserved for them and their access
/// points.
pub(super) fn takes_digests(bucket: &str) -> bool {
    !bucket.ends_with("--x-s3") && !bucket.ends_with("--xa-s3")
}

/// Adds `Content-MD5` to the uploads of one client.
#[derive(Debug)]
pub(super) struct Digests {
    region: String,
    /// Weak, because keys that are fetched have a connection which has this.
    keys: OnceLock<Weak<dyn CredentialProvider<Credential = AwsCredential>>>,
}

impl Digests {
    pub fn new(region: &str) -> Arc<Self> {
        Arc::new(Self { region: region.to_owned(), keys: OnceLock::new() })
    }

    /// The client is built after its connections. Without this nothing is added.
    pub fn sign_like(&self, client: &AmazonS3) {
        self.keys.get_or_init(|| Arc::downgrade(client.credentials()));
    }

    /// Leaves all but the PUT of an object or a part as it is. That which asks a metadata service for keys is not signed.
    pub async fn add(&self, request: &mut HttpRequest) -> Result<(), Box<dyn Error + Send + Sync>> {
        let signed = request.headers().get("x-amz-content-sha256").filter(|_| request.method().as_str() == "PUT");
        let sha256 = signed.and_then(|hex| HEXLOWER.decode(hex.as_bytes()).ok());
        let (Some(sha256), Some(keys)) = (sha256, self.keys.get().and_then(Weak::upgrade)) else { return Ok(()) };
        let keys = keys.get_credential().await?;
        let mut md5 = Md5::new();
        // Nothing is copied.
        let mut pieces = HttpResponseBody::new(request.body().clone()).bytes_stream();
        while let Some(piece) = pieces.next().await {
            md5.update(piece?);
        }
        request.headers_mut().insert("content-md5", BASE64.encode(&md5.finalize()).parse()?);
        AwsAuthorizer::new(&keys, "s3", &self.region).try_authorize(request, Some(sha256.as_slice()))?;
        Ok(())
    }
}
