//! Adds `Content-MD5` to uploads, so that the store rejects data corrupted in transit. Not every store verifies the
//! signed SHA-256 or accepts `x-amz-checksum-*`.
//!
//! `object_store` has no hook to add a header before signing, and AWS rejects an unsigned one, so requests are
//! re-signed.

use std::error::Error;

use data_encoding::{BASE64, HEXLOWER};
use futures_util::StreamExt as _;
use md5::{Digest as _, Md5};
use object_store::aws::{AwsAuthorizer, AwsCredentialProvider};
use object_store::client::{HttpRequest, HttpResponseBody};

/// Adds `Content-MD5` to one S3 client's uploads and re-signs them.
#[derive(Debug, Clone)]
pub(crate) struct ContentMd5Signer {
    region: String,
    credentials: AwsCredentialProvider,
}

impl ContentMd5Signer {
    pub(crate) fn new(region: &str, credentials: AwsCredentialProvider) -> Self {
        Self { region: region.to_owned(), credentials }
    }

    /// Adds a `Content-MD5` header to a signed S3 PUT request. Other requests are unchanged.
    pub(crate) async fn add_header(&self, request: &mut HttpRequest) -> Result<(), Box<dyn Error + Send + Sync>> {
        let signed = request.headers().get("x-amz-content-sha256").filter(|_| request.method().as_str() == "PUT");
        let Some(sha256) = signed.and_then(|hex| HEXLOWER.decode(hex.as_bytes()).ok()) else { return Ok(()) };
        let credential = self.credentials.get_credential().await?;
        let mut md5 = Md5::new();
        // Cloning the request body to compute its MD5 is cheap: its buffers are reference-counted.
        let mut chunks = HttpResponseBody::new(request.body().clone()).bytes_stream();
        while let Some(chunk) = chunks.next().await {
            md5.update(chunk?);
        }
        request.headers_mut().insert("content-md5", BASE64.encode(&md5.finalize()).parse()?);
        AwsAuthorizer::new(&credential, "s3", &self.region).try_authorize(request, Some(sha256.as_slice()))?;
        Ok(())
    }
}
