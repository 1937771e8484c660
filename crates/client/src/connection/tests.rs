//! Tests of the WebSocket connection against fake brokers on loopback.

use std::time::Duration;

use futures_util::{SinkExt, StreamExt};
use streamcast_proto::DecodedCloseReason;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_tungstenite::accept_async;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::CloseFrame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;

use super::*;

const GREETING: &str = r#"{"streamcast":4,"stream":"r","end_offset":null}"#;

type ServerSocket = WebSocketStream<TcpStream>;

/// Starts a fake broker that runs `behave` on its first TCP connection.
async fn broker<F>(behave: impl FnOnce(TcpStream) -> F + Send + 'static) -> StreamAddress
where
    F: Future<Output = ()> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let port = listener.local_addr().expect("an address").port();
    tokio::spawn(async move {
        let (socket, _) = listener.accept().await.expect("a connection");
        behave(socket).await;
    });
    StreamAddress::parse(&format!("ws://127.0.0.1:{port}/r")).expect("an address")
}

/// Starts a fake broker that accepts the upgrade, sends a greeting and then runs `behave`.
async fn greeting_broker<F>(behave: impl FnOnce(ServerSocket) -> F + Send + 'static) -> StreamAddress
where
    F: Future<Output = ()> + Send + 'static,
{
    broker(|socket| async move {
        let mut peer = accept_async(socket).await.expect("an upgrade");
        peer.send(Message::text(GREETING)).await.expect("sent");
        behave(peer).await;
    })
    .await
}

/// Options with a short ping interval, and timeouts long enough for a loaded machine.
fn fast_ping_options() -> ConnectionOptions {
    ConnectionOptions {
        connect_timeout: Duration::from_secs(60),
        ping_interval: Duration::from_millis(50),
        pong_timeout: Duration::from_secs(60),
        close_timeout: Duration::from_millis(500),
        max_message_bytes: 8 << 20,
        trust: TlsTrustStore::default(),
        run: None,
    }
}

async fn open(address: &StreamAddress, options: &ConnectionOptions) -> Result<BrokerConnection, ClientError> {
    BrokerConnection::open(address, "/r", options).await.map(|(connection, _)| connection)
}

fn closed(error: &ClientError) -> Option<&DecodedCloseReason> {
    match error {
        ClientError::Closed(closed) => Some(&closed.kind),
        _ => None,
    }
}

#[tokio::test]
async fn frames_come_in_order_in_text_or_binary_and_of_any_size() {
    let address = greeting_broker(|mut peer| async move {
        for size in [1, 100_000, 3 << 20] {
            peer.send(Message::text("x".repeat(size))).await.expect("sent");
            peer.send(Message::Ping(Bytes::new())).await.expect("sent");
        }
        peer.send(Message::binary("é".as_bytes().to_vec())).await.expect("sent");
        peer.send(Message::binary(vec![0xff])).await.expect("sent");
        while peer.next().await.is_some_and(|message| message.is_ok()) {}
    })
    .await;
    let mut connection = open(&address, &ConnectionOptions::default()).await.expect("open");
    for size in [1, 100_000, 3 << 20] {
        assert_eq!(connection.next().await.expect("a frame").len(), size);
    }
    assert_eq!(connection.next().await.expect("a frame").as_str(), "é");
    assert!(matches!(connection.next().await, Err(ClientError::Protocol(_))));
}

#[tokio::test]
async fn a_frame_over_the_limit_is_an_error() {
    let address = greeting_broker(|mut peer| async move {
        let _ = peer.send(Message::text("x".repeat(9 << 20))).await;
    })
    .await;
    let mut connection = open(&address, &fast_ping_options()).await.expect("open");
    let error = connection.next().await.expect_err("too large").to_string();
    assert!(error.contains("limit of 8388608"), "{error}");
}

#[tokio::test]
async fn pings_are_answered_and_sent() {
    let (sender, pongs) = tokio::sync::oneshot::channel();
    let address = greeting_broker(|mut peer| async move {
        peer.send(Message::Ping(Bytes::from_static(b"hello"))).await.expect("sent");
        let (mut answered, mut pinged) = (false, 0);
        while !answered || pinged < 14 {
            match peer.next().await {
                Some(Ok(Message::Pong(payload))) => answered = payload.as_ref() == b"hello",
                // tungstenite answers a ping when it reads one.
                Some(Ok(Message::Ping(_))) => pinged += 1,
                other => panic!("{other:?}"),
            }
        }
        sender.send(()).expect("the receiver is alive");
        peer.send(Message::text("done")).await.expect("sent");
        while peer.next().await.is_some_and(|message| message.is_ok()) {}
    })
    .await;
    // Fourteen pings take longer than the pong timeout, so the test passes only if pongs are noticed.
    let options = ConnectionOptions {
        ping_interval: Duration::from_millis(250),
        pong_timeout: Duration::from_secs(3),
        ..fast_ping_options()
    };
    let mut connection = open(&address, &options).await.expect("open");
    assert_eq!(connection.next().await.expect("kept alive").as_str(), "done");
    pongs.await.expect("pings both ways");
}

#[tokio::test]
async fn unanswered_ping_ends_the_connection() {
    let address = greeting_broker(|peer| async move {
        // The peer never reads, so it never answers a ping.
        tokio::time::sleep(Duration::from_secs(60)).await;
        drop(peer);
    })
    .await;
    let options = ConnectionOptions { pong_timeout: Duration::from_millis(100), ..fast_ping_options() };
    let mut connection = open(&address, &options).await.expect("open");
    let error = timeout(Duration::from_secs(60), connection.next()).await.expect("in time").expect_err("silence");
    assert!(matches!(&error, ClientError::ConnectionLost(reason) if reason.contains("ping")), "{error}");
    assert!(error.is_retryable());
}

#[tokio::test]
async fn slow_incoming_frame_does_not_time_out() {
    let address = greeting_broker(|mut peer| async move {
        // A pong cannot be sent in the middle of this slowly written frame.
        for byte in [0x81, 100].into_iter().chain([b'x'; 100]) {
            peer.get_mut().write_all(&[byte]).await.expect("sent");
            tokio::time::sleep(Duration::from_millis(40)).await;
        }
        while peer.next().await.is_some_and(|message| message.is_ok()) {}
    })
    .await;
    let options = ConnectionOptions { pong_timeout: Duration::from_secs(3), ..fast_ping_options() };
    let mut connection = open(&address, &options).await.expect("open");
    assert_eq!(connection.next().await.expect("a frame").len(), 100);
}

#[tokio::test]
async fn slow_outgoing_frame_does_not_time_out() {
    const BYTES: usize = 4 << 20;
    let address = greeting_broker(|mut peer| async move {
        socket2::SockRef::from(peer.get_ref()).set_recv_buffer_size(64 << 10).expect("set");
        let mut piece = vec![0; BYTES / 100];
        for _ in 0..100 {
            peer.get_mut().read_exact(&mut piece).await.expect("read");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        peer.send(Message::text("taken")).await.expect("sent");
        let _ = peer.get_mut().read_to_end(&mut piece).await;
    })
    .await;
    let options = ConnectionOptions { pong_timeout: Duration::from_secs(2), ..fast_ping_options() };
    let mut connection = open(&address, &options).await.expect("open");
    connection.queue("x".repeat(BYTES));
    assert_eq!(connection.next().await.expect("an answer").as_str(), "taken");
}

#[tokio::test]
async fn tcp_acks_of_small_writes_do_not_count_as_liveness() {
    let address = greeting_broker(|peer| async move {
        tokio::time::sleep(Duration::from_secs(120)).await;
        drop(peer);
    })
    .await;
    let options = ConnectionOptions { pong_timeout: Duration::from_millis(500), ..fast_ping_options() };
    let mut connection = open(&address, &options).await.expect("open");
    for _ in 0..300 {
        connection.queue("x".repeat(100));
        if let Ok(end) = timeout(Duration::from_millis(110), connection.next()).await {
            return assert!(
                matches!(&end, Err(ClientError::ConnectionLost(reason)) if reason.contains("ping")),
                "{end:?}"
            );
        }
    }
    panic!("the connection did not time out");
}

#[tokio::test]
async fn close_instead_of_greeting_is_reported() {
    for (code, reason, retryable) in
        [(4404, r#"{"error":"no_such_stream"}"#, false), (1001, "stream stopping", true), (1011, "x", true)]
    {
        let address = broker(move |socket| async move {
            let mut peer = accept_async(socket).await.expect("an upgrade");
            let frame = CloseFrame { code: CloseCode::from(code), reason: reason.into() };
            peer.close(Some(frame)).await.expect("closed");
            while peer.next().await.is_some_and(|message| message.is_ok()) {}
        })
        .await;
        let error = open(&address, &fast_ping_options()).await.err().expect("a refusal");
        assert!(closed(&error).is_some(), "{error}");
        assert_eq!(error.is_retryable(), retryable, "{code}");
    }
}

#[tokio::test]
async fn failed_upgrades_are_classified() {
    for (answer, status) in [
        ("HTTP/1.1 401 Unauthorized\r\nContent-Length: 0\r\n\r\n", Some(401)),
        ("HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n", Some(503)),
        ("", None),
    ] {
        let address = broker(move |mut socket| async move {
            let mut head = vec![0; 4_096];
            let _ = socket.read(&mut head).await;
            let _ = socket.write_all(answer.as_bytes()).await;
        })
        .await;
        let error = open(&address, &fast_ping_options()).await.err().expect("no connection");
        match (&error, status) {
            (ClientError::Http(error), Some(expected)) => assert_eq!(error.status(), expected),
            (ClientError::NoResponse, None) => {}
            _ => panic!("{error}"),
        }
        assert_eq!(error.is_retryable(), status != Some(401), "{error}");
    }
}

#[tokio::test]
async fn an_upgrade_that_is_never_answered_times_out() {
    let address = broker(|socket| async move {
        tokio::time::sleep(Duration::from_secs(60)).await;
        drop(socket);
    })
    .await;
    let options = ConnectionOptions { connect_timeout: Duration::from_millis(500), ..fast_ping_options() };
    let error = open(&address, &options).await.err().expect("no connection");
    assert!(matches!(error, ClientError::TimedOut { .. }) && error.is_retryable(), "{error}");
}

#[tokio::test]
async fn first_frame_must_be_a_greeting() {
    let address = broker(|socket| async move {
        let mut peer = accept_async(socket).await.expect("an upgrade");
        peer.send(Message::text("[1,2,{}]")).await.expect("sent");
        while peer.next().await.is_some_and(|message| message.is_ok()) {}
    })
    .await;
    assert!(matches!(open(&address, &fast_ping_options()).await, Err(ClientError::Decode(_))));
}

/// The fake broker stops reading until its replies are consumed, so the client must read and write concurrently.
#[tokio::test]
async fn reads_and_writes_do_not_deadlock() {
    const FRAMES: usize = 32;
    const BYTES: usize = 1 << 20;
    let address = greeting_broker(|mut peer| async move {
        for _ in 0..FRAMES {
            let frame = peer.next().await.expect("a frame").expect("whole");
            assert_eq!(frame.len(), BYTES);
            peer.send(Message::text("r".repeat(BYTES))).await.expect("sent");
        }
        while peer.next().await.is_some_and(|message| message.is_ok()) {}
    })
    .await;
    let mut connection = open(&address, &ConnectionOptions::default()).await.expect("open");
    for _ in 0..FRAMES {
        connection.queue("f".repeat(BYTES));
    }
    let replies = async {
        for _ in 0..FRAMES {
            assert_eq!(connection.next().await.expect("a reply").len(), BYTES);
        }
    };
    timeout(Duration::from_secs(60), replies).await.expect("no deadlock");
    connection.close().await;
}

#[tokio::test]
async fn received_replies_are_read_after_a_reset() {
    let ((opened, is_open), (gone, is_gone)) = (tokio::sync::oneshot::channel(), tokio::sync::oneshot::channel());
    let address = greeting_broker(|mut peer| async move {
        is_open.await.expect("opened");
        peer.get_ref().set_nodelay(true).expect("set");
        peer.send(Message::Ping(Bytes::new())).await.expect("sent");
        peer.send(Message::text("reply")).await.expect("sent");
        socket2::SockRef::from(peer.get_ref()).set_linger(Some(Duration::ZERO)).expect("set");
        drop(peer);
        gone.send(()).expect("awaited");
    })
    .await;
    let mut connection = open(&address, &fast_ping_options()).await.expect("opens");
    opened.send(()).expect("awaited");
    is_gone.await.expect("reset");
    connection.queue("{}".to_owned());
    assert_eq!(connection.next().await.expect("the buffered reply").as_str(), "reply");
    assert!(matches!(connection.next().await, Err(ClientError::ConnectionLost(_))));
}

#[tokio::test]
async fn close_handshake_times_out() {
    let address = greeting_broker(|peer| async move {
        tokio::time::sleep(Duration::from_secs(60)).await;
        drop(peer);
    })
    .await;
    let connection = open(&address, &fast_ping_options()).await.expect("open");
    timeout(Duration::from_secs(60), connection.close()).await.expect("close is bounded");
}
