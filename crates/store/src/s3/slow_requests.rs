//! Repeats slow requests on a new connection, as S3 advises ("Timeouts and retries for latency-sensitive applications").
//!
//! The first attempt is not cancelled, so a store that is slow for everyone still answers. Both attempts of a write may
//! reach the store; callers already compare the stored bytes after a failed precondition.

use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector as _, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    ReqwestConnector,
};
use tokio::time::{Instant, Sleep, sleep, sleep_until, timeout_at};

/// Time without an answer after which a request is repeated. It doubles with each repetition.
const REPEAT_AFTER: Duration = Duration::from_secs(2);

/// An upload counts as progressing for as long as its body would take at this rate, because socket buffers hide its real
/// progress. A part of the default size just misses its timeout at this rate, so no upload that can succeed is doubled.
const MIN_UPLOAD_BYTES_PER_S: f64 = 131_072.0;

/// An HTTP client that repeats unanswered requests.
#[derive(Debug)]
pub(super) struct RepeatingClient {
    pooled: HttpClient,
    /// Opens a connection, with a new DNS lookup, for each request.
    unpooled: HttpClient,
}

impl RepeatingClient {
    pub(super) fn new(options: &ClientOptions) -> object_store::Result<Self> {
        let connector = ReqwestConnector::default();
        Ok(Self {
            pooled: connector.connect(options)?,
            unpooled: connector.connect(&options.clone().with_pool_max_idle_per_host(0))?,
        })
    }

    /// Returns the outcome of the first attempt, or an earlier conclusive response to a repetition.
    pub(super) async fn execute(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        // A second copy of a part can get another ETag, and a second completion fails while the first one runs.
        if request.uri().query().is_some_and(|query| query.contains("uploadId=")) {
            return self.pooled.execute(request).await;
        }
        tokio::select! {
            biased;
            outcome = self.pooled.execute(request.clone()) => outcome,
            response = self.repeat(&request) => Ok(response),
        }
    }

    /// Repeats `request` until a response is conclusive. Each repetition cancels the previous one.
    async fn repeat(&self, request: &HttpRequest) -> HttpResponse {
        let upload_time = Duration::from_secs_f64(request.body().content_length() as f64 / MIN_UPLOAD_BYTES_PER_S);
        let mut patience = REPEAT_AFTER + upload_time;
        sleep(patience).await;
        loop {
            tracing::debug!(method = %request.method(), path = request.uri().path(), "repeating a slow request");
            patience *= 2;
            let deadline = Instant::now() + patience;
            if let Ok(Ok(response)) = timeout_at(deadline, self.unpooled.execute(request.clone())).await
                && is_conclusive(request, &response)
            {
                return response;
            }
            sleep_until(deadline).await;
        }
    }
}

/// Whether the response to a repetition can stand for the whole request. The refusal of a write cannot, because callers
/// take it as proof that nothing was written, and the first attempt may still succeed.
fn is_conclusive(request: &HttpRequest, response: &HttpResponse) -> bool {
    request.method().is_safe() || matches!(response.status().as_u16(), 200..=299 | 304 | 412)
}

/// Makes a response body fail when it stops arriving. `object_store` then requests the rest of an object, or the whole
/// page of a listing, again.
pub(super) fn fail_when_stalled(response: HttpResponse) -> HttpResponse {
    response.map(|body| HttpResponseBody::new(StallDetectingBody { body, timer: None }))
}

struct StallDetectingBody {
    body: HttpResponseBody,
    /// Runs only while the reader waits for a frame.
    timer: Option<Pin<Box<Sleep>>>,
}

impl Body for StallDetectingBody {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        if let Poll::Ready(frame) = pin!(&mut self.body).poll_frame(context) {
            self.timer = None;
            return Poll::Ready(frame);
        }
        ready!(self.timer.get_or_insert_with(|| Box::pin(sleep(REPEAT_AFTER))).as_mut().poll(context));
        let stalled = io::Error::new(io::ErrorKind::TimedOut, "the response stopped arriving");
        Poll::Ready(Some(Err(HttpError::new(HttpErrorKind::Timeout, stalled))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
