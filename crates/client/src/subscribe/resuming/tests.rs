//! Tests of the resuming subscriber against a scripted broker, for races that a real broker cannot reproduce on demand.

use futures_util::{SinkExt, StreamExt};
use streamcast_proto::DiagnosticDisplayExt as _;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio_tungstenite::accept_async;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::CloseFrame;

use super::*;

/// The scripted broker's response to one connection.
#[derive(Clone, Copy)]
enum ScriptedResponse {
    /// Sends a greeting with this stream id.
    Greeting(&'static str),
    Close(u16, &'static str),
    /// Sends an HTTP response with this status and body.
    HttpError(u16, &'static str),
    /// Closes the connection without a response.
    Disconnect,
}

impl ScriptedResponse {
    async fn send(self, socket: TcpStream) {
        let message = match self {
            Self::Greeting(id) => Message::text(format!(r#"{{"streamcast":4,"end_offset":9,"stream_id":"{id}"}}"#)),
            Self::Close(code, reason) => Message::Close(Some(CloseFrame { code: code.into(), reason: reason.into() })),
            Self::Disconnect => return,
            Self::HttpError(status, body) => {
                let mut lines = BufReader::new(socket).lines();
                while lines.next_line().await.expect("a request").is_some_and(|line| !line.is_empty()) {}
                let answer = format!("HTTP/1.1 {status} No\r\ncontent-length: {}\r\n\r\n{body}", body.len());
                return lines.get_mut().write_all(answer.as_bytes()).await.expect("sent");
            }
        };
        let mut peer = accept_async(socket).await.expect("an upgrade");
        peer.send(message).await.expect("sent");
        while peer.next().await.is_some_and(|message| message.is_ok()) {}
    }
}

/// Returns the subscriber's error when the replay is too old, the page request gets a 404, and the next connection gets
/// `then`.
async fn error_after_page_404(then: ScriptedResponse) -> ClientError {
    catch_up_error([ScriptedResponse::HttpError(404, ""), then]).await
}

/// Returns the subscriber's error when the replay is too old, the page request gets `page`, and the next connection
/// gets `then`.
async fn catch_up_error([page, then]: [ScriptedResponse; 2]) -> ClientError {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address =
        StreamAddress::parse(&format!("ws://{}/r", listener.local_addr().expect("bound"))).expect("an address");
    let too_old = ScriptedResponse::Close(4416, r#"{"error":"not_replayable","why":"too_old"}"#);
    tokio::spawn(async move {
        for answer in [too_old, ScriptedResponse::Greeting("one"), page, then] {
            tokio::spawn(answer.send(listener.accept().await.expect("a connection").0));
        }
    });
    let (wait, options) = (Duration::ZERO, ConnectionOptions::default());
    let subscribe_options = ResumingSubscriberOptions {
        address,
        offset: Some(1),
        filter: None,
        stream_id: None,
        connect_retry_timeout: wait,
        reconnect_timeout: None,
        connection: options,
    };
    ResumingSubscriber::new(subscribe_options).next().await.expect_err("a permanent error")
}

#[tokio::test]
async fn too_old_is_reported_only_if_the_stream_is_unchanged() {
    let error = error_after_page_404(ScriptedResponse::Greeting("one")).await;
    assert!(
        matches!(error, ClientError::Closed(ReceivedCloseFrame { kind: DecodedCloseReason::NotReplayable(_), .. })),
        "{error}"
    );
    let error = error_after_page_404(ScriptedResponse::Close(4404, "{}")).await;
    assert!(
        matches!(error, ClientError::Closed(ReceivedCloseFrame { kind: DecodedCloseReason::NoSuchStream(_), .. })),
        "{error}"
    );
    let error = error_after_page_404(ScriptedResponse::Greeting("another")).await;
    assert!(matches!(error, ClientError::StreamIdMismatch { .. }), "{error}");
}

#[tokio::test]
async fn evicted_rows_are_not_reported_as_too_old() {
    let expired = r#"{"error":{"code":"cursor_expired","details":{"earliest":"cur_x","earliestOffset":7}}}"#;
    let error = catch_up_error([ScriptedResponse::HttpError(410, expired), ScriptedResponse::Greeting("one")])
        .await
        .to_string();
    assert!(error.starts_with("offset 1 is no longer available, the earliest is 7"), "{error}");
    let error = error_after_page_404(ScriptedResponse::Greeting("one")).await.coded().to_string();
    assert!(error.contains("[replay_too_old]"), "{error}");
}

#[tokio::test]
async fn page_request_is_not_retried_with_zero_timeout() {
    let error = catch_up_error([ScriptedResponse::Disconnect, ScriptedResponse::Greeting("one")]).await;
    // With retries, the third request would find no listener and the error would be `Connect`.
    assert!(matches!(error, ClientError::NoResponse | ClientError::ConnectionLost(_)), "{error}");
}
