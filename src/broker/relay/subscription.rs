//! The task that holds a stream's one upstream subscription, and resumes it on any server after a failure.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::time::{Duration, Instant};

use streamcast_client::SubscriberMessage;
use streamcast_proto::EncodedFrameBatch;
use streamcast_sys::{LogRateLimiter, UpstreamLinkStatus};
use tokio::sync::{Notify, watch};

use super::demand::StreamDemand;
use super::node::{RelayNode, lock};
use super::stream::{RelayedStream, push_row};
use super::upstream::{UpstreamConnection, UpstreamError, UpstreamGroup, UpstreamRequest};

/// Time for which a stream must have been idle to give way to another at the limit. It lets the first subscriber of a new
/// stream reach its shard.
const MIN_IDLE_TIME: Duration = Duration::from_secs(1);

/// Rows that arrive together are sent to the shards in blocks of at most about this size.
const MAX_BLOCK_BYTES: usize = 256 << 10;
const MAX_BLOCK_ROWS: usize = 2_048;

/// Bounds of the pause between two attempts, which doubles while they fail.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(20);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Interval at which a live-only stream polls for its backpressure to lift.
const BACKPRESSURE_POLL: Duration = Duration::from_millis(1);

/// The outcome of an attempt to subscribe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StreamAvailability {
    Served,
    /// The upstream servers do not have the stream.
    Missing,
    Unavailable,
}

/// Lets requests wait for a subscription task.
#[derive(Clone)]
pub(super) struct SubscriptionHandle {
    /// The start time and outcome of the last attempt; `None` before the first, and after the stream was stopped.
    attempts: watch::Receiver<Option<(Instant, StreamAvailability)>>,
    retry_now: Arc<Notify>,
    group: Arc<UpstreamGroup>,
    /// `None` for a stream that the configuration names, which is never released.
    demand: Option<Arc<StreamDemand>>,
}

impl SubscriptionHandle {
    /// Waits until the stream is served, or an attempt that began after `since` has failed. Returns `None` if the task
    /// ends first.
    pub(super) async fn availability(mut self, since: Instant) -> Option<StreamAvailability> {
        self.retry_now.notify_one();
        let is_released = || self.demand.as_ref().is_some_and(|demand| demand.is_released());
        let is_final =
            |(started, outcome)| !is_released() && (outcome == StreamAvailability::Served || started >= since);
        let attempt = *self.attempts.wait_for(|attempt| attempt.is_some_and(is_final)).await.ok()?;
        attempt.map(|(_, outcome)| outcome)
    }
}

/// Ends the tasks of the streams that have had no subscribers for their group's `idle_timeout`.
pub(super) fn release_idle(node: &RelayNode) {
    for handle in lock(&node.subscriptions).values() {
        if let Some(demand) = &handle.demand
            && demand.idle_time() >= handle.group.config.idle_timeout
        {
            demand.release();
        }
    }
}

/// Returns whether `group` can have another stream. At its limit, releases the one that has been idle longest.
fn make_room(subscriptions: &HashMap<String, SubscriptionHandle>, group: &Arc<UpstreamGroup>) -> bool {
    let in_group = subscriptions.values().filter(|handle| Arc::ptr_eq(&handle.group, group));
    let held = in_group.filter_map(|handle| handle.demand.as_ref()).filter(|demand| !demand.is_released());
    if held.clone().count() < group.config.max_streams as usize {
        return true;
    }
    let idlest = held.max_by_key(|demand| demand.idle_time()).filter(|demand| demand.idle_time() >= MIN_IDLE_TIME);
    idlest.inspect(|demand| demand.release()).is_some()
}

/// Returns the task of the stream `name`, and starts it if there is none. Returns `None` at the limit on streams.
///
/// The task of a stream that `is_configured` never ends. Any other ends once it has no stream to serve, or is
/// released.
pub(super) fn find_or_start(
    node: &Arc<RelayNode>,
    group: &Arc<UpstreamGroup>,
    name: &str,
    is_configured: bool,
) -> Option<SubscriptionHandle> {
    let mut subscriptions = lock(&node.subscriptions);
    if let Some(handle) = subscriptions.get(name) {
        return Some(handle.clone());
    }
    if !is_configured && !make_room(&subscriptions, group) {
        node.process.metrics.relay.refused_streams_total.fetch_add(1, Relaxed);
        return None;
    }
    let (attempts, receiver) = watch::channel(None);
    let demand = Arc::<StreamDemand>::default();
    let handle = SubscriptionHandle {
        attempts: receiver,
        retry_now: Arc::default(),
        group: Arc::clone(group),
        demand: (!is_configured).then(|| Arc::clone(&demand)),
    };
    subscriptions.insert(name.to_owned(), handle.clone());
    let task = UpstreamSubscription {
        node: Arc::clone(node),
        group: Arc::clone(group),
        name: name.to_owned(),
        is_configured,
        link: Arc::new(UpstreamLinkStatus::new(group.max_silence())),
        demand,
        attempts,
        retry_now: Arc::clone(&handle.retry_now),
        stream: None,
        next_server: 0,
    };
    if is_configured {
        node.process.upstreams.add_link(&task.link);
    }
    node.live_runtime.spawn(task.run());
    Some(handle)
}

struct UpstreamSubscription {
    node: Arc<RelayNode>,
    group: Arc<UpstreamGroup>,
    name: String,
    is_configured: bool,
    link: Arc<UpstreamLinkStatus>,
    demand: Arc<StreamDemand>,
    attempts: watch::Sender<Option<(Instant, StreamAvailability)>>,
    retry_now: Arc<Notify>,
    stream: Option<Arc<RelayedStream>>,
    next_server: usize,
}

impl UpstreamSubscription {
    async fn run(mut self) {
        let _panic_guard = self.node.process.panic_monitor.guard("an upstream subscription");
        let demand = Arc::clone(&self.demand);
        tokio::select! {
            () = self.stay_subscribed() => {}
            () = demand.released() => tracing::info!(stream = self.name, "released a stream without subscribers"),
        }
        if let Some(stream) = self.stream.take() {
            stream.stop(&self.node);
        }
        self.node.process.upstreams.remove_link(&self.link);
        lock(&self.node.subscriptions).remove(&self.name);
    }

    /// Subscribes again after each failure. Returns only if the stream is neither configured nor served.
    async fn stay_subscribed(&mut self) {
        let (mut delay, mut log_limiter) = (MIN_RETRY_DELAY, LogRateLimiter::default());
        loop {
            let started = Instant::now();
            match self.connect().await {
                Ok((stream, connection)) => {
                    self.link.is_interrupted.store(false, SeqCst);
                    self.attempts.send_replace(Some((started, StreamAvailability::Served)));
                    let connected = Instant::now();
                    self.serve(&stream, connection).await;
                    if connected.elapsed() > 2 * MAX_RETRY_DELAY {
                        (delay, log_limiter) = (MIN_RETRY_DELAY, LogRateLimiter::default());
                    }
                }
                Err(error) => {
                    let is_logged = match self.is_configured || self.stream.is_some() {
                        true => log_limiter.is_due(started),
                        // Any client can ask for a name that does not exist.
                        false => !error.is_missing_stream() && lock(&self.node.request_log).is_due(started),
                    };
                    if is_logged {
                        tracing::warn!(stream = self.name, %error, "cannot subscribe upstream");
                    }
                    if error.is_missing_stream() {
                        self.link.record_contact(0);
                    }
                    if self.stream.is_none() {
                        let outcome = match error {
                            UpstreamError::Closed(_) => StreamAvailability::Missing,
                            UpstreamError::Unavailable(_) => StreamAvailability::Unavailable,
                        };
                        self.attempts.send_replace(Some((started, outcome)));
                        if !self.is_configured {
                            return;
                        }
                    }
                }
            }
            let pause = delay.mul_f64(0.5 + fastrand::f64() / 2.0);
            let _either_way = tokio::time::timeout(pause, self.retry_now.notified()).await;
            delay = (2 * delay).min(MAX_RETRY_DELAY);
        }
    }

    /// Resumes the stream at its frontier. If that is refused or the stream has changed, starts it again.
    async fn connect(&mut self) -> Result<(Arc<RelayedStream>, UpstreamConnection), UpstreamError> {
        let is_first = self.attempts.borrow().is_none();
        if let Some(stream) = self.stream.clone() {
            let request = UpstreamRequest::at(stream.frontier());
            let reason = match self.group.connect(self.next_server, &self.name, request, |_| true).await {
                Ok(connection) if stream.is_described_by(connection.greeting()) => return Ok((stream, connection)),
                Ok(_) => "its identity or schema has changed".to_owned(),
                Err(UpstreamError::Closed(close)) => close.to_string(),
                Err(error) => return Err(error),
            };
            tracing::warn!(stream = self.name, reason, "cannot resume the stream; closing its subscribers");
            self.node.process.metrics.relay.resets_total.fetch_add(1, Relaxed);
            self.attempts.send_replace(None);
            self.stream = None;
            stream.stop(&self.node);
        }
        let connection = self.group.connect(self.next_server, &self.name, UpstreamRequest::default(), |_| true).await?;
        self.link.record_contact(connection.progress.silence_us);
        let stream = RelayedStream::serve(&self.node, &self.group, &self.name, &connection, &self.link, &self.demand)?;
        if is_first && !self.is_configured {
            self.node.process.upstreams.add_link(&self.link);
        }
        Ok((Arc::clone(self.stream.insert(stream)), connection))
    }

    /// Relays the rows of `connection` until it fails.
    async fn serve(&mut self, stream: &RelayedStream, mut connection: UpstreamConnection) {
        let upstream = self.group.config.upstream[connection.server].clone();
        tracing::info!(stream = self.name, upstream, offset = stream.frontier(), "subscribed upstream");
        self.node.process.metrics.relay.subscriptions_total.fetch_add(1, Relaxed);
        self.link.record_contact(connection.progress.silence_us);
        stream.server.store(connection.server, Relaxed);
        self.next_server = connection.server + 1;
        let (mut rows, mut bytes_at_report) = (EncodedFrameBatch::default(), 0);
        let error = loop {
            let received = self.receive(stream, &mut connection, &mut rows, &mut bytes_at_report).await;
            stream.append(&self.node, &mut rows);
            rows.frames.shrink_to(2 * MAX_BLOCK_BYTES);
            if let Some(floor) = connection.progress.retention_floor {
                stream.set_retention_floor(&self.node, floor);
            }
            if let Some((frontier, rows_end)) = stream.frontier().zip(connection.progress.rows_end) {
                let end = connection.progress.skip_empty_offsets(frontier);
                if end > frontier {
                    stream.skip_to(&self.node, rows_end, end);
                }
            }
            if let Err(error) = received {
                break error;
            }
            while stream.served.is_backpressured() {
                tokio::time::sleep(BACKPRESSURE_POLL).await;
            }
            // One read from the socket can hold many blocks, and the other streams must not wait for all of them.
            tokio::task::consume_budget().await;
        };
        tracing::warn!(stream = self.name, upstream, %error, "lost the upstream subscription");
        self.link.is_interrupted.store(true, SeqCst);
        if !stream.served.durable() {
            // The rows until the next connection are lost, and a subscriber must not miss rows unknowingly.
            self.node.process.metrics.relay.resets_total.fetch_add(1, Relaxed);
            stream.close_subscribers(&self.node);
        }
    }

    /// Waits for a message, and adds the rows that have arrived to `rows`. `bytes_at_report` is the size of the rows that
    /// the stream had received at the last progress message.
    async fn receive(
        &self,
        stream: &RelayedStream,
        connection: &mut UpstreamConnection,
        rows: &mut EncodedFrameBatch,
        bytes_at_report: &mut u64,
    ) -> Result<(), UpstreamError> {
        let (mut message, mut next) = (connection.next().await?, stream.frontier());
        let backfills = &stream.served.shared.backfills;
        // A block has either only rows of one backfill, or none.
        let boundary_after = |offset: i64| match backfills.at_or_above(offset) {
            Some(backfill) if backfill.start > offset => backfill.start,
            backfill => backfill.map_or(i64::MAX, |backfill| backfill.end),
        };
        let mut boundary = next.map_or(i64::MAX, boundary_after);
        loop {
            let row = match message {
                SubscriberMessage::Row(row) => row,
                SubscriberMessage::Progress(progress) => {
                    self.link.record_contact(progress.silence_us);
                    progress.backfill.into_iter().for_each(|(start, end)| backfills.add(start..end));
                    let total = stream.served.shared.frame_bytes_total.load(Relaxed) + rows.frames.len() as u64;
                    if std::mem::replace(bytes_at_report, total) == total && progress.rows_end <= next {
                        self.link.row_delay_us.store(0, Relaxed);
                    }
                    return Ok(());
                }
            };
            if rows.count() == 0 {
                self.link.record_contact(0);
            }
            match (row.offset.map(u64::cast_signed), next) {
                (None, None) => push_row(rows, &row),
                // The row was erased on its way, and a progress message has overtaken it.
                (Some(offset), Some(expected)) if offset < expected => {}
                (Some(offset), Some(expected)) => {
                    if offset >= boundary {
                        stream.append(&self.node, rows);
                        boundary = boundary_after(offset);
                    }
                    if offset > expected {
                        stream.append(&self.node, rows);
                        stream.skip_to(&self.node, expected, offset);
                    }
                    push_row(rows, &row);
                    next = Some(offset.saturating_add(1));
                }
                _ => return Err(UpstreamError::unavailable("a row's offset contradicts the greeting")),
            }
            if rows.frames.len() >= MAX_BLOCK_BYTES || rows.count() >= MAX_BLOCK_ROWS {
                return Ok(());
            }
            let Some(more) = connection.try_next() else { return Ok(()) };
            message = more?;
        }
    }
}
