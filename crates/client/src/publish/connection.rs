//! A single publisher connection, which sends frames and receives their replies in order
//! (docs/reference/protocol.md#publishing).

use streamcast_proto::{GreetingFrame, PublishReply, PublisherResumePosition};

use super::digest::InputDigest;
use crate::address::StreamAddress;
use crate::connection::{BrokerConnection, ConnectionOptions};
use crate::error::ClientError;

/// A WebSocket connection for publishing. It does not reconnect, and the caller limits the number of unacknowledged
/// frames.
pub struct PublisherConnection {
    connection: BrokerConnection,
    greeting: GreetingFrame,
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
        let (mut connection, greeting) = BrokerConnection::open(address, &address.publish_target(id), options).await?;
        connection.use_pipe();
        if id.is_some() && greeting.publisher.is_none() {
            return Err(ClientError::Protocol(
                "the greeting has no mark, so the broker does not support exactly-once".to_owned(),
            ));
        }
        Ok(Self { connection, greeting })
    }

    /// Returns the greeting received on connect.
    #[must_use]
    pub fn greeting(&self) -> &GreetingFrame {
        &self.greeting
    }

    /// Returns the publisher's mark from the greeting; `None` without exactly-once.
    #[must_use]
    pub fn mark(&self) -> Option<&PublisherResumePosition> {
        self.greeting.publisher.as_ref()
    }

    /// Returns the digest stored with the mark; `None` unless the broker keeps digests for this connection.
    pub(super) fn digest(&self) -> Option<InputDigest> {
        InputDigest::parse(self.mark()?.digest.as_deref()?)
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
        Ok(PublishReply::parse(&self.connection.next().await?)?)
    }

    /// Closes the connection with a close handshake. Await all replies first, because unacknowledged frames may be
    /// lost.
    pub async fn close(self) {
        self.connection.close().await;
    }
}
