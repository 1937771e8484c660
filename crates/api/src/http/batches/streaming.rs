//! Streaming read responses: server-sent events until the client disconnects, and NDJSON or Arrow downloads up to the
//! head.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::header::{CACHE_CONTROL, HeaderName, HeaderValue};
use axum::http::{Response, StatusCode};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use streamcast_auth::AuthAction;
use streamcast_streams::{
    ArrowResponseEncoder, CachedReadPage, DurableStream, FollowerRegistration, MAX_PAGE_ROWS, ReadRequest,
    RequestError, StreamingRead,
};

use super::chunked::with_reservation;
use super::render::{self, LineFormat};
use super::request::BatchApiRequestParts;
use super::response::{HandlerResult, error_body};
use crate::http::auth::revalidation::CredentialRevalidator;
use crate::http::connection::LongLivedResponseMarker;
use crate::http::connection::activity::ConnectionTimeoutTracker;
use crate::http::response::{with_content_type, with_header};
use crate::http::routes::no_store;

/// Media type of newline-delimited JSON.
pub(crate) const NDJSON_MEDIA_TYPE: &str = "application/x-ndjson";

/// Response header with the cursor to continue from after an NDJSON or Arrow response.
const CURSOR_HEADER: HeaderName = HeaderName::from_static("streamcast-cursor");

/// Media type of an Arrow IPC stream.
pub(crate) const ARROW_MEDIA_TYPE: &str = "application/vnd.apache.arrow.stream";

/// Media type of server-sent events.
pub(crate) const EVENT_STREAM_MEDIA_TYPE: &str = "text/event-stream";

/// Interval of keep-alive comments on an idle event stream.
pub(super) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// A download that has had nothing to send for this long is cancelled when the client closes its side.
const IDLE_BEFORE_CLOSE_CHECK: Duration = Duration::from_secs(5);

/// A streaming read that re-checks the caller's authorization before each chunk.
struct AuthCheckedStreamReader {
    read: StreamingRead,
    recheck: CredentialRevalidator,
    activity: Option<Arc<ConnectionTimeoutTracker>>,
    /// The entry through which operators see an event stream.
    registration: Option<FollowerRegistration>,
    /// Time that this read has spent scanning the stream since it last returned a row.
    idle: Duration,
}

impl AuthCheckedStreamReader {
    fn new(request: &BatchApiRequestParts, read: StreamingRead) -> Self {
        Self {
            read,
            recheck: CredentialRevalidator::new(&request.caller, AuthAction::DataRead),
            activity: request.activity.clone(),
            registration: None,
            idle: Duration::ZERO,
        }
    }

    /// Returns the next chunk like [`StreamingRead::next`], failing with 401 if the caller has lost access.
    async fn next(&mut self, deadline: Instant) -> Result<Option<Arc<CachedReadPage>>, RequestError> {
        let started = Instant::now();
        let served = Arc::clone(&self.read.stream().served);
        let page = self.recheck.guard(&served.name, self.read.next(deadline)).await?;
        if let Some((registration, next)) = self.registration.as_ref().zip(page.as_ref().and_then(|page| page.next)) {
            registration.advance(next);
        }
        if let Some(activity) = &self.activity {
            // Reset the connection's idle timeout even if no rows were found, because a selective filter can match
            // nothing for minutes.
            let now = Instant::now();
            activity.on_bytes_sent(now);
            let is_empty = page.as_ref().is_some_and(|page| page.is_empty());
            self.idle = if is_empty { self.idle + (now - started) } else { Duration::ZERO };
            // While no rows are being sent, a disconnect cannot show up as a write error, so have the connection watch
            // for the client closing its side.
            activity.set_long_lived(self.read.is_out_of_memory() || self.idle > IDLE_BEFORE_CLOSE_CHECK);
        }
        Ok(page)
    }
}

/// Format of an event stream's start cursor. If the start depends on the time of the request, a client without that
/// cursor would skip rows when it reconnects before the first event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StartCursorFormat {
    /// An `id` line without `data`, which dispatches no event.
    IdOnly,
    /// A `start` event, for polyfills of `EventSource` that ignore an `id` without `data`.
    Event,
}

/// Tails a stream as server-sent events, with each row's cursor as its event id. A snapshot comes first, and ends with an
/// event that has the cursor.
pub(crate) async fn events(
    request: &BatchApiRequestParts,
    stream: Arc<DurableStream>,
    read_request: ReadRequest,
    filter: Option<&str>,
    start_format: Option<StartCursorFormat>,
) -> HandlerResult {
    // The server-sent events response starts with a preamble, so that the client sees at once that the connection is
    // open.
    let start = start_format.filter(|_| read_request.snapshot().is_none()).map(|format| {
        let codec = stream.codec.with_since(read_request.since_ns());
        let cursor = codec.cursor(read_request.after.unwrap_or(stream.served.first_offset));
        match format {
            StartCursorFormat::IdOnly => format!("id: {cursor}\n"),
            StartCursorFormat::Event => format!("event: start\nid: {cursor}\ndata: {{\"cursor\":\"{cursor}\"}}\n"),
        }
    });
    let preamble = format!(": follows\n{}\n", start.unwrap_or_default());
    let mut read_request = ReadRequest { limit: MAX_PAGE_ROWS, ..read_request };
    let mut snapshot = None;
    if let Some(end) = read_request.snapshot().map(|snapshot| snapshot.end()) {
        let read = StreamingRead::to_head(Arc::clone(&request.service), Arc::clone(&stream), read_request.clone());
        let cursor = stream.codec.cursor(end);
        let last_event = format!("event: snapshot_end\nid: {cursor}\ndata: {{\"cursor\":\"{cursor}\"}}\n\n");
        let reader = AuthCheckedStreamReader { activity: None, ..AuthCheckedStreamReader::new(request, read.await?) };
        snapshot = Some((reader, Bytes::from(last_event)));
        (read_request.after, read_request.bound) = (Some(end), None);
    }
    let read = StreamingRead::follow(Arc::clone(&request.service), stream, read_request).await?;
    request.caller.renew_ticket();
    let preamble = stream::once(async { Ok(Bytes::from(preamble)) });
    let registration = request.activity.clone().map(|connection| {
        let (served, principal) = (&read.stream().served, request.caller.policy_principal().map(str::to_owned));
        let next = read.first_page().next.unwrap_or(served.first_offset);
        request.service.followers.register(connection, principal, Arc::clone(&served.shared), filter, next)
    });
    // An event stream's periodic keep-alive comments already reset the connection's idle timeout, so the read does not
    // have to.
    let reader =
        AuthCheckedStreamReader { activity: None, registration, ..AuthCheckedStreamReader::new(request, read) };
    let rows = stream::unfold(Some((reader, snapshot)), |state| async move {
        let (mut reader, mut snapshot) = state?;
        let (current, format) = match &mut snapshot {
            Some((reader, _)) => (reader, LineFormat::SnapshotEvents),
            None => (&mut reader, LineFormat::Events),
        };
        let chunk = match current.next(Instant::now() + KEEP_ALIVE_INTERVAL).await {
            Ok(None) => match snapshot.take() {
                Some((_, last_event)) => last_event,
                None => return Some((Ok(Bytes::from_static(b"event: end\ndata: {}\n\n")), None)),
            },
            Ok(Some(page)) if page.is_empty() => Bytes::from_static(b": still here\n\n"),
            Ok(Some(page)) => {
                let events = page.events(|page| render::lines(&current.read.stream().codec, page, format));
                with_reservation(events, &page.reservation)
            }
            Err(error) => {
                return Some((Ok(Bytes::from(format!("event: error\ndata: {}\n\n", error_body(&error)))), None));
            }
        };
        Some((Ok(chunk), Some((reader, snapshot))))
    });
    Ok(event_stream_response(Body::from_stream(preamble.chain(rows).map(|chunk: Result<Bytes, Infallible>| chunk))))
}

pub(super) fn event_stream_response(body: Body) -> Response<Body> {
    // `X-Accel-Buffering: no` stops an nginx reverse proxy from buffering, and so delaying, the server-sent events.
    let (buffering, no) = (HeaderName::from_static("x-accel-buffering"), HeaderValue::from_static("no"));
    let mut response = with_header(with_content_type(StatusCode::OK, EVENT_STREAM_MEDIA_TYPE, body), buffering, no);
    // `no-transform` stops proxies from compressing the events, for which they would buffer them.
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store, no-transform"));
    response.extensions_mut().insert(LongLivedResponseMarker);
    response
}

/// Streams all entries up to the current head as newline-delimited JSON.
pub(crate) async fn ndjson(
    request: &BatchApiRequestParts,
    stream: Arc<DurableStream>,
    read_request: ReadRequest,
) -> HandlerResult {
    let read_request = ReadRequest { limit: MAX_PAGE_ROWS, ..read_request };
    let codec = stream.codec.with_since(read_request.since_ns());
    let read = StreamingRead::to_head(Arc::clone(&request.service), stream, read_request).await?;
    let head = read.until().map(|head| codec.cursor(head));
    let chunks = stream::unfold(Some(AuthCheckedStreamReader::new(request, read)), |reader| async move {
        let mut reader = reader?;
        match reader.next(Instant::now()).await {
            Ok(None) => None,
            Ok(Some(page)) => {
                let out = render::lines(&reader.read.stream().codec, &page, LineFormat::Ndjson);
                Some((Ok(with_reservation(out, &page.reservation)), Some(reader)))
            }
            // The 200 status has already been sent, so abort the NDJSON response body to show the client that it is
            // incomplete.
            Err(error) => Some((Err(std::io::Error::other(error)), None)),
        }
    });
    Ok(with_cursor(no_store(with_content_type(StatusCode::OK, NDJSON_MEDIA_TYPE, Body::from_stream(chunks))), head))
}

/// Streams all entries up to the current head as an Arrow IPC stream.
pub(crate) async fn arrow(
    request: &BatchApiRequestParts,
    stream: Arc<DurableStream>,
    read_request: ReadRequest,
) -> HandlerResult {
    let read_request = ReadRequest { limit: MAX_PAGE_ROWS, ..read_request };
    let projection = read_request.projection.clone();
    let codec = stream.codec.with_since(read_request.since_ns());
    let mut read = StreamingRead::to_head(Arc::clone(&request.service), stream, read_request).await?;
    let mut encoder = ArrowResponseEncoder::new(read.stream(), &read.first_page(), projection.as_deref())?;
    read.prefer_batches(encoder.format());
    // Encode the Arrow schema up front, so that a response without rows is still a valid IPC stream.
    let schema = Bytes::from(encoder.encode(&[], None)?.0);
    let head = read.until().map(|head| codec.cursor(head));
    let batches =
        stream::unfold(Some((AuthCheckedStreamReader::new(request, read), encoder, None)), |state| async move {
            let (mut reader, mut encoder, unfinished) = state?;
            let page = match unfinished {
                Some(page) => Ok(Some(page)),
                None => reader.next(Instant::now()).await,
            };
            let chunk = match page {
                Ok(None) => return Some((encoder.finish().map(Bytes::from).map_err(std::io::Error::other), None)),
                Ok(Some(page)) => encoder.encode(&page.chunks, page.batch.as_ref()).map(|(bytes, is_partial)| {
                    (with_reservation(bytes, &page.reservation), is_partial.then_some(page))
                }),
                Err(error) => Err(error),
            };
            match chunk {
                Ok((bytes, unfinished)) => Some((Ok(bytes), Some((reader, encoder, unfinished)))),
                // The 200 status has already been sent, so abort the Arrow response body to show the client that it is
                // incomplete.
                Err(error) => Some((Err(std::io::Error::other(error)), None)),
            }
        });
    let body = Body::from_stream(stream::once(async { Ok(schema) }).chain(batches));
    Ok(with_cursor(no_store(with_content_type(StatusCode::OK, ARROW_MEDIA_TYPE, body)), head))
}

/// Adds the `Streamcast-Cursor` header to a response if there is a cursor.
pub(crate) fn with_cursor(response: Response<Body>, cursor: Option<String>) -> Response<Body> {
    match cursor.and_then(|cursor| HeaderValue::from_str(&cursor).ok()) {
        Some(cursor) => with_header(response, CURSOR_HEADER, cursor),
        None => response,
    }
}
