//! Inserting entries and reading them page by page.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::StatusCode;
use axum::http::header::{ACCEPT, CONTENT_LENGTH};
use bytes::Bytes;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use streamcast_auth::Action;
use tokio::sync::OwnedSemaphorePermit;

use super::answer::{Answer, too_large};
use super::call::Call;
use super::follow;
use super::held::written;
use super::query::Query;
use super::streams::find;
use crate::batches::limits::{DEFAULT_PAGE_ROWS, MAX_BODY_BYTES, MAX_PAGE_ROWS, MAX_WAIT};
use crate::batches::pieces::{InsertedEntries, Lines, RecordBatches};
use crate::batches::read::Wanted;
use crate::batches::shared::Shared;
use crate::batches::{ApiError, Stream, render};
use crate::http::body::read_all;
use crate::http::coding;
use crate::http::errors::{json, typed};
use crate::http::lookout::Lookout;
use crate::http::pieces::joined;
use crate::http::routes::no_store;

/// So much of a body is read before it has room, and one that is no longer needs none: it would wait behind all long ones.
const FIRST_BYTES: usize = 64 << 10;

/// Answers of more bytes than this are written on a thread of their own.
const INLINE_ANSWER_BYTES: usize = 256 << 10;

/// Inserts entries.
pub async fn insert(call: Call, body: Body) -> Answer {
    let stream = find(&call, Action::DataPublish)?;
    let mut lookout = Lookout::new(&call.caller, Action::DataPublish);
    let began = Instant::now();
    let (room, body) = collect_large(&call, body).await?;
    lookout.look(&stream.served.name)?;
    let waits = call.service.place_for_waiting(&stream)?;
    let (inserted, list) = call.service.insert(&stream, body, || lookout.look(&stream.served.name)).await?;
    drop(room);
    if waits.is_some() {
        call.service.acknowledge(&stream, &inserted, began).await?;
    }
    let answer = match list {
        true => written(InsertedEntries::new(stream, inserted).map(Ok))?,
        false => render::inserted(&stream.tokens, &inserted).into(),
    };
    Ok(json(StatusCode::OK, answer))
}

/// A body of up to 8 MiB that may have an idempotency key, and its room, which it takes as it comes.
pub async fn collect_large(call: &Call, body: Body) -> Result<(Option<OwnedSemaphorePermit>, Bytes), ApiError> {
    if call.headers.contains_key("idempotency-key") {
        // Whoever sends it relies on it.
        return Err(ApiError::invalid(
            "the field Idempotency-Key is not read here: put the key into the body, as idempotencyKey",
        ));
    }
    refuse_coded(call)?;
    let announced = call.headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    let bytes: usize = announced.unwrap_or(MAX_BODY_BYTES);
    if bytes > MAX_BODY_BYTES {
        return Err(too_large(MAX_BODY_BYTES));
    }
    read_with_room(call, body, bytes).await
}

/// Reads a body of `bytes` at most. Its room is taken only when it comes to that, so that whoever announces much and sends little
/// keeps nobody else out; and all at once, or those who have a part could wait for each other.
async fn read_with_room(
    call: &Call,
    body: Body,
    bytes: usize,
) -> Result<(Option<OwnedSemaphorePermit>, Bytes), ApiError> {
    let mut body = Limited::new(body, MAX_BODY_BYTES);
    let (mut first, mut joined, mut taken, mut room) = (None, Vec::new(), 0, None);
    while let Some(frame) = body.frame().await {
        let Ok(part) = frame.map_err(|error| unread(&*error, MAX_BODY_BYTES))?.into_data() else { continue };
        taken += part.len();
        if taken > FIRST_BYTES && room.is_none() {
            room = Some(call.service.room_for_body(bytes).await?);
        }
        if taken == part.len() {
            first = Some(part);
            continue;
        }
        if let Some(first) = first.take() {
            joined.extend_from_slice(&first);
        }
        joined.extend_from_slice(&part);
    }
    Ok((room, first.unwrap_or_else(|| joined.into())))
}

/// The whole body of a call that needs no room of its own.
pub async fn collect(call: &Call, body: Body, max_bytes: usize) -> Result<Bytes, ApiError> {
    refuse_coded(call)?;
    read_all(body, max_bytes).await.map_err(|error| unread(&*error, max_bytes))
}

/// Refuses a body that is compressed or otherwise coded, before any of it is read.
fn refuse_coded(call: &Call) -> Result<(), ApiError> {
    coding::of_body(&call.headers).map_or(Ok(()), |codings| Err(ApiError::coded(&codings)))
}

/// Why a body could not be read.
fn unread(error: &(dyn std::error::Error + Send + Sync + 'static), max_bytes: usize) -> ApiError {
    match error.downcast_ref::<LengthLimitError>() {
        Some(_) => too_large(max_bytes),
        None => ApiError::invalid(format!("the body ended early: {error}")),
    }
}

/// Reads entries: a page, a stream of lines or record batches, or events for as long as the reader stays.
pub async fn read(call: Call) -> Answer {
    let stream = find(&call, Action::DataRead)?;
    let query = Query::read(call.query.as_deref(), &["after", "offset", "limit", "where", "wait"])?;
    let form = Form::of(call.headers.get_all(ACCEPT).iter().filter_map(|accept| accept.to_str().ok()));
    let wait = Duration::from_secs_f64(query.seconds("wait", MAX_WAIT.as_secs_f64())?);
    let mut wanted = Wanted {
        after: start(&stream, &query)?,
        limit: query.count("limit", DEFAULT_PAGE_ROWS, MAX_PAGE_ROWS)?,
        filter: query.get("where").map(|text| call.service.filter(&stream, text)).transpose()?,
        is_following: !wait.is_zero(),
    };
    if matches!(form, Form::Lines | Form::RecordBatches) && query.get("limit").is_none() && !wait.is_zero() {
        // Everything up to the head, once there is anything.
        waited(&call, &stream, &Wanted { limit: 1, ..wanted.clone() }, wait).await?;
    }
    match form {
        Form::Page => page(&call, &stream, &wanted, wait).await,
        Form::Events => {
            // An empty one is that of a reader who had no event yet.
            let last = call.headers.get("last-event-id").filter(|last| !last.is_empty());
            if let Some(last) = last {
                let last = last.to_str().map_err(|_| ApiError::cursor())?;
                wanted.after = Some(stream.position(last)?);
            }
            follow::events(&call, stream, wanted, last.is_none() && query.get("after") == Some("head")).await
        }
        Form::RecordBatches if query.get("limit").is_none() => follow::record_batches(&call, stream, wanted).await,
        Form::RecordBatches => {
            let found = waited(&call, &stream, &wanted, wait).await?;
            let cursor = found.next.map(|next| stream.tokens.cursor(next));
            let bytes = written(RecordBatches::new(&stream, found)?)?;
            Ok(follow::with_cursor(no_store(typed(StatusCode::OK, follow::RECORD_BATCHES, bytes)), cursor))
        }
        Form::Lines if query.get("limit").is_none() => follow::lines(&call, stream, wanted).await,
        Form::Lines => {
            let found = waited(&call, &stream, &wanted, wait).await?;
            let cursor = found.next.map(|next| stream.tokens.cursor(next));
            let lines = written(Lines::new(stream, found).map(Ok))?;
            Ok(follow::with_cursor(no_store(typed(StatusCode::OK, follow::LINES, lines)), cursor))
        }
    }
}

/// Where a read starts: at the boundary that `after` names, or at the item with the number `offset`.
fn start(stream: &Stream, query: &Query) -> Result<Option<i64>, ApiError> {
    let Some(text) = query.get("offset") else { return after(stream, query.get("after")) };
    if query.get("after").is_some() {
        return Err(ApiError::invalid("give either after or offset"));
    }
    let number = text.parse().ok().filter(|_| text.bytes().all(|byte| byte.is_ascii_digit()));
    let offset: i64 = number.ok_or_else(|| ApiError::invalid("offset has to be a whole number from 0"))?;
    let head = stream.end();
    if offset > head {
        return Err(ApiError::invalid(format!("offset {offset} is beyond the head of the stream, {head}")));
    }
    Ok(Some(offset).filter(|offset| *offset > 0))
}

/// The boundary of an `after` parameter: a cursor, `head` for the present end, or nothing for the origin.
fn after(stream: &Stream, text: Option<&str>) -> Result<Option<i64>, ApiError> {
    match text {
        None | Some("" | "null") => Ok(None),
        Some("head") => Ok(stream.head()),
        Some(cursor) => stream.position(cursor).map(Some),
    }
}

/// One read, which may wait for rows; for a reader who may still have them then.
async fn waited(call: &Call, stream: &Stream, wanted: &Wanted, wait: Duration) -> Result<Arc<Shared>, ApiError> {
    let mut lookout = Lookout::new(&call.caller, Action::DataRead);
    // A place among those who wait is free again when whoever asked has left.
    let waits = || call.activity.iter().for_each(|activity| activity.becomes_endless(true));
    let found = call.service.read_or_wait(stream, wanted, Instant::now() + wait, waits).await?;
    lookout.look(&stream.served.name)?;
    Ok(found)
}

async fn page(call: &Call, stream: &Arc<Stream>, wanted: &Wanted, wait: Duration) -> Answer {
    let found = waited(call, stream, wanted, wait).await?;
    let room = found.room.clone();
    // What ends before the head may have been read for somebody else, before this was asked.
    let end = render::page_end(&stream.tokens, if found.next == found.head { found.head } else { stream.head() });
    let write =
        |stream: &Stream, found: &Shared| found.page(|found| render::page(&stream.tokens, &found.frames, found.next));
    let text = if found.bytes() > INLINE_ANSWER_BYTES {
        let stream = stream.clone();
        call.service.apart(move || Ok(write(&stream, &found))).await?
    } else {
        write(stream, &found)
    };
    Ok(no_store(json(StatusCode::OK, joined(text, end, room))))
}

/// The form of an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    Page,
    Events,
    Lines,
    RecordBatches,
}

impl Form {
    /// The form that the reader prefers, by weight and then by its order; a page if none is known.
    fn of<'a>(accepts: impl Iterator<Item = &'a str>) -> Self {
        let mut best = (Self::Page, 0.0);
        for (form, weight) in accepts.flat_map(|accept| accept.split(',')).filter_map(Self::of_range) {
            if weight > best.1 {
                best = (form, weight);
            }
        }
        best.0
    }

    /// The form of one media range, and its weight: 1 unless it says less, and 0 if it is refused.
    fn of_range(range: &str) -> Option<(Self, f64)> {
        let mut parts = range.split(';').map(str::trim);
        let form = match parts.next()?.to_ascii_lowercase().as_str() {
            "text/event-stream" => Self::Events,
            "application/x-ndjson" | "application/ndjson" => Self::Lines,
            follow::RECORD_BATCHES => Self::RecordBatches,
            "application/json" | "application/*" | "*/*" => Self::Page,
            _ => return None,
        };
        let weight = parts.find_map(|part| part.strip_prefix("q=").or_else(|| part.strip_prefix("Q=")));
        Some((form, weight.and_then(|weight| weight.parse().ok()).unwrap_or(1.0)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_form_with_the_most_weight_is_given() {
        for (accept, form) in [
            ("", Form::Page),
            ("*/*", Form::Page),
            ("text/event-stream", Form::Events),
            ("text/html, application/x-ndjson;q=0.9, application/json;q=0.8", Form::Lines),
            ("application/x-ndjson;q=0.1, application/json;q=0.9", Form::Page),
            ("*/*;q=0.1, text/event-stream; charset=utf-8; q=0.5", Form::Events),
            ("application/x-ndjson, application/json", Form::Lines),
            ("application/json, text/event-stream", Form::Page),
            ("Text/Event-Stream; charset=utf-8", Form::Events),
            ("application/x-ndjson;q=0, text/event-stream;q=0.1", Form::Events),
            ("application/x-ndjson; q=0.000, image/png", Form::Page),
        ] {
            assert_eq!(Form::of([accept].into_iter()), form, "{accept}");
        }
        assert_eq!(Form::of(["text/html", "application/x-ndjson"].into_iter()), Form::Lines);
    }
}
