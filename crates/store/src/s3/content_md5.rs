//! Adds `Content-MD5` to uploads, so that the store rejects data corrupted in transit. Not every store verifies the
//! signed SHA-256 or accepts `x-amz-checksum-*`.
//!
//! `object_store` has no hook to add a header before signing, and AWS rejects an unsigned one, so requests are
//! re-signed.

use std::error::Error;
use std::sync::{Arc, OnceLock, Weak};

use data_encoding::{BASE64, HEXLOWER};
use futures_util::StreamExt as _;
use md5::{Digest as _, Md5};
use object_store::CredentialProvider;
use object_store::aws::{AmazonS3, AwsAuthorizer, AwsCredential};
use object_store::client::{HttpRequest, HttpResponseBody};

/// False for S3 Express One Zone directory buckets and their access points, which answer `Content-MD5` with 501. AWS
/// reserves their name suffixes.
pub(crate) fn supports_content_md5(bucket: &str) -> bool {
    !bucket.ends_with("--x-s3") && !bucket.ends_with("--xa-s3")
}

/// Adds `Content-MD5` to one S3 client's uploads and re-signs them.
#[derive(Debug)]
pub(crate) struct ContentMd5Signer {
    region: String,
    /// Source of the credentials for re-signing requests. Weak to avoid a reference cycle, since the provider's HTTP
    /// client holds the signer.
    credential_provider: OnceLock<Weak<dyn CredentialProvider<Credential = AwsCredential>>>,
}

impl ContentMd5Signer {
    pub(crate) fn new(region: &str) -> Arc<Self> {
        Arc::new(Self { region: region.to_owned(), credential_provider: OnceLock::new() })
    }

    /// Makes the signer re-sign uploads with the credentials of `client`. This is a separate step because the S3 client
    /// is built after the signer.
    pub(crate) fn use_credentials_of(&self, client: &AmazonS3) {
        self.credential_provider.get_or_init(|| Arc::downgrade(client.credentials()));
    }

    /// Adds a `Content-MD5` header to a signed S3 PUT request. Other requests, including unsigned ones to the instance
    /// metadata service, are unchanged.
    pub(crate) async fn add_header(&self, request: &mut HttpRequest) -> Result<(), Box<dyn Error + Send + Sync>> {
        let signed = request.headers().get("x-amz-content-sha256").filter(|_| request.method().as_str() == "PUT");
        let sha256 = signed.and_then(|hex| HEXLOWER.decode(hex.as_bytes()).ok());
        let (Some(sha256), Some(credential_provider)) =
            (sha256, self.credential_provider.get().and_then(Weak::upgrade))
        else {
            return Ok(());
        };
        let credential_provider = credential_provider.get_credential().await?;
        let mut md5 = Md5::new();
        // Cloning the request body to compute its MD5 is cheap: its buffers are reference-counted.
        let mut chunks = HttpResponseBody::new(request.body().clone()).bytes_stream();
        while let Some(chunk) = chunks.next().await {
            md5.update(chunk?);
        }
        request.headers_mut().insert("content-md5", BASE64.encode(&md5.finalize()).parse()?);
        AwsAuthorizer::new(&credential_provider, "s3", &self.region).try_authorize(request, Some(sha256.as_slice()))?;
        Ok(())
    }
}
