//! Splits response bodies into small chunks. The connection copies each chunk into a write buffer that never shrinks,
//! so large chunks would pin memory.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};

/// Maximum size of a response chunk in bytes.
const CHUNK_BYTES: usize = 64 << 10;

struct ChunkedBody<K> {
    body: Body,
    /// Unsent remainder of the inner body's current frame.
    remaining: Bytes,
    _guard: K,
}

impl<K: Unpin> HttpBody for ChunkedBody<K> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if self.remaining.is_empty() {
            match ready!(Pin::new(&mut self.body).poll_frame(cx)).map(|frame| frame.map(Frame::into_data)) {
                Some(Ok(Ok(data))) => self.remaining = data,
                Some(Ok(Err(trailers))) => return Poll::Ready(Some(Ok(trailers))),
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => return Poll::Ready(None),
            }
        }
        // Move the last chunk out instead of splitting it off, so that `remaining` does not keep the large response
        // buffer allocated.
        let chunk = if self.remaining.len() > CHUNK_BYTES {
            self.remaining.split_to(CHUNK_BYTES)
        } else {
            std::mem::take(&mut self.remaining)
        };
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let exact = self.body.size_hint().exact();
        exact.map_or_else(SizeHint::new, |bytes| SizeHint::with_exact(bytes + self.remaining.len() as u64))
    }
}

/// Wraps a body so that it is sent in chunks of at most [`CHUNK_BYTES`]. `guard` is dropped with the body.
pub(crate) fn limit_chunk_size<K: Unpin + Send + 'static>(body: Body, guard: K) -> Body {
    Body::new(ChunkedBody { body, remaining: Bytes::new(), _guard: guard })
}

/// Builds a chunked body from shared `text` followed by a per-response `end`. `guard` is dropped with the body.
pub(crate) fn body_with_suffix(text: Bytes, end: Vec<u8>, guard: impl Send + Unpin + 'static) -> Body {
    Body::new(ChunkedBody { body: Body::from(end), remaining: text, _guard: guard })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::{StreamExt as _, stream};

    use super::*;

    #[tokio::test]
    async fn large_frames_are_split_without_changing_the_body() {
        let long: Bytes = (0..150_000).map(|at| at as u8).collect();
        let guard = Arc::new(());
        let whole = body_with_suffix(long.clone(), b"end".to_vec(), Arc::clone(&guard));
        assert_eq!((whole.size_hint().exact(), Arc::strong_count(&guard)), (Some(150_003), 2));
        let chunks: Vec<Bytes> = whole.into_data_stream().map(Result::unwrap).collect().await;
        assert_eq!(chunks.iter().map(Bytes::len).collect::<Vec<_>>(), [65_536, 65_536, 18_928, 3]);
        assert_eq!((chunks.concat(), Arc::strong_count(&guard)), ([&long[..], b"end"].concat(), 1));
        let whole = limit_chunk_size(Body::from(long.clone()), ());
        assert_eq!(whole.size_hint().exact(), Some(150_000));
        let chunks: Vec<Bytes> = whole.into_data_stream().map(Result::unwrap).collect().await;
        assert_eq!(chunks, Vec::from_iter(long.chunks(65_536)));

        let frames = [Ok(Bytes::from_static(b"a")), Ok(long), Err(std::io::Error::other("broken"))];
        let flowing = limit_chunk_size(Body::from_stream(stream::iter(frames)), ());
        assert_eq!(flowing.size_hint().exact(), None);
        let lengths: Vec<_> = flowing.into_data_stream().map(|chunk| Some(chunk.ok()?.len())).collect().await;
        assert_eq!(lengths, [Some(1), Some(65_536), Some(65_536), Some(18_928), None]);
    }
}
