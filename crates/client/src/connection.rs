//! A WebSocket connection to the broker, with keep-alive pings and the close handshake.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::{Sink, Stream};
use streamcast_proto::{GreetingFrame, PublisherProcessIdentity, RUN_HEADER, ReceivedCloseFrame};
use tokio::time::{Instant, Sleep, sleep, timeout};
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::error::{CapacityError, ProtocolError};
use tokio_tungstenite::tungstenite::http::HeaderValue;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Bytes, Error, Message, Utf8Bytes};
use tokio_tungstenite::{WebSocketStream, client_async_with_config};

use crate::address::{StreamAddress, UrlError};
use crate::error::{ClientError, HttpStatusError};
#[cfg(target_os = "linux")]
use crate::shared_memory::lanes::RingLanes;
use crate::tls::TlsTrustStore;
use crate::transport::{BrokerSocket, TcpSendProgress};

/// Timeouts, size limit and TLS settings of a WebSocket connection to the broker.
#[derive(Debug, Clone)]
pub struct ConnectionOptions {
    /// Timeout for the TCP connect, TLS handshake and WebSocket upgrade together.
    pub connect_timeout: Duration,
    /// Time without incoming data after which the client sends a ping.
    pub ping_interval: Duration,
    /// Time to wait for a pong before the connection counts as lost.
    pub pong_timeout: Duration,
    /// Timeout for the WebSocket close handshake.
    pub close_timeout: Duration,
    /// Maximum size of a received message, in bytes.
    pub max_message_bytes: usize,
    /// Root certificates for `wss://` connections.
    pub trust: TlsTrustStore,
    /// Identifies the publishing process to the broker across reconnects. Sent in the `streamcast-run` header
    /// (docs/reference/protocol.md#runs).
    pub run: Option<PublisherProcessIdentity>,
}

impl Default for ConnectionOptions {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(10),
            ping_interval: Duration::from_secs(20),
            pong_timeout: Duration::from_secs(20),
            close_timeout: Duration::from_secs(10),
            // Accept messages of up to 1 GiB, because the broker re-encodes rows, which can make a row four times as
            // large as the largest configurable publish message.
            max_message_bytes: 1 << 30,
            trust: TlsTrustStore::default(),
            run: None,
        }
    }
}

/// Size of the WebSocket's read buffer, which tungstenite zeroes before every read.
const READ_BUFFER_BYTES: usize = 64 << 10;

/// The payload of a WebSocket data message.
#[cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "only Linux has rings"))]
pub(crate) enum DataFrame {
    Text(Utf8Bytes),
    Binary(Bytes),
    /// The subscription has ended, because it missed this many messages in its ring.
    Overrun(u64),
}

/// An open connection to the broker.
pub(super) struct BrokerConnection {
    link: WebSocketLink,
    /// Whether the greeting names a stream with offsets.
    is_durable: bool,
    /// Set if the subscriptions may get their rows through shared memory.
    #[cfg(target_os = "linux")]
    rings: Option<RingLanes>,
}

/// The WebSocket of a connection.
pub(crate) struct WebSocketLink {
    socket: WebSocketStream<BrokerSocket>,
    /// Whether the last read found no whole frame.
    is_drained: bool,
    /// Frames waiting to be written to the socket. The publish window bounds their number.
    outbox: VecDeque<Message>,
    /// Whether the WebSocket may hold output that it has not written to the socket.
    needs_flush: bool,
    options: ConnectionOptions,
    /// Time at which the last ping was queued.
    last_ping: Option<Instant>,
    /// TCP send progress at the previous keep-alive check.
    send_progress: TcpSendProgress,
    timer: Pin<Box<Sleep>>,
}

impl BrokerConnection {
    /// Connects to the broker and reads its greeting.
    pub(crate) async fn open(
        address: &StreamAddress,
        target: &str,
        options: &ConnectionOptions,
    ) -> Result<(Self, GreetingFrame), ClientError> {
        let upgrade = upgrade(address, target, options);
        let after = options.connect_timeout;
        let socket = timeout(after, upgrade)
            .await
            .map_err(|_| ClientError::TimedOut { operation: "connecting to the broker", after })??;
        let timer = Box::pin(sleep(options.ping_interval));
        let options = options.clone();
        let link = WebSocketLink {
            socket,
            is_drained: false,
            outbox: VecDeque::new(),
            needs_flush: false,
            options,
            last_ping: None,
            send_progress: TcpSendProgress::default(),
            timer,
        };
        let mut connection = Self {
            link,
            is_durable: false,
            #[cfg(target_os = "linux")]
            rings: address.shared_memory.map(RingLanes::new),
        };
        let first = connection.next().await?;
        let greeting = GreetingFrame::parse(&first)?;
        connection.is_durable = greeting.end_offset.is_some();
        Ok((connection, greeting))
    }

    /// Makes a publisher's frames pass through shared memory, if the broker has offered that.
    pub(crate) fn use_pipe(&mut self) {
        #[cfg(target_os = "linux")]
        if let Some(socket) = self.link.socket.get_mut().rings() {
            socket.use_pipe();
            self.rings = None;
        }
    }

    /// Queues a text frame. It is written while [`BrokerConnection::next`] is being polled.
    pub(crate) fn queue(&mut self, text: String) {
        self.link.queue(text);
    }

    /// Receives the next data frame as text. See [`BrokerConnection::next_frame`].
    #[inline]
    pub(crate) async fn next(&mut self) -> Result<Utf8Bytes, ClientError> {
        match self.next_frame().await? {
            DataFrame::Text(text) => Ok(text),
            DataFrame::Binary(bytes) => decode_utf8(bytes),
            DataFrame::Overrun(missed) => Err(ClientError::overrun(missed, self.is_durable)),
        }
    }

    /// Receives the next data frame, meanwhile answering pings and writing queued frames. Cancel-safe.
    pub(crate) async fn next_frame(&mut self) -> Result<DataFrame, ClientError> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    /// Closes the connection with code 1000, and waits up to `close_timeout` for the broker's close frame.
    pub(crate) async fn close(mut self) {
        let reason = CloseFrame { code: CloseCode::Normal, reason: Utf8Bytes::default() };
        self.link.outbox.push_back(Message::Close(Some(reason)));
        let limit = self.link.options.close_timeout;
        // Ignore errors and timeouts of the close handshake, because the connection is dropped either way.
        let _ = timeout(limit, async { while poll_fn(|cx| self.link.poll_next(cx)).await.is_ok() {} }).await;
    }

    #[inline]
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<DataFrame, ClientError>> {
        #[cfg(target_os = "linux")]
        if let Some(rings) = &mut self.rings {
            return rings.poll_next(&mut self.link, cx);
        }
        self.link.poll_next(cx)
    }
}

impl WebSocketLink {
    pub(crate) fn queue(&mut self, text: String) {
        self.outbox.push_back(Message::text(text));
    }

    /// Returns the oldest file that the broker has passed.
    #[cfg(target_os = "linux")]
    pub(crate) fn take_file(&mut self) -> Option<std::os::fd::OwnedFd> {
        self.socket.get_mut().rings()?.files.pop_front()
    }

    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<DataFrame, ClientError>> {
        loop {
            self.write(cx)?;
            // Even a read that has to wait costs a microsecond.
            let is_idle = self.is_drained && !self.socket.get_ref().may_have_input(cx);
            let polled = if is_idle { Poll::Pending } else { Pin::new(&mut self.socket).poll_next(cx) };
            self.is_drained = polled.is_pending();
            match polled {
                Poll::Ready(None) => {
                    return Poll::Ready(Err(ClientError::ConnectionLost("ended without a close frame".to_owned())));
                }
                Poll::Ready(Some(message)) => {
                    match message.map_err(map_websocket_error)? {
                        Message::Text(text) => return Poll::Ready(Ok(DataFrame::Text(text))),
                        Message::Binary(bytes) => return Poll::Ready(Ok(DataFrame::Binary(bytes))),
                        Message::Close(frame) => {
                            // Flush the close reply on a best-effort basis; the broker may already be gone.
                            let _ = Pin::new(&mut self.socket).poll_flush(cx);
                            let (code, reason) = frame.map_or((1005, String::new()), |frame| {
                                (u16::from(frame.code), frame.reason.as_str().to_owned())
                            });
                            return Poll::Ready(Err(ReceivedCloseFrame::new(code, &reason).into()));
                        }
                        Message::Ping(_) => self.needs_flush = true,
                        Message::Pong(_) | Message::Frame(_) => {}
                    }
                }
                Poll::Pending => {
                    if self.timer.as_mut().poll(cx).is_pending() {
                        return Poll::Pending;
                    }
                    self.keep_alive()?;
                }
            }
        }
    }

    /// Writes queued frames until the socket would block.
    fn write(&mut self, cx: &mut Context<'_>) -> Result<(), ClientError> {
        while !self.outbox.is_empty() {
            match Pin::new(&mut self.socket).poll_ready(cx) {
                Poll::Pending => return Ok(()),
                Poll::Ready(ready) => ready.map_err(map_websocket_error)?,
            }
            if let Some(message) = self.outbox.pop_front() {
                Pin::new(&mut self.socket).start_send(message).map_err(map_websocket_error)?;
                self.needs_flush = true;
            }
        }
        if self.needs_flush {
            self.needs_flush = Pin::new(&mut self.socket).poll_flush(cx).map_err(map_websocket_error)?.is_pending();
        }
        Ok(())
    }

    /// Handles the keep-alive timer: sends a ping after silence, and fails if an earlier ping went unanswered.
    fn keep_alive(&mut self) -> Result<(), ClientError> {
        let (now, last_read) = (Instant::now(), self.socket.get_ref().last_read);
        let due = last_read + self.options.ping_interval;
        let before = std::mem::replace(&mut self.send_progress, self.socket.get_ref().send_progress());
        let next = if now < due {
            due
        } else if self.last_ping > Some(last_read) {
            // No pong has arrived. On a slow link the ping may still be queued behind outgoing frames, so treat the
            // connection as lost only if those frames make no progress.
            if !self.send_progress.is_draining(before) {
                return Err(ClientError::ConnectionLost("no response to a ping".to_owned()));
            }
            now + self.options.pong_timeout
        } else {
            self.last_ping = Some(now);
            self.outbox.push_back(Message::Ping(Bytes::new()));
            now + self.options.pong_timeout
        };
        self.timer.as_mut().reset(next);
        Ok(())
    }
}

async fn upgrade(
    address: &StreamAddress,
    target: &str,
    options: &ConnectionOptions,
) -> Result<WebSocketStream<BrokerSocket>, ClientError> {
    let socket = BrokerSocket::open(address, &options.trust).await?;
    let uri = format!("ws://{}{target}", address.host_header());
    let invalid_url = |reason| ClientError::InvalidUrl { uri: address.to_string(), reason };
    // Check the URI's length first to give a useful error; the http crate would only say "uri too long".
    if uri.len() >= usize::from(u16::MAX) {
        return Err(invalid_url(UrlError::TooLong(uri.len())));
    }
    let mut request = uri.into_client_request().map_err(|error| invalid_url(UrlError::Request(error.to_string())))?;
    if let Some(authorization) = address.authorization() {
        let value =
            HeaderValue::try_from(authorization).map_err(|error| invalid_url(UrlError::Request(error.to_string())))?;
        request.headers_mut().insert("Authorization", value);
    }
    if let Some(run) = options.run {
        let value = HeaderValue::try_from(run.to_header_value())
            .map_err(|error| invalid_url(UrlError::Request(error.to_string())))?;
        request.headers_mut().insert(RUN_HEADER, value);
    }
    let limit = Some(options.max_message_bytes);
    let config =
        WebSocketConfig::default().read_buffer_size(READ_BUFFER_BYTES).max_message_size(limit).max_frame_size(limit);
    match client_async_with_config(request, socket, Some(config)).await {
        Ok((socket, _)) => Ok(socket),
        Err(Error::Http(response)) => Err(HttpStatusError::from_status(response.status().as_u16()).into()),
        Err(error) => Err(map_websocket_error(error)),
    }
}

/// Decodes the payload of a binary frame, which carries the same UTF-8 JSON as a text frame.
#[inline]
pub(crate) fn decode_utf8(bytes: Bytes) -> Result<Utf8Bytes, ClientError> {
    if bytes.is_ascii() {
        // SAFETY: ASCII is UTF-8.
        return Ok(unsafe { Utf8Bytes::from_bytes_unchecked(bytes) });
    }
    Utf8Bytes::try_from(bytes).map_err(|_| ClientError::Protocol("a binary frame is not UTF-8".to_owned()))
}

fn map_websocket_error(error: Error) -> ClientError {
    match error {
        Error::ConnectionClosed | Error::AlreadyClosed => ClientError::ConnectionLost("already closed".to_owned()),
        Error::Io(error) => ClientError::ConnectionLost(error.to_string()),
        Error::Protocol(ProtocolError::ResetWithoutClosingHandshake) => {
            ClientError::ConnectionLost("reset without a close frame".to_owned())
        }
        Error::Protocol(ProtocolError::HandshakeIncomplete) => ClientError::NoResponse,
        Error::Protocol(ProtocolError::HttparseError(_)) => ClientError::NotHttp,
        Error::Capacity(CapacityError::MessageTooLong { size, max_size }) => {
            ClientError::Protocol(format!("frame of {size} bytes exceeds the limit of {max_size}"))
        }
        other => ClientError::Protocol(other.to_string()),
    }
}

#[cfg(test)]
mod tests;
