//! Answers that are written while they are read: events for as long as the reader stays, and lines up to the head.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::header::{HeaderName, HeaderValue};
use axum::http::{Response, StatusCode};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use streamcast_auth::Action;

use super::answer::Answer;
use super::call::Call;
use super::held::held_piece;
use crate::batches::follow::Follower;
use crate::batches::limits::MAX_PAGE_ROWS;
use crate::batches::read::Wanted;
use crate::batches::shared::Shared;
use crate::batches::table::Table;
use crate::batches::{ApiError, Stream, render};
use crate::http::activity::Activity;
use crate::http::connection::Endless;
use crate::http::errors::{typed, with_header};
use crate::http::lookout::Lookout;
use crate::http::routes::no_store;

/// Lines of JSON.
pub const LINES: &str = "application/x-ndjson";

/// Says where to go on after an answer whose rows do not say it themselves.
const CURSOR_FIELD: HeaderName = HeaderName::from_static("streamcast-cursor");

/// An Arrow IPC stream.
pub const RECORD_BATCHES: &str = "application/vnd.apache.arrow.stream";

const EVENTS: &str = "text/event-stream";

/// How long there may be silence on an event stream.
const KEEP_ALIVE: Duration = Duration::from_secs(15);

/// A download that has had nothing to write for so long ends when its reader shuts its side.
const SILENCE: Duration = Duration::from_secs(5);

/// A read whose reader may lose the right to it on the way.
struct Reader {
    follower: Follower,
    lookout: Lookout,
    activity: Option<Arc<Activity>>,
    /// How long it has looked for rows since it last found some.
    silence: Duration,
}

impl Reader {
    fn new(call: &Call, follower: Follower) -> Self {
        Self {
            follower,
            lookout: Lookout::new(&call.caller, Action::DataRead),
            activity: call.activity.clone(),
            silence: Duration::ZERO,
        }
    }

    /// The next piece, as [`Follower::next`] has it, for a reader who may still have it.
    async fn next(&mut self, deadline: Instant) -> Result<Option<Arc<Shared>>, ApiError> {
        let begun = Instant::now();
        let found = self.follower.next(deadline).await?;
        self.lookout.look(&self.follower.stream().served.name)?;
        if let Some(activity) = &self.activity {
            // A filter may let nothing through for minutes; the reader is not idle meanwhile.
            let now = Instant::now();
            activity.sent(now);
            let is_silent = found.as_ref().is_some_and(|found| found.rows == 0);
            self.silence = if is_silent { self.silence + (now - begun) } else { Duration::ZERO };
            // Nothing is written then, nor while it waits for room, so only the end of its side tells that the reader has left.
            activity.becomes_endless(self.follower.lacks_room() || self.silence > SILENCE);
        }
        Ok(found)
    }
}

/// Follows the stream with server-sent events whose ids are cursors. Who has asked for the head, `is_at_head`, is told where that was:
/// after a connection that is lost before the first event it would be another.
pub async fn events(call: &Call, stream: Arc<Stream>, wanted: Wanted, is_at_head: bool) -> Answer {
    // Said at once, so that whoever connects knows that it is. An id without data makes no event.
    let place = is_at_head.then(|| stream.tokens.cursor(wanted.after.unwrap_or(stream.served.first_offset)));
    let hello = format!(": follows\n{}\n", place.map(|cursor| format!("id: {cursor}\n")).unwrap_or_default());
    let wanted = Wanted { limit: MAX_PAGE_ROWS, ..wanted };
    let follower = Follower::for_ever(Arc::clone(&call.service), stream, wanted).await?;
    let hello = stream::once(async { Ok(Bytes::from(hello)) });
    // What it takes is seen by what is sent.
    let reader = Reader { activity: None, ..Reader::new(call, follower) };
    let rows = stream::unfold(Some(reader), |reader| async move {
        let mut reader = reader?;
        match reader.next(Instant::now() + KEEP_ALIVE).await {
            Ok(None) => None,
            Ok(Some(found)) if found.rows == 0 => Some((Ok(Bytes::from_static(b": still here\n\n")), Some(reader))),
            Ok(Some(found)) => {
                let tokens = &reader.follower.stream().tokens;
                let events = found.events(|found| {
                    let mut out = Vec::new();
                    found.frames.iter().for_each(|frames| render::events(&mut out, tokens, frames));
                    out
                });
                Some((Ok(held_piece(events, &found.room)), Some(reader)))
            }
            Err(error) => Some((Ok(Bytes::from(format!("event: error\ndata: {}\n\n", error.body()))), None)),
        }
    });
    let body = Body::from_stream(hello.chain(rows).map(|piece: Result<Bytes, Infallible>| piece));
    // nginx would collect events until it has a buffer full.
    let (buffering, no) = (HeaderName::from_static("x-accel-buffering"), HeaderValue::from_static("no"));
    let mut response = with_header(no_store(typed(StatusCode::OK, EVENTS, body)), buffering, no);
    response.extensions_mut().insert(Endless);
    Ok(response)
}

/// Everything up to the present head, one entry a line.
pub async fn lines(call: &Call, stream: Arc<Stream>, wanted: Wanted) -> Answer {
    let wanted = Wanted { limit: MAX_PAGE_ROWS, ..wanted };
    let follower = Follower::to_head(Arc::clone(&call.service), stream, wanted).await?;
    let head = follower.until().map(|head| follower.stream().tokens.cursor(head));
    let pieces = stream::unfold(Some(Reader::new(call, follower)), |reader| async move {
        let mut reader = reader?;
        match reader.next(Instant::now()).await {
            Ok(None) => None,
            Ok(Some(found)) => {
                let mut out = Vec::new();
                let tokens = &reader.follower.stream().tokens;
                found.frames.iter().for_each(|frames| render::lines(&mut out, tokens, frames));
                Some((Ok(held_piece(out, &found.room)), Some(reader)))
            }
            // The answer ends without its end, which the reader sees.
            Err(error) => Some((Err(std::io::Error::other(error)), None)),
        }
    });
    Ok(with_cursor(no_store(typed(StatusCode::OK, LINES, Body::from_stream(pieces))), head))
}

/// Everything up to the present head as an Arrow IPC stream.
pub async fn record_batches(call: &Call, stream: Arc<Stream>, wanted: Wanted) -> Answer {
    let wanted = Wanted { limit: MAX_PAGE_ROWS, ..wanted };
    let mut table = Table::new(&stream)?;
    // The schema is sent even if no row follows.
    let schema = Bytes::from(table.page(&[])?.0);
    let follower = Follower::to_head(Arc::clone(&call.service), stream, wanted).await?;
    let head = follower.until().map(|head| follower.stream().tokens.cursor(head));
    let batches = stream::unfold(Some((Reader::new(call, follower), table, None)), |state| async move {
        let (mut reader, mut table, left) = state?;
        let found = match left {
            Some(found) => Ok(Some(found)),
            None => reader.next(Instant::now()).await,
        };
        let piece = match found {
            Ok(None) => return Some((table.finish().map(Bytes::from).map_err(std::io::Error::other), None)),
            Ok(Some(found)) => table
                .page(&found.frames)
                .map(|(bytes, is_cut)| (held_piece(bytes, &found.room), is_cut.then_some(found))),
            Err(error) => Err(error),
        };
        match piece {
            Ok((bytes, left)) => Some((Ok(bytes), Some((reader, table, left)))),
            // The answer ends without its end, which the reader sees.
            Err(error) => Some((Err(std::io::Error::other(error)), None)),
        }
    });
    let body = Body::from_stream(stream::once(async { Ok(schema) }).chain(batches));
    Ok(with_cursor(no_store(typed(StatusCode::OK, RECORD_BATCHES, body)), head))
}

/// The response with the cursor after its rows.
pub fn with_cursor(response: Response<Body>, cursor: Option<String>) -> Response<Body> {
    match cursor.and_then(|cursor| HeaderValue::from_str(&cursor).ok()) {
        Some(cursor) => with_header(response, CURSOR_FIELD, cursor),
        None => response,
    }
}
