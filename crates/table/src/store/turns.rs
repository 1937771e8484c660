//! Requests to a bucket take turns. Each has a connection, and all streams come at the same moment: after a start, at a flush, and
//! when the bucket is back.
//!
//! Not `object_store`'s `LimitStore`: there a listing keeps its turn until its end, while its reader may need another, and
//! nothing ends the wait for a silent bucket.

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
    ReqwestConnector,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::digest::Digests;
use super::objects::MAX_WHOLE_BYTES;

/// Requests to one bucket that are sent and not answered yet, at most.
pub(super) const MAX_REQUESTS: usize = 64;

/// What the uploads to a bucket have on its way, in MiB. After an outage every stream has files that wait: all at once, their parts
/// would fill the memory, and run out of time on a link that takes them one after another.
pub(super) const UPLOADS_MIB: usize = 48;

/// The longest page of a listing: some stores give 10,000 keys in one.
const MAX_LISTING_BYTES: usize = 64 << 20;

/// The longest answer that is neither a listing nor an object: an error, or what became of 1,000 keys that were to be deleted.
const MAX_ANSWER_BYTES: usize = 8 << 20;

/// Makes clients whose requests wait for their turn so long at most, and get their digest then.
#[derive(Debug)]
pub(super) struct InTurns(pub Duration, pub Arc<Digests>);

impl HttpConnector for InTurns {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = ReqwestConnector::default().connect(options)?;
        let (patience, digests) = (self.0, Arc::clone(&self.1));
        Ok(HttpClient::new(Turns { client, free: Semaphore::new(MAX_REQUESTS), patience, digests }))
    }
}

#[derive(Debug)]
struct Turns {
    client: HttpClient,
    free: Semaphore,
    patience: Duration,
    digests: Arc<Digests>,
}

impl HttpService for Turns {
    fn call<'s: 'f, 'f>(&'s self, mut request: HttpRequest) -> BoxFuture<'f, Result<HttpResponse, HttpError>> {
        Box::pin(async move {
            let _turn = timeout(self.patience, self.free.acquire()).await.map_err(|_| {
                let why = format!("the {MAX_REQUESTS} requests before this one are not answered");
                // Nothing was sent.
                HttpError::new(HttpErrorKind::Connect, io::Error::new(io::ErrorKind::TimedOut, why))
            })?;
            self.digests.add(&mut request).await.map_err(|why| HttpError::new_boxed(HttpErrorKind::Connect, why))?;
            let is_listing = request.uri().query().is_some_and(|query| query.contains("list-type=2"));
            // Requests for keys are not signed.
            let is_read = request.method().is_safe() && request.headers().contains_key("x-amz-content-sha256");
            let response = self.client.execute(request).await?;
            match response.status().as_u16() {
                200..=299 if is_listing => only_listing(at_most(MAX_LISTING_BYTES, response)).await,
                200 if is_read => only_object(at_most(MAX_WHOLE_BYTES as usize, response)),
                206 if is_read => Ok(at_most(MAX_WHOLE_BYTES as usize, response)),
                _ => Ok(at_most(MAX_ANSWER_BYTES, response)),
            }
        })
    }
}

/// The client makes room for as much as an answer announces, and keeps all that comes.
fn at_most(max_bytes: usize, response: HttpResponse) -> HttpResponse {
    response.map(|body| {
        HttpResponseBody::new(Limited::new(body, max_bytes).map_err(move |error| match error.downcast::<HttpError>() {
            Ok(error) => *error,
            Err(_) => {
                let why = format!("the answer has over {} MiB", max_bytes >> 20);
                HttpError::new(HttpErrorKind::Decode, io::Error::other(why))
            }
        }))
    })
}

/// The client takes any XML for a listing without objects, also a gateway's page or an error that comes with 200.
async fn only_listing(response: HttpResponse) -> Result<HttpResponse, HttpError> {
    let (head, body) = response.into_parts();
    let body = body.bytes().await?;
    let text = String::from_utf8_lossy(&body);
    if !text.contains("ListBucketResult") && !text.contains("IsTruncated>") {
        return Err(HttpError::new(HttpErrorKind::Decode, io::Error::other("the answer is no listing of S3")));
    }
    // The client would take this page for the last one.
    let has_token = text.split_once("<NextContinuationToken>").is_some_and(|(_, rest)| !rest.starts_with("</"));
    if text.contains("<IsTruncated>true<") && !has_token {
        let why = "the listing breaks off without a continuation token; the store has to know ListObjectsV2";
        return Err(HttpError::new(HttpErrorKind::Decode, io::Error::other(why)));
    }
    Ok(HttpResponse::from_parts(head, body.into()))
}

/// The client takes a gateway's page for the object that was asked for, which would then be there, and damaged.
fn only_object(response: HttpResponse) -> Result<HttpResponse, HttpError> {
    if !response.headers().contains_key("etag") && !response.headers().contains_key("last-modified") {
        let why = "the answer is no object of S3: it has neither ETag nor Last-Modified";
        return Err(HttpError::new(HttpErrorKind::Decode, io::Error::other(why)));
    }
    Ok(response)
}

/// Room for what is uploaded to one bucket.
pub(super) struct Uploads {
    free_mib: Arc<Semaphore>,
    /// How many that had room have arrived.
    arrived: Arc<AtomicU64>,
    patience: Duration,
}

/// The room of a file or a part; the default takes none.
#[derive(Default)]
pub(super) struct Room(Option<(OwnedSemaphorePermit, Arc<AtomicU64>)>);

impl Uploads {
    pub fn new(patience: Duration) -> Self {
        Self { free_mib: Arc::new(Semaphore::new(UPLOADS_MIB)), arrived: Arc::default(), patience }
    }

    /// Room for so many bytes; less than a MiB needs none. The wait is as long as the link needs, and ends with `None` when nothing
    /// arrives: otherwise a few at a time would find out that the bucket is silent.
    pub async fn room(&self, bytes: usize) -> Option<Room> {
        if bytes < 1 << 20 {
            return Some(Room::default());
        }
        let mut free =
            pin!(Arc::clone(&self.free_mib).acquire_many_owned(bytes.div_ceil(1 << 20).min(UPLOADS_MIB) as u32));
        loop {
            let before = self.arrived.load(Relaxed);
            match timeout(self.patience, &mut free).await {
                Ok(permit) => return Some(Room(Some((permit.ok()?, Arc::clone(&self.arrived))))),
                Err(_) if self.arrived.load(Relaxed) == before => return None,
                Err(_) => {}
            }
        }
    }
}

impl Room {
    /// Gives it back after `sending`.
    pub async fn during<E>(self, sending: impl Future<Output = Result<(), E>>) -> Result<(), E> {
        sending.await?;
        if let Some((_, arrived)) = &self.0 {
            arrived.fetch_add(1, Relaxed);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn uploads_wait_for_a_slow_link_and_not_for_a_silent_one() {
        let uploads = Uploads::new(Duration::from_millis(50));
        let upload = async |_| {
            let room = uploads.room(UPLOADS_MIB << 20).await?;
            let sending = async {
                tokio::time::sleep(Duration::from_millis(10)).await;
                Ok::<_, ()>(())
            };
            room.during(sending).await.ok()
        };
        assert_eq!(futures_util::future::join_all((0..20).map(upload)).await, [Some(()); 20]);
        let _unanswered = uploads.room(UPLOADS_MIB << 20).await;
        assert_eq!(upload(0).await, None);
    }
}
