//! Client for the streamcast WebSocket protocol: a greeting, then one `[offset,ts,row]` text frame per row.

use std::fmt::Write;
use std::net::SocketAddr;

use serde::Deserialize;

use super::error::excerpt;
use super::{
    ClientConnectionError, ConnectRequest, HandshakeStartPosition, HandshakeStep, MessageParserSink,
    ParsedMessagesSummary, PublishReply, PublishRequest, WireProtocol,
};
use crate::net::mask::{self, MaskKeyGenerator};
use crate::net::websocket::{self, WebSocketUpgradeResponse, opcode};
use crate::row::leading_number;

/// Client for the streamcast WebSocket protocol.
pub(crate) struct StreamcastProtocol {
    host: String,
    stream_prefix: String,
}

impl StreamcastProtocol {
    /// Creates a client for the server at `address`.
    pub(crate) fn new(address: SocketAddr) -> Self {
        Self { host: address.to_string(), stream_prefix: String::new() }
    }

    /// Prepends `prefix` to the name of every stream.
    pub(crate) fn with_stream_prefix(self, prefix: &str) -> Self {
        Self { stream_prefix: prefix.to_owned(), ..self }
    }
}

impl WireProtocol for StreamcastProtocol {
    fn opening(
        &self,
        request: &ConnectRequest,
        _: u64,
        step: u32,
        received: &[u8],
    ) -> Result<HandshakeStep, ClientConnectionError> {
        match step {
            0 => {
                let mut target = target(request);
                target.insert_str(1, &self.stream_prefix);
                Ok(HandshakeStep::Next { used: 0, send: websocket::upgrade_request(&self.host, &target) })
            }
            1 => match websocket::parse_upgrade_response(received) {
                WebSocketUpgradeResponse::Waiting => Ok(HandshakeStep::Wait),
                WebSocketUpgradeResponse::Done(used) => Ok(HandshakeStep::Next { used, send: Vec::new() }),
                WebSocketUpgradeResponse::Refused(line) => Err(ClientConnectionError::Refused(excerpt(line))),
            },
            _ => greeting(request, received),
        }
    }

    /// Checks server readiness by connecting as a publisher. A subscriber connection would skew publish benchmarks,
    /// because the server keeps encoding rows for a few seconds after it closes.
    fn probe(&self, stream: &str) -> ConnectRequest {
        ConnectRequest::Publish { stream: stream.to_owned(), publisher: None }
    }

    fn messages<'b>(
        &self,
        bytes: &'b [u8],
        sink: &mut MessageParserSink<'_>,
    ) -> Result<ParsedMessagesSummary<'b>, ClientConnectionError> {
        scan_messages(bytes, sink)
    }

    fn offset(&self, message: &[u8]) -> Option<u64> {
        leading_number(message.strip_prefix(b"[")?)
    }

    fn request(&self, out: &mut Vec<u8>, keys: &mut MaskKeyGenerator, request: &PublishRequest<'_>) {
        mask::push_frame(out, opcode::TEXT, keys, |out| {
            if let Some(seq) = request.seq {
                out.push(b'[');
                out.extend_from_slice(itoa::Buffer::new().format(seq).as_bytes());
                out.push(b',');
            }
            if request.rows == 1 {
                request.writer.write(out, request.first_index, request.due_ns);
            } else {
                for at in 0..u64::from(request.rows) {
                    out.push(if at == 0 { b'[' } else { b',' });
                    request.writer.write(out, request.first_index + at, request.due_ns);
                }
                out.push(b']');
            }
            if request.seq.is_some() {
                out.push(b']');
            }
        });
    }

    fn replies(
        &self,
        bytes: &[u8],
        replies: &mut Vec<PublishReply>,
        response: &mut Vec<u8>,
    ) -> Result<usize, ClientConnectionError> {
        let mut used = 0;
        while let Some(frame) = websocket::first(&bytes[used..])? {
            used += frame.size;
            if !control(frame.opcode, frame.payload, response)? {
                replies.push(match frame.payload.starts_with(b"{\"ok\":") {
                    true => PublishReply::Ok,
                    false => PublishReply::Refused(excerpt(frame.payload)),
                });
            }
        }
        Ok(used)
    }

    fn filters(&self) -> bool {
        true
    }
}

/// Scans WebSocket messages, using the fast path for row frames and the general parser for all others.
pub(super) fn scan_messages<'b>(
    bytes: &'b [u8],
    sink: &mut MessageParserSink<'_>,
) -> Result<ParsedMessagesSummary<'b>, ClientConnectionError> {
    let mut found = ParsedMessagesSummary::default();
    loop {
        let scanned = websocket::scan(&bytes[found.used..], sink.left, sink.every, &mut *sink.sampled);
        add(&mut found, scanned.size, scanned.frames, scanned.first, scanned.last);
        let frame = match websocket::first(&bytes[found.used..]) {
            Ok(Some(frame)) => frame,
            Ok(None) => return Ok(found),
            // If valid messages precede an invalid WebSocket frame, return them first. The next call starts at the
            // invalid frame and reports the error.
            Err(_) if found.used > 0 => return Ok(found),
            Err(error) => return Err(error.into()),
        };
        if control(frame.opcode, frame.payload, sink.response)? {
            add(&mut found, frame.size, 0, &[], &[]);
            continue;
        }
        if !frame.finished {
            return Err(ClientConnectionError::Protocol("fragmented message".into()));
        }
        add(&mut found, frame.size, 1, frame.payload, frame.payload);
        *sink.left -= 1;
        if *sink.left == 0 {
            *sink.left = sink.every;
            (sink.sampled)(frame.payload);
        }
    }
}

fn add<'b>(found: &mut ParsedMessagesSummary<'b>, used: usize, messages: u64, first: &'b [u8], last: &'b [u8]) {
    found.used += used;
    if messages > 0 {
        if found.messages == 0 {
            found.first = first;
        }
        found.messages += messages;
        found.last = last;
    }
}

/// Handles a ping, pong or close frame. Returns `false` for a data frame.
fn control(code: u8, payload: &[u8], response: &mut Vec<u8>) -> Result<bool, ClientConnectionError> {
    match code {
        opcode::PING => {
            mask::push_frame(response, opcode::PONG, &mut MaskKeyGenerator::new(payload.len() as u64), |out| {
                out.extend_from_slice(payload);
            });
            Ok(true)
        }
        opcode::PONG => Ok(true),
        opcode::CLOSE => Err(match payload {
            [high, low, reason @ ..] => {
                ClientConnectionError::Closed { code: u16::from_be_bytes([*high, *low]), reason: excerpt(reason) }
            }
            _ => ClientConnectionError::Closed { code: 1005, reason: String::new() },
        }),
        _ => Ok(false),
    }
}

/// Builds the path and query string of the WebSocket upgrade request.
fn target(request: &ConnectRequest) -> String {
    let mut target = String::from("/");
    match request {
        ConnectRequest::Subscribe { stream, offset, filter } => {
            escape(&mut target, stream);
            let mut separator = '?';
            if let Some(offset) = offset {
                let _ = write!(target, "{separator}offset={offset}");
                separator = '&';
            }
            if let Some(filter) = filter {
                let _ = write!(target, "{separator}where=");
                escape(&mut target, filter);
            }
        }
        ConnectRequest::Publish { stream, publisher } => {
            escape(&mut target, stream);
            target.push_str("?publish");
            if let Some(publisher) = publisher {
                target.push_str("&publisher=");
                escape(&mut target, publisher);
            }
        }
    }
    target
}

fn escape(out: &mut String, text: &str) {
    for byte in text.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => out.push(byte as char),
            other => {
                let _ = write!(out, "%{other:02X}");
            }
        }
    }
}

/// The fields of the server's greeting that the generator uses.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ServerGreeting {
    streamcast: Option<u64>,
    end_offset: Option<u64>,
    replay: Option<(u64, u64)>,
    publisher: Option<GreetingPublisherSequence>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct GreetingPublisherSequence {
    last_seq: Option<u64>,
}

/// Parses the greeting frame that completes the handshake.
fn greeting(request: &ConnectRequest, received: &[u8]) -> Result<HandshakeStep, ClientConnectionError> {
    let Some(frame) = websocket::first(received)? else { return Ok(HandshakeStep::Wait) };
    let mut send = Vec::new();
    if control(frame.opcode, frame.payload, &mut send)? {
        // A slow server may send a WebSocket ping before its greeting. Answer it and keep waiting for the greeting.
        return Ok(HandshakeStep::Next { used: frame.size, send });
    }
    let parsed: ServerGreeting = serde_json::from_slice(frame.payload).unwrap_or_default();
    if parsed.streamcast.is_none() || !frame.payload.starts_with(b"{") {
        return Err(ClientConnectionError::Protocol(format!("expected a greeting, got {}", excerpt(frame.payload))));
    }
    let first_offset = match request {
        // Take the first offset from the greeting, since a replay may start later than the requested offset.
        ConnectRequest::Subscribe { filter: None, offset: Some(_), .. } => parsed.replay.map(|replay| replay.0),
        ConnectRequest::Subscribe { filter: None, offset: None, .. } => parsed.end_offset,
        _ => None,
    };
    let last_seq = parsed.publisher.and_then(|mark| mark.last_seq).unwrap_or(0);
    Ok(HandshakeStep::Ready { used: frame.size, opened: HandshakeStartPosition { first_offset, last_seq } })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::row::{RowWriter, trade};

    fn frame(head: u8, payload: &[u8]) -> Vec<u8> {
        let mut out = vec![head];
        if payload.len() < 126 {
            out.push(payload.len() as u8);
        } else {
            out.push(126);
            out.extend_from_slice(&(payload.len() as u16).to_be_bytes());
        }
        out.extend_from_slice(payload);
        out
    }

    fn wire() -> StreamcastProtocol {
        StreamcastProtocol::new("127.0.0.1:1".parse().unwrap())
    }

    #[test]
    fn targets() {
        let subscribe = |offset, filter: Option<&str>| {
            target(&ConnectRequest::Subscribe { stream: "a b".into(), offset, filter: filter.map(Into::into) })
        };
        assert_eq!(subscribe(None, None), "/a%20b");
        assert_eq!(subscribe(Some(0), None), "/a%20b?offset=0");
        assert_eq!(subscribe(Some(7), Some("{\"c\":1}")), "/a%20b?offset=7&where=%7B%22c%22%3A1%7D");
        assert_eq!(subscribe(None, Some("{}")), "/a%20b?where=%7B%7D");
        let publish = ConnectRequest::Publish { stream: "t".into(), publisher: Some("p/1".into()) };
        assert_eq!(target(&publish), "/t?publish&publisher=p%2F1");
    }

    #[test]
    fn handshake_runs_from_upgrade_to_greeting() {
        let request = ConnectRequest::Subscribe { stream: "t".into(), offset: Some(0), filter: None };
        let HandshakeStep::Next { send, .. } = wire().opening(&request, 0, 0, b"").unwrap() else {
            panic!("a request first")
        };
        assert!(send.starts_with(b"GET /t?offset=0 HTTP/1.1\r\n"));
        let head = b"HTTP/1.1 101 Switching Protocols\r\n\r\n";
        assert_eq!(
            wire().opening(&request, 0, 1, head).unwrap(),
            HandshakeStep::Next { used: head.len(), send: Vec::new() }
        );
        let hello = frame(0x81, br#"{"streamcast":4,"end_offset":9,"replay":[3,9]}"#);
        let opened = HandshakeStartPosition { first_offset: Some(3), last_seq: 0 };
        assert_eq!(wire().opening(&request, 0, 2, &hello).unwrap(), HandshakeStep::Ready { used: hello.len(), opened });
        assert_eq!(wire().opening(&request, 0, 2, &hello[..9]).unwrap(), HandshakeStep::Wait);
        let close = frame(0x88, b"\x11\x34{}");
        assert_eq!(wire().opening(&request, 0, 2, &close).unwrap_err().to_string(), "the server closed with 4404 {}");
        assert!(wire().opening(&request, 0, 2, &frame(0x81, b"[1]")).is_err());
    }

    #[test]
    fn messages_between_pings_are_all_counted() {
        let mut bytes = frame(0x81, b"[5,1,{}]");
        bytes.extend(frame(0x89, b"hi"));
        bytes.extend(frame(0x81, &[b'x'; 200]));
        bytes.extend(frame(0x81, b"[7,1,{}]"));
        bytes.extend(frame(0x81, b"cut")[..3].to_vec());
        let (mut left, mut response, mut seen) = (1, Vec::new(), 0);
        let mut sampled = |_: &[u8]| seen += 1;
        let mut sink = MessageParserSink { left: &mut left, every: 1, sampled: &mut sampled, response: &mut response };
        let found = wire().messages(&bytes, &mut sink).unwrap();
        assert_eq!((found.messages, found.used), (3, bytes.len() - 3));
        assert_eq!((wire().offset(found.first), wire().offset(found.last)), (Some(5), Some(7)));
        assert_eq!(seen, 3);
        assert_eq!(response[0], 0x8a, "a pong");
        assert_eq!(wire().offset(b"[null,1,{}]"), None);
    }

    #[test]
    fn requests_are_frames_of_rows() {
        let writer = RowWriter::new(&trade()).unwrap();
        let text = |rows, seq| {
            let mut out = Vec::new();
            let request =
                PublishRequest { stream: "t", writer: &writer, first_index: 3, rows, due_ns: 5, seq, connection: 1 };
            wire().request(&mut out, &mut MaskKeyGenerator::new(1), &request);
            let header = if out[1] & 0x7f == 126 { 4 } else { 2 };
            let key = out[header..header + 4].try_into().unwrap();
            let mut payload = out.split_off(header + 4);
            mask::apply(&mut payload, key);
            serde_json::from_slice::<serde_json::Value>(&payload).unwrap()
        };
        assert_eq!(text(1, None)["id"], 3);
        assert_eq!(text(3, None).as_array().unwrap().len(), 3);
        assert_eq!(text(1, Some(8))[0], 8);
        assert_eq!(text(2, Some(8))[1][1]["id"], 4);
    }

    #[test]
    fn replies_in_order() {
        let mut bytes = frame(0x81, b"{\"ok\":[1]}");
        bytes.extend(frame(0x81, b"{\"error\":\"rejected\"}"));
        bytes.push(0x81);
        let mut replies = Vec::new();
        let used = wire().replies(&bytes, &mut replies, &mut Vec::new()).unwrap();
        assert_eq!(used, bytes.len() - 1);
        assert_eq!(replies[0], PublishReply::Ok);
        assert!(matches!(&replies[1], PublishReply::Refused(text) if text.contains("rejected")));
    }
}
