//! A socket that somebody else began to read: it yields those bytes first.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use streamcast_session::tls::RecordEdge;
use streamcast_sys::manner::give_way;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Sleep;

use super::activity::Activity;
use super::settings::HttpLimits;

/// Bytes taken at a time from a peer whose request is not read, and in all: many clients send their whole body before they
/// look for an answer, and one that is a little too large is to learn that it is.
const LINGER_PIECE_BYTES: usize = 16 << 10;
const MAX_LINGER_BYTES: usize = 32 << 20;

/// Bytes that a socket takes beyond those on their way. Only a write shows that a peer reads, and with megabytes in the socket there
/// would be none for minutes where it reads slowly.
const UNSENT_BYTES: u32 = 128 << 10;

/// Records of TLS after which others have their turn: those that say nothing, such as new keys, never get as far as a request.
const RECORDS_IN_A_ROW: usize = 32;

/// Bounds what a socket has not sent, and how long its peer's host may take nothing: writes to one that has vanished succeed for a
/// quarter of an hour. Without a `silence` it is as the system has it. A socket that refuses works as before.
fn watch_progress(socket: &TcpStream, silence: Option<Duration>) {
    let socket = socket2::SockRef::from(socket);
    let _ = socket.set_tcp_notsent_lowat(silence.map_or(0, |_| UNSENT_BYTES));
    let _ = socket.set_tcp_user_timeout(silence);
}

/// A handed-over socket with the bytes read from it before.
pub struct HandedSocket {
    socket: TcpStream,
    already_read: Vec<u8>,
    taken: usize,
    /// Where records of TLS end in what was read, if there are any.
    edge: Option<RecordEdge>,
    /// Records since others last had their turn.
    records: usize,
    activity: Arc<Activity>,
    /// How long a peer whose request is not read may go on sending before its connection is reset.
    patience: Duration,
    linger: Option<Linger>,
    /// Whether closing the socket resets its connection.
    resets: bool,
    /// Whether bytes have come since the last write, which would have acknowledged them.
    needs_ack: bool,
}

/// A socket that is shut for writing and still read, for closing it with bytes unread would take the answer from the
/// peer that is sending them.
struct Linger {
    until: Pin<Box<Sleep>>,
    read: usize,
}

impl HandedSocket {
    /// Takes the socket over; the calling task must run on a tokio runtime.
    ///
    /// # Errors
    /// If the runtime cannot watch the socket.
    pub fn new(
        socket: std::net::TcpStream,
        already_read: Vec<u8>,
        activity: Arc<Activity>,
        limits: &HttpLimits,
    ) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        let socket = TcpStream::from_std(socket)?;
        watch_progress(&socket, Some(limits.idle_timeout));
        Ok(Self {
            socket,
            already_read,
            taken: 0,
            edge: None,
            records: 0,
            activity,
            patience: limits.linger,
            linger: None,
            resets: false,
            needs_ack: false,
        })
    }

    /// The same, with records of TLS in it.
    #[must_use]
    pub fn with_records(mut self) -> Self {
        self.edge = Some(RecordEdge::default());
        self
    }

    /// The bare socket, non-blocking, and what was not yet taken of the bytes before.
    ///
    /// # Errors
    /// If the runtime cannot let go of the socket.
    pub fn into_parts(self) -> io::Result<(std::net::TcpStream, Vec<u8>)> {
        let rest = self.already_read.get(self.taken..).unwrap_or_default().to_vec();
        watch_progress(&self.socket, None);
        Ok((self.socket.into_std()?, rest))
    }

    /// Waits until the runtime knows that the socket takes bytes.
    ///
    /// # Errors
    /// If the runtime is ending.
    pub async fn writable(&self) -> io::Result<()> {
        self.socket.writable().await
    }

    /// An answer that ends with its connection would look whole wherever it breaks off, also behind a proxy that asks with
    /// HTTP/1.0. So from its first byte to its last, closing the socket resets the connection, and so does the death of the process.
    fn before_write(&mut self) -> io::Result<()> {
        if self.activity.take_end_by_close() {
            socket2::SockRef::from(&self.socket).set_linger(Some(Duration::ZERO))?;
            self.resets = true;
        }
        Ok(())
    }

    /// Has the kernel acknowledge now what has come. It would wait 40 ms for an answer to carry that, while a peer without
    /// TCP_NODELAY keeps the rest of its request back until then.
    fn ask_for_rest(&mut self) {
        if std::mem::take(&mut self.needs_ack) {
            // A socket that refuses is only slower.
            let _ = socket2::SockRef::from(&self.socket).set_tcp_quickack(true);
        }
    }

    fn sent(&mut self) {
        self.needs_ack = false;
        self.activity.sent(Instant::now());
        // Hundreds of readers are served in one go, and a send takes longer than all else that is done for one of them.
        give_way();
    }

    /// How far its records have come, the bytes before included.
    #[must_use]
    pub fn edge(&self) -> RecordEdge {
        let mut edge = self.edge.unwrap_or_default();
        edge.pass(self.already_read.get(self.taken..).unwrap_or_default());
        edge
    }
}

impl AsyncRead for HandedSocket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.records >= RECORDS_IN_A_ROW {
            self.records = 0;
            // Not merely woken: sockets are looked at before a task that yields has its next turn.
            ready!(pin!(tokio::task::yield_now()).poll(cx));
        }
        if self.taken < self.already_read.len() {
            let count = buf.remaining().min(self.already_read.len() - self.taken);
            let Self { already_read, taken, edge, records, .. } = &mut *self;
            let bytes = &already_read[*taken..*taken + count];
            buf.put_slice(bytes);
            if let Some(edge) = edge {
                *records += edge.pass(bytes);
            }
            self.taken += count;
            if self.taken == self.already_read.len() {
                self.already_read = Vec::new();
                self.taken = 0;
            }
            return Poll::Ready(Ok(()));
        }
        let before = buf.filled().len();
        if Pin::new(&mut self.socket).poll_read(cx, buf)?.is_pending() {
            self.ask_for_rest();
            return Poll::Pending;
        }
        if buf.filled().len() > before {
            self.needs_ack = true;
            self.activity.received(Instant::now());
        }
        self.records += self.edge.as_mut().map_or(0, |edge| edge.pass(&buf.filled()[before..]));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for HandedSocket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.before_write()?;
        let written = ready!(Pin::new(&mut self.socket).poll_write(cx, buf))?;
        self.sent();
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if std::mem::take(&mut this.resets) {
            socket2::SockRef::from(&this.socket).set_linger(None)?;
        }
        if this.linger.is_none() {
            ready!(Pin::new(&mut this.socket).poll_shutdown(cx))?;
            if !this.activity.is_left_unread() {
                return Poll::Ready(Ok(()));
            }
        }
        let patience = this.patience;
        let linger =
            this.linger.get_or_insert_with(|| Linger { until: Box::pin(tokio::time::sleep(patience)), read: 0 });
        let mut piece = [0; LINGER_PIECE_BYTES];
        while linger.read < MAX_LINGER_BYTES && linger.until.as_mut().poll(cx).is_pending() {
            let mut piece = ReadBuf::new(&mut piece);
            match ready!(Pin::new(&mut this.socket).poll_read(cx, &mut piece)) {
                Ok(()) if !piece.filled().is_empty() => linger.read += piece.filled().len(),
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
        let written = ready!(Pin::new(&mut self.socket).poll_write_vectored(cx, bufs))?;
        self.sent();
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }
}
