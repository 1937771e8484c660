//! WebSocket upgrades on HTTP connections: validate the handshake, respond with 101 and return the socket to a shard.

use std::io::Read;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::{
    CONNECTION, HeaderName, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_EXTENSIONS, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL,
    SEC_WEBSOCKET_VERSION, UPGRADE,
};
use axum::http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use rustls::ServerConnection;
use streamcast_auth::{AuthAction, AuthResource, Quota, WebSocketAuthorization, without_ticket};
use streamcast_proto::{WebSocketCloseReason, target_access};
use streamcast_session::EstablishedTlsSession;
use streamcast_shards::{ActiveConnection, negotiate_deflate, select_subprotocol};
use tokio::io::AsyncWriteExt;
use tokio_rustls::server::TlsStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;

use super::activity::ConnectionTimeoutTracker;
use super::admission::PendingHandshake;
use super::escape::UrlQueryEscapingSocket;
use super::socket::SocketWithPrereadBytes;
use crate::http::auth::caller::AuthenticatedHttpCaller;
use crate::http::response::{method_not_allowed, text, with_header};
use crate::http::settings;
use crate::http::settings::HttpSettings;

/// Timeout for writing the close frame to a rejected WebSocket client.
const CLOSE_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns true if the request asks for a WebSocket, whether or not the handshake is valid. `Upgrade` counts only if
/// `Connection` lists it (RFC 9110 section 7.8).
pub(crate) fn is_websocket_upgrade<B>(request: &Request<B>) -> bool {
    has_token(request.headers(), UPGRADE, "websocket") && has_token(request.headers(), CONNECTION, "upgrade")
}

/// Authorizes and validates a WebSocket upgrade (RFC 6455 section 4.2). On success, responds with 101 and hands the
/// connection to a shard.
pub(crate) fn respond<B>(
    mut request: Request<B>,
    caller: &AuthenticatedHttpCaller,
    settings: &HttpSettings,
) -> Response<Body> {
    let target = request.uri().path_and_query().map_or_else(|| "/".to_owned(), ToString::to_string);
    let (stream, publish) = target_access(target.as_bytes());
    let action = if publish { AuthAction::DataPublish } else { AuthAction::DataRead };
    let allowed = match &stream {
        Some(stream) => caller.require(action, AuthResource::Stream(stream)),
        None => caller.require_any(action),
    };
    if let Err(denied) = allowed {
        return denied;
    }
    let accept = match validate_handshake(request.method(), request.version(), request.headers()) {
        Ok(accept) => accept,
        Err(error) => return error.response(),
    };
    let quota = caller.quota_account().map(|it| it.acquire(Quota::Connections).map(|permit| (it, permit)));
    let quota = match quota.transpose() {
        Ok(quota) => quota,
        // The client gets a 101 and a close frame with this reason.
        Err(exceeded) => {
            let mut response = text(StatusCode::TOO_MANY_REQUESTS, "");
            response.extensions_mut().insert(WebSocketCloseReason::QuotaExceeded { quota: exceeded.quota.as_str() });
            return response;
        }
    };
    let offers = request.headers().get_all(SEC_WEBSOCKET_EXTENSIONS).into_iter().map(HeaderValue::as_bytes);
    let extension = if settings.compression && !publish && stream.is_some() { negotiate_deflate(offers) } else { None };
    let head = settings::HttpUpgradeRequest {
        target: String::from_utf8_lossy(&without_ticket(target.as_bytes())).into_owned(),
        grant: WebSocketAuthorization { principal: caller.principal().clone(), action, stream },
        headers: request
            .headers()
            .iter()
            .map(|(name, value)| (name.as_str().to_owned(), String::from_utf8_lossy(value.as_bytes()).into_owned()))
            .collect(),
        extension,
        client: caller.client_address(),
        quota,
        peer: request.extensions().get::<Arc<ConnectionTimeoutTracker>>().and_then(|activity| activity.peer),
    };
    let upgrade = hyper::upgrade::on(&mut request);
    let active = request.extensions_mut().remove::<Arc<ActiveConnection>>();
    let hand_off = return_to_shard(upgrade, head, Arc::clone(&settings.on_upgrade), active);
    // Shutdown waits for pending handshakes, and would otherwise miss the connection before a shard has it.
    let handshake = request.extensions_mut().remove::<PendingHandshake>();
    tokio::spawn(async move {
        hand_off.await;
        drop(handshake);
    });
    let mut response = switching_protocols(accept, subprotocol(&request));
    if let Some(extension) = extension {
        response.headers_mut().insert(SEC_WEBSOCKET_EXTENSIONS, HeaderValue::from_static(extension));
    }
    response
}

fn subprotocol<B>(request: &Request<B>) -> Option<HeaderValue> {
    let target = request.uri().path_and_query().map_or("/", |target| target.as_str());
    let offers = request.headers().get_all(SEC_WEBSOCKET_PROTOCOL).into_iter().map(HeaderValue::as_bytes);
    HeaderValue::from_str(select_subprotocol(offers, target.as_bytes())?).ok()
}

fn switching_protocols(accept: HeaderValue, subprotocol: Option<HeaderValue>) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    response.headers_mut().insert(UPGRADE, HeaderValue::from_static("websocket"));
    response.headers_mut().insert(SEC_WEBSOCKET_ACCEPT, accept);
    response.headers_mut().extend(subprotocol.map(|name| (SEC_WEBSOCKET_PROTOCOL, name)));
    response
}

/// Rejects a WebSocket upgrade with 101 and a close frame instead of 429 or 503, because clients treat any HTTP error
/// as final (`docs/reference/protocol.md`, "Close codes"). The connection never reaches a shard.
pub(crate) struct WebSocketUpgradeRejection {
    accept: HeaderValue,
    subprotocol: Option<HeaderValue>,
    upgrade: OnUpgrade,
    handshake: Option<PendingHandshake>,
}

impl WebSocketUpgradeRejection {
    /// Prepares to reject `request` with a WebSocket close frame. Returns `None` if it is not a valid WebSocket
    /// upgrade.
    pub(crate) fn of<B>(request: &Request<B>) -> Option<Self> {
        let upgrade = request.extensions().get::<OnUpgrade>().filter(|_| is_websocket_upgrade(request))?.clone();
        let accept = validate_handshake(request.method(), request.version(), request.headers()).ok()?;
        let handshake = request.extensions().get::<PendingHandshake>().cloned();
        Some(Self { accept, subprotocol: subprotocol(request), upgrade, handshake })
    }

    /// Returns the 101 response, and spawns a task that sends the close frame after it.
    pub(crate) fn respond(self, reason: WebSocketCloseReason) -> Response<Body> {
        let Self { accept, subprotocol, upgrade, handshake } = self;
        tokio::spawn(async move {
            if let Ok(upgraded) = upgrade.await {
                let (mut socket, close) = (TokioIo::new(upgraded), reason.frame());
                let write_close = async {
                    socket.write_all(&close).await?;
                    socket.shutdown().await
                };
                let _ = tokio::time::timeout(CLOSE_WRITE_TIMEOUT, write_close).await;
            }
            drop(handshake);
        });
        switching_protocols(accept, subprotocol)
    }
}

/// Reason why a WebSocket handshake is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WebSocketHandshakeError {
    /// Error: the HTTP method of the WebSocket upgrade request is not GET.
    Method,
    /// Error: the `Sec-WebSocket-Version` header of the upgrade request is not 13.
    Version,
    /// A required part of the WebSocket handshake is missing or malformed. The message is sent to the client.
    Malformed(&'static str),
}

impl WebSocketHandshakeError {
    fn response(self) -> Response<Body> {
        match self {
            Self::Method => method_not_allowed("GET"),
            Self::Version => with_header(
                text(StatusCode::UPGRADE_REQUIRED, "only WebSocket version 13 is supported\n"),
                SEC_WEBSOCKET_VERSION,
                HeaderValue::from_static("13"),
            ),
            Self::Malformed(reason) => text(StatusCode::BAD_REQUEST, format!("{reason}\n")),
        }
    }
}

/// Validates a WebSocket handshake and returns the `Sec-WebSocket-Accept` value.
fn validate_handshake(
    method: &Method,
    version: Version,
    headers: &HeaderMap,
) -> Result<HeaderValue, WebSocketHandshakeError> {
    if method != Method::GET {
        return Err(WebSocketHandshakeError::Method);
    }
    if version != Version::HTTP_11 {
        return Err(WebSocketHandshakeError::Malformed("a WebSocket upgrade requires HTTP/1.1"));
    }
    // `Sec-WebSocket-Key` and `Sec-WebSocket-Version` may each appear only once (RFC 6455 section 11.3).
    if [SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION].into_iter().any(|name| headers.get_all(name).iter().nth(1).is_some())
    {
        return Err(WebSocketHandshakeError::Malformed("duplicate Sec-WebSocket-Key or Sec-WebSocket-Version header"));
    }
    match headers.get(SEC_WEBSOCKET_VERSION).map(HeaderValue::as_bytes) {
        Some(b"13") => {}
        Some(_) => return Err(WebSocketHandshakeError::Version),
        None => return Err(WebSocketHandshakeError::Malformed("missing Sec-WebSocket-Version header")),
    }
    let key = headers.get(SEC_WEBSOCKET_KEY).map(HeaderValue::as_bytes).unwrap_or_default();
    if !is_valid_key(key) {
        return Err(WebSocketHandshakeError::Malformed("Sec-WebSocket-Key must be 16 bytes in base64"));
    }
    HeaderValue::from_str(&derive_accept_key(key))
        .map_err(|_| WebSocketHandshakeError::Malformed("invalid Sec-WebSocket-Key"))
}

/// Returns true if `key` is the base64 encoding of 16 bytes: 22 characters and `==`.
fn is_valid_key(key: &[u8]) -> bool {
    let digit = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/');
    key.len() == 24 && key[..22].iter().all(digit) && key.ends_with(b"==")
}

/// Returns true if any comma-separated value of the header equals `token`, ignoring case.
fn has_token(headers: &HeaderMap, name: HeaderName, token: &str) -> bool {
    headers
        .get_all(name)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|list| list.split(','))
        .any(|item| item.trim().eq_ignore_ascii_case(token))
}

/// Waits until the 101 is written, then passes the socket and any bytes received after the request to `on_upgrade`.
async fn return_to_shard(
    upgrade: OnUpgrade,
    head: settings::HttpUpgradeRequest,
    on_upgrade: settings::UpgradeCallback,
    active: Option<Arc<ActiveConnection>>,
) {
    let Ok(upgraded) = upgrade.await else {
        return; // The client disconnected before the WebSocket upgrade completed.
    };
    let detached = match upgraded.downcast::<TokioIo<UrlQueryEscapingSocket<SocketWithPrereadBytes>>>() {
        Ok(parts) => {
            let (socket, buffered) = parts.io.into_inner().into_parts();
            socket
                .into_parts()
                .map(|(socket, unread)| (socket, [parts.read_buf.to_vec(), buffered, unread].concat(), None))
        }
        Err(upgraded) => {
            match upgraded.downcast::<TokioIo<UrlQueryEscapingSocket<TlsStream<SocketWithPrereadBytes>>>>() {
                Ok(parts) => {
                    let (tls_stream, buffered) = parts.io.into_inner().into_parts();
                    let (socket, session) = tls_stream.into_inner();
                    detach_tls(socket, session, [parts.read_buf.to_vec(), buffered].concat())
                }
                Err(_) => Err(std::io::Error::other("unexpected connection type")),
            }
        }
    };
    // The callback counts the connection again, for its shard.
    drop(active);
    match detached {
        Ok((socket, leftover, tls)) => on_upgrade(socket, head, leftover, tls),
        Err(error) => tracing::warn!(%error, "cannot return upgraded connection to a shard"),
    }
}

type UpgradedSocketParts = (std::net::TcpStream, Vec<u8>, Option<EstablishedTlsSession>);

/// Detaches a TLS connection from tokio, decrypting any records that were already read from the socket.
fn detach_tls(
    socket: SocketWithPrereadBytes,
    mut session: ServerConnection,
    mut plain: Vec<u8>,
) -> std::io::Result<UpgradedSocketParts> {
    let boundary = socket.record_boundary();
    let (socket, unread) = socket.into_parts()?;
    let mut unread = unread.as_slice();
    loop {
        let state = session.process_new_packets().map_err(std::io::Error::other)?;
        let begin = plain.len();
        plain.resize(begin + state.plaintext_bytes_to_read(), 0);
        session.reader().read_exact(&mut plain[begin..])?;
        if unread.is_empty() {
            return Ok((
                socket,
                plain,
                Some(EstablishedTlsSession { connection: Box::new(session), records: boundary }),
            ));
        }
        session.read_tls(&mut unread)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: [(&str, &str); 4] = [
        ("connection", "keep-alive, Upgrade"),
        ("upgrade", "WebSocket"),
        ("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
        ("sec-websocket-version", "13"),
    ];

    fn request(method: Method, changed: (&str, Option<&str>)) -> Request<()> {
        let mut builder = Request::builder().method(method).uri("/r");
        for (name, value) in GOOD {
            if name != changed.0 {
                builder = builder.header(name, value);
            }
        }
        if let Some(value) = changed.1 {
            builder = builder.header(changed.0, value);
        }
        builder.body(()).expect("a request")
    }

    #[test]
    fn handshake_is_validated_per_rfc_6455() {
        for (name, value, status) in [
            ("x", None, 101),
            ("sec-websocket-key", None, 400),
            ("sec-websocket-key", Some("AA=="), 400),
            ("sec-websocket-key", Some("dGhlIHNhbXBsZSBub25jZQ!="), 400),
            ("sec-websocket-key", Some("dGhlIHNhbXBsZSBub25jZS0tLS0="), 400),
            ("sec-websocket-version", None, 400),
            ("sec-websocket-version", Some("8"), 426),
        ] {
            let request = request(Method::GET, (name, value));
            assert!(is_websocket_upgrade(&request));
            let got = match validate_handshake(request.method(), request.version(), request.headers()) {
                Ok(accept) => {
                    assert_eq!(accept, "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
                    101
                }
                Err(error) => error.response().status().as_u16(),
            };
            assert_eq!(got, status, "{name}: {value:?}");
        }
    }

    #[test]
    fn rejections_name_the_supported_version_and_method() {
        let other = request(Method::GET, ("sec-websocket-version", Some("8")));
        let error =
            validate_handshake(other.method(), other.version(), other.headers()).expect_err("refused").response();
        assert_eq!(error.headers()["sec-websocket-version"], "13");
        let post = request(Method::POST, ("x", None));
        let error = validate_handshake(post.method(), post.version(), post.headers()).expect_err("refused").response();
        assert_eq!((error.status().as_u16(), &error.headers()["allow"]), (405, &HeaderValue::from_static("GET")));
    }

    #[test]
    fn other_upgrades_are_not_websockets() {
        assert!(!is_websocket_upgrade(&request(Method::GET, ("upgrade", Some("h2c")))));
        assert!(!is_websocket_upgrade(&request(Method::GET, ("connection", Some("keep-alive")))));
    }
}
