//! A TCP socket adopted from a shard, which first yields the bytes that the shard has already read.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use streamcast_session::TlsRecordTracker;
use streamcast_shards::CountedHttpSocket;
use streamcast_sys::throttle;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Sleep;

use super::activity::ConnectionTimeoutTracker;
use crate::http::settings::HttpLimits;

/// Chunk size and total limit for discarding input during a lingering close. Many clients send their whole body before
/// reading, and a slightly oversized one should still see its 413.
const LINGER_CHUNK_BYTES: usize = 16 << 10;
const MAX_LINGER_BYTES: usize = 32 << 20;

/// `TCP_NOTSENT_LOWAT` of HTTP sockets. Only a completed write resets the idle timeout, and with megabytes buffered a
/// slow reader would cause none for minutes.
const NOTSENT_LOWAT_BYTES: u32 = 128 << 10;

/// Number of TLS records after which a read yields to other tasks. Records without data, such as key updates, never
/// reach the per-request yield.
const RECORDS_BEFORE_YIELD: usize = 32;

/// Sets `TCP_NOTSENT_LOWAT` and `TCP_USER_TIMEOUT`, without which writes to a vanished host keep succeeding for 15
/// minutes. `None` restores the system defaults. Errors are ignored.
fn set_progress_limits(socket: &TcpStream, user_timeout: Option<Duration>) {
    let socket = socket2::SockRef::from(socket);
    let _ = socket.set_tcp_notsent_lowat(user_timeout.map_or(0, |_| NOTSENT_LOWAT_BYTES));
    let _ = socket.set_tcp_user_timeout(user_timeout);
}

/// A TCP socket that replays already-read bytes before reading more, and reports its I/O to the connection's timeouts.
pub(crate) struct SocketWithPrereadBytes {
    socket: TcpStream,
    _counted: CountedHttpSocket,
    already_read: Vec<u8>,
    consumed: usize,
    /// Tracks TLS record boundaries in the bytes read; `None` on plain connections.
    record_boundary: Option<TlsRecordTracker>,
    /// Number of TLS records read since this connection last yielded to other tokio tasks.
    records: usize,
    activity: Arc<ConnectionTimeoutTracker>,
    /// Time for which unread input is discarded after shutdown before the connection is reset.
    linger_timeout: Duration,
    linger: Option<LingeringClose>,
    /// True while `SO_LINGER` is zero, so that closing the socket sends a reset.
    resets_on_close: bool,
    /// True if bytes were received since the last write to the socket, so that their TCP ACK may still be delayed.
    needs_ack: bool,
    /// True if the last write could not proceed.
    is_blocked: bool,
}

/// State of a lingering close, which discards input after shutdown. Closing with unread input sends a reset, and the
/// peer could lose the response.
struct LingeringClose {
    until: Pin<Box<Sleep>>,
    read: usize,
}

impl SocketWithPrereadBytes {
    /// Registers the socket with the current tokio runtime.
    ///
    /// # Errors
    /// Fails if the socket cannot be made non-blocking or registered.
    pub(crate) fn new(
        socket: std::net::TcpStream,
        counted: CountedHttpSocket,
        already_read: Vec<u8>,
        activity: Arc<ConnectionTimeoutTracker>,
        limits: &HttpLimits,
    ) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        let socket = TcpStream::from_std(socket)?;
        set_progress_limits(&socket, Some(limits.idle_timeout));
        Ok(Self {
            socket,
            _counted: counted,
            already_read,
            consumed: 0,
            record_boundary: None,
            records: 0,
            activity,
            linger_timeout: limits.linger,
            linger: None,
            resets_on_close: false,
            needs_ack: false,
            is_blocked: false,
        })
    }

    /// Enables tracking of TLS record boundaries.
    #[must_use]
    pub(crate) fn with_tls_records(mut self) -> Self {
        self.record_boundary = Some(TlsRecordTracker::default());
        self
    }

    /// Returns the non-blocking socket, and any bytes that the shard read from it before the hand-off and that are
    /// still unconsumed.
    ///
    /// # Errors
    /// Fails if the socket cannot be deregistered from the runtime.
    pub(crate) fn into_parts(self) -> io::Result<(std::net::TcpStream, Vec<u8>)> {
        let rest = self.already_read.get(self.consumed..).unwrap_or_default().to_vec();
        set_progress_limits(&self.socket, None);
        Ok((self.socket.into_std()?, rest))
    }

    /// Waits until the socket is writable.
    ///
    /// # Errors
    /// Fails if the runtime is shutting down.
    pub(crate) async fn writable(&self) -> io::Result<()> {
        self.socket.writable().await
    }

    /// Returns whether the peer is known to have closed its side.
    pub(crate) fn is_read_closed(&self) -> bool {
        matches!(self.socket.ready(Interest::READABLE).now_or_never(), Some(Ok(ready)) if ready.is_read_closed())
    }

    /// Sets `SO_LINGER` to zero while a close-delimited response is being sent. A truncated response then ends in a
    /// reset, even if the process dies, instead of looking complete to an HTTP/1.0 client or proxy.
    fn before_write(&mut self) -> io::Result<()> {
        if self.activity.take_close_delimited() {
            socket2::SockRef::from(&self.socket).set_linger(Some(Duration::ZERO))?;
            self.resets_on_close = true;
        }
        Ok(())
    }

    /// Sends the pending ACK immediately. A peer using Nagle's algorithm would otherwise hold back the rest of its
    /// request for the 40 ms ACK delay.
    fn send_quick_ack(&mut self) {
        if std::mem::take(&mut self.needs_ack) {
            // Failing to set `TCP_QUICKACK` only adds latency, so ignore the error.
            let _ = socket2::SockRef::from(&self.socket).set_tcp_quickack(true);
        }
    }

    /// Records the result of a write. While it is pending, the connection can be evicted.
    fn after_write(&mut self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        match (std::mem::replace(&mut self.is_blocked, written.is_pending()), written.is_pending()) {
            (false, true) => self.activity.blocked.set_awaiting_peer(Instant::now()),
            (true, false) => self.activity.blocked.set_busy(),
            _ => {}
        }
        let written = ready!(written)?;
        self.needs_ack = false;
        self.activity.on_bytes_sent(Instant::now());
        // Apply the HTTP thread's CPU throttle after every socket write: one wake-up can send rows to hundreds of
        // readers, and most of that time is spent in these writes.
        throttle();
        Poll::Ready(Ok(written))
    }

    /// Returns the position within the current TLS record after all bytes taken from the socket, including those still
    /// buffered here.
    #[must_use]
    pub(crate) fn record_boundary(&self) -> TlsRecordTracker {
        let mut boundary = self.record_boundary.unwrap_or_default();
        boundary.advance(self.already_read.get(self.consumed..).unwrap_or_default());
        boundary
    }
}

impl AsyncRead for SocketWithPrereadBytes {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.records >= RECORDS_BEFORE_YIELD {
            self.records = 0;
            // Use `yield_now` rather than a self-wake, so that the runtime polls other sockets first.
            ready!(pin!(tokio::task::yield_now()).poll(cx));
        }
        if self.consumed < self.already_read.len() {
            let count = buf.remaining().min(self.already_read.len() - self.consumed);
            let Self { already_read, consumed, record_boundary: boundary, records, .. } = &mut *self;
            let bytes = &already_read[*consumed..*consumed + count];
            buf.put_slice(bytes);
            if let Some(boundary) = boundary {
                *records += boundary.advance(bytes);
            }
            self.consumed += count;
            if self.consumed == self.already_read.len() {
                self.already_read = Vec::new();
                self.consumed = 0;
            }
            return Poll::Ready(Ok(()));
        }
        let before = buf.filled().len();
        if Pin::new(&mut self.socket).poll_read(cx, buf)?.is_pending() {
            self.send_quick_ack();
            return Poll::Pending;
        }
        if buf.filled().len() > before {
            self.needs_ack = true;
            self.activity.on_bytes_received(Instant::now());
            self.activity.idle.count_received(buf.filled().len() - before);
        }
        self.records += self.record_boundary.as_mut().map_or(0, |boundary| boundary.advance(&buf.filled()[before..]));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for SocketWithPrereadBytes {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.before_write()?;
        let written = Pin::new(&mut self.socket).poll_write(cx, buf);
        self.after_write(written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if std::mem::take(&mut this.resets_on_close) {
            socket2::SockRef::from(&this.socket).set_linger(None)?;
        }
        if this.linger.is_none() {
            ready!(Pin::new(&mut this.socket).poll_shutdown(cx))?;
            if !this.activity.has_unread_input() {
                return Poll::Ready(Ok(()));
            }
        }
        let linger_timeout = this.linger_timeout;
        let linger = this
            .linger
            .get_or_insert_with(|| LingeringClose { until: Box::pin(tokio::time::sleep(linger_timeout)), read: 0 });
        let mut chunk = [0; LINGER_CHUNK_BYTES];
        while linger.read < MAX_LINGER_BYTES && linger.until.as_mut().poll(cx).is_pending() {
            let mut chunk = ReadBuf::new(&mut chunk);
            match ready!(Pin::new(&mut this.socket).poll_read(cx, &mut chunk)) {
                Ok(()) if !chunk.filled().is_empty() => linger.read += chunk.filled().len(),
                _ => break,
            }
        }
        Poll::Ready(Ok(()))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.before_write()?;
        let written = Pin::new(&mut self.socket).poll_write_vectored(cx, bufs);
        self.after_write(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }
}
