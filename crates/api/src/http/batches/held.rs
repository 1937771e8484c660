//! Bodies of long answers: written already, or while they are taken.

use axum::body::Body;
use bytes::Bytes;
use futures_util::stream;

use crate::batches::ApiError;
use crate::batches::room::Taken;

/// A piece of an answer that goes on, with the room that it has until it is taken.
pub fn held_piece(piece: impl Into<Bytes>, room: &Taken) -> Bytes {
    struct Held {
        piece: Bytes,
        _room: Taken,
    }
    impl AsRef<[u8]> for Held {
        fn as_ref(&self) -> &[u8] {
            &self.piece
        }
    }
    if room.is_none() { piece.into() } else { Bytes::from_owner(Held { piece: piece.into(), _room: room.clone() }) }
}

/// An answer that is written while it is taken. One that goes wrong ends without its end, which the reader sees; what is wrong
/// with its first piece is said.
///
/// # Errors
/// That of the first piece.
pub fn written(mut pieces: impl Iterator<Item = Result<Vec<u8>, ApiError>> + Send + 'static) -> Result<Body, ApiError> {
    let Some(first) = pieces.next().transpose()? else { return Ok(Body::empty()) };
    match pieces.next() {
        None => Ok(Body::from(first)),
        Some(second) => {
            let pieces = [Ok(first), second].into_iter().chain(pieces);
            let pieces = pieces.map(|piece| piece.map(Bytes::from).map_err(std::io::Error::other));
            Ok(Body::from_stream(stream::iter(pieces)))
        }
    }
}
