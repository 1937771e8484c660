//! Client-side WebSocket parsing: the upgrade response and zero-copy frame scanning.

/// WebSocket opcodes used by this client (RFC 6455 section 5.2).
pub(crate) mod opcode {
    pub(crate) const TEXT: u8 = 1;
    pub(crate) const CLOSE: u8 = 8;
    pub(crate) const PING: u8 = 9;
    pub(crate) const PONG: u8 = 10;
}

/// A parsed WebSocket frame, borrowed from the receive buffer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WebSocketFrame<'b> {
    pub opcode: u8,
    pub finished: bool,
    pub payload: &'b [u8],
    /// Size of the frame in bytes, including the header.
    pub size: usize,
}

/// Error: the server sent a WebSocket frame header that violates RFC 6455.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WebSocketFrameError {
    /// Error: the server sent a masked WebSocket frame; only clients may mask.
    #[error("the server masked a frame")]
    Masked,
    /// Error: a WebSocket frame has a reserved bit set although no extension was negotiated.
    #[error("a frame has reserved bits set: no extension was negotiated")]
    Reserved,
}

/// Parses the first frame in `bytes`; `None` if it is incomplete.
///
/// # Errors
///
/// Fails if the frame is masked or has reserved bits set.
pub(crate) fn first(bytes: &[u8]) -> Result<Option<WebSocketFrame<'_>>, WebSocketFrameError> {
    let [head, length, ..] = *bytes else { return Ok(None) };
    if length & 0x80 != 0 {
        return Err(WebSocketFrameError::Masked);
    }
    if head & 0x70 != 0 {
        return Err(WebSocketFrameError::Reserved);
    }
    let (header, length): (usize, usize) = match length {
        126 => match bytes.get(2..4) {
            Some(wide) => (4, usize::from(u16::from_be_bytes([wide[0], wide[1]]))),
            None => return Ok(None),
        },
        127 => match bytes.get(2..10).and_then(|wide| wide.try_into().ok()) {
            Some(wide) => (10, usize::try_from(u64::from_be_bytes(wide)).unwrap_or(usize::MAX)),
            None => return Ok(None),
        },
        short => (2, usize::from(short)),
    };
    let size = header.saturating_add(length);
    Ok(bytes.get(header..size).map(|payload| WebSocketFrame {
        opcode: head & 15,
        finished: head & 0x80 != 0,
        payload,
        size,
    }))
}

/// Fast path: scans complete, unfragmented text frames of up to 65,535 bytes from the start of `bytes`.
///
/// Decrements `left` per frame. When it reaches zero, calls `sampled` with the payload and resets it to `every`. Stops
/// at any other kind of frame, which the caller parses with [`first`].
pub(crate) fn scan<'b>(
    bytes: &'b [u8],
    left: &mut u64,
    every: u64,
    mut sampled: impl FnMut(&'b [u8]),
) -> WebSocketScanSummary<'b> {
    let mut scanned = WebSocketScanSummary { size: 0, frames: 0, first: &[], last: &[] };
    let mut at = 0;
    let mut countdown = *left;
    // Only an unfragmented text frame starts with the byte FIN | TEXT, so one comparison excludes both fragments and
    // control frames.
    while let Some(&[head, length]) = bytes.get(at..at + 2).and_then(|two| <&[u8; 2]>::try_from(two).ok()) {
        if head != 0x80 | opcode::TEXT {
            break;
        }
        let (start, length) = if length < 126 {
            (at + 2, usize::from(length))
        } else if let (126, Some(wide)) = (length, bytes.get(at + 2..at + 4)) {
            (at + 4, usize::from(u16::from_be_bytes([wide[0], wide[1]])))
        } else {
            break;
        };
        let Some(payload) = bytes.get(start..start + length) else { break };
        if scanned.frames == 0 {
            scanned.first = payload;
        }
        scanned.frames += 1;
        scanned.last = payload;
        countdown -= 1;
        if countdown == 0 {
            countdown = every;
            sampled(payload);
        }
        at = start + length;
    }
    *left = countdown;
    scanned.size = at;
    scanned
}

/// Summary of the frames consumed by [`scan`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WebSocketScanSummary<'b> {
    /// Total size of the scanned WebSocket frames, in bytes.
    pub size: usize,
    pub frames: u64,
    /// Payload of the first WebSocket frame parsed from the buffer. Like `last`, it is empty if no frame was parsed.
    pub first: &'b [u8],
    pub last: &'b [u8],
}

/// Builds a WebSocket upgrade request for `target` on `host`.
#[must_use]
pub(crate) fn upgrade_request(host: &str, target: &str) -> Vec<u8> {
    format!(
        "GET {target} HTTP/1.1\r\nHost: {host}\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Key: c3RyZWFtY2FzdC1wZXJmIQ==\r\nSec-WebSocket-Version: 13\r\n\r\n"
    )
    .into_bytes()
}

/// Result of parsing the server's response to a WebSocket upgrade.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WebSocketUpgradeResponse<'b> {
    /// The HTTP response to the WebSocket upgrade has not fully arrived; more bytes are needed.
    Waiting,
    /// The server accepted the WebSocket upgrade. Holds the byte offset at which frames start.
    Done(usize),
    /// The server rejected the WebSocket upgrade. Holds the HTTP status line.
    Refused(&'b [u8]),
}

/// Parses the response to a WebSocket upgrade request.
#[must_use]
pub(crate) fn parse_upgrade_response(bytes: &[u8]) -> WebSocketUpgradeResponse<'_> {
    let Some(end) = memchr::memmem::find(bytes, b"\r\n\r\n") else { return WebSocketUpgradeResponse::Waiting };
    if bytes.starts_with(b"HTTP/1.1 101 ") {
        return WebSocketUpgradeResponse::Done(end + 4);
    }
    WebSocketUpgradeResponse::Refused(&bytes[..memchr::memchr(b'\r', bytes).unwrap_or(end)])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn server_frame(out: &mut Vec<u8>, head: u8, payload: &[u8]) {
        out.push(head);
        match payload.len() {
            length @ 0..=125 => out.push(length as u8),
            length @ 126..=65_535 => {
                out.push(126);
                out.extend_from_slice(&(length as u16).to_be_bytes());
            }
            length => {
                out.push(127);
                out.extend_from_slice(&(length as u64).to_be_bytes());
            }
        }
        out.extend_from_slice(payload);
    }

    /// Reference implementation of `scan` that parses one frame at a time with `first`.
    fn reference_scan(bytes: &[u8]) -> Vec<Vec<u8>> {
        let mut at = 0;
        let mut found = Vec::new();
        while let Ok(Some(frame)) = first(&bytes[at..]) {
            if frame.opcode != opcode::TEXT || !frame.finished || frame.payload.len() > 65_535 {
                break;
            }
            found.push(frame.payload.to_vec());
            at += frame.size;
        }
        found
    }

    #[test]
    fn scan_stops_at_an_incomplete_frame() {
        let mut bytes = Vec::new();
        for length in [0, 1, 125, 126, 300] {
            server_frame(&mut bytes, 0x81, &vec![length as u8; length]);
        }
        let whole = bytes.len();
        server_frame(&mut bytes, 0x81, b"cut off");
        bytes.truncate(whole + 5);
        let mut left = 2;
        let mut sampled = Vec::new();
        let scanned = scan(&bytes, &mut left, 2, |payload| sampled.push(payload.len()));
        assert_eq!((scanned.size, scanned.frames), (whole, 5));
        assert_eq!((scanned.first.len(), scanned.last.len()), (0, 300));
        assert_eq!(sampled, [1, 126]);
        assert_eq!(left, 1, "the sampling countdown carries over to the next read");
    }

    #[test]
    fn stops_before_control_frames_fragments_and_long_frames() {
        for (head, length) in [(0x89, 0), (0x88, 2), (0x01, 3), (0x80, 3), (0x82, 3), (0x81, 65_536)] {
            let mut bytes = Vec::new();
            server_frame(&mut bytes, 0x81, b"data");
            let before = bytes.len();
            server_frame(&mut bytes, head, &vec![b'x'; length]);
            let scanned = scan(&bytes, &mut 100, 100, |_| {});
            assert_eq!((scanned.size, scanned.frames), (before, 1), "{head:#x}");
            let frame = first(&bytes[before..]).unwrap().unwrap();
            assert_eq!((frame.opcode, frame.payload.len()), (head & 15, length));
        }
    }

    #[test]
    fn server_frames_must_be_plain() {
        assert_eq!(first(&[0x81, 0x80]), Err(WebSocketFrameError::Masked));
        assert_eq!(first(&[0xc1, 1]), Err(WebSocketFrameError::Reserved));
        assert_eq!(first(&[0x81]), Ok(None));
        assert_eq!(first(&[0x81, 127, 0, 0]), Ok(None));
        assert_eq!(first(&[0x81, 127, 255, 255, 255, 255, 255, 255, 255, 255, 0]), Ok(None));
    }

    #[test]
    fn parses_upgrade_responses() {
        assert_eq!(parse_upgrade_response(b"HTTP/1.1 101 Switching"), WebSocketUpgradeResponse::Waiting);
        assert_eq!(
            parse_upgrade_response(b"HTTP/1.1 101 S\r\nA: b\r\n\r\n\x81\x00"),
            WebSocketUpgradeResponse::Done(24)
        );
        assert_eq!(
            parse_upgrade_response(b"HTTP/1.1 503 Busy\r\n\r\n"),
            WebSocketUpgradeResponse::Refused(b"HTTP/1.1 503 Busy")
        );
    }

    proptest! {
        #[test]
        fn scan_matches_the_reference_implementation(
            lengths in prop::collection::vec(0usize..400, 0..20), cut in 0usize..200, every in 1u64..5,
        ) {
            let mut bytes = Vec::new();
            for length in &lengths {
                server_frame(&mut bytes, 0x81, &vec![*length as u8; *length]);
            }
            bytes.truncate(bytes.len().saturating_sub(cut));
            let expected = reference_scan(&bytes);
            let mut left = every;
            let mut sampled = Vec::new();
            let scanned = scan(&bytes, &mut left, every, |payload| sampled.push(payload.to_vec()));
            prop_assert_eq!(scanned.frames as usize, expected.len());
            let wanted: Vec<_> = expected.iter().skip(every as usize - 1).step_by(every as usize).cloned().collect();
            prop_assert_eq!(sampled, wanted);
            prop_assert_eq!(scanned.last, expected.last().map_or(&[][..], |payload| &payload[..]));
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..600)) {
            let scanned = scan(&bytes, &mut 1, 1, |_| {});
            prop_assert!(scanned.size <= bytes.len());
            let _ = first(&bytes[scanned.size..]);
        }
    }
}
