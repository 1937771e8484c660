//! The feed: subscriptions that share one connection, and resume on the next.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use streamcast_proto::{
    ControlMessage, DecodedCloseReason, FrameDecodeError, GreetingFrame, KeyChange, MultiplexOperation,
    MultiplexRequest, NotReplayableReason, ReceivedCloseFrame, json,
};
use tokio::time::{Instant, Sleep, sleep, sleep_until};

use super::cursor::CursorWriter;
use super::event::{FeedEvent, SubscriptionId};
use super::member::{Delivery, Member, Phase};
use super::options::{START_PARAMETERS, SubscribeOptions};
use crate::backoff::RetryBackoff;
use crate::client::Client;
use crate::connection::{BrokerConnection, DataFrame};
use crate::control::typed::ApiError;
use crate::error::ClientError;
use crate::subscribe::connection::RowFrame;

/// The member that waits for a named cursor, and the cursor's offset.
type CursorRead = BoxFuture<'static, (u32, Result<Option<u64>, ApiError>)>;

/// Each stream of a subscription, with the offset from which its last change of keys applies.
type ChangeOffsets = Vec<(String, Option<u64>)>;

/// Size of the messages that [`Feed::settle`] receives, at most, while nothing takes the events.
const MAX_BUFFERED_BYTES: usize = 64 << 20;

/// The close code of a subscription that has reached its `until` time.
const NORMAL_CLOSURE: u16 = 1000;

enum Link {
    Connecting(BoxFuture<'static, Result<BrokerConnection, ClientError>>),
    /// Holds the time at which the connection was opened.
    Open(Box<BrokerConnection>, Instant),
    Closed,
}

/// Many subscriptions on one connection, created by [`Client::feed`]. After an interruption, each resumes without a gap
/// or a duplicate. The rows of one stream are in offset order.
///
/// A feed works only while it is polled, inside a Tokio runtime. With a named cursor, an event counts as handled when
/// the next one is requested, and the position is stored once a second.
///
/// # Examples
///
/// ```no_run
/// use serde_json::json;
/// use streamcast_client::{FeedEvent, KeyChange, SubscribeOptions};
///
/// # async fn example(client: streamcast_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let (mut feed, options) = (client.feed(), SubscribeOptions::default().filter(json!({"symbol": ["ES"]})));
/// let trades = feed.subscribe("trades", &options);
/// feed.subscribe("quotes.*", &options);
/// feed.change(trades, &KeyChange::adding("symbol", &["NQ"])?);
/// while let Some(event) = feed.recv().await? {
///     match event {
///         FeedEvent::Row(source, row) => println!("{} {}", source.stream, row.json()),
///         FeedEvent::Failed { error, .. } | FeedEvent::ChangeRefused(_, error) => return Err(error.into()),
///         _ => {}
///     }
/// }
/// # Ok(())
/// # }
/// ```
pub struct Feed {
    client: Client,
    link: Link,
    has_connected: bool,
    backoff: RetryBackoff,
    retry_timeout: Option<Duration>,
    auto_commit: bool,
    /// By the id in the requests.
    members: BTreeMap<u32, Member>,
    last_id: u32,
    selected: u32,
    /// The streams for which each pattern has had a member.
    matched: HashSet<(SubscriptionId, String)>,
    cursor_reads: FuturesUnordered<CursorRead>,
    /// The cursors of all streams, including those that have ended.
    cursors: Vec<Arc<CursorWriter>>,
    /// Stores the cursors before the end of the feed is reported.
    last_save: Option<BoxFuture<'static, Result<(), ApiError>>>,
    /// Whether a member may have a request to send.
    has_requests: bool,
    retry_timer: Option<Pin<Box<Sleep>>>,
    deliveries: VecDeque<Delivery>,
    buffered_bytes: usize,
    /// The positions of the returned events that are not marked as handled; the last one of each cursor.
    unhandled: Vec<(Arc<CursorWriter>, u64)>,
    waker: Option<Waker>,
}

impl Client {
    /// Creates a [`Feed`] without subscriptions. It connects when it is first polled.
    #[must_use]
    pub fn feed(&self) -> Feed {
        Feed {
            client: self.clone(),
            link: connect(self.clone(), Duration::ZERO),
            has_connected: false,
            backoff: RetryBackoff::new(Some(self.connect_retry_timeout)),
            retry_timeout: None,
            auto_commit: true,
            members: BTreeMap::new(),
            last_id: 0,
            selected: 0,
            matched: HashSet::new(),
            cursor_reads: FuturesUnordered::new(),
            cursors: Vec::new(),
            last_save: None,
            has_requests: false,
            retry_timer: None,
            deliveries: VecDeque::new(),
            buffered_bytes: 0,
            unhandled: Vec::new(),
            waker: None,
        }
    }
}

fn connect(client: Client, delay: Duration) -> Link {
    Link::Connecting(Box::pin(async move {
        if !delay.is_zero() {
            sleep(delay).await;
        }
        let target = client.address.multiplex_target();
        Ok(BrokerConnection::open(&client.address, &target, &client.connection).await?.0)
    }))
}

impl Feed {
    /// Sets how long an interruption is retried. The default, `None`, retries forever, and zero never does.
    #[must_use]
    pub fn retry_timeout(self, timeout: Option<Duration>) -> Self {
        Self { retry_timeout: timeout, ..self }
    }

    /// With `false`, only [`Feed::commit`] advances the named cursors.
    #[must_use]
    pub fn auto_commit(self, auto_commit: bool) -> Self {
        Self { auto_commit, ..self }
    }

    /// Subscribes to a stream, or to a pattern: a prefix followed by `*`. A stream that matches a pattern only later is
    /// read from its first row. So is one that lacks the pattern's named cursor, unless a start is given.
    pub fn subscribe(&mut self, stream: &str, options: &SubscribeOptions) -> SubscriptionId {
        let subscription = SubscriptionId(self.last_id + 1);
        self.add(Member::new(subscription, stream, options.clone(), RetryBackoff::new(self.retry_timeout)));
        subscription
    }

    /// Changes the keys of each stream of a subscription. [`FeedEvent::Changed`] marks the place at which that applies.
    pub fn change(&mut self, subscription: SubscriptionId, change: &KeyChange) {
        for member in self.members.values_mut().filter(|member| member.source.subscription == subscription) {
            member.changes.push_back(change.clone());
        }
        self.request_attention();
    }

    /// Ends a subscription. Its events that have already been received are still returned.
    pub fn unsubscribe(&mut self, subscription: SubscriptionId) {
        let members = self.members.iter().filter(|(_, member)| member.source.subscription == subscription);
        for id in members.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.remove(id);
        }
        self.matched.retain(|(pattern, _)| *pattern != subscription);
        self.request_attention();
    }

    /// Returns the next event; `None` once no subscription is left. Cancel-safe.
    ///
    /// # Errors
    /// [`ClientError`] if the connection is refused or the retry timeout elapses. That ends all subscriptions.
    pub async fn recv(&mut self) -> Result<Option<FeedEvent>, ClientError> {
        poll_fn(|cx| self.poll_recv(cx)).await
    }

    /// Polls for the result of [`Feed::recv`].
    pub fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<FeedEvent>, ClientError>> {
        loop {
            if self.auto_commit {
                self.mark_handled();
            }
            if let Some(Delivery { event, reached }) = self.deliveries.pop_front() {
                if let Some((cursor, position)) = reached {
                    self.unhandled.retain(|(other, _)| !Arc::ptr_eq(other, &cursor));
                    self.unhandled.push((cursor, position));
                }
                match event {
                    Some(event) => return Poll::Ready(Ok(Some(event))),
                    None => continue,
                }
            }
            self.buffered_bytes = 0;
            if self.members.is_empty() {
                let mut save = self.last_save.take().unwrap_or_else(|| self.save_cursors().boxed());
                let saved = save.poll_unpin(cx);
                self.last_save = saved.is_pending().then_some(save);
                return saved.map(|saved| saved.map(|()| None).map_err(ClientError::from));
            }
            ready!(self.poll_step(cx))?;
        }
    }

    /// Waits until the broker has answered the requests of a subscription, and returns each of its streams with the
    /// offset of its last change. Events are buffered meanwhile, and the wait ends early once they take 64 MiB.
    /// Cancel-safe.
    ///
    /// # Errors
    /// As [`Feed::recv`], or the first refusal of the subscription or a change. That is then no event.
    pub async fn settle(&mut self, subscription: SubscriptionId) -> Result<Vec<(String, Option<u64>)>, ClientError> {
        poll_fn(|cx| self.poll_settle(subscription, cx)).await
    }

    /// Polls for the result of [`Feed::settle`].
    pub fn poll_settle(
        &mut self,
        subscription: SubscriptionId,
        cx: &mut Context<'_>,
    ) -> Poll<Result<ChangeOffsets, ClientError>> {
        let is_own = |member: &&Member| member.source.subscription == subscription;
        while self.members.values().filter(is_own).any(Member::is_unsettled) && self.buffered_bytes < MAX_BUFFERED_BYTES
        {
            ready!(self.poll_step(cx))?;
        }
        let is_refusal = |delivery: &Delivery| match &delivery.event {
            Some(FeedEvent::Failed { source, .. } | FeedEvent::ChangeRefused(source, _)) => {
                source.subscription == subscription
            }
            _ => false,
        };
        let refusal = self.deliveries.iter().position(is_refusal).and_then(|at| self.deliveries.remove(at)?.event);
        if let Some(FeedEvent::Failed { error, .. } | FeedEvent::ChangeRefused(_, error)) = refusal {
            return Poll::Ready(Err(error));
        }
        let streams = self.members.values().filter(is_own).filter(|member| !member.is_pattern());
        Poll::Ready(Ok(streams.map(|member| (member.source.stream.clone(), member.changed_at)).collect()))
    }

    /// Marks the events that were returned so far as handled. The future stores the named cursors.
    ///
    /// # Errors
    /// [`ApiError`] if a cursor cannot be stored.
    pub fn commit(&mut self) -> impl Future<Output = Result<(), ApiError>> + use<> {
        self.mark_handled();
        self.save_cursors()
    }

    /// Returns a future that stores the named cursors, at the events that count as handled.
    ///
    /// # Errors
    /// [`ApiError`] if a cursor cannot be stored.
    pub fn save_cursors(&self) -> impl Future<Output = Result<(), ApiError>> + use<> {
        let saves: Vec<_> = self.cursors.iter().cloned().map(|cursor| async move { cursor.save().await }).collect();
        join_all(saves).map(|saved| saved.into_iter().collect())
    }

    /// Ends all subscriptions and discards their events. The future closes the connection. No cursor is stored.
    pub fn close(&mut self) -> impl Future<Output = ()> + use<> {
        (self.members, self.deliveries, self.cursors, self.unhandled, self.last_save) = Default::default();
        self.request_attention();
        let link = std::mem::replace(&mut self.link, Link::Closed);
        async move {
            if let Link::Open(connection, _) = link {
                connection.close().await;
            }
        }
    }

    fn mark_handled(&mut self) {
        self.unhandled.drain(..).for_each(|(cursor, position)| cursor.mark_handled(position));
    }

    fn request_attention(&mut self) {
        self.has_requests = true;
        self.waker.take().into_iter().for_each(Waker::wake);
    }

    fn add(&mut self, mut member: Member) {
        self.last_id += 1;
        self.last_save = None;
        if let Some(name) = member.options.cursor.clone().filter(|_| !member.is_pattern()) {
            member.phase = Phase::Loading;
            let (id, client, stream) = (self.last_id, self.client.clone(), member.source.stream.clone());
            let timeout = if self.has_connected { self.retry_timeout } else { Some(client.connect_retry_timeout) };
            self.cursor_reads.push(Box::pin(async move {
                let cursors = RetryBackoff::new(timeout).retry(|| client.cursors(&stream)).await;
                (id, cursors.map(|cursors| cursors.into_iter().find(|it| it.name == name).map(|it| it.offset)))
            }));
        }
        self.members.insert(self.last_id, member);
        self.request_attention();
    }

    fn remove(&mut self, id: u32) -> Option<Member> {
        let member = self.members.remove(&id)?;
        if let (Link::Open(connection, _), Phase::Requested | Phase::Active) = (&mut self.link, member.phase) {
            connection.queue(MultiplexRequest { id, operation: MultiplexOperation::Unsubscribe }.encode());
        }
        Some(member)
    }

    fn fail(&mut self, id: u32, error: ClientError) {
        if let Some(Member { source, .. }) = self.remove(id) {
            self.deliveries.push_back(FeedEvent::Failed { source, error }.into());
        }
    }

    /// Handles one message or other occurrence.
    fn poll_step(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), ClientError>> {
        if !self.cursor_reads.is_empty()
            && let Poll::Ready(Some((id, position))) = self.cursor_reads.poll_next_unpin(cx)
        {
            match (position, self.members.get_mut(&id)) {
                (Ok(next), Some(member)) => (member.next, member.phase) = (next.or(member.next), Phase::Waiting(None)),
                (Err(error), Some(member)) if member.is_known && error.code() == Some("stream_not_durable") => {
                    (member.next, member.phase) = (None, Phase::Waiting(None));
                }
                (Err(error), _) => self.fail(id, error.into()),
                (_, None) => {}
            }
            self.has_requests = true;
            return Poll::Ready(Ok(()));
        }
        if self.has_requests {
            self.send_requests();
        }
        if self.retry_timer.take_if(|timer| timer.poll_unpin(cx).is_ready()).is_some() {
            self.has_requests = true;
            return Poll::Ready(Ok(()));
        }
        let step = match &mut self.link {
            Link::Connecting(connecting) => {
                connecting.poll_unpin(cx).map_ok(|connection| self.on_connected(connection))
            }
            Link::Open(connection, _) => connection.poll_next(cx).map(|frame| self.on_message(frame?)),
            Link::Closed => {
                self.members.clear();
                return Poll::Ready(Err(ClientError::ConnectionLost("the feed is closed".to_owned())));
            }
        };
        if step.is_pending() {
            self.waker = Some(cx.waker().clone());
        }
        step.map(|step| step.or_else(|error| self.on_disconnected(error)))
    }

    fn send_requests(&mut self) {
        self.has_requests = false;
        let Link::Open(connection, _) = &mut self.link else { return };
        let (now, mut next_retry) = (Instant::now(), None);
        for (&id, member) in &mut self.members {
            let operation = match member.phase {
                Phase::Waiting(Some(at)) if at > now => {
                    next_retry = Some(next_retry.map_or(at, |other| at.min(other)));
                    None
                }
                Phase::Waiting(_) => Some(member.request()),
                _ => member.next_change(),
            };
            operation.into_iter().for_each(|operation| connection.queue(MultiplexRequest { id, operation }.encode()));
        }
        self.retry_timer = next_retry.map(|at| Box::pin(sleep_until(at)));
    }

    fn on_connected(&mut self, connection: BrokerConnection) {
        if !std::mem::replace(&mut self.has_connected, true) {
            self.backoff = RetryBackoff::new(self.retry_timeout);
        }
        (self.link, self.has_requests) = (Link::Open(Box::new(connection), Instant::now()), true);
    }

    fn on_disconnected(&mut self, error: ClientError) -> Result<(), ClientError> {
        if let Link::Open(_, opened) = std::mem::replace(&mut self.link, Link::Closed) {
            self.backoff.record_uptime(opened.elapsed());
        }
        let Some(delay) = self.backoff.next_delay(std::time::Instant::now()).filter(|_| error.is_retryable()) else {
            self.members.clear();
            return Err(error);
        };
        for member in self.members.values_mut().filter(|member| member.phase != Phase::Loading) {
            member.phase = Phase::Waiting(None);
        }
        self.link = connect(self.client.clone(), delay);
        self.deliveries.push_back(FeedEvent::Retrying { source: None, error, delay }.into());
        Ok(())
    }

    fn on_message(&mut self, frame: DataFrame) -> Result<(), ClientError> {
        self.buffered_bytes += match &frame {
            DataFrame::Text(text) => text.len(),
            DataFrame::Binary(bytes) => bytes.len(),
            DataFrame::Overrun(_) => 0,
        };
        if let DataFrame::Text(text) = &frame
            && !text.starts_with(['[', '{'])
        {
            self.selected = text.parse().map_err(|_| FrameDecodeError::new("selector", "not an id".to_owned()))?;
            return Ok(());
        }
        let (id, out) = (self.selected, &mut self.deliveries);
        let Some(member) = self.members.get_mut(&id) else { return Ok(()) };
        let (source, position, was_unsettled) = (Arc::clone(&member.source), member.next, member.is_unsettled());
        let handled = match frame {
            DataFrame::Text(text) if text.starts_with('[') => {
                let row = RowFrame::parse_trusted(text)?;
                let extent = (1, row.offset, row.offset);
                member.on_rows(FeedEvent::Row(source, row), extent, out)
            }
            DataFrame::Overrun(missed) => {
                let error = ClientError::overrun(missed, member.next.is_some());
                member.end_attempt();
                self.retry_or_fail(id, error);
                Ok(())
            }
            DataFrame::Text(text) if text.starts_with(r#"{"streamcast":"#) => {
                member.on_greeting(GreetingFrame::parse(&text)?, out)
            }
            DataFrame::Text(text) => {
                let invalid = |error: serde_json::Error| FrameDecodeError::new("control message", error.to_string());
                match json::deserialize(text.as_str()).map_err(invalid)? {
                    ControlMessage::Closed { code, reason } => {
                        self.on_closed(id, ReceivedCloseFrame::new(code, &reason))
                    }
                    ControlMessage::Streams { names } => self.on_streams(id, names),
                    notice => member.on_notice(notice, out),
                }
                Ok(())
            }
            #[cfg(feature = "arrow")]
            binary => {
                let frame = crate::subscribe::arrow::ArrowFrame::parse(binary)?;
                let extent = (
                    frame.batch.num_rows() as u64,
                    frame.offsets().next().flatten(),
                    frame.offsets().next_back().flatten(),
                );
                member.on_rows(FeedEvent::Batch(source, frame.batch), extent, out)
            }
            #[cfg(not(feature = "arrow"))]
            DataFrame::Binary(_) => Err(ClientError::Protocol("Arrow needs the feature `arrow`".to_owned())),
        };
        match handled {
            Ok(()) if was_unsettled => self.on_answer(id, position),
            Ok(()) => self.on_progress(id, position),
            Err(ClientError::StreamIdMismatch { .. }) if self.rejoin_pattern(id) => {}
            Err(error) => self.fail(id, error),
        }
        Ok(())
    }

    /// Replaces a member whose stream was recreated, if a pattern has matched it. Returns whether that is so.
    fn rejoin_pattern(&mut self, id: u32) -> bool {
        let Some(source) = self.members.get(&id).map(|member| Arc::clone(&member.source)) else { return false };
        let is_matched = source.subscription.0 != id;
        if is_matched {
            self.remove(id);
            self.add_matched(source.subscription, &source.stream, true);
        }
        is_matched
    }

    /// Subscribes to a stream of a pattern. One that `is_new` is read from its first row.
    fn add_matched(&mut self, subscription: SubscriptionId, stream: &str, is_new: bool) {
        let Some(pattern) = self.members.get(&subscription.0) else { return };
        let has = |name: &&str| pattern.options.parameters.contains_key(*name);
        // With a named cursor, the stream may have been created while the consumer was down.
        let is_unread =
            is_new && !has(&"since") || pattern.options.cursor.is_some() && !START_PARAMETERS.iter().any(has);
        let mut member =
            Member::new(subscription, stream, pattern.options.clone(), RetryBackoff::new(self.retry_timeout));
        (member.is_known, member.changes, member.next) = (true, pattern.changes.clone(), is_unread.then_some(0));
        if is_new {
            member.apply_changes_from_start();
        }
        self.add(member);
    }

    /// Resets the backoff if a member has advanced from `position`. A greeting alone shows no progress.
    fn on_progress(&mut self, id: u32, position: Option<u64>) {
        let Some(member) =
            self.members.get_mut(&id).filter(|member| member.backoff.is_failing() || self.backoff.is_failing())
        else {
            return;
        };
        if member.next > position {
            member.backoff.reset();
            self.backoff.reset();
        }
    }

    /// Continues after a message that may have answered a member's request.
    fn on_answer(&mut self, id: u32, position: Option<u64>) {
        if position.is_some() {
            self.on_progress(id, position);
        }
        let Some(member) = self.members.get_mut(&id) else { return };
        self.has_requests |= member.phase == Phase::Active && member.has_unsent_change();
        if let (Some(name), None, Some(start)) = (&member.options.cursor, &member.cursor, member.next)
            && member.phase == Phase::Active
        {
            let cursor = CursorWriter::start(
                self.client.clone(),
                member.source.stream.clone(),
                member.stream_id.clone(),
                name.clone(),
            );
            // A consumer that fails on its first row must not restart at a later "now", nor after its snapshot.
            if !member.options.parameters.contains_key("snapshot") {
                cursor.mark_handled(start);
            }
            self.deliveries.push_back(Delivery { event: None, reached: Some((Arc::clone(&cursor), start)) });
            self.cursors.push(Arc::clone(&cursor));
            member.cursor = Some(cursor);
        }
        // The streams that join a pattern later start with the current keys.
        let (pattern, is_stream) = (member.source.subscription.0, !member.is_pattern());
        if let Some(keys) = member.take_changed_keys().filter(|_| is_stream && pattern != id)
            && let Some(pattern) = self.members.get_mut(&pattern)
        {
            pattern.options.parameters.insert("where".to_owned(), keys.0);
            pattern.changes = keys.1;
        }
    }

    fn on_closed(&mut self, id: u32, close: ReceivedCloseFrame) {
        let Some(member) = self.members.get_mut(&id) else { return };
        let (source, is_matched) = (Arc::clone(&member.source), member.source.subscription.0 != id);
        member.end_attempt();
        self.has_requests = true;
        match &close.kind {
            _ if close.code == NORMAL_CLOSURE => {
                self.members.remove(&id);
                self.deliveries.push_back(FeedEvent::Finished(source.clone()).into());
                return self.finish_pattern_if_done(source.subscription);
            }
            // A live-only stream that has joined a pattern has no first row.
            DecodedCloseReason::NotReplayable(NotReplayableReason::NotDurable)
                if is_matched && member.next == Some(0) =>
            {
                member.next = None;
                return;
            }
            // The stream was missing, and is now shorter than it was.
            DecodedCloseReason::NotReplayable(NotReplayableReason::Ahead { .. }) if is_matched && member.is_missing => {
                self.rejoin_pattern(id);
                return;
            }
            _ => {}
        }
        member.is_missing = matches!(close.kind, DecodedCloseReason::NoSuchStream(_));
        self.retry_or_fail(id, close.into());
    }

    /// Requests a subscription again after the broker has ended it, unless `error` is permanent.
    fn retry_or_fail(&mut self, id: u32, error: ClientError) {
        let Some(member) = self.members.get_mut(&id) else { return };
        let source = Arc::clone(&member.source);
        self.has_requests = true;
        let is_retryable = error.is_retryable() || member.is_known && error.is_retryable_after_connect();
        let Some(delay) = member.backoff.next_delay(std::time::Instant::now()).filter(|_| is_retryable) else {
            self.fail(id, error);
            return self.finish_pattern_if_done(source.subscription);
        };
        member.phase = Phase::Waiting(Some(Instant::now() + delay));
        self.deliveries.push_back(FeedEvent::Retrying { source: Some(source), error, delay }.into());
    }

    /// Ends a pattern with an `until` time once none of its streams is left.
    fn finish_pattern_if_done(&mut self, subscription: SubscriptionId) {
        let mut members = self.members.values().filter(|member| member.source.subscription == subscription);
        if members.all(|member| member.is_pattern() && member.options.parameters.contains_key("until")) {
            self.unsubscribe(subscription);
        }
    }

    fn on_streams(&mut self, id: u32, names: Vec<String>) {
        let Some(pattern) = self.members.get_mut(&id) else { return };
        let is_later = std::mem::replace(&mut pattern.is_known, true);
        pattern.phase = Phase::Active;
        pattern.backoff.reset();
        let (subscription, is_names_only) = (pattern.source.subscription, pattern.options.is_names_only);
        for name in names.iter().filter(|name| !is_names_only && !name.ends_with('*')) {
            if self.matched.insert((subscription, name.clone())) {
                self.add_matched(subscription, name, is_later);
            }
        }
        self.deliveries.push_back(FeedEvent::Streams { subscription, names }.into());
        self.finish_pattern_if_done(subscription);
    }
}

impl fmt::Debug for Feed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Feed").field("client", &self.client).finish_non_exhaustive()
    }
}
