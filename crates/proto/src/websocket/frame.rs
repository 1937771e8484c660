//! Encoding of server-to-client WebSocket frames (RFC 6455 section 5.2).
//!
//! The broker neither masks nor fragments frames, so a header is 2, 4 or 10 bytes long.

/// WebSocket opcode of a UTF-8 text frame.
pub const OPCODE_TEXT: u8 = 1;
/// WebSocket opcode of a binary frame.
pub const OPCODE_BINARY: u8 = 2;
/// WebSocket opcode of a close frame.
pub const OPCODE_CLOSE: u8 = 8;
/// WebSocket opcode of a ping frame.
pub const OPCODE_PING: u8 = 9;
/// WebSocket opcode of a pong frame.
pub const OPCODE_PONG: u8 = 10;

/// Appends the header of an unfragmented, unmasked WebSocket frame with a payload of `length_bytes`.
#[inline]
pub fn push_frame_header(out: &mut Vec<u8>, opcode: u8, length_bytes: usize) {
    let first = 0x80 | opcode;
    if length_bytes < 126 {
        out.extend_from_slice(&[first, length_bytes as u8]);
    } else if length_bytes <= usize::from(u16::MAX) {
        let length = (length_bytes as u16).to_be_bytes();
        out.extend_from_slice(&[first, 126, length[0], length[1]]);
    } else {
        out.extend_from_slice(&[first, 127]);
        out.extend_from_slice(&(length_bytes as u64).to_be_bytes());
    }
}

/// Returns the size of the WebSocket frame header for a payload of `length_bytes`.
#[inline]
#[must_use]
pub const fn frame_header_bytes(length_bytes: usize) -> usize {
    match length_bytes {
        0..126 => 2,
        126..=0xFFFF => 4,
        _ => 10,
    }
}

/// Appends an unfragmented, unmasked WebSocket frame: header and payload.
#[inline]
pub fn push_frame(out: &mut Vec<u8>, opcode: u8, payload: &[u8]) {
    push_frame_header(out, opcode, payload.len());
    out.extend_from_slice(payload);
}

/// Appends a WebSocket close frame. `reason` must not exceed 123 bytes (RFC 6455 section 5.5).
pub fn push_close_frame(out: &mut Vec<u8>, code: u16, reason: &str) {
    debug_assert!(reason.len() <= 123, "a close reason is at most 123 bytes");
    push_frame_header(out, OPCODE_CLOSE, 2 + reason.len());
    out.extend_from_slice(&code.to_be_bytes());
    out.extend_from_slice(reason.as_bytes());
}

/// Splits a buffer of unmasked WebSocket frames into the first frame and the remainder. Returns `None` if the buffer
/// holds no complete frame.
#[inline]
#[must_use]
pub fn split_first_frame(frames: &[u8]) -> Option<(&[u8], &[u8])> {
    let (header, length) = match *frames.get(1)? {
        126 => (4, usize::from(u16::from_be_bytes(frames.get(2..4)?.try_into().ok()?))),
        127 => (10, usize::try_from(u64::from_be_bytes(frames.get(2..10)?.try_into().ok()?)).ok()?),
        length => (2, usize::from(length)),
    };
    frames.split_at_checked(header + length)
}

/// Iterates over the complete frames in a buffer of unmasked WebSocket frames.
#[inline]
pub fn iter_frames(frames: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = frames;
    std::iter::from_fn(move || {
        let (first, remainder) = split_first_frame(rest)?;
        rest = remainder;
        Some(first)
    })
}

/// Returns the opcode of the first frame in `frames`, which must not be empty.
#[inline]
#[must_use]
pub fn frame_opcode(frames: &[u8]) -> u8 {
    frames[0] & 0x0F
}

/// Returns the payload of one complete, unmasked WebSocket frame.
#[inline]
#[must_use]
pub fn frame_payload(frame: &[u8]) -> &[u8] {
    match frame[1] {
        126 => &frame[4..],
        127 => &frame[10..],
        _ => &frame[2..],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concatenated_frames_are_split() {
        let lengths = [0, 1, 125, 126, 65_535, 65_536];
        let mut frames = Vec::new();
        lengths.iter().for_each(|length| push_frame(&mut frames, OPCODE_TEXT, &vec![b'x'; *length]));
        let mut rest = frames.as_slice();
        for length in lengths {
            let (first, remainder) = split_first_frame(rest).unwrap();
            assert_eq!(frame_payload(first).len(), length);
            rest = remainder;
        }
        assert!(rest.is_empty() && split_first_frame(rest).is_none() && split_first_frame(&frames[..1]).is_none());
    }
}
