//! Reads and writes the messages of one client.

use std::io;
use std::time::Duration;

use bytes::BytesMut;
use pgwire::messages::{DecodeContext, PgWireBackendMessage, PgWireFrontendMessage, ProtocolVersion};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::error::{LIMIT_EXCEEDED, PgError, Result};

/// The largest message that a client may send.
const MAX_MESSAGE_BYTES: usize = 256 << 10;

/// The time for which a client may leave its output unread.
const WRITE_TIMEOUT: Duration = Duration::from_secs(300);

/// Output is sent once it reaches this size, even if the client has not asked for it.
const FLUSH_BYTES: usize = 256 << 10;

pub(crate) trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Socket for T {}

pub(crate) struct Connection {
    socket: Box<dyn Socket>,
    input: BytesMut,
    pub(crate) output: Vec<u8>,
    pub(crate) context: DecodeContext,
}

impl Connection {
    /// Wraps a socket on which the next message is a startup message or a cancel request.
    pub(crate) fn new(socket: Box<dyn Socket>, already_read: &[u8]) -> Self {
        let mut context = DecodeContext::default();
        context.protocol_version = ProtocolVersion::PROTOCOL3_0;
        context.awaiting_frontend_ssl = false;
        Self { socket, input: already_read.into(), output: Vec::new(), context }
    }

    /// Returns the next message. Cancelling the future loses nothing.
    pub(crate) async fn receive(&mut self) -> Result<PgWireFrontendMessage> {
        loop {
            if let Some(message) = PgWireFrontendMessage::decode(&mut self.input, &self.context)? {
                return Ok(message);
            }
            if self.input.len() > MAX_MESSAGE_BYTES {
                return Err(PgError::fatal(
                    LIMIT_EXCEEDED,
                    format!("a message has more than {MAX_MESSAGE_BYTES} bytes"),
                ));
            }
            self.read().await?;
        }
    }

    async fn read(&mut self) -> io::Result<()> {
        self.input.reserve(8 << 10);
        match self.socket.read_buf(&mut self.input).await? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }

    /// Resolves if the client disconnects. It keeps the messages that arrive meanwhile.
    pub(crate) async fn closed(&mut self) -> PgError {
        while self.input.len() < MAX_MESSAGE_BYTES {
            if let Err(error) = self.read().await {
                return error.into();
            }
        }
        std::future::pending().await
    }

    pub(crate) fn send(&mut self, message: &PgWireBackendMessage) -> Result<()> {
        let mut encoded = BytesMut::new();
        message.encode(&mut encoded)?;
        self.output.extend_from_slice(&encoded);
        Ok(())
    }

    pub(crate) async fn flush_if_full(&mut self) -> Result<()> {
        if self.output.len() >= FLUSH_BYTES { self.flush().await } else { Ok(()) }
    }

    pub(crate) async fn flush(&mut self) -> Result<()> {
        // After a partial write, nothing more may be sent.
        let mut output = std::mem::take(&mut self.output);
        let mut socket = std::mem::replace(&mut self.socket, Box::new(tokio::io::empty()));
        let write = async {
            socket.write_all(&output).await?;
            socket.flush().await
        };
        timeout(WRITE_TIMEOUT, write).await.map_err(io::Error::from)??;
        self.socket = socket;
        if output.len() >= FLUSH_BYTES {
            output.clear();
            self.output = output;
        }
        Ok(())
    }
}
