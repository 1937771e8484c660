//! Handlers for `/v1/streams/{stream}/entries`: inserts and reads.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::header::{ACCEPT, CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{HeaderValue, Method, Request, Response, StatusCode};
use axum::response::IntoResponse as _;
use bytes::Bytes;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use streamcast_auth::{AuthAction, SharedPool};
use streamcast_proto::{InvalidRange, RangeParams, RangeStart, TimeBound};
use streamcast_streams::{
    CachedReadPage, CursorCodec, DEFAULT_PAGE_ROWS, DurableStream, InsertBodyFormat, InsertRateLimits, MAX_BODY_BYTES,
    MAX_PAGE_ROWS, MAX_POLL_WAIT, MAX_QUEUE_WAIT, ReadRequest, RequestError, memory_exhausted, wait_for_share,
};
use tokio::sync::OwnedSemaphorePermit;

use super::BATCH_API_PREFIX;
use super::chunked::chunked_body;
use super::chunks::{ArrowResponseChunkIterator, InsertResponseChunkIterator, NdjsonResponseChunkIterator};
use super::query::QueryParams;
use super::render;
use super::request::BatchApiRequestParts;
use super::response::{HandlerResult, too_large};
use super::streaming::{self, StartCursorFormat};
use super::streams::find;
use crate::http::auth::revalidation::CredentialRevalidator;
use crate::http::body::read_body;
use crate::http::connection::chunked_body::{body_with_suffix, limit_chunk_size};
use crate::http::content_encoding;
use crate::http::response::{json, with_content_type};
use crate::http::routes::no_store;

/// Body bytes that are read before memory is reserved. Smaller bodies need no reservation, so they never queue behind
/// large ones.
const UNMETERED_BODY_BYTES: usize = 64 << 10;

/// Pages larger than this many bytes are rendered on a blocking thread.
const INLINE_RENDER_BYTES: usize = 256 << 10;

/// Handles `POST /v1/streams/{stream}/entries`.
pub(crate) async fn insert(request: BatchApiRequestParts, body: Body) -> HandlerResult {
    let stream = find(&request, AuthAction::DataPublish)?;
    let mut recheck = CredentialRevalidator::new(&request.caller, AuthAction::DataPublish);
    let started = Instant::now();
    let body = read_large_body(&request, body).await?;
    let rates = InsertRateLimits(request.caller.quota_account());
    rates.admit_body(body.1.len())?;
    let content_type = request.headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let (permit, body) = match content_type.and_then(ResponseFormat::from_media_range) {
        Some((ResponseFormat::Arrow, _)) => request.service.arrow_to_json(&stream, body).await?,
        _ => body,
    };
    recheck.check(&stream.served.name)?;
    let publish_slots = request.service.reserve_publish_wait(&stream)?;
    let body = (body, InsertBodyFormat::Json);
    let (inserted, list) = request.service.insert(&stream, body, &rates, || recheck.check(&stream.served.name)).await?;
    drop(permit);
    stream.note_insert();
    if publish_slots.is_some() {
        request.service.wait_published(&stream, &inserted, started).await?;
    }
    let response = match list {
        true => chunked_body(InsertResponseChunkIterator::new(stream, inserted).map(Ok))?,
        false => render::insert_response(&stream.codec, &inserted).into(),
    };
    Ok(json(StatusCode::OK, response))
}

/// Reads the body of an insert or erasure, up to [`MAX_BODY_BYTES`], and returns it with its memory reservation.
pub(crate) async fn read_large_body(
    request: &BatchApiRequestParts,
    body: Body,
) -> Result<(Option<OwnedSemaphorePermit>, Bytes), RequestError> {
    if request.headers.contains_key("idempotency-key") {
        // Reject the header rather than ignore it: a client that sends it relies on deduplication.
        return Err(RequestError::invalid(
            "the Idempotency-Key header is not supported here; send the key as idempotencyKey in the body",
        ));
    }
    reject_content_encoding(request)?;
    let content_length = request.headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    let bytes: usize = content_length.unwrap_or(MAX_BODY_BYTES);
    if bytes > MAX_BODY_BYTES {
        return Err(too_large(MAX_BODY_BYTES));
    }
    read_metered(request, body, bytes).await
}

/// Reads a body of at most `bytes`. Memory is reserved only after [`UNMETERED_BODY_BYTES`] have arrived, so that a
/// large `Content-Length` alone cannot exhaust the budget. It is reserved all at once, because partial reservations
/// could deadlock.
async fn read_metered(
    request: &BatchApiRequestParts,
    body: Body,
    bytes: usize,
) -> Result<(Option<OwnedSemaphorePermit>, Bytes), RequestError> {
    let mut body = Limited::new(body, MAX_BODY_BYTES);
    let (mut first, mut joined, mut received, mut permit) = (None, Vec::new(), 0, None);
    while let Some(frame) = body.frame().await {
        let Ok(part) = frame.map_err(|error| body_error(&*error, MAX_BODY_BYTES))?.into_data() else { continue };
        received += part.len();
        if received > UNMETERED_BODY_BYTES && permit.is_none() {
            let share =
                request.service.body_budget.share(request.caller.quota_account().as_ref(), SharedPool::RequestBodies);
            let share = wait_for_share(share, bytes, MAX_QUEUE_WAIT).await.ok_or_else(memory_exhausted)?;
            permit = Some((request.service.reserve_body_memory(bytes).await?, share));
        }
        if received == part.len() {
            first = Some(part);
            continue;
        }
        if let Some(first) = first.take() {
            joined.extend_from_slice(&first);
        }
        joined.extend_from_slice(&part);
    }
    // The share is released here, because the client no longer decides how long the memory is held.
    Ok((permit.map(|(permit, _)| permit), first.unwrap_or_else(|| joined.into())))
}

/// Reads a body of at most `max_bytes` without charging the memory budget.
pub(crate) async fn read_small_body(
    request: &BatchApiRequestParts,
    body: Body,
    max_bytes: usize,
) -> Result<Bytes, RequestError> {
    reject_content_encoding(request)?;
    read_body(body, max_bytes).await.map_err(|error| body_error(&*error, max_bytes))
}

/// Fails with 415 if the body has a `Content-Encoding` other than `identity`.
fn reject_content_encoding(request: &BatchApiRequestParts) -> Result<(), RequestError> {
    content_encoding::unsupported_encodings(&request.headers)
        .map_or(Ok(()), |codings| Err(RequestError::unsupported_encoding(&codings)))
}

/// Maps a body read error to 413 if the length limit was hit, otherwise to 400.
fn body_error(error: &(dyn std::error::Error + Send + Sync + 'static), max_bytes: usize) -> RequestError {
    match error.downcast_ref::<LengthLimitError>() {
        Some(_) => too_large(max_bytes),
        None => RequestError::invalid(format!("incomplete request body: {error}")),
    }
}

/// Handles `GET /v1/streams/{stream}/entries`, responding with a JSON page, NDJSON, Arrow IPC or server-sent events
/// according to `format` or `Accept`.
pub(crate) async fn read(request: BatchApiRequestParts) -> HandlerResult {
    let stream = find(&request, AuthAction::DataRead)?;
    let query = QueryParams::parse(
        request.query.as_deref(),
        &[
            "after",
            "afterCursor",
            "offset",
            "since",
            "until",
            "last",
            "snapshot",
            "limit",
            "where",
            "columns",
            "wait",
            "erasures",
            "backfills",
            "format",
            "ticket",
            "lastEventId",
        ],
    )?;
    let accepts = request.headers.get_all(ACCEPT).iter().filter_map(|accept| accept.to_str().ok());
    let format = match query.get("format") {
        None => ResponseFormat::negotiate(accepts),
        Some("json") => ResponseFormat::JsonPage,
        Some("arrow") => ResponseFormat::Arrow,
        Some(_) => return Err(RequestError::invalid("format must be json or arrow").into()),
    };
    if format != ResponseFormat::EventStream && query.get("ticket").or_else(|| query.get("lastEventId")).is_some() {
        return Err(RequestError::invalid("ticket and lastEventId apply only to event streams").into());
    }
    let wait = Duration::from_secs_f64(query.seconds("wait", MAX_POLL_WAIT.as_secs_f64())?);
    let is_download = matches!(format, ResponseFormat::Ndjson | ResponseFormat::Arrow) && query.get("limit").is_none();
    let is_waiting = format == ResponseFormat::EventStream || is_download || !wait.is_zero();
    let account = request.caller.quota_account();
    let permit = is_waiting.then(|| request.service.admit_reader(account.clone())).transpose()?;
    let hold_permits = |response: Response<Body>| response.map(|body| limit_chunk_size(body, permit));
    let mut range = range_params(&stream, &query)?;
    let mut read = ReadRequest {
        after: start_offset(&stream, &query)?,
        limit: query.count("limit", DEFAULT_PAGE_ROWS, MAX_PAGE_ROWS)?,
        filter: query.get("where").map(|text| request.service.filter(&stream, text, account.as_ref())).transpose()?,
        projection: query.get("columns").map(|names| request.service.projection(&stream, names)).transpose()?,
        is_following: !wait.is_zero(),
        with_erasures: wants_erasures(&query, format)?,
        skips_backfills: match query.get("backfills") {
            None => after(&query) == Some("head") || range.start == Some(RangeStart::Snapshot),
            Some("false") => true,
            Some(_) => return Err(RequestError::invalid("backfills can only be false").into()),
        },
        bound: None,
        account,
    };
    // An empty `Last-Event-ID` comes from a client that has not received an event yet.
    // Polyfills of `EventSource` send it as a parameter, which needs no CORS preflight.
    let last_event = request.headers.get("last-event-id").map(HeaderValue::as_bytes);
    let last_event = last_event.or_else(|| query.get("lastEventId").map(str::as_bytes));
    let last_event = last_event.filter(|last| !last.is_empty() && format == ResponseFormat::EventStream);
    if let Some(last) = last_event {
        let last = str::from_utf8(last).map_err(|_| RequestError::invalid_cursor())?;
        read.after = Some(stream.decode_cursor(last)?);
        range.start = continued_since(&stream, range.since(), last)?;
    }
    let is_one_page = format != ResponseFormat::EventStream && !is_download;
    request.service.resolve_range(&stream, range, &mut read, is_one_page).await?;
    let codec = stream.codec.with_since(read.since_ns());
    if is_download && !wait.is_zero() {
        // Honor the `wait` parameter for NDJSON and Arrow downloads: first long-poll until at least one row is
        // available, then send all rows up to the end of the stream.
        long_poll(&request, &stream, &ReadRequest { limit: 1, ..read.clone() }, wait).await?;
    }
    match format {
        ResponseFormat::JsonPage => json_page(&request, &stream, &read, wait).await,
        ResponseFormat::EventStream => {
            if last_event.is_some() && request.service.is_finished(&stream, &read, read.after).await? {
                // This status stops an `EventSource` from reconnecting.
                return Ok(no_store(StatusCode::NO_CONTENT.into_response()));
            }
            let is_relative = last_event.is_none() && (range.start.is_some() || after(&query) == Some("head"));
            let start_format = query.get("lastEventId").map_or(StartCursorFormat::IdOnly, |_| StartCursorFormat::Event);
            let start_format = is_relative.then_some(start_format);
            streaming::events(&request, stream, read, query.get("where"), start_format).await.map(hold_permits)
        }
        ResponseFormat::Arrow if is_download => streaming::arrow(&request, stream, read).await.map(hold_permits),
        ResponseFormat::Arrow => {
            let rows = long_poll(&request, &stream, &read, wait).await?;
            let cursor = rows.next.map(|next| codec.cursor(next));
            let bytes = chunked_body(ArrowResponseChunkIterator::new(&stream, rows, read.projection.as_deref())?)?;
            Ok(streaming::with_cursor(
                no_store(with_content_type(StatusCode::OK, streaming::ARROW_MEDIA_TYPE, bytes)),
                cursor,
            ))
        }
        ResponseFormat::Ndjson if is_download => streaming::ndjson(&request, stream, read).await.map(hold_permits),
        ResponseFormat::Ndjson => {
            let rows = long_poll(&request, &stream, &read, wait).await?;
            let cursor = rows.next.map(|next| codec.cursor(next));
            let lines = chunked_body(NdjsonResponseChunkIterator::new(stream, rows).map(Ok))?;
            Ok(streaming::with_cursor(
                no_store(with_content_type(StatusCode::OK, streaming::NDJSON_MEDIA_TYPE, lines)),
                cursor,
            ))
        }
    }
}

/// Returns whether `request` reads a stream's entries and prefers server-sent events.
pub(crate) fn is_event_stream_request<B>(request: &Request<B>) -> bool {
    let path = request.uri().path().strip_prefix(BATCH_API_PREFIX).and_then(|rest| rest.strip_prefix('/'));
    request.method() == Method::GET
        && path.and_then(|path| path.split_once('/')).is_some_and(|(_, rest)| matches!(rest, "entries" | "forming"))
        && accepts_events(request.headers())
}

pub(super) fn accepts_events(headers: &axum::http::HeaderMap) -> bool {
    let accepts = headers.get_all(ACCEPT).iter().filter_map(|accept| accept.to_str().ok());
    ResponseFormat::negotiate(accepts) == ResponseFormat::EventStream
}

/// Returns the `after` parameter, which `afterCursor` is another name for.
fn after(query: &QueryParams) -> Option<&str> {
    query.get("after").or_else(|| query.get("afterCursor"))
}

/// Parses `since`, `until`, `last` and `snapshot`. Of the start positions, only a snapshot and a `since` that selects by
/// event time can be continued by cursor.
fn range_params(stream: &DurableStream, query: &QueryParams) -> Result<RangeParams, RequestError> {
    let range = RangeParams::parse_request(|name| query.get(name), query.get("offset").is_some());
    let mut range = range.map_err(|error| RequestError::invalid(error.to_string()))?;
    let is_start = range.since().is_some() && stream.served.event_time.is_none();
    if is_start && query.get("offset").is_some() {
        return Err(RequestError::invalid(InvalidRange::SeveralStarts.to_string()));
    }
    let Some(cursor) = after(query).filter(|_| range.start != Some(RangeStart::Snapshot)) else { return Ok(range) };
    if is_start || matches!(range.start, Some(RangeStart::Last(_))) {
        return Err(RequestError::invalid("give only one of after, since and last"));
    }
    range.start = continued_since(stream, range.since(), cursor)?;
    Ok(range)
}

/// Returns the `since` that applies to a read from `cursor`: an absolute one that was `requested`, or else the cursor's.
fn continued_since(
    stream: &DurableStream,
    requested: Option<TimeBound>,
    cursor: &str,
) -> Result<Option<RangeStart>, RequestError> {
    let carried = CursorCodec::decode_since(cursor).map(TimeBound::from_nanos);
    if stream.served.event_time.is_none() {
        return carried.map_or(Ok(None), |_| Err(RequestError::invalid_cursor()));
    }
    let absolute = requested.filter(|since| !matches!(since, TimeBound::Ago(_)));
    Ok(absolute.or(carried).or(requested).map(RangeStart::Since))
}

/// Decides whether a read returns erasure markers. In NDJSON and event streams they are opt-in, because a client that
/// does not expect them would mistake them for entries.
fn wants_erasures(query: &QueryParams, format: ResponseFormat) -> Result<bool, RequestError> {
    match (query.get("erasures"), format) {
        (Some("true"), ResponseFormat::Arrow) => Err(RequestError::invalid("Arrow responses cannot carry erasures")),
        (Some("false"), _) | (None, ResponseFormat::Arrow) => Ok(false),
        (Some("true"), _) | (None, ResponseFormat::JsonPage) => Ok(true),
        (None, _) => Ok(query.get("afterCursor").is_some()),
        (Some(_), _) => Err(RequestError::invalid("erasures must be true or false")),
    }
}

/// Returns the start offset given by the `after` or `offset` parameter; `None` means the earliest row.
fn start_offset(stream: &DurableStream, query: &QueryParams) -> Result<Option<i64>, RequestError> {
    if ["after", "afterCursor", "offset"].into_iter().filter_map(|key| query.get(key)).count() > 1 {
        return Err(RequestError::invalid("give only one of after, afterCursor and offset"));
    }
    let Some(text) = query.get("offset") else { return parse_after(stream, after(query)) };
    let number = text.parse().ok().filter(|_| text.bytes().all(|byte| byte.is_ascii_digit()));
    let offset: i64 = number.ok_or_else(|| RequestError::invalid("offset must be a non-negative integer"))?;
    let head = stream.end();
    if offset > head {
        return Err(RequestError::invalid(format!("offset {offset} is beyond the head of the stream, {head}")));
    }
    // Unlike a cursor, an offset does not claim that the rows before it were received, so it may lie in an offset gap.
    Ok((offset > 0).then(|| stream.served.shared.skip_offset_gaps(offset)))
}

/// Parses the `after` parameter: a cursor, `head` for the current end, or empty for the earliest row.
fn parse_after(stream: &DurableStream, text: Option<&str>) -> Result<Option<i64>, RequestError> {
    match text {
        None | Some("" | "null") => Ok(None),
        Some("head") => Ok(stream.head()),
        Some(cursor) => stream.decode_cursor(cursor).map(Some),
    }
}

/// Reads one page, waiting up to `wait` for rows, and then re-checks the caller's authorization.
async fn long_poll(
    request: &BatchApiRequestParts,
    stream: &DurableStream,
    read: &ReadRequest,
    wait: Duration,
) -> Result<Arc<CachedReadPage>, RequestError> {
    let mut recheck = CredentialRevalidator::new(&request.caller, AuthAction::DataRead);
    // Cancel the long poll if the client disconnects, so that it no longer counts against the limit on waiting
    // requests.
    let on_wait = || request.activity.iter().for_each(|activity| activity.set_long_lived(true));
    recheck.guard(&stream.served.name, request.service.read_or_wait(stream, read, Instant::now() + wait, on_wait)).await
}

async fn json_page(
    request: &BatchApiRequestParts,
    stream: &Arc<DurableStream>,
    read: &ReadRequest,
    wait: Duration,
) -> HandlerResult {
    let rows = long_poll(request, stream, read, wait).await?;
    let reservation = rows.reservation.clone();
    // The response's `head` field reports the end of the stream, and a cached read result may hold an outdated value.
    // Use the current value, unless the result's rows extend up to its own `head`.
    let head = if rows.next == rows.head || read.bound.is_some() { rows.head } else { stream.head() };
    let end = render::page_end(&stream.codec.with_since(read.since_ns()), head);
    let render_page =
        |stream: &DurableStream, rows: &CachedReadPage| rows.page(|rows| render::page(&stream.codec, rows));
    let text = if rows.bytes() > INLINE_RENDER_BYTES {
        let stream = stream.clone();
        request.service.run_blocking(move || Ok(render_page(&stream, &rows))).await?
    } else {
        render_page(stream, &rows)
    };
    Ok(no_store(json(StatusCode::OK, body_with_suffix(text, end, reservation))))
}

/// Media type of the response to a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ResponseFormat {
    JsonPage,
    EventStream,
    Ndjson,
    Arrow,
}

impl ResponseFormat {
    /// Picks the format with the highest `q` value in the `Accept` headers, the first one on a tie. Defaults to a JSON
    /// page.
    fn negotiate<'a>(accepts: impl Iterator<Item = &'a str>) -> Self {
        let mut best = (Self::JsonPage, 0.0);
        for (format, weight) in accepts.flat_map(|accept| accept.split(',')).filter_map(Self::from_media_range) {
            if weight > best.1 {
                best = (format, weight);
            }
        }
        best.0
    }

    /// Parses one media range into its format and `q` value, which defaults to 1.
    fn from_media_range(range: &str) -> Option<(Self, f64)> {
        let mut parts = range.split(';').map(str::trim);
        let format = match parts.next()?.to_ascii_lowercase().as_str() {
            "text/event-stream" => Self::EventStream,
            "application/x-ndjson" | "application/ndjson" => Self::Ndjson,
            streaming::ARROW_MEDIA_TYPE => Self::Arrow,
            "application/json" | "application/*" | "*/*" => Self::JsonPage,
            _ => return None,
        };
        let weight = parts.find_map(|part| part.strip_prefix("q=").or_else(|| part.strip_prefix("Q=")));
        Some((format, weight.and_then(|weight| weight.parse().ok()).unwrap_or(1.0)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_with_the_highest_quality_is_chosen() {
        for (accept, format) in [
            ("", ResponseFormat::JsonPage),
            ("*/*", ResponseFormat::JsonPage),
            ("text/event-stream", ResponseFormat::EventStream),
            ("text/html, application/x-ndjson;q=0.9, application/json;q=0.8", ResponseFormat::Ndjson),
            ("application/x-ndjson;q=0.1, application/json;q=0.9", ResponseFormat::JsonPage),
            ("*/*;q=0.1, text/event-stream; charset=utf-8; q=0.5", ResponseFormat::EventStream),
            ("application/x-ndjson, application/json", ResponseFormat::Ndjson),
            ("application/json, text/event-stream", ResponseFormat::JsonPage),
            ("Text/Event-Stream; charset=utf-8", ResponseFormat::EventStream),
            ("application/x-ndjson;q=0, text/event-stream;q=0.1", ResponseFormat::EventStream),
            ("application/x-ndjson; q=0.000, image/png", ResponseFormat::JsonPage),
        ] {
            assert_eq!(ResponseFormat::negotiate([accept].into_iter()), format, "{accept}");
        }
        assert_eq!(
            ResponseFormat::negotiate(["text/html", "application/x-ndjson"].into_iter()),
            ResponseFormat::Ndjson
        );
    }
}
