//! Checks for the WebSocket decoder and the parser of HTTP request heads.

use streamcast_shards::{
    DecoderControlFlow, ParsedRequestHead, WebSocketDecoder, WebSocketMessage, parse_request_head,
};

const LIMIT_BYTES: usize = 4096;

/// Decodes a sequence of reads. Returns the messages as opcode and payload, and false after a protocol violation.
fn decode(reads: impl Iterator<Item = Vec<u8>>) -> (Vec<(u8, Vec<u8>)>, bool) {
    let mut decoder = WebSocketDecoder::default();
    let mut messages = Vec::new();
    for mut read in reads {
        let mut on_message = |message: WebSocketMessage<'_>| {
            messages.push(match message {
                WebSocketMessage::Text(text) => {
                    assert!(std::str::from_utf8(text).is_ok());
                    (1, text.to_vec())
                }
                WebSocketMessage::Binary(bytes) => (2, bytes.to_vec()),
                WebSocketMessage::Ping(bytes) => (9, bytes.to_vec()),
                WebSocketMessage::Pong(bytes) => (10, bytes.to_vec()),
                WebSocketMessage::Close(None) => (8, Vec::new()),
                WebSocketMessage::Close(Some((code, reason))) => (8, [&code.to_be_bytes(), reason.as_bytes()].concat()),
            });
            DecoderControlFlow::Continue
        };
        let mut outcome = decoder.decode(&mut read, LIMIT_BYTES, &mut on_message);
        while matches!(outcome, Ok(DecoderControlFlow::Stop)) {
            outcome = decoder.decode(&mut [], LIMIT_BYTES, &mut on_message);
        }
        if outcome.is_err() {
            return (messages, false);
        }
        // The buffers hold at most one incomplete frame and the earlier fragments of its message.
        assert!(decoder.buffered_bytes() <= 8 * (LIMIT_BYTES + 64));
    }
    (messages, true)
}

fn check_frames(data: &[u8]) {
    let Some((&read_size, bytes)) = data.split_first() else { return };
    let whole = decode(std::iter::once(bytes.to_vec()));
    let reads = bytes.chunks(usize::from(read_size) + 1).map(<[u8]>::to_vec);
    assert_eq!(whole, decode(reads));
    for (opcode, payload) in whole.0 {
        assert!(payload.len() <= if opcode < 8 { LIMIT_BYTES } else { 125 });
    }
}

fn check_request_head(bytes: &[u8]) {
    let ParsedRequestHead::Upgrade { length, head, response } = parse_request_head(bytes) else { return };
    assert!(length <= bytes.len() && bytes[..length].ends_with(b"\n"));
    assert!(response.starts_with(b"HTTP/1.1 101 ") && response.ends_with(b"\r\n\r\n"));
    assert_eq!(parse_request_head(&bytes[..length]), ParsedRequestHead::Upgrade { length, head, response });
    assert_eq!(parse_request_head(&bytes[..length - 1]), ParsedRequestHead::Partial);
}

/// Checks that decoding does not depend on read boundaries, that memory use is bounded, and that bytes after a request
/// head do not affect its parsing.
pub fn check_websocket(data: &[u8]) {
    if data.starts_with(b"GET ") {
        check_request_head(data);
    } else {
        check_frames(data);
    }
}
