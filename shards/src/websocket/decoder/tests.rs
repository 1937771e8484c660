//! Tests of the WebSocket decoder with input split at arbitrary points.

use proptest::prelude::*;
use streamcast_proto::push_frame_header;

use super::*;

const LIMIT_BYTES: usize = 1000;

fn frame(first: u8, payload: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    push_frame_header(&mut bytes, first & 0x0F, payload.len());
    bytes[0] = first;
    bytes[1] |= 0x80;
    bytes.extend_from_slice(&[1, 2, 3, 4]);
    let start = bytes.len();
    bytes.extend_from_slice(payload);
    unmask(&mut bytes[start..], [1, 2, 3, 4]);
    bytes
}

/// Decodes `bytes` in chunks and renders every message as text.
fn decoded(bytes: &[u8], chunk_size: usize) -> Result<Vec<String>, WebSocketViolation> {
    let seen = decoded_by(bytes, chunk_size, false);
    if seen.is_ok() {
        assert_eq!(decoded_by(bytes, chunk_size, true), seen, "a new decoder continues after any chunk");
    }
    seen
}

fn decoded_by(bytes: &[u8], chunk_size: usize, is_handed_over: bool) -> Result<Vec<String>, WebSocketViolation> {
    let mut decoder = WebSocketDecoder::default();
    let mut seen = Vec::new();
    for part in bytes.chunks(chunk_size.max(1)) {
        decoder.decode(&mut part.to_vec(), LIMIT_BYTES, |message| {
            seen.push(match message {
                WebSocketMessage::Text(text) => format!("text {}", String::from_utf8_lossy(text)),
                WebSocketMessage::Binary(data) => format!("binary {data:?}"),
                WebSocketMessage::Ping(data) => format!("ping {data:?}"),
                WebSocketMessage::Pong(data) => format!("pong {data:?}"),
                WebSocketMessage::Close(close) => format!("close {close:?}"),
            });
            DecoderControlFlow::Continue
        })?;
        if is_handed_over {
            let input = std::mem::take(&mut decoder).into_input();
            decoder.buffer(&input);
        }
    }
    Ok(seen)
}

#[test]
fn messages_are_reassembled_for_any_chunking() {
    let bytes = [
        frame(0x81, b"one"),
        frame(0x01, "t\u{e9}".as_bytes()),
        frame(0x89, b"hi"),
        frame(0x80, b"wo"),
        frame(0x82, &[0xFF]),
        frame(0x8A, b""),
        frame(0x81, &[b'x'; 300]),
        frame(0x88, &[3, 232, b'b']),
    ]
    .concat();
    let expected: Vec<String> = [
        "text one",
        "ping [104, 105]",
        "text t\u{e9}wo",
        "binary [255]",
        "pong []",
        &format!("text {}", "x".repeat(300)),
        "close Some((1000, \"b\"))",
    ]
    .map(str::to_owned)
    .to_vec();
    for chunk_size in [1, 2, 3, 7, 100, bytes.len()] {
        assert_eq!(decoded(&bytes, chunk_size).unwrap(), expected, "pieces of {chunk_size}");
    }
}

#[test]
fn utf8_may_be_split_over_fragments_but_must_be_whole() {
    let text = "\u{1f600}".as_bytes();
    let whole = [frame(0x01, &text[..1]), frame(0x00, &text[1..3]), frame(0x80, &text[3..])].concat();
    assert_eq!(decoded(&whole, 5).unwrap(), ["text \u{1f600}"]);
    assert_eq!(decoded(&frame(0x81, &text[..3]), 99), Err(WebSocketViolation::NotUtf8));
    assert_eq!(decoded(&frame(0x88, &[3, 232, 0xFF]), 99), Err(WebSocketViolation::NotUtf8));
}

#[test]
fn invalid_frames_are_protocol_violations() {
    let mut unmasked = frame(0x81, b"a");
    unmasked[1] &= 0x7F;
    for (name, bytes) in [
        ("unmasked", unmasked),
        ("reserved bit", frame(0xC1, b"a")),
        ("reserved data opcode", frame(0x83, b"a")),
        ("reserved control opcode", frame(0x8B, b"a")),
        ("unexpected continuation", frame(0x80, b"a")),
        ("fragmented ping", frame(0x09, b"a")),
        ("long ping", frame(0x89, &[0; 126])),
        ("nested message", [frame(0x01, b"a"), frame(0x81, b"b")].concat()),
        ("one byte close", frame(0x88, &[3])),
        ("close 999", frame(0x88, &999u16.to_be_bytes())),
        ("close 1005", frame(0x88, &1005u16.to_be_bytes())),
        ("close 1006", frame(0x88, &1006u16.to_be_bytes())),
        ("close 1015", frame(0x88, &1015u16.to_be_bytes())),
        ("close 2999", frame(0x88, &2999u16.to_be_bytes())),
        ("close 5000", frame(0x88, &5000u16.to_be_bytes())),
    ] {
        assert!(matches!(decoded(&bytes, 1), Err(WebSocketViolation::Protocol(_))), "{name}");
    }
}

#[test]
fn the_limit_counts_all_fragments_and_needs_no_payload() {
    assert!(decoded(&frame(0x81, &[b'x'; LIMIT_BYTES]), 64).is_ok());
    let announced = [0x81, 0xFF, 0x40, 0, 0, 0, 0, 0, 0, 0, 1, 2, 3, 4];
    assert_eq!(decoded(&announced, 99), Err(WebSocketViolation::TooBig { size_bytes: 1 << 62 }));
    let fragments = [frame(0x01, &[b'x'; 600]), frame(0x00, &[b'x'; 600])].concat();
    assert_eq!(decoded(&fragments, 99), Err(WebSocketViolation::TooBig { size_bytes: 1200 }));
}

#[test]
fn decoding_can_stop_and_resume() {
    let mut bytes = [frame(0x81, b"a"), frame(0x81, b"b"), frame(0x81, b"c")].concat();
    let mut decoder = WebSocketDecoder::default();
    let mut seen = Vec::new();
    let mut one = |decoder: &mut WebSocketDecoder, bytes: &mut [u8]| {
        decoder
            .decode(bytes, LIMIT_BYTES, |message| {
                let WebSocketMessage::Text(text) = message else { panic!("not text") };
                seen.push(text[0]);
                DecoderControlFlow::Stop
            })
            .unwrap()
    };
    assert_eq!(one(&mut decoder, &mut bytes), DecoderControlFlow::Stop);
    assert_eq!(one(&mut decoder, &mut []), DecoderControlFlow::Stop);
    assert_eq!(one(&mut decoder, &mut []), DecoderControlFlow::Stop);
    assert_eq!(one(&mut decoder, &mut []), DecoderControlFlow::Continue);
    assert_eq!(seen, b"abc");
    assert!(!decoder.has_pending());
}

#[test]
fn decoding_can_stop_after_split_frame() {
    let mut bytes = [frame(0x81, b"a"), frame(0x81, b"b"), frame(0x81, b"c")].concat();
    for cut in 1..bytes.len() {
        let mut decoder = WebSocketDecoder::default();
        let mut seen = Vec::new();
        let mut bytes = bytes.clone();
        let (first, rest) = bytes.split_at_mut(cut);
        for chunk_size in [first, rest, &mut [], &mut [], &mut []] {
            let decoded = decoder.decode(chunk_size, LIMIT_BYTES, |message| {
                let WebSocketMessage::Text(text) = message else { panic!("not text") };
                seen.push(text[0]);
                DecoderControlFlow::Stop
            });
            assert!(decoded.is_ok(), "cut at {cut}");
        }
        assert_eq!(seen, b"abc", "cut at {cut}");
        assert!(!decoder.has_pending(), "cut at {cut}");
    }
    let whole = decoded(&bytes, bytes.len()).expect("well-formed");
    bytes.truncate(bytes.len() - 1);
    assert_eq!(decoded(&bytes, 5).expect("well-formed"), whole[..2]);
}

#[test]
fn frames_per_call_are_bounded() {
    let within =
        |flood: Vec<u8>| [frame(0x01, b"a"), flood.repeat(10 * MAX_FRAMES_PER_CALL), frame(0x80, b"b")].concat();
    let messages = [frame(0x81, b"{}").repeat(10 * MAX_FRAMES_PER_CALL), frame(0x81, b"ab")].concat();
    for mut bytes in [within(frame(0x89, b"")), within(frame(0x00, b"")), messages] {
        let (mut decoder, mut texts, mut stops) = (WebSocketDecoder::default(), 0, 0);
        let mut each = |message: WebSocketMessage<'_>| {
            texts += usize::from(matches!(message, WebSocketMessage::Text(text) if text == b"ab"));
            DecoderControlFlow::Continue
        };
        while decoder.decode(&mut std::mem::take(&mut bytes), LIMIT_BYTES, &mut each).expect("well-formed")
            == DecoderControlFlow::Stop
        {
            stops += 1;
        }
        assert_eq!((texts, stops), (1, 10));
    }
}

proptest! {
    #[test]
    fn unmasking_is_byte_by_byte(mut payload: Vec<u8>, mask: [u8; 4]) {
        let slow: Vec<u8> = payload.iter().enumerate().map(|(index, byte)| byte ^ mask[index % 4]).collect();
        unmask(&mut payload, mask);
        prop_assert_eq!(payload, slow);
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes: Vec<u8>, chunk_size in 1usize..40) {
        let _ = decoded(&bytes, chunk_size);
    }
}

#[test]
fn head_is_parsed_only_when_it_may_be_complete() {
    for head in ["GET / HTTP/1.1\r\nhost: h\r\n\r\n", "GET / HTTP/1.1\nhost: h\n\n"] {
        let mut decoder = WebSocketDecoder::default();
        let parse_points: Vec<usize> = head
            .bytes()
            .enumerate()
            .filter_map(|(index, byte)| {
                let before = decoder.buffer(&[byte]);
                decoder.may_end_head(before).then_some(index)
            })
            .collect();
        assert_eq!(parse_points, [0, head.len() - 1]);
        assert!(decoder.may_end_head(5), "all at once");
    }
}

#[test]
fn compressed_message_is_passed_as_binary_if_negotiated() {
    let message = [frame(0x41, &[0xFF, 0xFE]), frame(0x80, &[0xFD])].concat();
    let mut decoder = WebSocketDecoder { allows_compressed: true, ..WebSocketDecoder::default() };
    let mut seen = 0;
    let mut each = |message: WebSocketMessage<'_>| {
        assert_eq!(message, WebSocketMessage::Binary(&mut [0xFF, 0xFE, 0xFD]));
        seen += 1;
        DecoderControlFlow::Continue
    };
    assert!(decoder.decode(&mut message.clone(), LIMIT_BYTES, &mut each).is_ok());
    assert_eq!(seen, 1);
    assert!(decoded(&message, 100).is_err(), "compression was not negotiated");
    // RSV1 is valid only on the first frame of a data message (RFC 7692 section 6).
    for wrong in [frame(0xC9, b""), [frame(0x01, b"a"), frame(0xC0, b"b")].concat()] {
        let mut decoder = WebSocketDecoder { allows_compressed: true, ..WebSocketDecoder::default() };
        assert!(decoder.decode(&mut wrong.clone(), LIMIT_BYTES, |_| DecoderControlFlow::Continue).is_err());
    }
}
