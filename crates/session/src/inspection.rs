//! Answers operators' queries about a shard's connections, and logs dropped subscribers. Everything is computed on
//! request, so the fan-out path keeps no state for it.

use std::cmp::Reverse;
use std::net::SocketAddr;
use std::sync::mpsc;
use std::time::Instant;

use streamcast_proto::WebSocketCloseReason;
use streamcast_shards::ConnId;
use streamcast_sys::LogRateLimiter;

use crate::app::{ConnectionSession, PubSubSessionHandler, PubSubShardEngine};
use crate::message::GlobalConnectionId;
use crate::output::first_offset;

/// Maximum number of dropped subscribers that a shard logs per minute.
const MAX_DROP_LINES_PER_MINUTE: u32 = 20;

/// A request about a shard's connections. The shard sends at most one reply, and then drops the sender.
#[derive(Debug)]
pub enum ConnectionQuery {
    /// Lists the open connections.
    List {
        /// Name of the only stream to list; `None` lists all streams.
        stream: Option<String>,
        /// Maximum number of connections to describe. Those with the largest lag are chosen.
        limit: usize,
        /// Receives the descriptions, and the number of connections before the limit was applied.
        reply: mpsc::Sender<(Vec<ConnectionSummary>, usize)>,
    },
    /// Closes one connection. A publisher first gets the replies to its accepted frames.
    Close {
        /// The connection to close.
        conn: ConnId,
        /// Receives the connection's description, if it was open.
        reply: mpsc::Sender<ConnectionSummary>,
    },
    /// Measures how close a stream's subscribers are to its backlog limit.
    Backlog {
        /// Index of the stream in the broker's list of served streams.
        stream: u32,
        /// Receives the number of frames queued for the slowest subscriber.
        reply: mpsc::Sender<usize>,
    },
}

/// The role of a connection on its stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionRole {
    /// Receives rows over a WebSocket.
    Subscriber,
    /// Sends rows over a WebSocket.
    Publisher,
    /// Receives rows as server-sent events.
    Follower,
    /// Is a named cursor, whose consumer may not be connected.
    Cursor,
}

impl ConnectionRole {
    /// Returns the role's name in the admin API and the log.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Subscriber => "subscriber",
            Self::Publisher => "publisher",
            Self::Follower => "follower",
            Self::Cursor => "cursor",
        }
    }
}

/// Description of one open connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectionSummary {
    /// Identifies the connection within this process.
    pub id: String,
    /// Address of the peer; `None` if the connection was reset.
    pub address: Option<SocketAddr>,
    /// Name of the authenticated principal; `None` without a policy.
    pub principal: Option<String>,
    /// Whether the connection publishes or receives rows.
    pub role: ConnectionRole,
    /// Name of the stream.
    pub stream: String,
    /// The `where` filter as JSON text, shortened by [`ConnectionSummary::shorten_filter`].
    pub filter: Option<String>,
    /// Offset from which rows remain to be sent; `None` for a publisher or a live-only stream.
    pub offset: Option<i64>,
    /// Frames queued for a live subscriber, or stored rows that a replay has yet to read, and an estimate of those in the
    /// socket; `None` for a publisher.
    pub lag: Option<u64>,
}

impl ConnectionSummary {
    /// Returns at most the first 1,024 characters of a filter, with an ellipsis if there are more.
    #[must_use]
    pub fn shorten_filter(text: &str) -> String {
        text.char_indices().nth(1_024).map_or_else(|| text.to_owned(), |(end, _)| format!("{}…", &text[..end]))
    }
}

/// Rate limiter for the log lines that name dropped subscribers. An outage can drop thousands at once.
#[derive(Default)]
pub(super) struct DropLogLimiter {
    minute: LogRateLimiter,
    lines_left: u32,
    omitted: u64,
}

impl DropLogLimiter {
    /// If a line may be logged at `now`, returns the number of lines omitted since the previous one.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        if self.minute.is_due(now) {
            self.lines_left = MAX_DROP_LINES_PER_MINUTE;
        }
        if self.lines_left == 0 {
            self.omitted += 1;
            return None;
        }
        self.lines_left -= 1;
        Some(std::mem::take(&mut self.omitted))
    }
}

impl PubSubSessionHandler {
    /// Answers `query`. Send errors are ignored, because the requester may have timed out.
    pub(super) fn answer(&mut self, engine: &mut PubSubShardEngine, query: ConnectionQuery) {
        match query {
            ConnectionQuery::List { stream, limit, reply } => {
                _ = reply.send(self.list(engine, stream.as_deref(), limit))
            }
            ConnectionQuery::Close { conn, reply } => {
                let Some(summary) = self.describe(engine, conn).filter(|_| !engine.is_closing(conn)) else { return };
                match summary.role {
                    ConnectionRole::Publisher => {
                        self.end_publisher(engine, conn, WebSocketCloseReason::ClosedByOperator)
                    }
                    _ => self.close(engine, conn, &WebSocketCloseReason::ClosedByOperator),
                }
                engine.retire_stale_rings();
                _ = reply.send(summary);
            }
            ConnectionQuery::Backlog { stream, reply } => {
                let feeds = self.hubs.get(stream as usize).into_iter().flat_map(|hub| hub.feeds());
                _ = reply.send(feeds.map(|feed| engine.lag_frames(feed)).max().unwrap_or(0));
            }
        }
    }

    /// Logs that a subscriber is about to be dropped as too slow.
    pub(super) fn log_slow_subscriber(&mut self, engine: &mut PubSubShardEngine, id: ConnId) {
        if let Some(omitted) = self.drop_log.admit(Instant::now())
            && let Some(it) = self.describe(engine, id)
        {
            tracing::warn!(
                stream = it.stream,
                address = it.address.map(tracing::field::display),
                principal = it.principal,
                offset = it.offset,
                lag = it.lag,
                omitted_lines = (omitted > 0).then_some(omitted),
                "dropping a subscriber that is too slow"
            );
        }
    }

    fn list(
        &self,
        engine: &mut PubSubShardEngine,
        only: Option<&str>,
        limit: usize,
    ) -> (Vec<ConnectionSummary>, usize) {
        let mut found = Vec::new();
        for id in engine.open_connections() {
            let name = match engine.session(id) {
                Some(ConnectionSession::Subscriber(subscriber)) => &subscriber.stream().name,
                Some(ConnectionSession::Publisher(publisher)) => &publisher.stream.name,
                _ => continue,
            };
            if only.is_none_or(|only| only == name) && !(self.streams.limits.hidden)(name) {
                found.push((self.position(engine, id).1, id));
            }
        }
        let total = found.len();
        if total > limit {
            found.select_nth_unstable_by_key(limit, |(lag, _)| Reverse(*lag));
        }
        (found.into_iter().take(limit).filter_map(|(_, id)| self.describe(engine, id)).collect(), total)
    }

    fn describe(&self, engine: &mut PubSubShardEngine, id: ConnId) -> Option<ConnectionSummary> {
        let (role, stream, filter) = match engine.session(id)? {
            ConnectionSession::Subscriber(subscriber) => {
                let filter = subscriber.filter_text().map(ConnectionSummary::shorten_filter);
                (ConnectionRole::Subscriber, subscriber.stream().name.clone(), filter)
            }
            ConnectionSession::Publisher(publisher) => (ConnectionRole::Publisher, publisher.stream.name.clone(), None),
            _ => return None,
        };
        let (offset, lag) = self.position(engine, id);
        Some(ConnectionSummary {
            id: GlobalConnectionId { shard: self.context.shard, conn: id }.to_string(),
            address: engine.peer_address(id),
            principal: self.grants.principal(id).map(str::to_owned),
            role,
            stream,
            filter,
            offset,
            lag,
        })
    }

    /// Returns a subscriber's next offset and its lag. Both are `None` until it has been greeted.
    fn position(&self, engine: &mut PubSubShardEngine, id: ConnId) -> (Option<i64>, Option<u64>) {
        let Some(ConnectionSession::Subscriber(subscriber)) = engine.session(id) else { return (None, None) };
        let hub = &self.hubs[subscriber.stream().index as usize];
        let (replay_next, replayed_row_bytes) = (subscriber.replay_offset(), subscriber.replayed_row_bytes);
        // A socket counts bytes, so the number of its rows is an estimate.
        let row_bytes = engine.mean_frame_bytes(id).or(replayed_row_bytes);
        let undelivered = row_bytes.map_or(0, |bytes| (engine.undelivered_share(id) as f64 / bytes) as u64);
        if let Some((next, frontier)) = replay_next.zip(hub.frontier) {
            return (Some(next), Some(hub.stream.shared.rows_between(next, frontier) as u64 + undelivered));
        }
        let Some(frames) = engine.unsent_frames(id) else { return (None, None) };
        (engine.with_unsent_frame(id, first_offset).flatten().or(hub.frontier), Some(frames as u64 + undelivered))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn omitted_lines_are_counted_in_the_next_line() {
        let (mut limiter, now) = (DropLogLimiter::default(), Instant::now());
        assert_eq!((0..23).filter_map(|_| limiter.admit(now)).collect::<Vec<_>>(), [0; 20]);
        assert_eq!([(); 2].map(|()| limiter.admit(now + Duration::from_secs(60))), [Some(3), Some(0)]);
    }
}
