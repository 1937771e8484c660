//! A single subscriber connection.

use streamcast_proto::{DecodedRow, GreetingFrame, StreamProgress};
use tokio_tungstenite::tungstenite::Utf8Bytes;

use crate::address::StreamAddress;
use crate::connection::{BrokerConnection, ConnectionOptions};
use crate::error::ClientError;

/// A row frame received from the broker.
pub type RowFrame = DecodedRow<Utf8Bytes>;

/// A message to a subscriber whose URL has the `progress` parameter (docs/reference/protocol.md#progress).
#[derive(Debug)]
pub enum SubscriberMessage {
    /// A row.
    Row(RowFrame),
    /// The state of the stream.
    Progress(StreamProgress),
}

/// A WebSocket connection that receives a stream's rows in offset order. It does not reconnect.
pub struct SubscriberConnection {
    connection: BrokerConnection,
    greeting: GreetingFrame,
    last_offset: Option<u64>,
}

impl SubscriberConnection {
    /// Subscribes to a stream. `offset` is the first offset to receive: 0 for the earliest row, or `None` for new rows
    /// only. `filter` is a `where=` filter as JSON text (docs/reference/protocol.md#filters).
    ///
    /// # Errors
    /// [`ClientError`] if connecting fails or the broker refuses the request.
    pub async fn open(
        address: &StreamAddress,
        options: &ConnectionOptions,
        offset: Option<u64>,
        filter: Option<&str>,
    ) -> Result<Self, ClientError> {
        let target = address.subscribe_target(offset, filter);
        let (connection, greeting) = BrokerConnection::open(address, &target, options).await?;
        if offset.is_some() && greeting.replay.is_none() {
            return Err(ClientError::Protocol("the greeting has no replay range for the requested offset".to_owned()));
        }
        Ok(Self { connection, greeting, last_offset: None })
    }

    /// Returns the greeting received on connect.
    #[must_use]
    pub fn greeting(&self) -> &GreetingFrame {
        &self.greeting
    }

    /// Receives the next row. Cancel-safe.
    ///
    /// # Errors
    /// [`ClientError`] if the connection ends, a frame is malformed or offsets do not increase.
    pub async fn next(&mut self) -> Result<RowFrame, ClientError> {
        let row = RowFrame::parse_trusted(self.connection.next().await?)?;
        self.check_order(row.offset)?;
        Ok(row)
    }

    /// Receives the next row or progress message. Cancel-safe.
    ///
    /// # Errors
    /// As for [`Self::next`].
    pub async fn next_message(&mut self) -> Result<SubscriberMessage, ClientError> {
        let text = self.connection.next().await?;
        if text.starts_with('{') {
            return Ok(SubscriberMessage::Progress(StreamProgress::parse(&text)?));
        }
        let row = RowFrame::parse(text)?;
        self.check_order(row.offset)?;
        Ok(SubscriberMessage::Row(row))
    }

    /// Receives the next batch of a subscription with `format=arrow`. Cancel-safe.
    #[cfg(feature = "arrow")]
    pub(super) async fn next_batch(&mut self) -> Result<super::arrow::ArrowFrame, ClientError> {
        let frame = match self.connection.next_frame().await? {
            crate::connection::DataFrame::Overrun(missed) => {
                return Err(ClientError::overrun(missed, self.greeting.end_offset.is_some()));
            }
            frame => super::arrow::ArrowFrame::parse(frame)?,
        };
        frame.offsets().try_for_each(|offset| self.check_order(offset))?;
        Ok(frame)
    }

    #[inline]
    fn check_order(&mut self, offset: Option<u64>) -> Result<(), ClientError> {
        if let (Some(last), Some(offset)) = (self.last_offset, offset)
            && offset <= last
        {
            return Err(ClientError::Protocol(format!("offset {offset} follows {last}")));
        }
        self.last_offset = offset.or(self.last_offset);
        Ok(())
    }

    /// Closes the connection with a close handshake.
    pub async fn close(self) {
        self.connection.close().await;
    }
}
