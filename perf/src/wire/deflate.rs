//! The streamcast WebSocket protocol with permessage-deflate (RFC 7692).
//!
//! Compressed frames are counted but not inflated, since inflating would dominate the generator's CPU time. Nine in ten
//! connections negotiate compression; latency and ordering are checked on the others.

use std::net::SocketAddr;

use super::streamcast::{StreamcastProtocol, scan_messages};
use super::{
    ClientConnectionError, ConnectRequest, HandshakeStep, MessageParserSink, ParsedMessagesSummary, PublishReply,
    PublishRequest, WireProtocol,
};
use crate::net::mask::MaskKeyGenerator;

/// One in this many connections does not negotiate compression.
const PLAIN_EVERY: u64 = 10;

/// First byte of a compressed text frame: FIN, RSV1 and the text opcode.
const COMPRESSED: u8 = 0xc1;

/// Client for the streamcast WebSocket protocol with compression.
pub(crate) struct StreamcastDeflateProtocol(StreamcastProtocol);

impl StreamcastDeflateProtocol {
    /// Creates a client for the server at `address`.
    pub(crate) fn new(address: SocketAddr) -> Self {
        Self(StreamcastProtocol::new(address))
    }
}

impl WireProtocol for StreamcastDeflateProtocol {
    fn opening(
        &self,
        request: &ConnectRequest,
        number: u64,
        step: u32,
        received: &[u8],
    ) -> Result<HandshakeStep, ClientConnectionError> {
        let mut opening = self.0.opening(request, number, step, received)?;
        if let (0, HandshakeStep::Next { send, .. }) = (step, &mut opening)
            && !number.is_multiple_of(PLAIN_EVERY)
        {
            send.truncate(send.len() - 2);
            send.extend_from_slice(b"Sec-WebSocket-Extensions: permessage-deflate\r\n\r\n");
        }
        Ok(opening)
    }

    fn probe(&self, stream: &str) -> ConnectRequest {
        self.0.probe(stream)
    }

    fn messages<'b>(
        &self,
        bytes: &'b [u8],
        sink: &mut MessageParserSink<'_>,
    ) -> Result<ParsedMessagesSummary<'b>, ClientConnectionError> {
        let (mut used, mut messages) = (0, 0);
        loop {
            let (size, compressed) = scan_compressed(&bytes[used..]);
            (used, messages) = (used + size, messages + compressed);
            if bytes.get(used).is_none_or(|first| *first == COMPRESSED) {
                // The load generator only counts compressed frames and does not inflate them, so leave the `first` and
                // `last` payloads empty; the caller then skips its row checks.
                return Ok(ParsedMessagesSummary { used, messages, first: &[], last: &[] });
            }
            let plain = scan_messages(&bytes[used..], sink)?;
            if messages == 0 && used + plain.used == bytes.len() {
                return Ok(plain);
            }
            (used, messages) = (used + plain.used, messages + plain.messages);
            if plain.used == 0 {
                return Ok(ParsedMessagesSummary { used, messages, first: &[], last: &[] });
            }
        }
    }

    fn offset(&self, message: &[u8]) -> Option<u64> {
        self.0.offset(message)
    }

    fn request(&self, out: &mut Vec<u8>, keys: &mut MaskKeyGenerator, request: &PublishRequest<'_>) {
        self.0.request(out, keys, request);
    }

    fn replies(
        &self,
        bytes: &[u8],
        replies: &mut Vec<PublishReply>,
        response: &mut Vec<u8>,
    ) -> Result<usize, ClientConnectionError> {
        self.0.replies(bytes, replies, response)
    }

    fn filters(&self) -> bool {
        self.0.filters()
    }
}

/// Returns the total size and the number of complete compressed frames at the start of `bytes`.
fn scan_compressed(bytes: &[u8]) -> (usize, u64) {
    let (mut at, mut count) = (0, 0);
    while let Some([COMPRESSED, length]) = bytes.get(at..at + 2) {
        let end = match (length, bytes.get(at + 2..at + 4)) {
            (126, Some(wide)) => at + 4 + usize::from(u16::from_be_bytes([wide[0], wide[1]])),
            (126.., _) => break,
            (short, _) => at + 2 + usize::from(*short),
        };
        if end > bytes.len() {
            break;
        }
        (at, count) = (end, count + 1);
    }
    (at, count)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(frames: &[&[u8]]) -> (usize, u64, Vec<u8>) {
        let wire = StreamcastDeflateProtocol::new("127.0.0.1:1".parse().expect("an address"));
        let bytes = frames.concat();
        let (mut left, mut response) = (1, Vec::new());
        let mut sink = MessageParserSink { left: &mut left, every: 1, sampled: &mut |_| {}, response: &mut response };
        let found = wire.messages(&bytes, &mut sink).expect("frames");
        (found.used, found.messages, found.last.to_vec())
    }

    #[test]
    fn compressed_frames_are_counted_among_others() {
        let long = [&[COMPRESSED, 126, 1, 0][..], &[7; 256]].concat();
        let (plain, compressed) = (b"\x81\x03[1,".as_slice(), b"\xc1\x03[9,".as_slice());
        assert_eq!(found(&[plain, plain]), (10, 2, b"[1,".to_vec()));
        assert_eq!(found(&[compressed, &long, plain, compressed, b"\x89\0", compressed]), (5 * 4 + 260 + 2, 5, vec![]));
        assert_eq!(found(&[compressed, &long[..100]]), (5, 1, vec![]));
        assert_eq!(found(&[plain, &compressed[..1]]), (5, 1, vec![]));
        assert_eq!(found(&[]), (0, 0, vec![]));
    }

    #[test]
    fn nine_in_ten_connections_offer_compression() {
        let wire = StreamcastDeflateProtocol::new("127.0.0.1:1".parse().expect("an address"));
        let request = ConnectRequest::Subscribe { stream: "r".to_owned(), offset: None, filter: None };
        let offers = |number| match wire.opening(&request, number, 0, &[]).expect("a request") {
            HandshakeStep::Next { send, .. } => {
                assert!(send.ends_with(b"\r\n\r\n"));
                memchr::memmem::find(&send, b"\r\nSec-WebSocket-Extensions: permessage-deflate\r\n").is_some()
            }
            _ => panic!("no request"),
        };
        assert_eq!((0..20).filter(|number| offers(*number)).count(), 18);
    }
}
