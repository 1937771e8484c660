//! Sans-I/O decoder for incoming WebSocket frames: masking, fragmentation and size limits (RFC 6455 sections 5 and 7).

use std::io::Cursor;

use streamcast_proto::{OPCODE_BINARY, OPCODE_TEXT};
use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::frame::coding::{Control, Data, OpCode};

use super::handshake::MAX_HEAD_BYTES;

/// Maximum frames decoded per call. One read can contain ten thousand frames, and only publish frames are subject to
/// other backpressure.
const MAX_FRAMES_PER_CALL: usize = 128;

/// A complete WebSocket message or control frame from the peer.
#[derive(Debug, PartialEq, Eq)]
pub enum WebSocketMessage<'a> {
    /// A text message; valid UTF-8.
    Text(&'a mut [u8]),
    /// A binary message.
    Binary(&'a mut [u8]),
    /// A ping, to be answered with the same payload.
    Ping(&'a [u8]),
    /// A pong and its payload.
    Pong(&'a [u8]),
    /// A close frame with its code and reason, or `None` if it had no payload.
    Close(Option<(u16, &'a str)>),
}

/// A WebSocket protocol or limit violation that ends the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WebSocketViolation {
    /// Error: the peer sent an invalid WebSocket frame; close code 1002.
    #[error("{0}")]
    Protocol(&'static str),
    /// Error: a text message or close reason is not valid UTF-8; close code 1007.
    #[error("invalid UTF-8 in a text message")]
    NotUtf8,
    /// Error: a WebSocket message exceeds the size limit; close code 1009. Detected from the frame header, before the
    /// payload arrives.
    #[error("message of {size_bytes} bytes exceeds the size limit")]
    TooBig {
        /// Size in bytes of the oversized WebSocket message, summed over the fragment headers received so far.
        size_bytes: u64,
    },
    /// Error: the peer took too long to finish a large message while the shard was short of buffer memory; close code
    /// 1013.
    #[error("incomplete message timed out")]
    Unfinished,
}

/// Incremental WebSocket decoder of one connection. Holds no buffers between messages.
#[derive(Debug, Default)]
pub struct WebSocketDecoder {
    /// Undecoded input, starting at a frame header.
    pending: Vec<u8>,
    /// Concatenated payloads of the fragments received so far.
    fragments: Vec<u8>,
    /// Whether the fragmented message is text; `None` between messages.
    fragmented_text: Option<bool>,
    /// Whether messages may have the RSV1 (compressed) bit. Such messages are delivered as binary, without being
    /// inflated.
    pub allows_compressed: bool,
}

/// Whether the decoder should continue after a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DecoderControlFlow {
    /// Decode the next message.
    Continue,
    /// Stop decoding, and buffer the remaining input for a later call.
    Stop,
}

/// Size of the largest frame header: two bytes, an eight-byte length and a mask.
const MAX_HEADER_BYTES: usize = 14;

impl WebSocketDecoder {
    /// Returns whether the WebSocket decoder holds input that it has not decoded yet. If decoding was stopped early,
    /// that input may contain whole messages.
    #[must_use]
    pub(crate) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Returns the allocated size of the decoder's buffers, for memory accounting.
    #[must_use]
    pub fn buffered_bytes(&self) -> usize {
        self.pending.capacity() + self.fragments.capacity()
    }

    /// Frees spare buffer capacity left by a large message, if at most `bytes` are buffered.
    pub(crate) fn shrink_below(&mut self, bytes: usize) {
        if self.pending.len() + self.fragments.len() <= bytes {
            // Copy instead of shrinking in place, which would leave a heap gap slightly too small for the next large
            // message.
            for buffer in [&mut self.pending, &mut self.fragments] {
                if buffer.capacity() > buffer.len() {
                    *buffer = Vec::from(buffer.as_slice());
                }
            }
        }
    }

    /// Buffers input without decoding it. Returns the number of bytes buffered before the call.
    pub(crate) fn buffer(&mut self, bytes: &[u8]) -> usize {
        let before = self.pending.len();
        self.pending.extend_from_slice(bytes);
        before
    }

    /// Puts back the buffer returned by [`WebSocketDecoder::take_pending`].
    pub(crate) fn restore_pending(&mut self, bytes: Vec<u8>) {
        debug_assert!(self.pending.is_empty(), "input was buffered after take_pending");
        self.pending = bytes;
    }

    /// Returns whether the buffered request head is worth parsing: the bytes after `before` contain an empty line, they
    /// are the first bytes, or the size limit is reached.
    #[must_use]
    pub(crate) fn may_end_head(&self, before: usize) -> bool {
        let new = &self.pending[before.saturating_sub(3)..];
        let ends = |window: &[u8]| window.starts_with(b"\n\n") || window.starts_with(b"\n\r\n");
        before == 0 || self.pending.len() >= MAX_HEAD_BYTES || (0..new.len()).any(|start| ends(&new[start..]))
    }

    /// Removes and returns the undecoded input.
    #[must_use]
    pub(crate) fn take_pending(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.pending)
    }

    /// Returns input that brings a new decoder into the state of this one.
    #[must_use]
    pub(crate) fn into_input(self) -> Vec<u8> {
        let Some(is_text) = self.fragmented_text else { return self.pending };
        // The fragments so far become one non-final frame, with a 64-bit length and a mask of zeros.
        let header = [if is_text { OPCODE_TEXT } else { OPCODE_BINARY }, 0x80 | 127];
        [&header[..], &(self.fragments.len() as u64).to_be_bytes(), &[0; 4], &self.fragments, &self.pending].concat()
    }

    /// Decodes `bytes`, unmasking in place, and calls `on_message` for each complete message in order. Remaining input
    /// is buffered.
    ///
    /// `limit_bytes` bounds a message over all its fragments. Decoding also stops after a fixed number of frames; call
    /// again with empty input to continue.
    ///
    /// # Errors
    /// A [`WebSocketViolation`] if the input breaks the protocol or the size limit.
    pub fn decode(
        &mut self,
        bytes: &mut [u8],
        limit_bytes: usize,
        mut on_message: impl FnMut(WebSocketMessage<'_>) -> DecoderControlFlow,
    ) -> Result<DecoderControlFlow, WebSocketViolation> {
        if self.pending.is_empty() {
            let (used, flow) = self.decode_frames(bytes, limit_bytes, &mut on_message)?;
            self.pending.extend_from_slice(&bytes[used..]);
            return Ok(flow);
        }
        let mut pending = std::mem::take(&mut self.pending);
        if let Some(missing) = missing_bytes(&pending)?.filter(|missing| *missing <= bytes.len()) {
            // Copy only the bytes that complete the buffered partial WebSocket frame. The frames after it are decoded
            // in place, without a copy.
            let (first, rest) = bytes.split_at_mut(missing);
            pending.extend_from_slice(first);
            let (_, flow) = self.decode_frames(&mut pending, limit_bytes, &mut on_message)?;
            let (used, flow) = if flow == DecoderControlFlow::Stop {
                (0, flow)
            } else {
                self.decode_frames(rest, limit_bytes, &mut on_message)?
            };
            pending.clear();
            pending.extend_from_slice(&rest[used..]);
            if !pending.is_empty() {
                self.pending = pending;
            }
            return Ok(flow);
        }
        pending.extend_from_slice(bytes);
        let (used, flow) = self.decode_frames(&mut pending, limit_bytes, &mut on_message)?;
        if used < pending.len() {
            pending.drain(..used);
            self.pending = pending;
        }
        Ok(flow)
    }

    fn decode_frames(
        &mut self,
        bytes: &mut [u8],
        limit_bytes: usize,
        on_message: &mut impl FnMut(WebSocketMessage<'_>) -> DecoderControlFlow,
    ) -> Result<(usize, DecoderControlFlow), WebSocketViolation> {
        let (mut used, mut frames) = (0, 0);
        while let Some((header, header_bytes, length)) = read_header(&bytes[used..])? {
            self.validate_header(&header, length, limit_bytes)?;
            let start = used + header_bytes;
            let Some(end) = usize::try_from(length).ok().and_then(|length| start.checked_add(length)) else {
                return Err(WebSocketViolation::TooBig { size_bytes: length });
            };
            if end > bytes.len() {
                break;
            }
            let payload = &mut bytes[start..end];
            unmask(payload, header.mask.unwrap_or_default());
            used = end;
            frames += 1;
            if self.on_frame(&header, payload, on_message)? == DecoderControlFlow::Stop || frames == MAX_FRAMES_PER_CALL
            {
                return Ok((used, DecoderControlFlow::Stop));
            }
        }
        Ok((used, DecoderControlFlow::Continue))
    }

    /// Validates a frame header before its payload is buffered.
    fn validate_header(&self, header: &FrameHeader, length: u64, limit_bytes: usize) -> Result<(), WebSocketViolation> {
        let begins_message = matches!(header.opcode, OpCode::Data(Data::Text | Data::Binary));
        if header.rsv1 && !(self.allows_compressed && begins_message) || header.rsv2 || header.rsv3 {
            return Err(WebSocketViolation::Protocol("reserved bit set without a negotiated extension"));
        }
        if header.mask.is_none() {
            return Err(WebSocketViolation::Protocol("unmasked client frame"));
        }
        match header.opcode {
            OpCode::Control(Control::Reserved(_)) | OpCode::Data(Data::Reserved(_)) => {
                Err(WebSocketViolation::Protocol("reserved opcode"))
            }
            OpCode::Control(_) if !header.is_final => Err(WebSocketViolation::Protocol("fragmented control frame")),
            OpCode::Control(_) if length > 125 => {
                Err(WebSocketViolation::Protocol("control frame longer than 125 bytes"))
            }
            OpCode::Control(_) => Ok(()),
            OpCode::Data(data) => {
                match (data, self.fragmented_text) {
                    (Data::Continue, None) => {
                        return Err(WebSocketViolation::Protocol("continuation frame without a message"));
                    }
                    (Data::Text | Data::Binary, Some(_)) => {
                        return Err(WebSocketViolation::Protocol("new message inside a fragmented message"));
                    }
                    _ => {}
                }
                let size_bytes = length.saturating_add(self.fragments.len() as u64);
                if size_bytes > limit_bytes as u64 { Err(WebSocketViolation::TooBig { size_bytes }) } else { Ok(()) }
            }
        }
    }

    fn on_frame(
        &mut self,
        header: &FrameHeader,
        payload: &mut [u8],
        on_message: &mut impl FnMut(WebSocketMessage<'_>) -> DecoderControlFlow,
    ) -> Result<DecoderControlFlow, WebSocketViolation> {
        match header.opcode {
            OpCode::Control(Control::Ping) => Ok(on_message(WebSocketMessage::Ping(payload))),
            OpCode::Control(Control::Pong) => Ok(on_message(WebSocketMessage::Pong(payload))),
            OpCode::Control(_) => Ok(on_message(WebSocketMessage::Close(close_payload(payload)?))),
            OpCode::Data(data) => {
                let text = match data {
                    Data::Continue => self.fragmented_text.unwrap_or(false),
                    _ => data == Data::Text && !header.rsv1,
                };
                if !header.is_final {
                    self.fragmented_text = Some(text);
                    self.fragments.extend_from_slice(payload);
                    return Ok(DecoderControlFlow::Continue);
                }
                if self.fragmented_text.take().is_none() {
                    return emit_message(text, payload, on_message);
                }
                let mut message = std::mem::take(&mut self.fragments);
                message.extend_from_slice(payload);
                emit_message(text, &mut message, on_message)
            }
        }
    }
}

fn emit_message(
    text: bool,
    payload: &mut [u8],
    on_message: &mut impl FnMut(WebSocketMessage<'_>) -> DecoderControlFlow,
) -> Result<DecoderControlFlow, WebSocketViolation> {
    if !text {
        return Ok(on_message(WebSocketMessage::Binary(payload)));
    }
    if simdutf8::basic::from_utf8(payload).is_err() {
        return Err(WebSocketViolation::NotUtf8);
    }
    Ok(on_message(WebSocketMessage::Text(payload)))
}

fn read_header(bytes: &[u8]) -> Result<Option<(FrameHeader, usize, u64)>, WebSocketViolation> {
    let mut cursor = Cursor::new(&bytes[..bytes.len().min(MAX_HEADER_BYTES)]);
    match FrameHeader::parse(&mut cursor) {
        Ok(Some((header, length))) => Ok(Some((header, cursor.position() as usize, length))),
        Ok(None) => Ok(None),
        Err(_) => Err(WebSocketViolation::Protocol("malformed frame header")),
    }
}

/// Returns how many more bytes the partial WebSocket frame in `pending` needs; `None` if its header is incomplete or
/// `pending` holds more than that frame.
fn missing_bytes(pending: &[u8]) -> Result<Option<usize>, WebSocketViolation> {
    let Some((_, header_bytes, length)) = read_header(pending)? else { return Ok(None) };
    let frame_bytes = usize::try_from(length).ok().and_then(|length| length.checked_add(header_bytes));
    Ok(frame_bytes.and_then(|frame_bytes| frame_bytes.checked_sub(pending.len())))
}

/// Parses the code and reason of a close frame (RFC 6455 section 7.4).
fn close_payload(payload: &[u8]) -> Result<Option<(u16, &str)>, WebSocketViolation> {
    match payload {
        [] => Ok(None),
        [_] => Err(WebSocketViolation::Protocol("close frame with a one-byte payload")),
        [high, low, reason @ ..] => {
            let code = u16::from_be_bytes([*high, *low]);
            if !matches!(code, 1000..=1003 | 1007..=1014 | 3000..=4999) {
                return Err(WebSocketViolation::Protocol("invalid close code"));
            }
            let reason = simdutf8::basic::from_utf8(reason).map_err(|_| WebSocketViolation::NotUtf8)?;
            Ok(Some((code, reason)))
        }
    }
}

/// Applies a mask in place (RFC 6455 section 5.3), eight bytes at a time.
pub(crate) fn unmask(payload: &mut [u8], mask: [u8; 4]) {
    let [a, b, c, d] = mask;
    let wide = u64::from_ne_bytes([a, b, c, d, a, b, c, d]);
    if wide == 0 {
        return;
    }
    let (words, rest) = payload.as_chunks_mut();
    for word in words {
        *word = (u64::from_ne_bytes(*word) ^ wide).to_ne_bytes();
    }
    for (byte, key) in rest.iter_mut().zip(mask.iter().cycle()) {
        *byte ^= key;
    }
}

#[cfg(test)]
mod tests;
