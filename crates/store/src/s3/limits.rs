//! Limits on concurrent requests, upload bytes and response sizes per bucket.
//!
//! Each request needs a connection, and all streams send at once after startup, a flush or an outage. `object_store`'s
//! `LimitStore` does not fit: it holds a permit for a whole listing, which can deadlock the consumer, and waits without
//! a timeout.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http_body_util::{BodyExt as _, Limited};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody, HttpService,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::content_md5::ContentMd5Signer;
use super::slow_requests::{RepeatingClient, fail_when_stalled};
use crate::client::MAX_GET_BYTES;

/// Maximum number of in-flight requests per bucket.
pub(crate) const MAX_CONCURRENT_REQUESTS: usize = 64;

/// Maximum in-flight upload data per bucket, in MiB. After an outage, unlimited uploads would exhaust memory and time
/// out on a slow link.
pub(crate) const UPLOAD_BUDGET_MIB: usize = 48;

/// Maximum size of a listing response; some stores return 10,000 keys per page.
const MAX_LISTING_BYTES: usize = 64 << 20;

/// Maximum size in bytes of an S3 response that is neither a listing nor object data, such as an error or the result of
/// deleting 1,000 keys.
const MAX_RESPONSE_BYTES: usize = 8 << 20;

/// HTTP connector whose clients limit concurrency, add `Content-MD5` and repeat slow requests.
#[derive(Debug)]
pub(crate) struct ConcurrencyLimitConnector {
    /// Timeout for acquiring a permit.
    pub wait_timeout: Duration,
    /// `None` for the clients of credential services.
    pub md5_signer: Option<ContentMd5Signer>,
}

impl HttpConnector for ConcurrencyLimitConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(ConcurrencyLimiter {
            client: RepeatingClient::new(options)?,
            permits: Semaphore::new(MAX_CONCURRENT_REQUESTS),
            wait_timeout: self.wait_timeout,
            md5_signer: self.md5_signer.clone(),
        }))
    }
}

#[derive(Debug)]
struct ConcurrencyLimiter {
    client: RepeatingClient,
    permits: Semaphore,
    wait_timeout: Duration,
    md5_signer: Option<ContentMd5Signer>,
}

impl HttpService for ConcurrencyLimiter {
    fn call<'s: 'f, 'f>(&'s self, mut request: HttpRequest) -> BoxFuture<'f, Result<HttpResponse, HttpError>> {
        Box::pin(async move {
            let _permit = timeout(self.wait_timeout, self.permits.acquire()).await.map_err(|_| {
                let reason = format!("timed out behind {MAX_CONCURRENT_REQUESTS} unanswered requests");
                // Report a timeout while waiting for a free S3 request slot as a connect error, because the request was
                // never sent and is safe to retry.
                HttpError::new(HttpErrorKind::Connect, io::Error::new(io::ErrorKind::TimedOut, reason))
            })?;
            if let Some(signer) = &self.md5_signer {
                let signed = signer.add_header(&mut request).await;
                signed.map_err(|reason| HttpError::new_boxed(HttpErrorKind::Connect, reason))?;
            }
            let is_listing = request.uri().query().is_some_and(|query| query.contains("list-type=2"));
            // Recognize S3 object reads by their signature header, so that the unsigned requests to credential
            // providers are not validated as object responses.
            let is_read = request.method().is_safe() && request.headers().contains_key("x-amz-content-sha256");
            let mut response = self.client.execute(request).await?;
            // An object can be resumed only if it has an ETag.
            if is_listing || is_read && response.headers().contains_key("etag") {
                response = fail_when_stalled(response);
            }
            match response.status().as_u16() {
                200..=299 if is_listing => validate_listing(limit_body(MAX_LISTING_BYTES, response)).await,
                200 if is_read => validate_object(limit_body(MAX_GET_BYTES as usize, response)),
                206 if is_read => Ok(limit_body(MAX_GET_BYTES as usize, response)),
                _ => Ok(limit_body(MAX_RESPONSE_BYTES, response)),
            }
        })
    }
}

/// Caps a response body at `max_bytes`; `object_store` would otherwise buffer a body of any size.
fn limit_body(max_bytes: usize, response: HttpResponse) -> HttpResponse {
    response.map(|body| {
        HttpResponseBody::new(Limited::new(body, max_bytes).map_err(move |error| match error.downcast::<HttpError>() {
            Ok(error) => *error,
            Err(_) => {
                let reason = format!("the response exceeds {} MiB", max_bytes >> 20);
                HttpError::new(HttpErrorKind::Decode, io::Error::other(reason))
            }
        }))
    })
}

/// Rejects a response that is not an S3 listing. `object_store` parses any XML, such as a gateway's error page, as an
/// empty listing.
async fn validate_listing(response: HttpResponse) -> Result<HttpResponse, HttpError> {
    let (head, body) = response.into_parts();
    let body = body.bytes().await?;
    let text = String::from_utf8_lossy(&body);
    if !text.contains("ListBucketResult") && !text.contains("IsTruncated>") {
        return Err(HttpError::new(HttpErrorKind::Decode, io::Error::other("the response is not an S3 listing")));
    }
    // Reject a truncated S3 listing without a continuation token, which `object_store` would treat as the last page.
    let has_token = text.split_once("<NextContinuationToken>").is_some_and(|(_, rest)| !rest.starts_with("</"));
    if text.contains("<IsTruncated>true<") && !has_token {
        let reason = "truncated listing without a ListObjectsV2 continuation token";
        return Err(HttpError::new(HttpErrorKind::Decode, io::Error::other(reason)));
    }
    Ok(HttpResponse::from_parts(head, body.into()))
}

/// Rejects a 200 response without object headers, so that a gateway's error page is not mistaken for a corrupt object.
fn validate_object(response: HttpResponse) -> Result<HttpResponse, HttpError> {
    if !response.headers().contains_key("etag") && !response.headers().contains_key("last-modified") {
        let reason = "the response is not an S3 object: no ETag or Last-Modified header";
        return Err(HttpError::new(HttpErrorKind::Decode, io::Error::other(reason)));
    }
    Ok(response)
}

/// Limits the in-flight upload bytes of one bucket.
pub(crate) struct UploadBudget {
    free_mib: Arc<Semaphore>,
    /// Number of successful uploads. Uploads that wait for capacity time out only if it stops increasing.
    completed: Arc<AtomicU64>,
    wait_timeout: Duration,
}

/// A reservation for one file or multipart part against the bucket's limit on in-flight upload bytes. The default value
/// reserves nothing.
#[derive(Default)]
pub(crate) struct UploadPermit(Option<(OwnedSemaphorePermit, Arc<AtomicU64>)>);

impl UploadBudget {
    pub(crate) fn new(wait_timeout: Duration) -> Self {
        Self { free_mib: Arc::new(Semaphore::new(UPLOAD_BUDGET_MIB)), completed: Arc::default(), wait_timeout }
    }

    /// Reserves `bytes` of the budget; uploads under 1 MiB are exempt. Waits as long as other uploads complete, and
    /// returns `None` after a timeout without progress, so that all waiters fail together in an outage.
    pub(crate) async fn acquire(&self, bytes: usize) -> Option<UploadPermit> {
        if bytes < 1 << 20 {
            return Some(UploadPermit::default());
        }
        let mut free =
            pin!(Arc::clone(&self.free_mib).acquire_many_owned(bytes.div_ceil(1 << 20).min(UPLOAD_BUDGET_MIB) as u32));
        loop {
            let before = self.completed.load(Relaxed);
            match timeout(self.wait_timeout, &mut free).await {
                Ok(permit) => return Some(UploadPermit(Some((permit.ok()?, Arc::clone(&self.completed))))),
                Err(_) if self.completed.load(Relaxed) == before => return None,
                Err(_) => {}
            }
        }
    }
}

impl UploadPermit {
    /// Runs the S3 upload `transfer` while its size counts against the bucket's limit on in-flight bytes. A success is
    /// recorded, so that waiting uploads see progress and do not time out.
    pub(crate) async fn hold_during<E>(self, transfer: impl Future<Output = Result<(), E>>) -> Result<(), E> {
        transfer.await?;
        if let Some((_, completed)) = &self.0 {
            completed.fetch_add(1, Relaxed);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn uploads_wait_while_others_progress_and_time_out_otherwise() {
        let uploads = UploadBudget::new(Duration::from_millis(50));
        let upload = async |_| {
            let permit = uploads.acquire(UPLOAD_BUDGET_MIB << 20).await?;
            let transfer = async {
                tokio::time::sleep(Duration::from_millis(10)).await;
                Ok::<_, ()>(())
            };
            permit.hold_during(transfer).await.ok()
        };
        assert_eq!(futures_util::future::join_all((0..20).map(upload)).await, [Some(()); 20]);
        let _unanswered = uploads.acquire(UPLOAD_BUDGET_MIB << 20).await;
        assert_eq!(upload(0).await, None);
    }
}
