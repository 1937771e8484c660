//! Publishing through the HTTP batch API. Each request is one atomic batch and is acknowledged once durable.

use std::io::Write as _;
use std::net::SocketAddr;

use super::error::excerpt;
use super::{
    ClientConnectionError, ConnectRequest, HandshakeStartPosition, HandshakeStep, MessageParserSink,
    ParsedMessagesSummary, PublishReply, PublishRequest, WireProtocol,
};
use crate::net::http::{self, HttpResponse};
use crate::net::mask::MaskKeyGenerator;

/// Characters reserved for the `Content-Length` value, which is filled in after the body is written.
const LENGTH_DIGITS: usize = 10;

/// Publish-only client for the HTTP batch API.
pub(crate) struct BatchApiProtocol {
    host: String,
}

impl BatchApiProtocol {
    /// Creates a client for the server at `address`.
    pub(crate) fn new(address: SocketAddr) -> Self {
        Self { host: address.to_string() }
    }
}

impl WireProtocol for BatchApiProtocol {
    fn opening(
        &self,
        request: &ConnectRequest,
        _: u64,
        step: u32,
        received: &[u8],
    ) -> Result<HandshakeStep, ClientConnectionError> {
        match (request, step) {
            // An HTTP publisher needs no handshake.
            (ConnectRequest::Publish { .. }, _) => {
                Ok(HandshakeStep::Ready { used: 0, opened: HandshakeStartPosition::default() })
            }
            (ConnectRequest::Subscribe { stream, .. }, 0) => {
                let send = format!("GET /v1/streams/{stream} HTTP/1.1\r\nHost: {}\r\n\r\n", self.host).into_bytes();
                Ok(HandshakeStep::Next { used: 0, send })
            }
            (ConnectRequest::Subscribe { .. }, _) => match http::response(received)? {
                None => Ok(HandshakeStep::Wait),
                Some(response) if response.head.status == 200 => {
                    Ok(HandshakeStep::Ready { used: response.size, opened: HandshakeStartPosition::default() })
                }
                Some(_) => Err(ClientConnectionError::Refused(excerpt(received))),
            },
        }
    }

    fn messages<'b>(
        &self,
        bytes: &'b [u8],
        _: &mut MessageParserSink<'_>,
    ) -> Result<ParsedMessagesSummary<'b>, ClientConnectionError> {
        if bytes.is_empty() {
            return Ok(ParsedMessagesSummary::default());
        }
        Err(ClientConnectionError::Protocol("unexpected data: the HTTP client only publishes".into()))
    }

    fn request(&self, out: &mut Vec<u8>, _: &mut MaskKeyGenerator, request: &PublishRequest<'_>) {
        // Writing to a `Vec` cannot fail.
        let _ = write!(
            out,
            "POST /v1/streams/{}/entries HTTP/1.1\r\nHost: {}\r\nContent-Type: application/json\r\nContent-Length: ",
            request.stream, self.host
        );
        let length_at = out.len();
        out.extend_from_slice(&[b' '; LENGTH_DIGITS]);
        out.extend_from_slice(b"\r\n\r\n");
        let body_at = out.len();
        out.extend_from_slice(b"{\"entries\":[");
        for at in 0..u64::from(request.rows) {
            if at > 0 {
                out.push(b',');
            }
            request.writer.write(out, request.first_index + at, request.due_ns);
        }
        out.extend_from_slice(b"],\"returnEntryIds\":false");
        if let Some(seq) = request.seq {
            let _ = write!(out, ",\"idempotencyKey\":\"{}-{seq}-{}\"", request.connection, request.due_ns);
        }
        out.push(b'}');
        let mut digits = itoa::Buffer::new();
        let digits = digits.format(out.len() - body_at).as_bytes();
        out[length_at..length_at + digits.len()].copy_from_slice(digits);
    }

    fn replies(
        &self,
        bytes: &[u8],
        replies: &mut Vec<PublishReply>,
        _: &mut Vec<u8>,
    ) -> Result<usize, ClientConnectionError> {
        let mut used = 0;
        while let Some(response) = http::response(&bytes[used..])? {
            replies.push(reply(&response, &bytes[used..]));
            used += response.size;
        }
        Ok(used)
    }

    fn replays(&self) -> bool {
        false
    }
}

/// Maps an HTTP response to a publish reply. `bytes` must start with the raw response, which is quoted on failure.
pub(super) fn reply(response: &HttpResponse<'_>, bytes: &[u8]) -> PublishReply {
    match response.head.status {
        200..300 => PublishReply::Ok,
        _ => PublishReply::Refused(excerpt(&bytes[..response.size])),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::row::{RowWriter, trade};

    fn request(rows: u32, seq: Option<u64>) -> Vec<u8> {
        let writer = RowWriter::new(&trade()).unwrap();
        let stream = "trades";
        let request = PublishRequest { stream, writer: &writer, first_index: 5, rows, due_ns: 7, seq, connection: 3 };
        let mut out = Vec::new();
        BatchApiProtocol::new("127.0.0.1:1".parse().unwrap()).request(
            &mut out,
            &mut MaskKeyGenerator::new(1),
            &request,
        );
        out
    }

    #[test]
    fn each_request_is_one_batch() {
        for (rows, seq) in [(1, None), (3, Some(9))] {
            let bytes = request(rows, seq);
            let text = String::from_utf8(bytes).unwrap();
            let (head, body) = text.split_once("\r\n\r\n").unwrap();
            assert!(head.starts_with("POST /v1/streams/trades/entries HTTP/1.1\r\nHost: 127.0.0.1:1\r\n"), "{head}");
            let length = head.lines().find_map(|line| line.strip_prefix("Content-Length:")).unwrap();
            assert_eq!(length.trim().parse(), Ok(body.len()));
            let body: serde_json::Value = serde_json::from_str(body).unwrap();
            assert_eq!(body["entries"].as_array().unwrap().len(), rows as usize);
            assert_eq!(body["entries"][0]["id"], 5);
            assert_eq!(body["returnEntryIds"], false);
            assert_eq!(body["idempotencyKey"].as_str(), seq.map(|_| "3-9-7"));
        }
    }

    #[test]
    fn parses_publish_replies_and_probe_responses() {
        let wire = BatchApiProtocol::new("127.0.0.1:1".parse().unwrap());
        let bytes =
            b"HTTP/1.1 201 Created\r\ncontent-length: 2\r\n\r\n{}HTTP/1.1 429 No\r\ncontent-length: 1\r\n\r\nxHTTP/1";
        let mut replies = Vec::new();
        assert_eq!(wire.replies(bytes, &mut replies, &mut Vec::new()).unwrap(), bytes.len() - 6);
        assert_eq!(replies[0], PublishReply::Ok);
        assert!(matches!(&replies[1], PublishReply::Refused(text) if text.contains("429")), "{replies:?}");
        let request = wire.probe("trades");
        assert!(matches!(wire.opening(&request, 0, 0, b""), Ok(HandshakeStep::Next { .. })));
        assert!(matches!(wire.opening(&request, 0, 1, b"HTTP/1.1 200 OK\r\n"), Ok(HandshakeStep::Wait)));
        assert!(matches!(wire.opening(&request, 0, 1, b"HTTP/1.1 200 OK\r\n\r\n"), Ok(HandshakeStep::Ready { .. })));
        assert!(matches!(
            wire.opening(&request, 0, 1, b"HTTP/1.1 404 No\r\n\r\n"),
            Err(ClientConnectionError::Refused(_))
        ));
    }
}
