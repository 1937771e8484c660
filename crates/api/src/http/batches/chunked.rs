//! Response bodies that are produced and sent in chunks.

use axum::body::Body;
use bytes::Bytes;
use futures_util::stream;
use streamcast_streams::{MemoryReservation, RequestError};

/// Ties a memory reservation to a response chunk, so that the reservation is held until the chunk has been sent.
pub(crate) fn with_reservation(chunk: impl Into<Bytes>, reservation: &MemoryReservation) -> Bytes {
    struct ChunkWithMemoryReservation {
        chunk: Bytes,
        _reservation: MemoryReservation,
    }
    impl AsRef<[u8]> for ChunkWithMemoryReservation {
        fn as_ref(&self) -> &[u8] {
            &self.chunk
        }
    }
    if reservation.is_none() {
        chunk.into()
    } else {
        Bytes::from_owner(ChunkWithMemoryReservation { chunk: chunk.into(), _reservation: reservation.clone() })
    }
}

/// Builds a body that renders `chunks` as the client reads them. An error after the first chunk aborts the response.
///
/// # Errors
/// The error of the first chunk, which can still be sent as a status.
pub(crate) fn chunked_body(
    mut chunks: impl Iterator<Item = Result<Vec<u8>, RequestError>> + Send + 'static,
) -> Result<Body, RequestError> {
    let Some(first) = chunks.next().transpose()? else { return Ok(Body::empty()) };
    match chunks.next() {
        None => Ok(Body::from(first)),
        Some(second) => {
            let chunks = [Ok(first), second].into_iter().chain(chunks);
            let chunks = chunks.map(|chunk| chunk.map(Bytes::from).map_err(std::io::Error::other));
            Ok(Body::from_stream(stream::iter(chunks)))
        }
    }
}
