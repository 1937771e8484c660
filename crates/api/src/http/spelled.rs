//! A connection whose first request may spell its target as the shards take it: with quotes and letters beyond ASCII in
//! its query as they are. They are escaped before hyper, which refuses them, sees them; what they mean stays the same.
//!
//! It also sees that the reader of an endless answer has left, which hyper does not look for while it answers.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::activity::Activity;

/// The longest request line that is looked at, in bytes. A longer one is passed on as it is, to be refused.
const MAX_LINE_BYTES: usize = 64 << 10;

/// Bytes read at a time before the end of the first line.
const PIECE_BYTES: usize = 4 << 10;

/// A connection in front of its HTTP server.
pub struct Spelled<S> {
    inner: S,
    /// What came of the first line so far; afterwards what is still to be passed on, from `taken` on.
    held: Vec<u8>,
    taken: usize,
    passed: bool,
    activity: Arc<Activity>,
}

impl<S> Spelled<S> {
    /// Nothing of `inner` has been read as a request yet.
    pub fn new(inner: S, activity: Arc<Activity>) -> Self {
        Self { inner, held: Vec::new(), taken: 0, passed: false, activity }
    }

    /// The connection, and what was read of it and not passed on.
    pub fn into_parts(self) -> (S, Vec<u8>) {
        let rest = self.held.get(self.taken..).unwrap_or_default().to_vec();
        (self.inner, rest)
    }
}

impl<S: AsyncRead + Unpin> Spelled<S> {
    /// Reads ahead, a little, until there is nothing more for now.
    ///
    /// # Errors
    /// When the peer has shut its side.
    fn look_for_end(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        while self.held.len() < PIECE_BYTES {
            let mut piece = [0; PIECE_BYTES];
            let mut piece = ReadBuf::new(&mut piece);
            match Pin::new(&mut self.inner).poll_read(cx, &mut piece)? {
                Poll::Ready(()) if piece.filled().is_empty() => return Err(io::ErrorKind::NotConnected.into()),
                Poll::Ready(()) => self.held.extend_from_slice(piece.filled()),
                Poll::Pending => break,
            }
        }
        Ok(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Spelled<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        while !this.passed {
            let mut piece = [0; PIECE_BYTES];
            let mut piece = ReadBuf::new(&mut piece);
            ready!(Pin::new(&mut this.inner).poll_read(cx, &mut piece))?;
            this.held.extend_from_slice(piece.filled());
            if let Some(end) = memchr::memchr(b'\n', &this.held) {
                let line = respelled(&this.held[..end]);
                this.held.splice(..end, line);
                this.passed = true;
            } else if piece.filled().is_empty() || this.held.len() > MAX_LINE_BYTES {
                this.passed = true;
            }
        }
        if this.taken == this.held.len() {
            return Pin::new(&mut this.inner).poll_read(cx, buf);
        }
        let count = buf.remaining().min(this.held.len() - this.taken);
        buf.put_slice(&this.held[this.taken..this.taken + count]);
        this.taken += count;
        if this.taken == this.held.len() {
            (this.held, this.taken) = (Vec::new(), 0);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Spelled<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }

    /// Is called whenever there is something to do for the connection, and when something has come from the peer.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.activity.is_endless() {
            self.look_for_end(cx)?;
        }
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

/// A request line with its target escaped; one that is none stays as it is.
fn respelled(line: &[u8]) -> Vec<u8> {
    let mut words = line.split(|byte| *byte == b' ');
    let (Some(method), Some(target), Some(version), None) = (words.next(), words.next(), words.next(), words.next())
    else {
        return line.to_vec();
    };
    let mut out = Vec::with_capacity(line.len());
    out.extend_from_slice(method);
    out.push(b' ');
    let query = target.iter().position(|byte| *byte == b'?').unwrap_or(target.len());
    for (at, byte) in target.iter().enumerate() {
        match byte {
            b'"' | b'<' | b'>' | b'`' | 0x80.. if at > query => {
                let digit = |half: u8| b"0123456789ABCDEF"[usize::from(half)];
                out.extend_from_slice(&[b'%', digit(byte >> 4), digit(byte & 15)]);
            }
            _ => out.push(*byte),
        }
    }
    out.push(b' ');
    out.extend_from_slice(version);
    out
}

#[cfg(test)]
mod tests {
    use streamcast_proto::wire::target::decode;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[test]
    fn only_the_target_changes_and_only_where_it_has_to() {
        for (line, spelled) in [
            ("GET /r?where={\"a\":\"<é>\"} HTTP/1.1\r", "GET /r?where={%22a%22:%22%3C%C3%A9%3E%22} HTTP/1.1\r"),
            ("GET /{\"é\"} HTTP/1.1\r", "GET /{\"é\"} HTTP/1.1\r"),
            ("GET /r?where=%7B%22a%22%3A1%7D&x='*~ HTTP/1.1\r", "GET /r?where=%7B%22a%22%3A1%7D&x='*~ HTTP/1.1\r"),
            ("GET /{ } HTTP/1.1", "GET /{ } HTTP/1.1"),
            ("GET /{", "GET /{"),
            ("", ""),
        ] {
            assert_eq!(respelled(line.as_bytes()), spelled.as_bytes(), "{line}");
        }
    }

    fn spelled<S>(inner: S) -> Spelled<S> {
        Spelled::new(inner, Arc::new(Activity::new(false, std::time::Instant::now())))
    }

    #[tokio::test]
    async fn the_reader_of_an_endless_answer_can_leave() {
        let (inner, mut peer) = tokio::io::duplex(64);
        let mut connection = spelled(inner);
        peer.write_all(b"GET / HTTP/1.1\n").await.expect("sent");
        connection.read_exact(&mut [0; 15]).await.expect("read");
        connection.activity.becomes_endless(true);
        connection.flush().await.expect("nothing has come");
        peer.write_all(b"more").await.expect("sent");
        connection.flush().await.expect("it is still there");
        drop(peer);
        assert_eq!(connection.flush().await.map_err(|error| error.kind()), Err(io::ErrorKind::NotConnected));
        assert_eq!(connection.into_parts().1, b"more");
        // An answer with an end is written, whoever has shut its side.
        let (inner, peer) = tokio::io::duplex(64);
        drop(peer);
        spelled(inner).flush().await.expect("nobody looks");
    }

    #[tokio::test]
    async fn however_it_is_cut_everything_arrives() {
        let (head, rest) = ("GET /?<> HTTP/1.1\r\nHost: <x>\r\n\r\n", "GET /?<> HTTP/1.1\r\n".repeat(600));
        let sent = format!("{head}{rest}");
        let wanted = sent.replacen("/?<>", "/?%3C%3E", 1);
        for size in [1, 7, 4096, 1 << 20] {
            let (inner, mut peer) = tokio::io::duplex(64);
            let sent = sent.clone();
            let sending = tokio::spawn(async move {
                for piece in sent.as_bytes().chunks(size) {
                    peer.write_all(piece).await.expect("sent");
                }
            });
            let mut found = String::new();
            spelled(inner).read_to_string(&mut found).await.expect("read");
            sending.await.expect("ended");
            assert_eq!(found, wanted, "in pieces of {size}");
        }
        // A line without an end is passed on, and the end is seen.
        let mut found = Vec::new();
        let endless = vec![b'x'; MAX_LINE_BYTES + 10];
        spelled(endless.as_slice()).read_to_end(&mut found).await.expect("read");
        assert_eq!(found, endless);
        let mut early = spelled(&b"GET /{"[..]);
        let mut two = [0; 2];
        early.read_exact(&mut two).await.expect("read");
        assert_eq!((&two, early.into_parts().1.as_slice()), (b"GE", &b"T /{"[..]));
    }

    proptest::proptest! {
        #[test]
        fn any_line_means_the_same_afterwards(path in "[/a?%\"é ]{0,4}", query: Vec<u8>) {
            let line = [b"GET /".as_slice(), path.as_bytes(), b"?", query.as_slice(), b" HTTP/1.1\r"].concat();
            assert_eq!(decode(&respelled(&line), false), decode(&line, false));
        }
    }
}
