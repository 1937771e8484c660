//! Lists, measures and closes WebSocket connections, by a message to the shards that own them.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use streamcast_session::{ConnectionQuery, ConnectionSummary, GlobalConnectionId, ServedStream, SessionInboxMessage};
use streamcast_shards::ShardCommand;

use super::stream_manager::StreamManager;
use crate::error::ServiceError;

/// Maximum wait for the shards' replies. A query waits behind the rows in a shard's inbox.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

impl StreamManager {
    /// Returns the number of frames queued for the stream's slowest subscriber, including all rows acknowledged before
    /// the call. Returns `u64::MAX` if a shard is too far behind to answer.
    pub(crate) fn subscriber_backlog(&self, stream: &ServedStream) -> u64 {
        let replies = self.query_shards(|_, reply| Some(ConnectionQuery::Backlog { stream: stream.index, reply }));
        replies.map_or(u64::MAX, |frames| frames.into_iter().max().unwrap_or(0) as u64)
    }

    /// Returns the WebSocket connections of one or all streams, and their number. Each shard describes at most `limit`.
    pub(crate) fn websocket_connections(
        &self,
        stream: Option<&str>,
        limit: usize,
    ) -> Result<(Vec<ConnectionSummary>, usize), ServiceError> {
        let stream = || stream.map(str::to_owned);
        let replies = self.query_shards(|_, reply| Some(ConnectionQuery::List { stream: stream(), limit, reply }))?;
        let total = replies.iter().map(|(_, total)| total).sum();
        Ok((replies.into_iter().flat_map(|(connections, _)| connections).collect(), total))
    }

    /// Closes a WebSocket connection and returns its description, or `None` if it is not open.
    pub(crate) fn close_websocket(&self, id: GlobalConnectionId) -> Result<Option<ConnectionSummary>, ServiceError> {
        let close = |shard, reply| (shard == id.shard).then_some(ConnectionQuery::Close { conn: id.conn, reply });
        Ok(self.query_shards(close)?.pop())
    }

    /// Sends each shard the query that `query` builds for its index, if any, and collects the replies.
    fn query_shards<T>(
        &self,
        query: impl Fn(usize, mpsc::Sender<T>) -> Option<ConnectionQuery>,
    ) -> Result<Vec<T>, ServiceError> {
        let (sender, receiver) = mpsc::channel();
        for (shard, inbox) in self.inboxes().iter().enumerate() {
            if let Some(query) = query(shard, sender.clone()) {
                inbox.send(ShardCommand::App(SessionInboxMessage::Query(query)), 0);
            }
        }
        drop(sender);
        let (deadline, mut replies) = (Instant::now() + REPLY_TIMEOUT, Vec::new());
        loop {
            match receiver.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(reply) => replies.push(reply),
                Err(mpsc::RecvTimeoutError::Disconnected) => return Ok(replies),
                Err(mpsc::RecvTimeoutError::Timeout) => return Err(ServiceError::ShardUnresponsive(REPLY_TIMEOUT)),
            }
        }
    }
}
