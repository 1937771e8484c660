//! The body of a request, whole.

use axum::BoxError;
use axum::body::Body;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};

/// Reads a body of `max_bytes` at most. Its pieces are copied and not kept: each holds on to the buffer that it was read into,
/// which is 8 KiB for a single byte.
///
/// # Errors
/// [`http_body_util::LengthLimitError`] for a longer one, and that of the connection.
pub async fn read_all(body: Body, max_bytes: usize) -> Result<Bytes, BoxError> {
    let (mut body, mut whole) = (Limited::new(body, max_bytes), Vec::new());
    while let Some(frame) = body.frame().await {
        if let Some(piece) = frame?.data_ref() {
            whole.extend_from_slice(piece);
        }
    }
    Ok(whole.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn no_piece_is_kept_until_the_next_comes() {
        let buffer = Bytes::from(vec![b'x'; 8192]);
        let pieces = (0..3).map(move |at| buffer.is_unique().then(|| buffer.slice(at..=at)).ok_or("one is kept"));
        let whole = read_all(Body::from_stream(futures_util::stream::iter(pieces)), 3).await;
        assert_eq!(whole.expect("read"), "xxx");
    }
}
