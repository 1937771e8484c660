//! In-process publishing. The calling thread does the work of a publisher's shard: it validates the rows, reserves room
//! in the writer's queue and submits them as one publish frame.

use std::cell::RefCell;
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use serde::Serialize;
use streamcast_journal::{AppendOutcome, AppendRequest, FrameRefusal, PublishFrames, WriterJob};
use streamcast_proto::{PublishFrameFormat, PublishFrameParser, RowBatch};
use streamcast_session::{LIVE_ORIGIN_NONE, NonDurableRowBatch, ServedStream, SessionInboxMessage};
use streamcast_shards::ShardCommand;
use streamcast_sys::now_us;

use super::blocking::block_on;
use super::error::StreamError;
use super::stream::StreamHandle;

/// Interval at which a backpressured send checks for capacity.
const CAPACITY_POLL: Duration = Duration::from_millis(1);

/// A publish frame without rows.
const EMPTY_FRAME: &[u8] = b"[]";

thread_local! {
    static PARSER: RefCell<PublishFrameParser> = RefCell::new(PublishFrameParser::new());
}

impl StreamHandle {
    /// Sends one row, which must serialize to a JSON object, and returns its offset once it is durable. A live-only
    /// stream returns `None` once the row is queued for its subscribers, and a stream with a unique key for a duplicate.
    ///
    /// # Errors
    /// As [`Self::send_many`].
    ///
    /// # Cancel safety
    /// As [`Self::send_many`].
    pub async fn send<T: Serialize + ?Sized>(&self, row: &T) -> Result<Option<u64>, StreamError> {
        Ok(self.send_many([row]).await?.and_then(|mut offsets| offsets.next()))
    }

    /// Sends rows atomically, and returns their consecutive offsets once they are durable. A live-only stream returns
    /// `None` once they are queued for its subscribers. Duplicates that a unique key drops get no offset.
    ///
    /// The rows are serialized at once, and submitted when the future is first polled. Concurrent sends share
    /// transactions with each other and with remote publishers, and their order is unspecified. The call waits while
    /// the stream's queue is full.
    ///
    /// # Errors
    /// Nothing is stored after any error except [`StreamError::OutcomeUnknown`]. [`StreamError::Rejected`] reports an
    /// invalid or oversized row, or JSON above `max_message_bytes`. [`StreamError::CommitFailed`] reports a full disk.
    ///
    /// # Cancel safety
    /// If the future is dropped, either all rows are stored or none, and the caller cannot know which.
    pub fn send_many<I: IntoIterator<Item: Serialize>>(
        &self,
        rows: I,
    ) -> impl Future<Output = Result<Option<Range<u64>>, StreamError>> + Send + use<I> {
        let (stream, frame) = (self.clone(), encode(rows));
        async move { stream.send_frame(&frame?).await }
    }

    /// Blocking form of [`Self::send`].
    ///
    /// # Errors
    /// As [`Self::send_many`].
    pub fn send_blocking<T: Serialize + ?Sized>(&self, row: &T) -> Result<Option<u64>, StreamError> {
        block_on(self.send(row))
    }

    /// Blocking form of [`Self::send_many`].
    ///
    /// # Errors
    /// As [`Self::send_many`].
    pub fn send_many_blocking(
        &self,
        rows: impl IntoIterator<Item: Serialize>,
    ) -> Result<Option<Range<u64>>, StreamError> {
        block_on(self.send_many(rows))
    }

    async fn send_frame(&self, frame: &[u8]) -> Result<Option<Range<u64>>, StreamError> {
        loop {
            let served = self.served().await?;
            if served.retired.is_some() {
                return Err(StreamError::Retired(served.name.clone()));
            }
            if served.view.is_some() {
                return Err(StreamError::Rejected(format!("stream {:?} is a view", served.name)));
            }
            if frame == EMPTY_FRAME {
                return Ok(self.end_offset().map(|end| end..end));
            }
            let max_bytes = served.settings.max_message_bytes.min(self.link.table.current().limits.transport_max_bytes);
            let rows = parse(&served, frame, max_bytes).inspect_err(|_| count_refused(&served))?;
            if !self.reserve(&served, &rows).await? {
                continue;
            }
            let Some(journal_id) = served.journal_id else {
                let bytes = rows.body.len();
                let live = NonDurableRowBatch { stream: served.index, origin: LIVE_ORIGIN_NONE, rows, ts_us: now_us() };
                self.link.inboxes[served.home_shard].send(ShardCommand::App(SessionInboxMessage::Live(live)), bytes);
                return Ok(None);
            };
            match self.commit(&served, journal_id, rows).await {
                // The stream was paused meanwhile. Validate the rows again, because its schema may change.
                Err(StreamError::CommitFailed(_)) if served.shared.status.get().is_stopping => {}
                Err(StreamError::CommitFailed(_)) if self.link.waiters.is_stopping() => {
                    return Err(StreamError::Stopped);
                }
                committed => return committed.map(Some),
            }
        }
    }

    /// Waits for room for `rows`, and reserves it if the stream is durable. Returns false if the stream is stopping.
    async fn reserve(&self, served: &ServedStream, rows: &RowBatch) -> Result<bool, StreamError> {
        let (link, started) = (&*self.link, Instant::now());
        while !served.shared.status.get().is_stopping {
            let has_room = match served.durable() {
                true => link.table.current().reserve(served, rows.count() as i64, rows.body.len(), started.elapsed()),
                false => {
                    !served.is_backpressured()
                        && link.inboxes[served.home_shard].queued_bytes() <= link.max_inbox_bytes / 2
                }
            };
            if has_room {
                return Ok(true);
            }
            link.sleep(CAPACITY_POLL).await?;
            link.check_running()?;
        }
        Ok(false)
    }

    /// Submits rows for which room is reserved, without suspending before they are queued, and waits for the outcome.
    async fn commit(&self, served: &ServedStream, journal_id: u32, rows: RowBatch) -> Result<Range<u64>, StreamError> {
        let (link, count, bytes) = (&*self.link, rows.count() as i64, rows.body.len() as i64);
        link.process.load.queued_bytes.fetch_add(bytes, Relaxed);
        let (token, outcome) = link.waiters.register();
        let append = AppendRequest {
            stream: journal_id,
            generation: served.shared.generation,
            token,
            claim: None,
            first_seq: None,
            rows,
            frames: PublishFrames::default(),
            ts_us: now_us(),
            insert: None,
        };
        if link.jobs.send(WriterJob::Append(append)).is_err() {
            link.waiters.unregister(token);
            served.shared.queued_rows.fetch_sub(count, Relaxed);
            link.process.load.queued_bytes.fetch_sub(bytes, Relaxed);
            return Err(StreamError::Stopped);
        }
        match outcome.await {
            Ok(AppendOutcome::Ok { first, count, .. }) => Ok(first as u64..first as u64 + u64::from(count)),
            Ok(AppendOutcome::CommitFailed(detail)) => Err(StreamError::CommitFailed(detail)),
            Ok(AppendOutcome::Refused { mut refusals, .. }) => {
                count_refused(served);
                Err(match refusals.pop() {
                    Some((_, FrameRefusal::InvalidRow { index, reason })) => {
                        StreamError::Rejected(format!("row {index}: {reason}"))
                    }
                    Some((_, FrameRefusal::Unavailable(detail))) => StreamError::CommitFailed(detail),
                    None => StreamError::OutcomeUnknown,
                })
            }
            // Apart from `Unavailable`, the other outcomes answer only HTTP inserts and exactly-once publishers.
            _ => Err(StreamError::OutcomeUnknown),
        }
    }
}

/// Serializes rows as a publish frame.
fn encode(rows: impl IntoIterator<Item: Serialize>) -> serde_json::Result<Vec<u8>> {
    let mut frame = Vec::with_capacity(256);
    serde::Serializer::collect_seq(&mut serde_json::Serializer::new(&mut frame), rows)?;
    Ok(frame)
}

fn parse(served: &ServedStream, frame: &[u8], max_bytes: u32) -> Result<RowBatch, StreamError> {
    let (bytes, limit) = (frame.len(), max_bytes as usize);
    if bytes > limit {
        return Err(StreamError::Rejected(format!("{bytes} bytes of JSON exceed the limit of {limit}")));
    }
    let parsed = PARSER.with_borrow_mut(|parser| {
        parser.limit_rows(served.settings.max_row_bytes).parse(served.schema.as_ref(), PublishFrameFormat::Plain, frame)
    });
    parsed.map(|frame| frame.rows).map_err(|error| StreamError::Rejected(error.to_string()))
}

fn count_refused(served: &ServedStream) {
    served.shared.metrics.refused_frames_total.fetch_add(1, Relaxed);
}
