//! Reading a stream by cursor: pages of the log, and waiting for more at its head.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicUsize, fence};
use std::time::Instant;

use futures_util::FutureExt as _;
use streamcast_journal::reader::{Allowance, Page, PageRequest, RowFilter};
use streamcast_proto::schema::{Filter, Predicate};
use streamcast_proto::stream::replay::{NotReplayable, Requested, Resolution, ResolveRequest};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::answers::Watch;
use super::error::ApiError;
use super::limits::{MAX_PAGE_BYTES, MAX_PLAIN_SCAN, MAX_SCAN, MAX_WAITERS};
use super::render;
use super::room::Taken;
use super::service::{Service, Stream};
use super::shared::{AsOf, Question, Shared};

/// Bytes that are asked of the readers at once.
const PIECE_BYTES: usize = 256 << 10;

/// What an answer has more than the frames of its rows, in bytes: for each row its id and cursor with the names of all
/// members, and once its own cursor and the head.
pub(super) const ROW_MORE_BYTES: usize = 96;
const PAGE_MORE_BYTES: usize = 128;

/// Items between a reader and the head up to which it is served in rounds with the others there.
pub(super) const NEAR_ITEMS: i64 = 1_000;

/// Where a read starts and which rows it gives.
#[derive(Clone)]
pub struct Wanted {
    /// The boundary to start at; `None` for the origin.
    pub after: Option<i64>,
    /// The most rows.
    pub limit: usize,
    /// Which rows; all if absent.
    pub filter: Option<RowFilter>,
    /// Whether the reader would wait for rows: such ones come back in crowds.
    pub is_following: bool,
}

impl Wanted {
    /// The boundary to start at and the items from there to `until`, if all of them are wanted.
    pub(super) fn behind(&self, until: i64) -> Option<(i64, i64)> {
        let after = self.after.filter(|after| self.filter.is_none() && *after <= until)?;
        Some((after, until - after))
    }

    /// What others have to ask to get the same answer from a stream that ends at `until`.
    fn question(&self, stream: &Stream, until: i64, max_bytes: usize, turn: Option<Instant>) -> Option<Question> {
        let (after, items) = self.behind(until)?;
        let as_of = if items <= NEAR_ITEMS {
            turn.map_or(AsOf::End(until), |turn| AsOf::Turn(turn, stream.left_out()))
        } else if !self.is_following {
            return None;
        } else if items > self.limit as i64 {
            AsOf::Past(stream.left_out())
        } else {
            AsOf::End(until)
        };
        Some(Question {
            stream: stream.journal_id,
            floor: stream.served.floor,
            after,
            as_of,
            limit: self.limit,
            max_bytes,
        })
    }
}

/// What a read found.
#[derive(Debug, Default)]
pub struct Found {
    /// Row frames in order.
    pub frames: Vec<Vec<u8>>,
    /// How many rows.
    pub rows: usize,
    /// The boundary after what was looked at; `None` at the origin of an empty stream.
    pub next: Option<i64>,
    /// The head when the read was made.
    pub head: Option<i64>,
    /// The room that an answer with them has.
    pub room: Taken,
}

impl Stream {
    /// A `where` document, compiled: 400 if it is none, or does not suit the stream.
    pub(super) fn predicate(&self, text: &str) -> Result<Arc<Predicate>, ApiError> {
        let refuse = |error: &dyn std::error::Error| ApiError::new(400, "invalid_where", error.to_string());
        let filter = Filter::parse(text).map_err(|error| refuse(&error))?;
        Predicate::compile(&filter, self.served.schema.as_ref()).map(Arc::new).map_err(|error| refuse(&error))
    }

    /// The boundary of a cursor.
    ///
    /// # Errors
    /// 400 `invalid_cursor` if it is not one of this stream.
    pub fn position(&self, cursor: &str) -> Result<i64, ApiError> {
        self.tokens.read_cursor(cursor).ok_or_else(ApiError::cursor)
    }
}

impl Service {
    /// The row filter of a `where` document. A long one has room for as long as anybody has the filter.
    ///
    /// # Errors
    /// 400 if it is none, or does not suit the stream; 429 if there is no room.
    pub fn filter(&self, stream: &Stream, text: &str) -> Result<RowFilter, ApiError> {
        let predicate = stream.predicate(text)?;
        let room = self.room_for_filter(&predicate)?;
        Ok(Arc::new(move |row: &[u8]| {
            let _kept = &room;
            predicate.matches(row)
        }))
    }

    /// The room of a long filter: 429 if there is none.
    pub(super) fn room_for_filter(&self, predicate: &Predicate) -> Result<Option<OwnedSemaphorePermit>, ApiError> {
        let bytes = predicate.memory_bytes();
        (bytes > Predicate::SMALL_BYTES).then(|| self.filter_room.take_now(bytes)).transpose()
    }

    /// Reads up to `wanted.limit` rows or `max_bytes`, before `until` or else the present head. A filter that lets little through
    /// ends the read after a while with the boundary it has come to.
    ///
    /// # Errors
    /// 400 for a cursor beyond the head, 410 for one whose rows are gone, 503 when the log cannot be read.
    pub async fn read_until(
        &self,
        stream: &Stream,
        wanted: &Wanted,
        until: Option<i64>,
        max_bytes: usize,
    ) -> Result<Found, ApiError> {
        let until = until.unwrap_or_else(|| stream.end());
        let head = Some(until).filter(|end| *end > stream.served.first_offset);
        // Without an item the origin is the end. A cursor before it is of rows that had gone before a restore.
        if wanted.after.map_or(head.is_none(), |after| after == until) {
            return Ok(Found { next: head, head, ..Found::default() });
        }
        let start = self.start(stream, wanted.after, until).await?;
        self.rows(stream, wanted, (start, until), max_bytes).await
    }

    /// As [`Service::read_until`], up to so many bytes, together with everybody who reads just this near the head, or on
    /// the way there. Who was [gathered](Service::gather) for the moment `turn` gets what the first of that turn has read.
    /// The head of an answer that ends before it may be an earlier one.
    ///
    /// # Errors
    /// As [`Service::read_until`].
    pub(super) async fn read_shared(
        &self,
        stream: &Stream,
        wanted: &Wanted,
        max_bytes: usize,
        turn: Option<Instant>,
    ) -> Result<Arc<Shared>, ApiError> {
        let until = stream.end();
        let read = || async { self.read_until(stream, wanted, Some(until), max_bytes).await.map(Shared::new) };
        let Some(question) = wanted.question(stream, until, max_bytes, turn) else { return read().await };
        let reading = self.reads.of(question, Instant::now());
        let for_all = || read().inspect(|outcome| self.reads.let_go(question, outcome));
        let shared = reading.get_or_init(for_all).await.clone()?;
        if matches!(question.as_of, AsOf::Past(_)) && shared.next == shared.head && shared.head < Some(until) {
            // Holes have let it come to the end of its time, which is not the end any more.
            return read().await;
        }
        if let AsOf::Turn(turn, _) = question.as_of {
            self.pace.served(turn, Instant::now());
        }
        Ok(shared)
    }

    /// Where rows come all the time, waits until the others that follow read too, but no longer than to `deadline`.
    /// Returns for which moment all of them have waited.
    pub(super) async fn gather(&self, stream: &Stream, wanted: &Wanted, deadline: Instant) -> Option<Instant> {
        let (end, now) = (stream.end(), Instant::now());
        wanted.behind(end).filter(|(_, items)| *items <= NEAR_ITEMS)?;
        if !stream.pulse.is_quick(end, now, self.pace.tick()) {
            return None;
        }
        let turn = self.pace.next(now);
        tokio::time::sleep_until(turn.min(deadline).into()).await;
        (turn <= deadline).then_some(turn)
    }

    /// Finds out where a read starts.
    async fn start(&self, stream: &Stream, after: Option<i64>, until: i64) -> Result<i64, ApiError> {
        let request = ResolveRequest {
            offset: after.map_or(Requested::Earliest, Requested::After),
            frontier: until,
            floor: stream.served.floor,
            max_replay: None,
        };
        let (reply, answer) = oneshot::channel();
        let reply = move |resolution| {
            // Whoever has gone does not want to know.
            let _ = reply.send(resolution);
        };
        let _asker = self.readers.resolve(stream.journal_id, request, Box::new(reply));
        let answer = answer.await;
        // A stream that goes out of service seems to have no files, and the read would begin behind them.
        self.still_served(stream)?;
        match answer {
            Ok(Resolution::Serve { start }) => Ok(start),
            // Who begins at the origin begins at the first row there is, if only the next one that comes.
            Ok(Resolution::Refuse(NotReplayable::Evicted { earliest, .. })) if after.is_none() => Ok(earliest),
            Ok(Resolution::Refuse(NotReplayable::Evicted { earliest, .. })) => {
                let message = "the entries after this cursor are not kept any more; go on from the earliest";
                let details =
                    serde_json::json!({"earliest": stream.tokens.cursor(earliest), "earliestOffset": earliest});
                Err(ApiError::new(410, "cursor_expired", message).with(details))
            }
            Ok(Resolution::Refuse(_)) => Err(ApiError::cursor()),
            Ok(Resolution::Failed(detail)) => Err(self.unread(stream, &detail)),
            Err(_) => Err(ApiError::unavailable("the broker stops")),
        }
    }

    /// Reads rows of `[start, until)` up to the limit of rows, or `max_bytes` of an answer with them, or what there is room for.
    async fn rows(
        &self,
        stream: &Stream,
        wanted: &Wanted,
        (start, until): (i64, i64),
        max_bytes: usize,
    ) -> Result<Found, ApiError> {
        let began = Instant::now();
        // They have room.
        self.reads.expire(began);
        let mut found = Found { next: Some(start), head: Some(until), ..Found::default() };
        let mut next = start;
        let mut bytes = PAGE_MORE_BYTES;
        let mut answer = self.answer_room.begin();
        while next < until && found.rows < wanted.limit && bytes < max_bytes {
            if began.elapsed() > if wanted.filter.is_some() { MAX_SCAN } else { MAX_PLAIN_SCAN } {
                break;
            }
            let mut left = Allowance {
                rows: wanted.limit - found.rows,
                bytes: answer.within_reach().min(max_bytes).saturating_sub(bytes),
                row_more_bytes: ROW_MORE_BYTES,
                takes_first: found.rows == 0,
            };
            let page = self.page(stream, wanted.filter.clone(), (next, until), left).await?;
            if let Page::Failed(detail) = &page {
                // Eviction may have overtaken the read. The next one tells that, or this one if it has nothing to give.
                if found.rows > 0 {
                    break;
                }
                let start = self.start(stream, wanted.after, until).await?;
                if start <= std::mem::replace(&mut next, start) {
                    return Err(self.unread(stream, detail));
                }
                continue;
            }
            let Page::Rows { mut frames, rows, next: after, done } = page else {
                return Err(self.unread(stream, "a page without rows"));
            };
            let mut taken = rows as usize;
            let begin = next;
            next = if done { until } else { after };
            let wanted = bytes + frames.len() + taken * ROW_MORE_BYTES;
            left.bytes = answer.reach(wanted.min(max_bytes)).saturating_sub(bytes);
            if !left.covers(taken, frames.len()) {
                // Others have taken the room meanwhile.
                let cut = cut(&mut frames, left);
                (taken, next) = (cut.rows, cut.next.unwrap_or(begin));
            }
            // What an answer is given room for is what it has.
            frames.shrink_to_fit();
            found.rows += taken;
            bytes += frames.len() + taken * ROW_MORE_BYTES;
            if !frames.is_empty() {
                found.frames.push(frames);
            }
            if taken < rows as usize || next == begin {
                break;
            }
        }
        found.next = Some(next);
        found.room = answer.end(bytes).await?;
        Ok(found)
    }

    async fn page(
        &self,
        stream: &Stream,
        filter: Option<RowFilter>,
        (from, until): (i64, i64),
        left: Allowance,
    ) -> Result<Page, ApiError> {
        let max_bytes = PIECE_BYTES.min(left.bytes).min(left.rows.saturating_mul(512).max(4 << 10));
        let (reply, answer) = oneshot::channel();
        let reply = Box::new(move |page| {
            let _ = reply.send(page);
        });
        let asker = Arc::new(());
        self.readers.page(PageRequest {
            stream: stream.journal_id,
            from,
            until,
            max_bytes,
            allowance: Some(left),
            filter,
            asker: Some(Arc::downgrade(&asker)),
            reply,
        });
        match answer.await {
            // A deleted stream does not know its erased rows any more.
            Ok(page) => self.still_served(stream).map(|()| page),
            Err(_) => Err(ApiError::unavailable("the broker stops")),
        }
    }

    /// As [`Service::read_until`], but waits until `deadline` where there is nothing to give, and calls `waits` before that.
    ///
    /// # Errors
    /// As [`Service::read_until`], and 429 when too many wait already.
    pub async fn read_or_wait(
        &self,
        stream: &Stream,
        wanted: &Wanted,
        deadline: Instant,
        waits: impl FnOnce(),
    ) -> Result<Arc<Shared>, ApiError> {
        let turn = self.gather(stream, wanted, deadline).await;
        let found = self.read_shared(stream, wanted, MAX_PAGE_BYTES, turn).await?;
        if found.rows > 0 || Instant::now() >= deadline {
            return Ok(found);
        }
        waits();
        let watch = self.watch(stream)?;
        let mut wanted = wanted.clone();
        wanted.after = found.next;
        loop {
            let found = self.read_next(stream, &wanted, &watch, MAX_PAGE_BYTES, deadline).await?;
            if found.rows > 0 || Instant::now() >= deadline {
                return Ok(found);
            }
            wanted.after = found.next;
        }
    }

    /// Reads what comes after the boundary that `wanted` has come to, once there is something or it is `deadline`. May
    /// find no rows earlier where a filter lets nothing through.
    ///
    /// # Errors
    /// As [`Service::read_until`], 410 when the stream is deleted, and 503 when it is out of service or the broker stops.
    pub(super) async fn read_next(
        &self,
        stream: &Stream,
        wanted: &Wanted,
        watch: &Watch,
        max_bytes: usize,
        deadline: Instant,
    ) -> Result<Arc<Shared>, ApiError> {
        self.still_followed(stream)?;
        let mut turn = self.gather(stream, wanted, deadline).await;
        let head = stream.head();
        if wanted.after == head || wanted.after == Some(stream.end()) {
            if !watch.grown_since(stream, head, deadline).await {
                return Ok(Shared::new(Found { next: head, head, ..Found::default() }));
            }
            if stream.served.is_over.load(SeqCst) || self.answers.is_stopping() {
                self.still_followed(stream)?;
            }
            // A turn that was slept through would count as that long a round, and slow the rounds of all streams.
            turn = self.gather(stream, wanted, deadline).await;
        }
        self.read_shared(stream, wanted, max_bytes, turn).await
    }

    /// Whether whoever waits for rows of a stream may go on.
    fn still_followed(&self, stream: &Stream) -> Result<(), ApiError> {
        if self.answers.is_stopping() {
            Err(ApiError::unavailable("the broker stops"))
        } else {
            self.still_served(stream)
        }
    }

    /// Why the log was not read: there is a reason for it, or it is broken.
    fn unread(&self, stream: &Stream, detail: &str) -> ApiError {
        let broken = || {
            tracing::error!(detail, stream = stream.served.name, "the log cannot be read");
            ApiError::unavailable("the log cannot be read; see the broker's log")
        };
        self.still_followed(stream).err().unwrap_or_else(broken)
    }

    /// Watches a stream for more rows.
    ///
    /// # Errors
    /// 429 when too many do already.
    pub(super) fn watch(&self, stream: &Stream) -> Result<Watch, ApiError> {
        if self.answers.watchers() >= MAX_WAITERS {
            return Err(ApiError::busy("too many requests wait for entries; try again without waiting"));
        }
        Ok(self.answers.watch(stream.journal_id))
    }
}

impl Watch {
    /// Waits until the stream has another head than `head`, or goes out of service; false at the deadline.
    pub(super) async fn grown_since(&self, stream: &Stream, head: Option<i64>, deadline: Instant) -> bool {
        let _asleep = Asleep::new(&stream.served.sleepers);
        loop {
            let grown = self.grown.notified();
            tokio::pin!(grown);
            // What comes from here on is told; what came before is seen.
            grown.as_mut().enable();
            if stream.head() != head || stream.served.is_over.load(SeqCst) || self.answers.is_stopping() {
                return true;
            }
            if tokio::time::timeout_at(deadline.into(), grown).await.is_err() {
                return stream.head() != head;
            }
        }
    }
}

/// One of the sleepers of a stream.
struct Asleep<'a>(&'a AtomicUsize);

impl<'a> Asleep<'a> {
    fn new(sleepers: &'a AtomicUsize) -> Self {
        sleepers.fetch_add(1, SeqCst);
        // The writer first stores the end and then looks for sleepers; here it is the other way round.
        fence(SeqCst);
        Self(sleepers)
    }
}

impl Drop for Asleep<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

/// What is left of frames that were cut.
struct Cut {
    rows: usize,
    /// The boundary after them, if any are left.
    next: Option<i64>,
}

/// Leaves those of the first frames of a page that are covered.
fn cut(frames: &mut Vec<u8>, allowance: Allowance) -> Cut {
    let (mut left, mut bytes) = (Cut { rows: 0, next: None }, 0);
    render::rows_with_length(frames, |offset, _, _, length| {
        if !allowance.covers(left.rows + 1, bytes + length) {
            return false;
        }
        left = Cut { rows: left.rows + 1, next: Some(offset + 1) };
        bytes += length;
        true
    });
    frames.truncate(bytes);
    left
}
