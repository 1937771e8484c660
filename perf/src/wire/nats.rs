//! Client for core NATS (no persistence) and JetStream (persisted, and synced if the server is so configured).

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use serde_json::{Value, json};

use super::error::excerpt;
use super::{
    ClientConnectionError, ConnectRequest, HandshakeStartPosition, HandshakeStep, MessageParserSink,
    ParsedMessagesSummary, PublishReply, PublishRequest, WireProtocol,
};
use crate::net::mask::MaskKeyGenerator;

/// Storage and delivery mode of a NATS server: core NATS or one of two JetStream setups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NatsDeliveryMode {
    /// The server runs as core NATS without JetStream, so rows are delivered but not stored.
    None,
    /// JetStream with one push consumer per subscriber.
    Consumers,
    /// JetStream republishing each stored row to core NATS subscribers.
    Republish,
}

/// Client for the NATS text protocol.
pub(crate) struct NatsProtocol {
    store: NatsDeliveryMode,
}

const CONNECT: &str = "CONNECT {\"verbose\":false,\"pedantic\":false,\"headers\":true,\"no_responders\":false}\r\n";

impl NatsProtocol {
    /// Creates a client for core NATS publish and subscribe.
    pub(crate) fn core() -> Self {
        Self { store: NatsDeliveryMode::None }
    }

    /// Creates a JetStream client that uses one push consumer per subscriber.
    pub(crate) fn jetstream() -> Self {
        Self { store: NatsDeliveryMode::Consumers }
    }

    /// Creates a JetStream client whose stream republishes to core NATS subscribers.
    pub(crate) fn republish() -> Self {
        Self { store: NatsDeliveryMode::Republish }
    }

    fn subscribe(
        &self,
        stream: &str,
        offset: Option<u64>,
        number: u64,
        step: u32,
        received: &[u8],
    ) -> Result<HandshakeStep, ClientConnectionError> {
        let consumer = self.store == NatsDeliveryMode::Consumers || offset.is_some();
        match (consumer, step) {
            (false, 0) => {
                let subject = if self.store == NatsDeliveryMode::None { stream.to_owned() } else { live(stream) };
                next(format!("{CONNECT}SUB {subject} 1\r\nPING\r\n"))
            }
            (false, _) => until_pong(received),
            (true, 0) => {
                let request = consumer_config(stream, offset, number).to_string();
                let length = request.len();
                next(format!(
                    "{CONNECT}SUB {inbox} 2\r\nPUB $JS.API.CONSUMER.CREATE.{stream} {inbox} {length}\r\n{request}\r\n",
                    inbox = inbox(number)
                ))
            }
            (true, 1) => match parse_api_response(received)? {
                Some(used) => {
                    Ok(HandshakeStep::Next { used, send: format!("SUB deliver.{number} 1\r\n").into_bytes() })
                }
                None => Ok(HandshakeStep::Wait),
            },
            // Do not wait for the server to confirm the SUB: the JetStream consumer tracks messages from its creation,
            // so none can be lost in between.
            (true, _) => Ok(HandshakeStep::Ready { used: 0, opened: HandshakeStartPosition::default() }),
        }
    }
}

fn next(send: String) -> Result<HandshakeStep, ClientConnectionError> {
    Ok(HandshakeStep::Next { used: 0, send: send.into_bytes() })
}

fn inbox(number: u64) -> String {
    format!("_INBOX.perf.{number}")
}

fn live(stream: &str) -> String {
    format!("live.{stream}")
}

fn consumer_config(stream: &str, offset: Option<u64>, number: u64) -> Value {
    let mut config = json!({
        "deliver_subject": format!("deliver.{number}"),
        "deliver_policy": "new",
        "ack_policy": "none",
        "replay_policy": "instant",
        "mem_storage": true,
        "num_replicas": 1,
    });
    match offset {
        None => {}
        Some(0) => config["deliver_policy"] = "all".into(),
        Some(offset) => {
            config["deliver_policy"] = "by_start_sequence".into();
            config["opt_start_seq"] = offset.into();
        }
    }
    json!({ "stream_name": stream, "config": config })
}

impl WireProtocol for NatsProtocol {
    fn opening(
        &self,
        request: &ConnectRequest,
        number: u64,
        step: u32,
        received: &[u8],
    ) -> Result<HandshakeStep, ClientConnectionError> {
        match (request, step) {
            (ConnectRequest::Subscribe { filter: Some(_), .. }, _) => {
                Err(ClientConnectionError::Refused("nats has no filter".into()))
            }
            (ConnectRequest::Subscribe { offset: Some(_), .. }, _) if self.store == NatsDeliveryMode::None => {
                Err(ClientConnectionError::Refused("core nats has no replay".into()))
            }
            (ConnectRequest::Subscribe { stream, offset, .. }, _) => {
                self.subscribe(stream, *offset, number, step, received)
            }
            (ConnectRequest::Publish { .. }, 0) => next(format!("{CONNECT}SUB {} 2\r\nPING\r\n", inbox(number))),
            (ConnectRequest::Publish { .. }, _) => until_pong(received),
        }
    }

    fn messages<'b>(
        &self,
        bytes: &'b [u8],
        sink: &mut MessageParserSink<'_>,
    ) -> Result<ParsedMessagesSummary<'b>, ClientConnectionError> {
        let mut found = ParsedMessagesSummary::default();
        while let Some(parse_operation) = parse_operation(&bytes[found.used..])? {
            found.used += parse_operation.used;
            match parse_operation.operation {
                NatsOperation::Message(message) => {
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
                NatsOperation::Ping => sink.response.extend_from_slice(b"PONG\r\n"),
                NatsOperation::Pong | NatsOperation::Other => {}
            }
        }
        Ok(found)
    }

    fn request(&self, out: &mut Vec<u8>, _: &mut MaskKeyGenerator, request: &PublishRequest<'_>) {
        let mut row = Vec::with_capacity(128);
        let mut digits = itoa::Buffer::new();
        for at in 0..u64::from(request.rows) {
            row.clear();
            request.writer.write(&mut row, request.first_index + at, request.due_ns);
            out.extend_from_slice(b"PUB ");
            out.extend_from_slice(request.stream.as_bytes());
            if self.store != NatsDeliveryMode::None {
                out.extend_from_slice(b" _INBOX.perf.");
                out.extend_from_slice(digits.format(request.connection).as_bytes());
            }
            out.push(b' ');
            out.extend_from_slice(digits.format(row.len()).as_bytes());
            out.extend_from_slice(b"\r\n");
            out.extend_from_slice(&row);
            out.extend_from_slice(b"\r\n");
        }
        if self.store == NatsDeliveryMode::None {
            out.extend_from_slice(b"PING\r\n");
        }
    }

    fn replies_per_request(&self, rows: u32) -> u32 {
        if self.store == NatsDeliveryMode::None { 1 } else { rows }
    }

    fn replies(
        &self,
        bytes: &[u8],
        replies: &mut Vec<PublishReply>,
        response: &mut Vec<u8>,
    ) -> Result<usize, ClientConnectionError> {
        let mut used = 0;
        while let Some(parse_operation) = parse_operation(&bytes[used..])? {
            used += parse_operation.used;
            match parse_operation.operation {
                NatsOperation::Message(message) if memchr::memmem::find(message, b"\"error\"").is_some() => {
                    replies.push(PublishReply::Refused(excerpt(message)));
                }
                NatsOperation::Message(_) => replies.push(PublishReply::Ok),
                NatsOperation::Pong if self.store == NatsDeliveryMode::None => replies.push(PublishReply::Ok),
                NatsOperation::Ping => response.extend_from_slice(b"PONG\r\n"),
                NatsOperation::Pong | NatsOperation::Other => {}
            }
        }
        Ok(used)
    }

    fn prepare(&self, address: SocketAddr, stream: &str) -> Result<(), ClientConnectionError> {
        if self.store == NatsDeliveryMode::None {
            return Ok(());
        }
        let mut config = json!({
            "name": stream, "subjects": [stream], "storage": "file", "num_replicas": 1,
            "retention": "limits", "discard": "old", "max_consumers": 1_000_000, "max_msgs": -1, "max_bytes": -1,
        });
        if self.store == NatsDeliveryMode::Republish {
            config["republish"] = json!({ "src": stream, "dest": live(stream) });
        }
        let config = config.to_string();
        let mut socket = TcpStream::connect(address)?;
        socket.set_read_timeout(Some(Duration::from_secs(10)))?;
        let length = config.len();
        let inbox = inbox(0);
        write!(
            socket,
            "{CONNECT}SUB {inbox} 2\r\nPUB $JS.API.STREAM.CREATE.{stream} {inbox} {length}\r\n{config}\r\n"
        )?;
        let mut received = Vec::new();
        while parse_api_response(&received)?.is_none() {
            let mut chunk = [0; 4096];
            match socket.read(&mut chunk)? {
                0 => return Err(ClientConnectionError::Ended),
                count => received.extend_from_slice(&chunk[..count]),
            }
        }
        Ok(())
    }

    /// The readiness probe connects as a publisher, because subscribing needs the JetStream stream, which is only
    /// created once the server is ready.
    fn probe(&self, stream: &str) -> ConnectRequest {
        ConnectRequest::Publish { stream: stream.to_owned(), publisher: None }
    }

    fn replays(&self) -> bool {
        self.store != NatsDeliveryMode::None
    }
}

enum NatsOperation<'b> {
    Message(&'b [u8]),
    Ping,
    Pong,
    Other,
}

struct ParsedNatsOperation<'b> {
    operation: NatsOperation<'b>,
    used: usize,
}

/// Parses the NATS operation at the start of `bytes`, including its payload; `None` if it is incomplete.
fn parse_operation(bytes: &[u8]) -> Result<Option<ParsedNatsOperation<'_>>, ClientConnectionError> {
    let Some(end) = memchr::memchr(b'\n', bytes) else { return Ok(None) };
    let line = &bytes[..end];
    let used = end + 1;
    let simple = |operation| Ok(Some(ParsedNatsOperation { operation, used }));
    match line {
        [b'M', b'S', b'G', ..] | [b'H', b'M', b'S', b'G', ..] => {
            let length = last_number(line).ok_or_else(|| ClientConnectionError::Protocol(excerpt(line)))?;
            let stop = used.saturating_add(length);
            let whole = bytes.get(used..stop.saturating_add(2));
            Ok(whole
                .map(|_| ParsedNatsOperation { operation: NatsOperation::Message(&bytes[used..stop]), used: stop + 2 }))
        }
        [b'P', b'I', b'N', b'G', ..] => simple(NatsOperation::Ping),
        [b'P', b'O', b'N', b'G', ..] => simple(NatsOperation::Pong),
        [b'-', b'E', b'R', b'R', ..] => Err(ClientConnectionError::Refused(excerpt(line))),
        [b'+', ..] | [b'I', b'N', b'F', b'O', ..] => simple(NatsOperation::Other),
        _ => Err(ClientConnectionError::Protocol(excerpt(line))),
    }
}

/// Parses the last space-separated number of a line that ends with a carriage return.
fn last_number(line: &[u8]) -> Option<usize> {
    let mut value = 0usize;
    let mut scale = 1usize;
    for byte in line.strip_suffix(b"\r")?.iter().rev() {
        match byte {
            b'0'..=b'9' => {
                value = value.checked_add(usize::from(byte - b'0').checked_mul(scale)?)?;
                scale = scale.checked_mul(10)?;
            }
            b' ' if scale > 1 => return Some(value),
            _ => return None,
        }
    }
    None
}

fn until_pong(received: &[u8]) -> Result<HandshakeStep, ClientConnectionError> {
    let mut used = 0;
    while let Some(parse_operation) = parse_operation(&received[used..])? {
        used += parse_operation.used;
        if matches!(parse_operation.operation, NatsOperation::Pong) {
            return Ok(HandshakeStep::Ready { used, opened: HandshakeStartPosition::default() });
        }
    }
    Ok(HandshakeStep::Wait)
}

/// Parses the reply to a JetStream API request and returns the bytes consumed, or `None` if it is incomplete. Fails if
/// the reply reports an error.
fn parse_api_response(received: &[u8]) -> Result<Option<usize>, ClientConnectionError> {
    let mut used = 0;
    while let Some(parse_operation) = parse_operation(&received[used..])? {
        used += parse_operation.used;
        if let NatsOperation::Message(message) = parse_operation.operation {
            let response: Value = serde_json::from_slice(message).unwrap_or_default();
            return match response.get("error") {
                None => Ok(Some(used)),
                Some(error) => Err(ClientConnectionError::Refused(excerpt(error.to_string().as_bytes()))),
            };
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::row::{RowWriter, trade};

    fn scan<'b>(bytes: &'b [u8], response: &mut Vec<u8>) -> Result<ParsedMessagesSummary<'b>, ClientConnectionError> {
        let mut sampled = |_: &[u8]| {};
        let mut left = 1;
        NatsProtocol::core()
            .messages(bytes, &mut MessageParserSink { left: &mut left, every: 1, sampled: &mut sampled, response })
    }

    #[test]
    fn messages_with_and_without_headers() {
        let bytes =
            b"INFO {}\r\nMSG t 1 3\r\nabc\r\nHMSG t 1 re.ply 12 15\r\nNATS/1.0\r\n\r\nxyz\r\nPING\r\nMSG t 1 9\r\ncut";
        let mut response = Vec::new();
        let found = scan(bytes, &mut response).unwrap();
        assert_eq!(found.messages, 2);
        assert_eq!(found.first, b"abc");
        assert!(found.last.ends_with(b"xyz"));
        assert_eq!(&bytes[found.used..], b"MSG t 1 9\r\ncut");
        assert_eq!(response, b"PONG\r\n");
        assert!(scan(b"-ERR 'Slow Consumer'\r\n", &mut response).is_err());
        assert!(scan(b"MSG t 1 x\r\n", &mut response).is_err());
        assert!(scan(b"HTTP/1.1 400\r\n", &mut response).is_err());
    }

    #[test]
    fn requests_carry_the_reply_subject_of_their_connection() {
        let writer = RowWriter::new(&trade()).unwrap();
        let request = PublishRequest {
            stream: "t",
            writer: &writer,
            first_index: 0,
            rows: 2,
            due_ns: 1,
            seq: None,
            connection: 7,
        };
        let text = |nats: NatsProtocol| {
            let mut out = Vec::new();
            nats.request(&mut out, &mut MaskKeyGenerator::new(1), &request);
            (String::from_utf8(out).unwrap(), nats.replies_per_request(2))
        };
        let (stored, replies) = text(NatsProtocol::jetstream());
        assert!(stored.starts_with("PUB t _INBOX.perf.7 "));
        assert_eq!((stored.matches("PUB t ").count(), replies), (2, 2));
        let (core, replies) = text(NatsProtocol::core());
        assert!(core.ends_with("\r\nPING\r\n"));
        assert_eq!(replies, 1);
    }

    #[test]
    fn api_errors_are_reported() {
        let ok = b"+OK\r\nMSG _INBOX.perf.1 2 13\r\n{\"type\":\"ok\"}\r\n";
        assert_eq!(parse_api_response(ok).unwrap(), Some(ok.len()));
        assert_eq!(parse_api_response(&ok[..20]).unwrap(), None);
        let error = b"MSG i 2 30\r\n{\"error\":{\"description\":\"no\"}}\r\n";
        assert!(parse_api_response(error).unwrap_err().to_string().contains("no"));
    }
}
