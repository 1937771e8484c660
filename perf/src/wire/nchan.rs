//! Client for Nchan, the nginx pub/sub module: WebSocket subscribers, and publishers that POST on a keep-alive
//! connection.

use std::net::SocketAddr;

use super::error::excerpt;
use super::http::reply;
use super::streamcast::scan_messages;
use super::{
    ClientConnectionError, ConnectRequest, HandshakeStartPosition, HandshakeStep, MessageParserSink,
    ParsedMessagesSummary, PublishReply, PublishRequest, WireProtocol,
};
use crate::net::http;
use crate::net::mask::MaskKeyGenerator;
use crate::net::websocket::{self, WebSocketUpgradeResponse};

/// Client for an Nchan server with `/sub/NAME` and `/pub/NAME` locations.
pub(crate) struct NchanProtocol {
    host: String,
}

impl NchanProtocol {
    /// Creates a client for the server at `address`.
    pub(crate) fn new(address: SocketAddr) -> Self {
        Self { host: address.to_string() }
    }
}

impl WireProtocol for NchanProtocol {
    fn opening(
        &self,
        request: &ConnectRequest,
        _: u64,
        step: u32,
        received: &[u8],
    ) -> Result<HandshakeStep, ClientConnectionError> {
        match (request, step) {
            (
                ConnectRequest::Subscribe { offset: Some(_), .. } | ConnectRequest::Subscribe { filter: Some(_), .. },
                _,
            ) => Err(ClientConnectionError::Refused(
                "the generator supports neither replay nor filters for nchan".into(),
            )),
            (ConnectRequest::Subscribe { stream, .. }, 0) => Ok(HandshakeStep::Next {
                used: 0,
                send: websocket::upgrade_request(&self.host, &format!("/sub/{stream}")),
            }),
            (ConnectRequest::Subscribe { .. }, _) => match websocket::parse_upgrade_response(received) {
                WebSocketUpgradeResponse::Waiting => Ok(HandshakeStep::Wait),
                WebSocketUpgradeResponse::Done(used) => {
                    Ok(HandshakeStep::Ready { used, opened: HandshakeStartPosition::default() })
                }
                WebSocketUpgradeResponse::Refused(line) => Err(ClientConnectionError::Refused(excerpt(line))),
            },
            (ConnectRequest::Publish { .. }, _) => {
                Ok(HandshakeStep::Ready { used: 0, opened: HandshakeStartPosition::default() })
            }
        }
    }

    fn messages<'b>(
        &self,
        bytes: &'b [u8],
        sink: &mut MessageParserSink<'_>,
    ) -> Result<ParsedMessagesSummary<'b>, ClientConnectionError> {
        scan_messages(bytes, sink)
    }

    fn request(&self, out: &mut Vec<u8>, _: &mut MaskKeyGenerator, request: &PublishRequest<'_>) {
        let mut row = Vec::with_capacity(128);
        for at in 0..u64::from(request.rows) {
            row.clear();
            request.writer.write(&mut row, request.first_index + at, request.due_ns);
            let head = format!(
                "POST /pub/{} HTTP/1.1\r\nHost: {}\r\nContent-Length: {}\r\n\r\n",
                request.stream,
                self.host,
                row.len()
            );
            out.extend_from_slice(head.as_bytes());
            out.extend_from_slice(&row);
        }
    }

    fn replies_per_request(&self, rows: u32) -> u32 {
        rows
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_responses_with_and_without_a_body() {
        let bytes = b"HTTP/1.1 202 Accepted\r\nContent-Length: 2\r\n\r\nokHTTP/1.1 403 No\r\n\r\nHTTP/1.1 2";
        let nchan = NchanProtocol::new("127.0.0.1:1".parse().unwrap());
        let mut replies = Vec::new();
        let used = nchan.replies(bytes, &mut replies, &mut Vec::new()).unwrap();
        assert_eq!(&bytes[used..], b"HTTP/1.1 2");
        assert_eq!(replies[0], PublishReply::Ok);
        assert!(matches!(&replies[1], PublishReply::Refused(text) if text.contains("403")));
        assert!(nchan.replies(b"nonsense\r\n\r\n", &mut replies, &mut Vec::new()).is_err());
    }
}
