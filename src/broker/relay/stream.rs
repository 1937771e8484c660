//! A stream that a relay serves, and the distribution of its new rows to the shards.

use std::sync::atomic::Ordering::{Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use streamcast_client::RowFrame;
use streamcast_config::StreamConfig;
use streamcast_journal::RetentionFloor;
use streamcast_proto::{
    EncodedFrameBatch, EventTimeColumn, GreetingFrame, OPCODE_TEXT, Schema, push_frame, timestamp_of_frame,
};
use streamcast_session::{ServedStream, SessionInboxMessage, ShardInterest, send_commit};
use streamcast_streams::{ServedStreamConstructorArgs, served_stream, stream_settings};
use streamcast_sys::{ChangeSignal, SharedStreamState, UpstreamLinkStatus, now_us};

use super::cache::RowSegment;
use super::demand::StreamDemand;
use super::node::{RelayNode, lock};
use super::range::SharedSnapshot;
use super::replay::UpstreamReplays;
use super::upstream::{UpstreamConnection, UpstreamError, UpstreamGroup, UpstreamRequest};

/// The part of a stream's state that changes together with the messages to the shards.
struct FanOutState {
    /// Offset after the rows that were sent to the shards; `None` for a live-only stream.
    frontier: Option<i64>,
    /// The shards that receive the stream's rows.
    shards: Vec<usize>,
}

/// A relayed stream with one identity and schema. If either changes upstream, it is replaced.
pub(super) struct RelayedStream {
    pub served: Arc<ServedStream>,
    pub group: Arc<UpstreamGroup>,
    greeting: GreetingFrame,
    /// Index of the server that the subscription uses. Fetches try it first, because it knows the same erasures.
    pub server: AtomicUsize,
    /// Number of times that rows may have been erased. Rows that were fetched before the last time are not cached.
    pub erasures: AtomicU64,
    fan_out: Mutex<FanOutState>,
    /// Signals that the frontier has advanced, or the stream has stopped.
    progress: ChangeSignal,
    demand: Arc<StreamDemand>,
    pub replays: UpstreamReplays,
    pub snapshot: SharedSnapshot,
}

/// Appends a received row to `block` as the same WebSocket frame.
pub(super) fn push_row(block: &mut EncodedFrameBatch, row: &RowFrame) {
    push_frame(&mut block.frames, OPCODE_TEXT, row.frame().as_bytes());
    block.ends.push(block.frames.len() as u32);
}

impl RelayedStream {
    /// Starts serving the stream `name` as the greeting of `connection` describes it, from its frontier on.
    pub(super) fn serve(
        node: &RelayNode,
        group: &Arc<UpstreamGroup>,
        name: &str,
        connection: &UpstreamConnection,
        link: &Arc<UpstreamLinkStatus>,
        demand: &Arc<StreamDemand>,
    ) -> Result<Arc<Self>, UpstreamError> {
        let (greeting, progress) = (connection.greeting().clone(), connection.progress);
        let schema = greeting.schema.as_ref().map(|schema| Schema::compile(schema, greeting.durable)).transpose();
        let schema = schema.map_err(|error| UpstreamError::Unavailable(format!("unsupported schema: {error}")))?;
        let frontier = greeting.end_offset.and_then(|end| i64::try_from(end).ok());
        let shared = SharedStreamState::new(name, frontier.is_some(), frontier).with_upstream(Arc::clone(link));
        if let Some((rows_end, end)) = progress.rows_end.zip(progress.end_offset) {
            shared.note_erased_tail(rows_end, end);
        }
        connection.earlier_backfills.iter().for_each(|backfill| shared.backfills.add(backfill.clone()));
        let mut declared = StreamConfig::new(name, None);
        declared.limits.max_backlog_frames = group.config.max_backlog_frames;
        (declared.slow, declared.group_commit, declared.max_replay) = (group.config.slow, greeting.group_commit, None);
        let event_time = greeting.time.as_ref().and_then(|name| EventTimeColumn::resolve(name, schema.as_ref()).ok());
        let parts = ServedStreamConstructorArgs { schema, record: None, metadata: None, shared: Arc::new(shared) };
        // Only the thread of the subscriptions changes the table, so the index stays free.
        let index = lock(&node.free_indexes).pop().unwrap_or_else(|| node.table.current().next_index());
        let settings = stream_settings(&node.config, &declared);
        let served = Arc::new(ServedStream {
            journal_id: frontier.map(|_| index),
            stream_id: greeting.stream_id.clone(),
            metadata: greeting.metadata.clone().zip(greeting.metadata_hint.clone()),
            event_time,
            floor: progress.log_start,
            first_offset_fitting: progress.schema_start,
            retention_floor: RetentionFloor::new(progress.retention_floor.unwrap_or_default()),
            ..served_stream(&declared, settings, index, node.inboxes.len(), parts)
        });
        let stream = Arc::new(Self {
            served: Arc::clone(&served),
            group: Arc::clone(group),
            greeting,
            server: AtomicUsize::new(connection.server),
            erasures: AtomicU64::new(0),
            fan_out: Mutex::new(FanOutState { frontier, shards: Vec::new() }),
            progress: ChangeSignal::default(),
            demand: Arc::clone(demand),
            replays: UpstreamReplays::default(),
            snapshot: SharedSnapshot::default(),
        });
        demand.set_idle(true);
        lock(&node.streams).insert(index, Arc::clone(&stream));
        node.process.add_stream(Arc::clone(&served.shared));
        node.table.change(|table| table.with([served]));
        Ok(stream)
    }

    /// Stops serving the stream, and closes its subscribers.
    pub(super) fn stop(&self, node: &RelayNode) {
        let served = &self.served;
        served.shared.status.update(|status| status.is_stopping = true);
        self.progress.notify();
        // Shards still need the entry of a live-only stream, for the backpressure of the rows in their inboxes.
        node.table.change(|table| match served.durable() {
            true => table.without(&served.name).with_tombstone(served),
            false => table.without(&served.name),
        });
        lock(&node.streams).remove(&served.index);
        node.process.remove_stream(&served.shared);
        self.discard_rows(node);
        self.close_subscribers(node);
        let lease = node.lease_index(served.index);
        for shard in 0..node.inboxes.len() {
            node.send(shard, SessionInboxMessage::ReleaseStream { stream: served.index, lease: lease.clone() });
        }
    }

    pub(super) fn close_subscribers(&self, node: &RelayNode) {
        for shard in 0..node.inboxes.len() {
            node.send(shard, SessionInboxMessage::StopSubscribers { stream: Some(self.served.index) });
        }
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.served.shared.status.get().is_stopping
    }

    /// Whether `greeting` describes the stream as this relay serves it.
    pub(super) fn is_described_by(&self, greeting: &GreetingFrame) -> bool {
        let own = &self.greeting;
        // Equal schemas can list their columns in another order, which `==` ignores.
        let schema_text = |greeting: &GreetingFrame| greeting.schema.as_ref().map(ToString::to_string);
        (own.durable, &own.stream_id, &own.metadata) == (greeting.durable, &greeting.stream_id, &greeting.metadata)
            && own.time == greeting.time
            && schema_text(own) == schema_text(greeting)
    }

    /// Opens another upstream connection to this stream.
    pub(super) async fn fetch(
        &self,
        node: &RelayNode,
        request: UpstreamRequest<'_>,
    ) -> Result<UpstreamConnection, UpstreamError> {
        node.process.metrics.relay.fetches_total.fetch_add(1, Relaxed);
        let is_expected = |greeting: &GreetingFrame| self.is_described_by(greeting);
        self.group.connect(self.server.load(Relaxed), &self.served.name, request, is_expected).await
    }

    /// Offset after the rows that are in the inboxes of the interested shards; `None` for a live-only stream.
    pub(super) fn frontier(&self) -> Option<i64> {
        lock(&self.fan_out).frontier
    }

    /// Waits until the frontier is at least `offset`.
    pub(super) async fn reach(&self, offset: i64, timeout: Duration) -> Result<(), UpstreamError> {
        let settled = self.progress.wait_for(|| (self.frontier() >= Some(offset) || self.is_stopped()).then_some(()));
        if tokio::time::timeout(timeout, settled).await.is_err() || self.frontier() < Some(offset) {
            return Err(UpstreamError::Unavailable(format!("this relay has not reached offset {offset}")));
        }
        Ok(())
    }

    pub(super) fn set_interest(&self, node: &RelayNode, ShardInterest { stream, shard, on }: ShardInterest) {
        let mut fan_out = lock(&self.fan_out);
        fan_out.shards.retain(|other| *other != shard);
        if on {
            fan_out.shards.push(shard);
            node.send(shard, SessionInboxMessage::InterestConfirmed { stream, end_offset: fan_out.frontier });
        }
        self.demand.set_idle(fan_out.shards.is_empty());
    }

    /// Sends `rows`, which start at the frontier and have consecutive offsets, to the shards, and empties it.
    pub(super) fn append(&self, node: &RelayNode, rows: &mut EncodedFrameBatch) {
        let Some(last) = rows.count().checked_sub(1) else { return };
        let (shared, ts_us) = (&self.served.shared, timestamp_of_frame(rows.frame(last)));
        shared.metrics.rows_total.fetch_add(rows.count() as u64, Relaxed);
        shared.frame_bytes_total.fetch_add(rows.frames.len() as u64, Relaxed);
        shared.last_send_us.store(ts_us, Relaxed);
        shared.last_send_after_us.store(shared.started.1.elapsed().as_micros() as i64, Relaxed);
        if let Some(link) = &shared.upstream {
            link.row_delay_us.store(now_us().saturating_sub(ts_us).max(0).unsigned_abs(), Relaxed);
        }
        rows.end_offset = self.frontier().map(|frontier| frontier + rows.count() as i64);
        rows.bypasses_feeds = self.frontier().is_some_and(|first| shared.backfills.contains(first));
        self.distribute(node, rows.clone());
        rows.frames.clear();
        rows.ends.clear();
    }

    /// Advances the frontier to `end`, because the offsets from `rows_end` up to it have no rows.
    ///
    /// Every erasure takes an offset of its own, and the upstream server does not say which rows it erased. So all
    /// cached and unsent rows are discarded, and fetched again if a subscriber needs them.
    pub(super) fn skip_to(&self, node: &RelayNode, rows_end: i64, end: i64) {
        let Some(frontier) = self.frontier() else { return };
        let shared = &self.served.shared;
        shared.note_erased_tail(rows_end.min(shared.rows_end(frontier)), end);
        self.discard_rows(node);
        let erased_offsets = vec![frontier - 1];
        let block = EncodedFrameBatch { end_offset: Some(end), erased_offsets, ..EncodedFrameBatch::default() };
        node.table.announce_erasure(&self.served, &block);
        self.distribute(node, block);
    }

    /// Takes over the upstream server's retention floor, and discards the cached rows if some may have expired.
    pub(super) fn set_retention_floor(&self, node: &RelayNode, floor: i64) {
        let previous = self.served.retention_floor.get();
        self.served.retention_floor.set(floor);
        if floor > previous {
            self.discard_rows(node);
        }
    }

    fn discard_rows(&self, node: &RelayNode) {
        self.erasures.fetch_add(1, SeqCst);
        node.cache.remove_stream(self.served.index);
    }

    fn distribute(&self, node: &RelayNode, block: EncodedFrameBatch) {
        let (served, block, mut fan_out) = (&self.served, Arc::new(block), lock(&self.fan_out));
        if let Some((start, end)) = fan_out.frontier.zip(block.end_offset) {
            node.cache.insert(served.index, RowSegment { start, block: Arc::clone(&block) }, Instant::now(), || true);
            served.shared.end_offset.store(end, Release);
        }
        fan_out.frontier = block.end_offset;
        // The rows of a live-only stream cannot be replayed, so backpressure limits them instead of the inbox.
        let max_inbox_bytes = if served.durable() { node.config.memory.max_inbox_bytes() } else { u64::MAX };
        if !served.durable() {
            served.fanout_bytes.fetch_add(block.frames.len() * fan_out.shards.len(), SeqCst);
        }
        for &shard in &fan_out.shards {
            send_commit(&node.inboxes[shard], max_inbox_bytes, vec![(served.index, Arc::clone(&block))], Vec::new());
        }
        self.progress.notify();
    }

    /// Releases the snapshot and the replay connections that are no longer useful.
    pub(super) fn release_expired(&self) {
        self.replays.cursors.close_expired();
        self.snapshot.release_expired();
    }
}
