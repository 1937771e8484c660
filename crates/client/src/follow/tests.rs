//! A follower against a broker whose answers are written down, because no real one can be stopped between two of them.

use futures_util::{SinkExt, StreamExt};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio_tungstenite::accept_async;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::CloseFrame;

use super::*;

/// What a connection is answered with.
#[derive(Clone, Copy)]
enum Answer {
    /// The greeting of the stream with this id.
    Greeting(&'static str),
    Close(u16, &'static str),
    /// An answer of HTTP with this status and body.
    NoPage(u16, &'static str),
    /// The connection is closed.
    Nothing,
}

impl Answer {
    async fn give(self, socket: TcpStream) {
        let message = match self {
            Self::Greeting(id) => Message::text(format!(r#"{{"streamcast":4,"end_offset":9,"stream_id":"{id}"}}"#)),
            Self::Close(code, reason) => Message::Close(Some(CloseFrame { code: code.into(), reason: reason.into() })),
            Self::Nothing => return,
            Self::NoPage(status, body) => {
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

/// How following ends that begins too far back and gets no page, if the stream is asked for after that.
async fn without_pages(then: Answer) -> ClientError {
    too_far_back([Answer::NoPage(404, ""), then]).await
}

/// The same with these answers from the request for a page on.
async fn too_far_back([page, then]: [Answer; 2]) -> ClientError {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = Address::parse(&format!("ws://{}/r", listener.local_addr().expect("bound"))).expect("an address");
    let too_old = Answer::Close(4416, r#"{"error":"not_replayable","why":"too_old"}"#);
    tokio::spawn(async move {
        for answer in [too_old, Answer::Greeting("one"), page, then] {
            tokio::spawn(answer.give(listener.accept().await.expect("a connection").0));
        }
    });
    let (wait, options) = (Duration::ZERO, Options::default());
    let follow = Follow { address, offset: Some(1), filter: None, stream_id: None, wait, retry: None, options };
    Follower::new(follow).next().await.expect_err("it cannot go on")
}

#[tokio::test]
async fn rows_are_called_too_old_only_while_their_stream_is_there() {
    let error = without_pages(Answer::Greeting("one")).await;
    assert!(matches!(error, ClientError::Closed(Closed { kind: CloseKind::NotReplayable(_), .. })), "{error}");
    let error = without_pages(Answer::Close(4404, "{}")).await;
    assert!(matches!(error, ClientError::Closed(Closed { kind: CloseKind::NoSuchStream(_), .. })), "{error}");
    let error = without_pages(Answer::Greeting("another")).await;
    assert!(matches!(error, ClientError::AnotherStream { .. }), "{error}");
}

#[tokio::test]
async fn rows_that_are_gone_are_not_called_too_old() {
    let expired = r#"{"error":{"code":"cursor_expired","details":{"earliest":"cur_x","earliestOffset":7}}}"#;
    let error = too_far_back([Answer::NoPage(410, expired), Answer::Greeting("one")]).await.to_string();
    assert!(error.starts_with("offset 1 is no longer in the broker's log, which goes on at 7."), "{error}");
    let error = without_pages(Answer::Greeting("one")).await.to_string();
    assert!(error.contains("raise its max_replay"), "{error}");
}

#[tokio::test]
async fn a_page_is_asked_for_once_when_there_is_no_time_for_attempts() {
    let error = too_far_back([Answer::Nothing, Answer::Greeting("one")]).await;
    // A second request would be answered with nothing either, and a third find nobody listening.
    assert!(matches!(error, ClientError::Lost(_)), "{error}");
}
