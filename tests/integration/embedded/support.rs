//! Shared fixtures.

use std::path::Path;

use futures_util::{StreamExt as _, TryStreamExt as _};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use streamcast_uring::{Broker, BrokerBuilder, StreamConfig, StreamError, Subscription};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tokio_tungstenite::{MaybeTlsStream, WebSocketStream, connect_async, tungstenite};

pub(crate) type Socket = WebSocketStream<MaybeTlsStream<TcpStream>>;

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct Row {
    pub n: i64,
}

pub(crate) fn rows(numbers: impl IntoIterator<Item = i64>) -> Vec<Row> {
    numbers.into_iter().map(|n| Row { n }).collect()
}

pub(crate) fn schema(kind: &str) -> Value {
    json!({"properties": {"n": {"type": kind}}, "required": ["n"]})
}

pub(crate) fn numbers() -> StreamConfig {
    StreamConfig::durable("numbers").with_schema(schema("integer"))
}

pub(crate) fn builder(root: impl AsRef<Path>) -> BrokerBuilder {
    Broker::builder(root.as_ref()).listen("127.0.0.1:0".parse().unwrap())
}

/// The offsets and numbers of the next `count` rows.
pub(crate) async fn take(rows: &mut Subscription<Row>, count: usize) -> Vec<(Option<u64>, i64)> {
    rows.take(count).map_ok(|received| (received.offset, received.row.n)).try_collect().await.unwrap()
}

/// The stable code of a failed operation.
pub(crate) fn code<T: std::fmt::Debug>(result: Result<T, StreamError>) -> String {
    match result {
        Err(StreamError::Operation(error)) => error.code.unwrap(),
        other => panic!("{other:?}"),
    }
}

/// Sends a request with the header lines `headers`, and returns the response's status and body.
pub(crate) async fn http(broker: &Broker, request: &str, headers: &str, body: &str) -> (u16, String) {
    let (mut socket, length) = (TcpStream::connect(broker.address()).await.unwrap(), body.len());
    let request = format!("{request} HTTP/1.0\r\nHost: localhost\r\n{headers}Content-Length: {length}\r\n\r\n{body}");
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).await.unwrap();
    (response[9..12].parse().unwrap(), response.split_once("\r\n\r\n").unwrap().1.to_owned())
}

/// Opens a WebSocket and reads its greeting, or returns the HTTP status that refused it.
pub(crate) async fn connect(broker: &Broker, target: &str) -> Result<Socket, u16> {
    connect_as(broker, target, None).await
}

/// Like [`connect`], with an optional `X-User` header.
pub(crate) async fn connect_as(broker: &Broker, target: &str, user: Option<&str>) -> Result<Socket, u16> {
    let mut request = format!("ws://{}{target}", broker.address()).into_client_request().unwrap();
    if let Some(user) = user {
        request.headers_mut().insert("x-user", user.parse().unwrap());
    }
    match connect_async(request).await {
        Ok((mut socket, _)) => {
            next_text(&mut socket).await;
            Ok(socket)
        }
        Err(tungstenite::Error::Http(response)) => Err(response.status().as_u16()),
        Err(error) => panic!("{error}"),
    }
}

pub(crate) async fn next_text(socket: &mut Socket) -> String {
    let message = socket.next().await.unwrap().unwrap();
    assert!(message.is_text(), "{message:?}");
    message.to_text().unwrap().to_owned()
}
