//! HTTP client for the broker's control API (docs/reference/http-api.md#control-api), also used to read pages of rows.

pub(crate) mod admin;
pub(crate) mod bulk;
pub(crate) mod cursors;
pub(crate) mod erase;
pub(crate) mod query;
pub(crate) mod typed;

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use backon::{ConstantBuilder, Retryable as _};
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, ETAG, IF_MATCH, IF_NONE_MATCH};
use reqwest::{ClientBuilder, Method, RequestBuilder};
use rustls::RootCertStore;
use serde_json::Value;
use streamcast_proto::json;

use crate::address::StreamAddress;
use crate::error::ClientError;
use crate::tls::{self, TlsError, TlsTrustStore};

/// Maximum size of a response body, in bytes.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// Timeout for receiving the response head, and then for each body chunk. A large response may take longer as long as
/// data keeps arriving.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Delay before a control API request is retried after a connection failure.
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// Number of times that a control API request is retried after a connection failure.
const MAX_RETRIES: usize = 4;

/// Maximum number of unused connections that a client keeps.
const MAX_IDLE_CONNECTIONS: usize = 16;

/// Optimistic concurrency condition of a control API change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RevisionPrecondition {
    /// Apply the change only if the stream does not exist yet (`If-None-Match: *`).
    New,
    /// Apply the change only if the stream's current revision is the given one (`If-Match`).
    Revision(u64),
}

/// A response from the control API.
#[derive(Debug, Clone, PartialEq)]
pub struct ControlApiResponse {
    /// HTTP status code.
    pub status: u16,
    /// Stream revision from the `ETag` header, if present.
    pub revision: Option<u64>,
    /// JSON body; null if the body of an error response is not JSON.
    pub body: Value,
}

/// An HTTP response with its body not yet parsed.
pub(crate) struct RawHttpResponse {
    pub(crate) status: u16,
    revision: Option<u64>,
    pub(crate) body: Vec<u8>,
}

impl RawHttpResponse {
    fn parse(self) -> Result<ControlApiResponse, ClientError> {
        let Self { status, revision, body } = self;
        // Parse the response with serde_json first, because it keeps large integers exact. Fall back to this project's
        // JSON parser, since the response may echo a user's schema that serde_json rejects.
        let parse_strict = |_| json::parse(&body).map(|body| body.to_value()).unwrap_or_default();
        let body: Value = json::deserialize(&body).unwrap_or_else(parse_strict);
        if (200..300).contains(&status) && !body.is_object() {
            // Fail on a success response that is not a JSON object. Callers would otherwise read its missing fields as
            // "the stream does not exist" or "no operation is pending".
            return Err(ClientError::Protocol(format!("the body of an HTTP {status} response is not a JSON object")));
        }
        Ok(ControlApiResponse { status, revision, body })
    }
}

impl ControlApiResponse {
    /// Returns the error code in the body of an error response, if it has one.
    #[must_use]
    pub fn code(&self) -> Option<&str> {
        self.body["error"]["code"].as_str()
    }
}

/// Client for a broker's HTTP control and admin APIs. Clones share their keep-alive connections.
///
/// The client connects directly: it ignores proxy environment variables and does not follow redirects.
#[derive(Debug, Clone)]
pub struct ControlApiClient {
    address: StreamAddress,
    trust: TlsTrustStore,
    http: reqwest::Client,
    /// Whether the last request succeeded, so that the next one will probably reuse its connection.
    has_idle_connection: Arc<AtomicBool>,
}

impl ControlApiClient {
    /// Creates a client for the broker at `url`, `http[s]://[user:password@]host[:port][/prefix]`. `token` is sent as a
    /// bearer token, and `trust` supplies the root certificates for HTTPS.
    ///
    /// # Errors
    /// [`ClientError::InvalidUrl`] if `url` does not have that form, or [`ClientError::Tls`] if the root certificates
    /// cannot be loaded.
    pub fn new(url: &str, token: Option<String>, trust: TlsTrustStore) -> Result<Self, ClientError> {
        Self::for_address(StreamAddress::parse_broker(url)?.with_token(token), &trust)
    }

    /// Creates a client for the admin socket at `path`, which serves the admin API, the batch API and SQL.
    ///
    /// # Errors
    /// [`ClientError::Tls`] if the HTTP client cannot be built.
    #[cfg(unix)]
    pub fn on_unix_socket(path: &std::path::Path) -> Result<Self, ClientError> {
        let address = StreamAddress::parse_broker("http://localhost")?.with_socket(path);
        Self::build(with_read_timeout(), address, &TlsTrustStore::default())
    }

    /// Creates a client for the broker that serves the stream at `address`.
    pub(crate) fn for_address(address: StreamAddress, trust: &TlsTrustStore) -> Result<Self, ClientError> {
        Self::build(with_read_timeout(), address, trust)
    }

    /// Returns a client for `address`, on the same broker, that shares this one's connections.
    pub(crate) fn with_address(&self, address: StreamAddress) -> Self {
        Self { address, has_idle_connection: Arc::new(AtomicBool::new(true)), ..self.clone() }
    }

    fn build(builder: ClientBuilder, address: StreamAddress, trust: &TlsTrustStore) -> Result<Self, ClientError> {
        #[cfg(unix)]
        let builder = match address.unix_socket() {
            Some(path) => builder.unix_socket(path),
            None => builder,
        };
        let tls_error = |reason| ClientError::Tls { authority: address.authority(), reason };
        // reqwest needs a TLS configuration even for plain HTTP. Give it an empty one there, to avoid loading the
        // system's root certificates.
        let tls = if address.is_secure() {
            trust.config().map(Arc::unwrap_or_clone)
        } else {
            tls::client_config(RootCertStore::empty())
        };
        let http = builder
            .tls_backend_preconfigured(tls.map_err(|error| tls_error(error.into()))?)
            .http1_only()
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .retry(reqwest::retry::never())
            .pool_max_idle_per_host(MAX_IDLE_CONNECTIONS)
            .pool_idle_timeout(None)
            .build()
            .map_err(|error| tls_error(TlsError::Other(root_cause(&error).to_string())))?;
        Ok(Self { address, trust: trust.clone(), http, has_idle_connection: Arc::default() })
    }

    /// Returns whether requests use TLS.
    #[must_use]
    pub fn is_secure(&self) -> bool {
        self.address.is_secure()
    }

    /// Sends a GET request for `path`, retrying connection failures.
    ///
    /// # Errors
    /// [`ClientError`] if the broker is unreachable, does not speak HTTP, or sends a success response that is not a
    /// JSON object.
    pub async fn get(&self, path: &str) -> Result<ControlApiResponse, ClientError> {
        self.send_with_retries(MAX_RETRIES, || self.request(Method::GET, path)).await?.parse()
    }

    /// Sends a mutating request. Retries after a connection failure reuse one idempotency key, so the change is applied
    /// at most once.
    ///
    /// # Errors
    /// As [`ControlApiClient::get`].
    pub async fn change(
        &self,
        method: Method,
        path: &str,
        precondition: RevisionPrecondition,
        body: &Value,
    ) -> Result<ControlApiResponse, ClientError> {
        let key = uuid::Uuid::new_v4().hyphenated().to_string();
        let request = || {
            let request = self.request(method.clone(), path)?.body(body.to_string());
            let request = request.header("idempotency-key", &key).header(CONTENT_TYPE, "application/json");
            Ok(match precondition {
                RevisionPrecondition::New => request.header(IF_NONE_MATCH, "*"),
                RevisionPrecondition::Revision(revision) => request.header(IF_MATCH, format!("\"{revision}\"")),
            })
        };
        self.send_with_retries(MAX_RETRIES, request).await?.parse()
    }

    /// Sends a GET request and returns the unparsed response. Retries only on a reused connection, since the broker may
    /// have closed it; other retries are up to the caller.
    pub(crate) async fn fetch(&self, path: &str) -> Result<RawHttpResponse, ClientError> {
        let retries = usize::from(self.has_idle_connection.load(Ordering::Relaxed));
        self.send_with_retries(retries, || self.request(Method::GET, path)).await
    }

    fn request(&self, method: Method, path: &str) -> Result<RequestBuilder, ClientError> {
        let request = self.http.request(method, self.address.http_url(path)?);
        Ok(match self.address.authorization() {
            Some(authorization) => request.header(AUTHORIZATION, authorization),
            None => request,
        })
    }

    async fn send_with_retries(
        &self,
        retries: usize,
        request: impl Fn() -> Result<RequestBuilder, ClientError>,
    ) -> Result<RawHttpResponse, ClientError> {
        let backoff = ConstantBuilder::new().with_delay(RETRY_DELAY).with_max_times(retries);
        let attempt = || async { self.send(request()?).await };
        attempt.retry(backoff).sleep(tokio::time::sleep).when(ClientError::is_retryable).await
    }

    async fn send(&self, request: RequestBuilder) -> Result<RawHttpResponse, ClientError> {
        self.has_idle_connection.store(false, Ordering::Relaxed);
        let mut response = request.send().await.map_err(|error| self.classify(&error))?;
        let tag = response.headers().get(ETAG).and_then(|tag| tag.to_str().ok());
        let revision = tag.and_then(|tag| tag.trim_matches('"').parse().ok());
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(|error| self.classify(&error))? {
            if body.len() + chunk.len() > MAX_RESPONSE_BYTES {
                return Err(ClientError::ConnectionLost(format!("response exceeds {MAX_RESPONSE_BYTES} bytes")));
            }
            body.extend_from_slice(&chunk);
        }
        self.has_idle_connection.store(true, Ordering::Relaxed);
        Ok(RawHttpResponse { status: response.status().as_u16(), revision, body })
    }

    /// Maps a reqwest error to the error that a WebSocket connection reports for the same cause.
    fn classify(&self, error: &reqwest::Error) -> ClientError {
        let cause = root_cause(error);
        if error.is_timeout() {
            return ClientError::TimedOut { operation: "waiting for the broker's response", after: READ_TIMEOUT };
        }
        if error.is_builder() {
            return ClientError::Protocol(format!("cannot build the request: {cause}"));
        }
        let authority = self.address.authority();
        let io_kind = causes(error).find_map(|cause| cause.downcast_ref().map(io::Error::kind));
        match (cause.downcast_ref::<rustls::Error>(), io_kind) {
            (Some(tls), _) if error.is_connect() => ClientError::Tls { authority, reason: tls.into() },
            (_, kind) if error.is_connect() => {
                let source = io::Error::new(kind.unwrap_or(io::ErrorKind::Other), cause.to_string());
                ClientError::Connect { authority, source }
            }
            // A plaintext request that fails without an I/O error got an incomplete or non-HTTP response. The server
            // may be expecting TLS, so return the error whose help text suggests that.
            (_, None) if error.is_request() && !self.is_secure() => ClientError::NoResponse,
            _ => ClientError::ConnectionLost(cause.to_string()),
        }
    }
}

/// Returns a builder for connections with a read timeout. It detects a dead peer, so TCP keepalive is disabled.
fn with_read_timeout() -> ClientBuilder {
    let builder = reqwest::Client::builder();
    #[cfg(target_os = "linux")]
    let builder = builder.tcp_user_timeout(None);
    builder.read_timeout(READ_TIMEOUT).tcp_keepalive(None).tcp_keepalive_interval(None).tcp_keepalive_retries(None)
}

/// Iterates over `error` and its causes, including errors wrapped in an [`io::Error`], which `source` skips.
fn causes(error: &reqwest::Error) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(Some(error as &(dyn Error + 'static)), |&error| match error.downcast_ref::<io::Error>() {
        Some(wrapper) => wrapper.get_ref().map(|inner| inner as &(dyn Error + 'static)),
        None => error.source(),
    })
}

/// Returns the innermost cause of `error`. reqwest's own message names only the URL.
fn root_cause(error: &reqwest::Error) -> &(dyn Error + 'static) {
    causes(error).last().unwrap_or(error)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[test]
    fn validates_broker_urls() {
        for (good, secure) in [
            ("http://127.0.0.1:8765", false),
            ("http://u:p%40@h:1/", false),
            ("http://[::1]:9", false),
            ("https://h", true),
        ] {
            let control = ControlApiClient::new(good, None, TlsTrustStore::default()).expect(good);
            assert_eq!(control.is_secure(), secure, "{good}");
        }
        for (bad, reason) in [
            ("ftp://h", "expected http://"),
            ("ws://h", "expected http://"),
            ("h:1", "expected http://"),
            ("http://h:x", "invalid port"),
        ] {
            let error = ControlApiClient::new(bad, None, TlsTrustStore::default()).expect_err(bad).to_string();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[tokio::test]
    async fn connection_is_reused_until_closed() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));
        tokio::spawn(async move {
            for number in 1..=9 {
                let (mut socket, _) = listener.accept().await.expect("a connection");
                for _ in 0..2 {
                    if socket.read(&mut [0; 1024]).await.is_ok_and(|count| count > 0) {
                        let response = format!("HTTP/1.1 200 OK\r\ncontent-length: 7\r\n\r\n{{\"n\":{number}}}");
                        socket.write_all(response.as_bytes()).await.expect("sent");
                    }
                }
            }
        });
        let control = ControlApiClient::new(&url, None, TlsTrustStore::default()).expect("an address");
        for number in [1, 1, 2, 2, 3] {
            assert_eq!(control.clone().get("/").await.expect("a response").body["n"], number);
        }
    }

    #[test]
    fn token_takes_precedence_over_password() {
        let control =
            ControlApiClient::new("http://u:p@h", Some("t".to_owned()), TlsTrustStore::default()).expect("an address");
        let sent = control.request(Method::GET, "/control/v1").expect("a URL").build().expect("a request");
        assert_eq!(sent.headers()["authorization"], "Bearer t");
        let control = ControlApiClient::new("http://u:p@h", None, TlsTrustStore::default()).expect("an address");
        let sent = control.request(Method::GET, "/control/v1").expect("a URL").build().expect("a request");
        assert_eq!(sent.headers()["authorization"], "Basic dTpw");
    }

    /// Fetches `/` over `scheme` from a server that accepts one connection, sends `response` and closes.
    async fn fetch_from(scheme: &str, response: Vec<u8>) -> Result<RawHttpResponse, ClientError> {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("{scheme}://{}", listener.local_addr().expect("an address"));
        tokio::spawn(async move {
            let (mut socket, _) = listener.accept().await.expect("a connection");
            drop(listener);
            let _ = socket.read(&mut [0; 4096]).await;
            let _ = socket.write_all(&response).await;
        });
        ControlApiClient::new(&url, None, TlsTrustStore::default())?.fetch("/").await
    }

    #[tokio::test]
    async fn redirects_are_not_followed() {
        let redirect = b"HTTP/1.1 307 Temporary Redirect\r\nlocation: /other\r\ncontent-length: 0\r\n\r\n";
        assert_eq!(fetch_from("http", redirect.to_vec()).await.expect("a response").status, 307);
    }

    #[tokio::test]
    async fn oversized_response_is_an_error() {
        let mut response = b"HTTP/1.1 200 OK\r\n\r\n".to_vec();
        response.resize(response.len() + MAX_RESPONSE_BYTES + 1, b' ');
        let error = fetch_from("http", response).await.err();
        assert!(matches!(&error, Some(ClientError::ConnectionLost(detail)) if detail.contains("exceeds")), "{error:?}");
    }

    #[tokio::test]
    async fn transport_errors_are_classified() {
        const TLS_ALERT: &[u8] = b"\x15\x03\x03\x00\x02\x02\x32";
        for response in [b"", TLS_ALERT] {
            let error = fetch_from("http", response.to_vec()).await.err();
            assert!(matches!(error, Some(ClientError::NoResponse)), "{error:?}");
        }
        let error = fetch_from("http", b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n{".to_vec()).await.err();
        assert!(matches!(error, Some(ClientError::ConnectionLost(_))), "{error:?}");
        let error = fetch_from("https", b"HTTP/1.1 400 Bad Request\r\n\r\n".to_vec()).await.err();
        assert!(matches!(error, Some(ClientError::Tls { reason: TlsError::NotTls, .. })), "{error:?}");
        let closed_port =
            ControlApiClient::new("http://127.0.0.1:1", None, TlsTrustStore::default()).expect("an address");
        let error = closed_port.fetch("/").await.err();
        let Some(ClientError::Connect { authority, source }) = error else { panic!("{error:?}") };
        assert_eq!((authority.as_str(), source.kind()), ("127.0.0.1:1", io::ErrorKind::ConnectionRefused));
    }
}
