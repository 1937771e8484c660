//! Percent-encodes quotes, angle brackets and non-ASCII bytes in the query of a connection's first request. Shards
//! accept these raw, but hyper would reject them.
//!
//! The wrapper also detects a client disconnect during a long-lived response, which hyper does not do.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::activity::ConnectionTimeoutTracker;

/// Maximum length in bytes of a request line that is escaped. A longer line is passed on unchanged for hyper to reject.
const MAX_LINE_BYTES: usize = 64 << 10;

/// Read size in bytes while looking for the end of the first line.
const CHUNK_BYTES: usize = 4 << 10;

/// Stream wrapper that percent-encodes the query of the first request line before hyper parses it.
pub(crate) struct UrlQueryEscapingSocket<S> {
    inner: S,
    /// Holds the HTTP request line until it is complete. After that, holds input that hyper has yet to read, from index
    /// `consumed` on.
    buffer: Vec<u8>,
    consumed: usize,
    is_line_done: bool,
    activity: Arc<ConnectionTimeoutTracker>,
}

impl<S> UrlQueryEscapingSocket<S> {
    /// Wraps a connection whose first request has not been read yet.
    pub(crate) fn new(inner: S, activity: Arc<ConnectionTimeoutTracker>) -> Self {
        Self { inner, buffer: Vec::new(), consumed: 0, is_line_done: false, activity }
    }

    /// Returns the inner connection and the buffered bytes that were not passed on.
    pub(crate) fn into_parts(self) -> (S, Vec<u8>) {
        let rest = self.buffer.get(self.consumed..).unwrap_or_default().to_vec();
        (self.inner, rest)
    }
}

impl<S: AsyncRead + Unpin> UrlQueryEscapingSocket<S> {
    /// Buffers a small amount of pending input to find out whether the peer has closed its side.
    ///
    /// # Errors
    /// `NotConnected` at end of input, or the read error.
    fn detect_peer_close(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        while self.buffer.len() < CHUNK_BYTES {
            let mut chunk = [0; CHUNK_BYTES];
            let mut chunk = ReadBuf::new(&mut chunk);
            match Pin::new(&mut self.inner).poll_read(cx, &mut chunk)? {
                Poll::Ready(()) if chunk.filled().is_empty() => return Err(io::ErrorKind::NotConnected.into()),
                Poll::Ready(()) => self.buffer.extend_from_slice(chunk.filled()),
                Poll::Pending => break,
            }
        }
        Ok(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for UrlQueryEscapingSocket<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        while !this.is_line_done {
            let mut chunk = [0; CHUNK_BYTES];
            let mut chunk = ReadBuf::new(&mut chunk);
            ready!(Pin::new(&mut this.inner).poll_read(cx, &mut chunk))?;
            this.buffer.extend_from_slice(chunk.filled());
            if let Some(end) = memchr::memchr(b'\n', &this.buffer) {
                let line = escape_request_line(&this.buffer[..end]);
                this.buffer.splice(..end, line);
                this.is_line_done = true;
            } else if chunk.filled().is_empty() || this.buffer.len() > MAX_LINE_BYTES {
                this.is_line_done = true;
            }
        }
        if this.consumed == this.buffer.len() {
            return Pin::new(&mut this.inner).poll_read(cx, buf);
        }
        let count = buf.remaining().min(this.buffer.len() - this.consumed);
        buf.put_slice(&this.buffer[this.consumed..this.consumed + count]);
        this.consumed += count;
        if this.consumed == this.buffer.len() {
            (this.buffer, this.consumed) = (Vec::new(), 0);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for UrlQueryEscapingSocket<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }

    /// Flushes the socket and, during a long poll or event stream, checks whether the client has disconnected. The
    /// check is here because hyper flushes on every poll of the connection, including when input arrives.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.activity.is_long_lived() {
            self.detect_peer_close(cx)?;
        }
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

/// Escapes the query in a request line. A malformed line is returned unchanged.
fn escape_request_line(line: &[u8]) -> Vec<u8> {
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
                let digit = |nibble: u8| b"0123456789ABCDEF"[usize::from(nibble)];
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
    use streamcast_proto::percent_decode;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[test]
    fn only_invalid_query_bytes_are_escaped() {
        for (line, escaped) in [
            ("GET /r?where={\"a\":\"<é>\"} HTTP/1.1\r", "GET /r?where={%22a%22:%22%3C%C3%A9%3E%22} HTTP/1.1\r"),
            ("GET /{\"é\"} HTTP/1.1\r", "GET /{\"é\"} HTTP/1.1\r"),
            ("GET /r?where=%7B%22a%22%3A1%7D&x='*~ HTTP/1.1\r", "GET /r?where=%7B%22a%22%3A1%7D&x='*~ HTTP/1.1\r"),
            ("GET /{ } HTTP/1.1", "GET /{ } HTTP/1.1"),
            ("GET /{", "GET /{"),
            ("", ""),
        ] {
            assert_eq!(escape_request_line(line.as_bytes()), escaped.as_bytes(), "{line}");
        }
    }

    fn wrap<S>(inner: S) -> UrlQueryEscapingSocket<S> {
        UrlQueryEscapingSocket::new(inner, Arc::new(ConnectionTimeoutTracker::new(false, std::time::Instant::now())))
    }

    #[tokio::test]
    async fn peer_close_is_detected_during_a_long_lived_response() {
        let (inner, mut peer) = tokio::io::duplex(64);
        let mut connection = wrap(inner);
        peer.write_all(b"GET / HTTP/1.1\n").await.expect("sent");
        connection.read_exact(&mut [0; 15]).await.expect("read");
        connection.activity.set_long_lived(true);
        connection.flush().await.expect("no input is pending");
        peer.write_all(b"more").await.expect("sent");
        connection.flush().await.expect("the peer is still connected");
        drop(peer);
        assert_eq!(connection.flush().await.map_err(|error| error.kind()), Err(io::ErrorKind::NotConnected));
        assert_eq!(connection.into_parts().1, b"more");
        // An ordinary response is still written after the peer has closed its side.
        let (inner, peer) = tokio::io::duplex(64);
        drop(peer);
        wrap(inner).flush().await.expect("disconnects are not checked");
    }

    #[tokio::test]
    async fn all_bytes_arrive_for_any_fragmentation() {
        let (head, rest) = ("GET /?<> HTTP/1.1\r\nHost: <x>\r\n\r\n", "GET /?<> HTTP/1.1\r\n".repeat(600));
        let sent = format!("{head}{rest}");
        let expected = sent.replacen("/?<>", "/?%3C%3E", 1);
        for size in [1, 7, 4096, 1 << 20] {
            let (inner, mut peer) = tokio::io::duplex(64);
            let sent = sent.clone();
            let sending = tokio::spawn(async move {
                for chunk in sent.as_bytes().chunks(size) {
                    peer.write_all(chunk).await.expect("sent");
                }
            });
            let mut found = String::new();
            wrap(inner).read_to_string(&mut found).await.expect("read");
            sending.await.expect("ended");
            assert_eq!(found, expected, "in pieces of {size}");
        }
        // An overlong line is passed on unchanged, followed by end of input.
        let mut found = Vec::new();
        let endless = vec![b'x'; MAX_LINE_BYTES + 10];
        wrap(endless.as_slice()).read_to_end(&mut found).await.expect("read");
        assert_eq!(found, endless);
        let mut early = wrap(&b"GET /{"[..]);
        let mut two = [0; 2];
        early.read_exact(&mut two).await.expect("read");
        assert_eq!((&two, early.into_parts().1.as_slice()), (b"GE", &b"T /{"[..]));
    }

    proptest::proptest! {
        #[test]
        fn escaping_preserves_the_decoded_line(path in "[/a?%\"é ]{0,4}", query: Vec<u8>) {
            let line = [b"GET /".as_slice(), path.as_bytes(), b"?", query.as_slice(), b" HTTP/1.1\r"].concat();
            assert_eq!(percent_decode(&escape_request_line(&line), false), percent_decode(&line, false));
        }
    }
}
