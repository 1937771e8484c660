//! Bodies of answers, given to the connection piece by piece: it makes a copy of what it gets at once, and keeps the room of that
//! for as long as it is open.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};

/// Bytes of a piece.
const PIECE_BYTES: usize = 64 << 10;

struct Pieces<K> {
    body: Body,
    /// Of the frame that it has given last.
    left: Bytes,
    _kept: K,
}

impl<K: Unpin> HttpBody for Pieces<K> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if self.left.is_empty() {
            match ready!(Pin::new(&mut self.body).poll_frame(cx)).map(|frame| frame.map(Frame::into_data)) {
                Some(Ok(Ok(data))) => self.left = data,
                Some(Ok(Err(trailers))) => return Poll::Ready(Some(Ok(trailers))),
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => return Poll::Ready(None),
            }
        }
        // The last piece leaves no hold on the whole behind.
        let piece = if self.left.len() > PIECE_BYTES {
            self.left.split_to(PIECE_BYTES)
        } else {
            std::mem::take(&mut self.left)
        };
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.left.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let exact = self.body.size_hint().exact();
        exact.map_or_else(SizeHint::new, |bytes| SizeHint::with_exact(bytes + self.left.len() as u64))
    }
}

/// The same body in pieces, if it may be longer than one.
pub fn in_pieces(body: Body) -> Body {
    if body.size_hint().upper().is_some_and(|bytes| bytes <= PIECE_BYTES as u64) {
        return body;
    }
    Body::new(Pieces { body, left: Bytes::new(), _kept: () })
}

/// The same of a text that others may be given too, with an end of its own. `kept` is dropped when the last piece has been taken.
pub fn joined(text: Bytes, end: Vec<u8>, kept: impl Send + Unpin + 'static) -> Body {
    Body::new(Pieces { body: Body::from(end), left: text, _kept: kept })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::{StreamExt as _, stream};

    use super::*;

    #[tokio::test]
    async fn long_frames_are_cut_and_nothing_else_changes() {
        let long: Bytes = (0..150_000).map(|at| at as u8).collect();
        let kept = Arc::new(());
        let whole = joined(long.clone(), b"end".to_vec(), Arc::clone(&kept));
        assert_eq!((whole.size_hint().exact(), Arc::strong_count(&kept)), (Some(150_003), 2));
        let pieces: Vec<Bytes> = whole.into_data_stream().map(Result::unwrap).collect().await;
        assert_eq!(pieces.iter().map(Bytes::len).collect::<Vec<_>>(), [65_536, 65_536, 18_928, 3]);
        assert_eq!((pieces.concat(), Arc::strong_count(&kept)), ([&long[..], b"end"].concat(), 1));
        let whole = in_pieces(Body::from(long.clone()));
        assert_eq!(whole.size_hint().exact(), Some(150_000));
        let pieces: Vec<Bytes> = whole.into_data_stream().map(Result::unwrap).collect().await;
        assert_eq!(pieces, Vec::from_iter(long.chunks(65_536)));

        let frames = [Ok(Bytes::from_static(b"a")), Ok(long), Err(std::io::Error::other("broken"))];
        let flowing = in_pieces(Body::from_stream(stream::iter(frames)));
        assert_eq!(flowing.size_hint().exact(), None);
        let lengths: Vec<_> = flowing.into_data_stream().map(|piece| Some(piece.ok()?.len())).collect().await;
        assert_eq!(lengths, [Some(1), Some(65_536), Some(65_536), Some(18_928), None]);
    }
}
