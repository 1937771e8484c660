//! A single publisher connection, which sends frames and receives their replies in order
//! (docs/reference/protocol.md#publishing).

use serde::Deserialize;

use crate::address::StreamAddress;
use crate::connection::{BrokerConnection, ConnectionOptions};
use crate::error::ClientError;
use crate::greeting::{Greeting, PublisherMark};

/// A WebSocket connection for publishing. It does not reconnect, and the caller limits the number of unacknowledged
/// frames.
pub struct PublisherConnection {
    connection: BrokerConnection,
    greeting: Greeting,
}

/// The broker's reply to one publish frame (docs/reference/protocol.md#replies).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PublishReply {
    /// The rows were stored, or forwarded to subscribers on a live-only stream.
    Ok {
        /// Offset of each row; `None` on a live-only stream, or for a duplicate whose offset the broker no longer
        /// knows.
        offsets: Vec<Option<u64>>,
        /// Number of leading rows that were duplicates.
        dup: u64,
    },
    /// The frame or one of its rows is invalid, and nothing was stored. Holds the broker's explanation.
    Rejected(String),
    /// The commit failed and nothing was stored. A retry may succeed.
    CommitFailed(String),
    /// An exactly-once frame skipped sequence numbers.
    Gap {
        /// Sequence number that the broker expected.
        expected: u64,
        /// Sequence number that the frame started with.
        got: u64,
    },
}

impl PublisherConnection {
    /// Connects as a publisher. With an `id`, publishing is exactly-once and the greeting includes the publisher's
    /// mark.
    ///
    /// # Errors
    /// [`ClientError`] if connecting fails or the broker refuses the request.
    pub async fn open(
        address: &StreamAddress,
        options: &ConnectionOptions,
        id: Option<&str>,
    ) -> Result<Self, ClientError> {
        let (connection, greeting) = BrokerConnection::open(address, &address.publish_target(id), options).await?;
        if id.is_some() && greeting.publisher.is_none() {
            return Err(ClientError::Protocol("the broker knows no numbered rows".to_owned()));
        }
        Ok(Self { connection, greeting })
    }

    /// Returns the greeting received on connect.
    #[must_use]
    pub fn greeting(&self) -> &Greeting {
        &self.greeting
    }

    /// Returns the publisher's mark from the greeting; `None` without exactly-once.
    #[must_use]
    pub fn mark(&self) -> Option<&PublisherMark> {
        self.greeting.publisher.as_ref()
    }

    /// Queues a publish frame. It is written while [`PublisherConnection::reply`] is being polled.
    pub fn send(&mut self, frame: String) {
        self.connection.queue(frame);
    }

    /// Receives the reply to the oldest unacknowledged frame. Cancel-safe.
    ///
    /// Poll this even when no reply is outstanding: it answers pings and detects a closed connection.
    ///
    /// # Errors
    /// [`ClientError`] if the connection ends or a frame is not a valid reply.
    pub async fn reply(&mut self) -> Result<PublishReply, ClientError> {
        PublishReply::parse(&self.connection.next().await?)
    }

    /// Closes the connection with a close handshake. Await all replies first, because unacknowledged frames may be
    /// lost.
    pub async fn close(self) {
        self.connection.close().await;
    }
}

impl PublishReply {
    /// Parses a reply frame.
    ///
    /// # Errors
    /// [`ClientError::Protocol`] if the frame is not a valid reply.
    pub fn parse(frame: &str) -> Result<Self, ClientError> {
        #[derive(Deserialize)]
        struct RawReply {
            ok: Option<Vec<Option<u64>>>,
            #[serde(default)]
            dup: u64,
            error: Option<String>,
            detail: Option<String>,
            expected: Option<u64>,
            /// Echoes the publisher's sequence number, which may exceed 64 bits.
            got: Option<serde_json::Number>,
        }
        let invalid = |reason: String| ClientError::Protocol(format!("no reply to a frame ({reason})"));
        if !frame.starts_with('{') {
            return Err(invalid("no object".to_owned()));
        }
        let fields: RawReply = serde_json::from_str(frame).map_err(|error| invalid(error.to_string()))?;
        let detail = |code: &str| fields.detail.clone().unwrap_or_else(|| code.to_owned());
        match (fields.error.as_deref(), fields.ok) {
            (Some("gap"), _) => match (fields.expected, fields.got.and_then(|got| got.as_u64())) {
                (Some(expected), Some(got)) => Ok(Self::Gap { expected, got }),
                _ => Err(invalid("a gap without its numbers".to_owned())),
            },
            (Some("commit_failed"), _) => Ok(Self::CommitFailed(detail("commit_failed"))),
            (Some(code), _) => Ok(Self::Rejected(detail(code))),
            (None, Some(offsets)) => Ok(Self::Ok { offsets, dup: fields.dup }),
            (None, None) => Err(invalid("neither ok nor error".to_owned())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_every_reply_type() {
        for (frame, reply) in [
            (r#"{"ok":[1,2]}"#, PublishReply::Ok { offsets: vec![Some(1), Some(2)], dup: 0 }),
            (r#"{"ok":[null,5],"dup":1}"#, PublishReply::Ok { offsets: vec![None, Some(5)], dup: 1 }),
            (r#"{"error":"bad_frame","detail":"d"}"#, PublishReply::Rejected("d".into())),
            (r#"{"error":"rejected"}"#, PublishReply::Rejected("rejected".into())),
            (r#"{"error":"news"}"#, PublishReply::Rejected("news".into())),
            (r#"{"error":"commit_failed","detail":"full"}"#, PublishReply::CommitFailed("full".into())),
            (r#"{"error":"gap","expected":5,"got":6}"#, PublishReply::Gap { expected: 5, got: 6 }),
        ] {
            assert_eq!(PublishReply::parse(frame).ok(), Some(reply), "{frame}");
        }
        for bad in ["", "1", "{}", r#"{"ok":1}"#, r#"{"error":"gap"}"#, "[1,2,{}]"] {
            assert!(PublishReply::parse(bad).is_err(), "{bad}");
        }
    }
}
