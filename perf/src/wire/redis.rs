//! Client for Redis 7: each row is stored with XADD and delivered with PUBLISH.
//!
//! With `appendfsync always`, Redis syncs its log before writing any output of the same event loop iteration, so a row
//! is durable before subscribers see it.

use super::error::excerpt;
use super::{
    ClientConnectionError, ConnectRequest, HandshakeStartPosition, HandshakeStep, MessageParserSink,
    ParsedMessagesSummary, PublishReply, PublishRequest, WireProtocol,
};
use crate::net::mask::MaskKeyGenerator;

/// Client for the Redis RESP2 protocol.
pub(crate) struct RedisProtocol {
    stores: bool,
    fanout: bool,
}

impl RedisProtocol {
    /// Creates a client. If `fanout` is set, each XADD is followed by a PUBLISH.
    pub(crate) fn new(fanout: bool) -> Self {
        Self { stores: true, fanout }
    }

    /// Creates a client that sends no XADD.
    pub(crate) fn publish_only() -> Self {
        Self { stores: false, fanout: true }
    }
}

impl WireProtocol for RedisProtocol {
    fn opening(
        &self,
        request: &ConnectRequest,
        _: u64,
        step: u32,
        received: &[u8],
    ) -> Result<HandshakeStep, ClientConnectionError> {
        let ready = |used| Ok(HandshakeStep::Ready { used, opened: HandshakeStartPosition::default() });
        match (request, step) {
            (
                ConnectRequest::Subscribe { offset: Some(_), .. } | ConnectRequest::Subscribe { filter: Some(_), .. },
                _,
            ) => Err(ClientConnectionError::Refused(
                "the generator supports neither replay nor filters for redis".into(),
            )),
            (ConnectRequest::Subscribe { stream, .. }, 0) => {
                let mut send = Vec::new();
                command(&mut send, &[b"SUBSCRIBE", stream.as_bytes()]);
                Ok(HandshakeStep::Next { used: 0, send })
            }
            (ConnectRequest::Publish { .. }, 0) => {
                let mut send = Vec::new();
                command(&mut send, &[b"PING"]);
                Ok(HandshakeStep::Next { used: 0, send })
            }
            _ => match value(received, MAX_DEPTH)? {
                Some(used) if received[0] == b'-' => Err(ClientConnectionError::Refused(excerpt(&received[..used]))),
                Some(used) => ready(used),
                None => Ok(HandshakeStep::Wait),
            },
        }
    }

    fn messages<'b>(
        &self,
        bytes: &'b [u8],
        sink: &mut MessageParserSink<'_>,
    ) -> Result<ParsedMessagesSummary<'b>, ClientConnectionError> {
        let mut found = ParsedMessagesSummary::default();
        while let Some((message, used)) = message(&bytes[found.used..])? {
            found.used += used;
            if found.messages == 0 {
                found.first = message;
            }
            found.messages += 1;
            found.last = message;
            *sink.left -= 1;
            if *sink.left == 0 {
                *sink.left = sink.every;
                (sink.sampled)(message);
            }
        }
        Ok(found)
    }

    fn request(&self, out: &mut Vec<u8>, _: &mut MaskKeyGenerator, request: &PublishRequest<'_>) {
        let mut row = Vec::with_capacity(128);
        for at in 0..u64::from(request.rows) {
            row.clear();
            request.writer.write(&mut row, request.first_index + at, request.due_ns);
            if self.stores {
                command(out, &[b"XADD", request.stream.as_bytes(), b"*", b"d", &row]);
            }
            if self.fanout {
                command(out, &[b"PUBLISH", request.stream.as_bytes(), &row]);
            }
        }
    }

    fn replies_per_request(&self, rows: u32) -> u32 {
        rows * (u32::from(self.stores) + u32::from(self.fanout))
    }

    fn replies(
        &self,
        bytes: &[u8],
        replies: &mut Vec<PublishReply>,
        _: &mut Vec<u8>,
    ) -> Result<usize, ClientConnectionError> {
        let mut used = 0;
        while let Some(size) = value(&bytes[used..], MAX_DEPTH)? {
            replies.push(match bytes[used] {
                b'-' => PublishReply::Refused(excerpt(&bytes[used..used + size])),
                _ => PublishReply::Ok,
            });
            used += size;
        }
        Ok(used)
    }

    fn replays(&self) -> bool {
        false
    }
}

/// Appends a command as a RESP array of bulk strings.
fn command(out: &mut Vec<u8>, words: &[&[u8]]) {
    let mut digits = itoa::Buffer::new();
    out.push(b'*');
    out.extend_from_slice(digits.format(words.len()).as_bytes());
    for word in words {
        out.extend_from_slice(b"\r\n$");
        out.extend_from_slice(digits.format(word.len()).as_bytes());
        out.extend_from_slice(b"\r\n");
        out.extend_from_slice(word);
    }
    out.extend_from_slice(b"\r\n");
}

/// The RESP prefix of every pub/sub message, up to the channel name.
const MESSAGE: &[u8] = b"*3\r\n$7\r\nmessage\r\n";

/// Parses the pub/sub message at the start of `bytes` and returns its payload and total size.
fn message(bytes: &[u8]) -> Result<Option<(&[u8], usize)>, ClientConnectionError> {
    let Some(head) = bytes.get(..MESSAGE.len()) else { return Ok(None) };
    if head != MESSAGE {
        return Err(ClientConnectionError::Protocol(excerpt(bytes)));
    }
    let Some((_, payload_at)) = bulk(bytes, MESSAGE.len())? else { return Ok(None) };
    bulk(bytes, payload_at)
}

/// Parses the bulk string at offset `at` and returns it with the offset that follows it.
fn bulk(bytes: &[u8], at: usize) -> Result<Option<(&[u8], usize)>, ClientConnectionError> {
    let Some((length, start)) = number(bytes, at, b'$')? else { return Ok(None) };
    let end = start.saturating_add(length);
    Ok(bytes.get(..end.saturating_add(2)).map(|whole| (&whole[start..end], end + 2)))
}

/// Parses a RESP length header, such as `$5`, that starts with the type byte `mark` at offset `at`. Returns the length
/// and the offset of the next line.
fn number(bytes: &[u8], at: usize, mark: u8) -> Result<Option<(usize, usize)>, ClientConnectionError> {
    let mut value = 0usize;
    let mut index = at + 1;
    match bytes.get(at) {
        None => return Ok(None),
        Some(&found) if found == mark => {}
        Some(_) => return Err(ClientConnectionError::Protocol(excerpt(&bytes[at..]))),
    }
    loop {
        match bytes.get(index) {
            None => return Ok(None),
            Some(digit @ b'0'..=b'9') if index - at < 12 => value = value * 10 + usize::from(digit - b'0'),
            Some(b'\r') if index > at + 1 => return Ok(Some((value, index + 2))),
            Some(_) => return Err(ClientConnectionError::Protocol(excerpt(&bytes[at..]))),
        }
        index += 1;
    }
}

/// Maximum nesting depth of RESP arrays.
const MAX_DEPTH: u32 = 4;

/// Returns the size of the RESP value at the start of `bytes`; `None` if it is incomplete.
fn value(bytes: &[u8], depth: u32) -> Result<Option<usize>, ClientConnectionError> {
    let Some(mark) = bytes.first() else { return Ok(None) };
    match mark {
        b'+' | b'-' | b':' => Ok(memchr::memchr(b'\n', bytes).map(|end| end + 1)),
        b'$' if bytes.starts_with(b"$-1") => Ok(bytes.get(..5).map(|_| 5)),
        b'$' => Ok(bulk(bytes, 0)?.map(|(_, end)| end)),
        b'*' if depth > 0 => {
            let Some((count, mut at)) = number(bytes, 0, b'*')? else { return Ok(None) };
            for _ in 0..count {
                match bytes.get(at..).map(|rest| value(rest, depth - 1)).transpose()?.flatten() {
                    Some(size) => at += size,
                    None => return Ok(None),
                }
            }
            Ok(Some(at))
        }
        _ => Err(ClientConnectionError::Protocol(excerpt(bytes))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::row::{RowWriter, trade};

    #[test]
    fn commands_are_arrays_of_bulk_strings() {
        let mut out = Vec::new();
        command(&mut out, &[b"XADD", b"s", b"*"]);
        assert_eq!(out, b"*3\r\n$4\r\nXADD\r\n$1\r\ns\r\n$1\r\n*\r\n");
        assert_eq!(value(&out, 1).unwrap(), Some(out.len()));
        for cut in 0..out.len() {
            assert_eq!(value(&out[..cut], 1).unwrap(), None, "{cut}");
        }
    }

    #[test]
    fn scan_stops_at_an_incomplete_message() {
        let mut bytes = Vec::new();
        for payload in [&b"{\"a\":1}"[..], b"", b"cut"] {
            command(&mut bytes, &[b"message", b"trades", payload]);
        }
        bytes.truncate(bytes.len() - 4);
        let mut seen = Vec::new();
        let mut sampled = |message: &[u8]| seen.push(message.to_vec());
        let (mut left, mut response) = (1, Vec::new());
        let mut sink = MessageParserSink { left: &mut left, every: 1, sampled: &mut sampled, response: &mut response };
        let found = RedisProtocol::new(true).messages(&bytes, &mut sink).unwrap();
        assert_eq!(found.messages, 2);
        assert_eq!((found.first, found.last), (&b"{\"a\":1}"[..], &b""[..]));
        assert_eq!(seen.len(), 2);
        assert!(message(b"*3\r\n$9\r\nsubscribe\r\n").is_err());
    }

    #[test]
    fn fanout_expects_two_replies_per_row() {
        let writer = RowWriter::new(&trade()).unwrap();
        let request = PublishRequest {
            stream: "t",
            writer: &writer,
            first_index: 0,
            rows: 2,
            due_ns: 1,
            seq: None,
            connection: 1,
        };
        for (fanout, commands) in [(false, 2), (true, 4)] {
            let redis = RedisProtocol::new(fanout);
            let mut out = Vec::new();
            redis.request(&mut out, &mut MaskKeyGenerator::new(1), &request);
            let (mut at, mut count) = (0, 0);
            while let Some(size) = value(&out[at..], 1).unwrap() {
                at += size;
                count += 1;
            }
            assert_eq!((count, at), (commands, out.len()));
            assert_eq!(redis.replies_per_request(2), commands);
        }
    }

    #[test]
    fn replies_of_every_type() {
        let bytes = b"$3\r\n1-1\r\n:5\r\n+PONG\r\n-ERR no\r\n$-1\r\n*-";
        let mut replies = Vec::new();
        let used = RedisProtocol::new(true).replies(&bytes[..bytes.len() - 2], &mut replies, &mut Vec::new()).unwrap();
        assert_eq!(used, bytes.len() - 2);
        assert_eq!(replies.len(), 5);
        assert!(matches!(&replies[3], PublishReply::Refused(text) if text.contains("ERR no")));
        assert!(value(b"!", 1).is_err());
        assert!(value(&b"*1\r\n".repeat(9), 4).is_err());
        assert!(value(b"$x\r\n", 1).is_err());
    }
}
