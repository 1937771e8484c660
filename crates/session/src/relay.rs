//! The sessions' side of relaying: streams whose rows come from an upstream server, and the progress messages that a
//! downstream relay requests (docs/reference/protocol.md, "Progress").

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use streamcast_journal::WriterJob;
use streamcast_proto::{StreamProgress, WebSocketCloseReason};
use streamcast_shards::ConnId;

use crate::app::{ConnectionSession, PubSubSessionHandler, PubSubShardEngine, text_frame};
use crate::hub::StreamFanoutHub;
use crate::message::SessionInboxMessage;
use crate::stream_table::ServedStream;

/// Asks a relay to start or stop sending a stream's new rows to a shard. The relay answers a start with
/// [`SessionInboxMessage::InterestConfirmed`].
#[derive(Debug, Clone, Copy)]
pub struct ShardInterest {
    /// Index of the stream in the list of served streams.
    pub stream: u32,
    /// Index of the shard.
    pub shard: usize,
    /// Whether the shard wants the rows.
    pub on: bool,
}

/// Passes a [`ShardInterest`] to the relay without blocking.
pub type RelayInterestSender = Box<dyn Fn(ShardInterest) + Send>;

/// The streams of a relay's upstream servers. No method may block.
pub trait UpstreamDirectory: Send + Sync {
    /// Starts relaying the stream `name`, and calls `done` once it is served or with the reason why it is not.
    fn request(&self, name: &str, done: Box<dyn FnOnce(Result<(), WebSocketCloseReason>) + Send>);

    /// Returns the sorted names of the streams that can be relayed, in a new allocation after each change. The first call
    /// starts to fetch them, and the result is `None` until they are known.
    fn names(&self) -> Option<Arc<[String]>>;
}

/// A shard's hold on the index of a stopped stream. The relay reuses the index once all clones are dropped.
#[derive(Debug, Clone)]
pub struct StreamIndexLease {
    _shared: Arc<LeaseCallback>,
}

struct LeaseCallback(Box<dyn Fn() + Send + Sync>);

impl std::fmt::Debug for LeaseCallback {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LeaseCallback")
    }
}

impl Drop for LeaseCallback {
    fn drop(&mut self) {
        (self.0)();
    }
}

impl StreamIndexLease {
    /// Creates a lease whose last clone calls `on_free`, which must not block.
    pub fn new(on_free: impl Fn() + Send + Sync + 'static) -> Self {
        Self { _shared: Arc::new(LeaseCallback(Box::new(on_free))) }
    }
}

impl ServedStream {
    /// Whether the stream's rows come from an upstream server.
    #[must_use]
    pub fn is_relayed(&self) -> bool {
        self.shared.upstream.is_some()
    }

    /// Whether this is a live-only stream without an upstream subscription, whose subscribers would miss rows.
    pub(super) fn is_losing_rows(&self) -> bool {
        !self.durable() && self.shared.upstream.as_ref().is_some_and(|link| link.is_interrupted.load(SeqCst))
    }
}

impl PubSubSessionHandler {
    /// Asks the source of a stream's new rows to start or stop sending them to this shard. Returns `false` if the
    /// source is this shard.
    pub(super) fn send_interest(&mut self, engine: &mut PubSubShardEngine, stream: u32, on: bool) -> bool {
        let (served, shard) = (&self.hubs[stream as usize].stream, self.context.shard);
        match self.context.relay.as_ref().filter(|_| served.is_relayed()) {
            Some(relay) => relay(ShardInterest { stream, shard, on }),
            None if served.durable() => self.submit_job(engine, WriterJob::SetInterest { stream, shard, on }),
            None if served.home_shard == shard => return false,
            None => self.send_to_shard(served.home_shard, SessionInboxMessage::Interest { stream, shard, on }, 0),
        }
        true
    }

    /// Resets the state of a released stream once its last connection has gone, which drops the lease on its index.
    pub(super) fn reset_if_released(&mut self, stream: u32) {
        let hub = &mut self.hubs[stream as usize];
        let is_unused = || hub.subscribers.is_empty() && hub.feeds().next().is_none();
        if hub.index_lease.is_some() && is_unused() && !self.backpressured_streams.contains(&stream) {
            *hub = StreamFanoutHub::new(Arc::clone(&hub.stream), Rc::clone(&self.feed_budget));
        }
    }

    /// Sends a progress message to each subscriber that requested them. Runs once per second.
    pub(super) fn report_progress(&mut self, engine: &mut PubSubShardEngine) {
        let mut subscribers = std::mem::take(&mut self.progress_subscribers);
        subscribers.retain(|&id| self.send_progress(engine, id, None));
        self.progress_subscribers = subscribers;
    }

    /// Queues a progress message, unless the subscriber has no greeting yet or its socket is full. One that
    /// announces a `backfill` is queued even then. Returns `false` if the subscriber has gone.
    pub(super) fn send_progress(
        &self,
        engine: &mut PubSubShardEngine,
        id: ConnId,
        backfill: Option<Range<i64>>,
    ) -> bool {
        let is_blocked = backfill.is_none() && engine.is_stalled(id, Duration::ZERO);
        let Some(ConnectionSession::Subscriber(session)) = engine.session(id) else { return false };
        if is_blocked || !session.is_attached() {
            return true;
        }
        let stream = session.stream();
        // After a promotion, the session still has the replica, whose retention floor no longer moves.
        let hub = &self.hubs[stream.index as usize];
        let end_offset = hub.frontier;
        let progress = StreamProgress {
            end_offset,
            rows_end: end_offset.map(|end| stream.shared.rows_end(end)),
            log_start: stream.floor,
            schema_start: stream.first_offset_fitting,
            retention_floor: stream.durable().then(|| hub.stream.retention_floor.get()),
            silence_us: stream.shared.upstream.as_ref().map_or(0, |link| link.silence().as_micros() as u64),
            backfill: backfill.map(|offsets| (offsets.start, offsets.end)),
        };
        engine.queue(id, text_frame(progress.encode().as_bytes()));
        true
    }
}
