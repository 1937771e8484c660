//! Reads a complete request body into memory.

use axum::BoxError;
use axum::body::Body;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};

/// Reads a body of at most `max_bytes`. Chunks are copied and dropped, because even a one-byte chunk pins an 8 KiB read
/// buffer.
///
/// # Errors
/// [`http_body_util::LengthLimitError`] if the body is too long, or the connection's error.
pub(crate) async fn read_body(body: Body, max_bytes: usize) -> Result<Bytes, BoxError> {
    let (mut body, mut whole) = (Limited::new(body, max_bytes), Vec::new());
    while let Some(frame) = body.frame().await {
        if let Some(chunk) = frame?.data_ref() {
            whole.extend_from_slice(chunk);
        }
    }
    Ok(whole.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn chunks_are_released_before_the_next_arrives() {
        let buffer = Bytes::from(vec![b'x'; 8192]);
        let chunks = (0..3)
            .map(move |at| buffer.is_unique().then(|| buffer.slice(at..=at)).ok_or("a chunk is still referenced"));
        let whole = read_body(Body::from_stream(futures_util::stream::iter(chunks)), 3).await;
        assert_eq!(whole.expect("read"), "xxx");
    }
}
