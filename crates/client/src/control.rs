//! HTTP client for the broker's control API (docs/reference/http-api.md#control-api).

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, ETAG, HOST, IF_MATCH, IF_NONE_MATCH};
use hyper::{Method, Request};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use streamcast_proto::json;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::address::{StreamAddress, redact_credentials};
use super::error::ClientError;
use super::transport::{BrokerSocket, TrustStore};

/// Maximum size of a response body, in bytes.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// Timeout for each step of a request: connecting, the response head, and each body chunk. A large response may take
/// longer as long as data keeps arriving.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// Delay between attempts after a connection failure.
const RETRY_DELAY: Duration = Duration::from_millis(300);
const MAX_ATTEMPTS: usize = 5;

/// Optimistic concurrency condition of a control API change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RevisionPrecondition {
    /// The stream must not exist yet (`If-None-Match: *`).
    New,
    /// The stream must have this revision (`If-Match`).
    Revision(u64),
}

/// A response from the control API.
#[derive(Debug, Clone, PartialEq)]
pub struct ControlResponse {
    /// HTTP status code.
    pub status: u16,
    /// Stream revision from the `ETag` header, if present.
    pub revision: Option<u64>,
    /// JSON body; null if the body of an error response is not JSON.
    pub body: Value,
}

/// An HTTP response with its body not yet parsed.
struct RawResponse {
    status: u16,
    revision: Option<u64>,
    body: Bytes,
}

impl TryFrom<RawResponse> for ControlResponse {
    type Error = ClientError;

    fn try_from(response: RawResponse) -> Result<Self, ClientError> {
        let RawResponse { status, revision, body } = response;
        // Schemas are echoed as submitted and may be accepted only by the broker's strict parser. That parser is the
        // fallback, because converting its output loses digits of large integers.
        let parse_strict = |_| json::parse(&body).map(|body| body.to_value()).unwrap_or_default();
        let body: Value = json::deserialize(&body).unwrap_or_else(parse_strict);
        if (200..300).contains(&status) && !body.is_object() {
            // An unreadable body would otherwise be mistaken for "no stream" or "no pending operation".
            return Err(ClientError::Protocol(format!("its answer with status {status} cannot be read")));
        }
        Ok(Self { status, revision, body })
    }
}

impl ControlResponse {
    /// Returns the error code in the body of an error response.
    #[must_use]
    pub fn code(&self) -> &str {
        self.body["error"]["code"].as_str().unwrap_or("no code given")
    }
}

/// Client for a broker's HTTP control API.
#[derive(Debug, Clone)]
pub struct ControlClient {
    address: StreamAddress,
    trust: TrustStore,
    /// Idle connection kept for reuse, which avoids TCP slow start on every page.
    kept: Arc<Mutex<Option<Line>>>,
}

/// An HTTP/1.1 connection, closed on drop.
#[derive(Debug)]
struct Line {
    sender: SendRequest<Full<Bytes>>,
    driver: JoinHandle<hyper::Result<()>>,
}

impl Drop for Line {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

impl ControlClient {
    /// Creates a client for the broker at `url`, `http[s]://[user:password@]host[:port]`. `token` is sent as a bearer
    /// token, and `trust` supplies the root certificates for HTTPS.
    ///
    /// # Errors
    /// [`ClientError::InvalidUrl`] if `url` does not have that form.
    pub fn new(url: &str, token: Option<String>, trust: TrustStore) -> Result<Self, ClientError> {
        let wrong = |reason: &str| ClientError::InvalidUrl { uri: redact_credentials(url), reason: reason.to_owned() };
        let (scheme, rest) = match url.split_once("://") {
            Some(("http", rest)) => ("ws", rest),
            Some(("https", rest)) => ("wss", rest),
            _ => {
                return Err(wrong("a broker's address begins with http:// or https://, such as http://127.0.0.1:8765"));
            }
        };
        let address = StreamAddress::parse(&format!("{scheme}://{rest}")).map_err(|error| match error {
            ClientError::InvalidUrl { reason, .. } => ClientError::InvalidUrl { uri: redact_credentials(url), reason },
            other => other,
        })?;
        if !address.stream().is_empty() {
            // Requests use absolute paths, so behind a proxy a path prefix would be dropped and another broker reached.
            return Err(wrong(
                "a broker's address has no path; behind a proxy give the broker a host name or a port of its own",
            ));
        }
        Ok(Self::for_address(address.with_token(token), trust))
    }

    /// Creates a client for the broker that serves the stream at `address`.
    pub(super) fn for_address(address: StreamAddress, trust: TrustStore) -> Self {
        Self { address, trust, kept: Arc::default() }
    }

    /// Sends a GET request and returns the status and raw body. Retries only if a reused connection fails, since the
    /// broker may have closed it; other retries are up to the caller.
    pub(super) async fn fetch(&self, path: &str) -> Result<(u16, Bytes), ClientError> {
        let attempts = 1 + usize::from(self.kept.lock().unwrap_or_else(PoisonError::into_inner).is_some());
        let response = self.send_with_retries(attempts, || self.request(Method::GET, path), &Bytes::new()).await?;
        Ok((response.status, response.body))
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
    pub async fn get(&self, path: &str) -> Result<ControlResponse, ClientError> {
        self.send_with_retries(MAX_ATTEMPTS, || self.request(Method::GET, path), &Bytes::new()).await?.try_into()
    }

    /// Sends a mutating request. Retries after a connection failure reuse one idempotency key, so the change is applied
    /// at most once.
    ///
    /// # Errors
    /// As [`ControlClient::get`].
    pub async fn change(
        &self,
        method: Method,
        path: &str,
        precondition: RevisionPrecondition,
        body: &Value,
    ) -> Result<ControlResponse, ClientError> {
        let key = uuid::Uuid::new_v4().hyphenated().to_string();
        let body = Bytes::from(body.to_string());
        let request = || {
            let request = self.request(method.clone(), path);
            let request = request.header("idempotency-key", &key).header(CONTENT_TYPE, "application/json");
            match precondition {
                RevisionPrecondition::New => request.header(IF_NONE_MATCH, "*"),
                RevisionPrecondition::Revision(revision) => request.header(IF_MATCH, format!("\"{revision}\"")),
            }
        };
        self.send_with_retries(MAX_ATTEMPTS, request, &body).await?.try_into()
    }

    fn request(&self, method: Method, path: &str) -> hyper::http::request::Builder {
        let mut request = Request::builder().method(method).uri(path).header(HOST, self.address.host_header());
        if let Some(authorization) = self.address.authorization() {
            request = request.header(AUTHORIZATION, authorization);
        }
        request
    }

    async fn send_with_retries(
        &self,
        attempts: usize,
        request: impl Fn() -> hyper::http::request::Builder,
        body: &Bytes,
    ) -> Result<RawResponse, ClientError> {
        let mut attempt = 1;
        loop {
            let request = request()
                .body(Full::new(body.clone()))
                .map_err(|error| ClientError::Protocol(format!("the request cannot be made: {error}")))?;
            match self.call(request).await {
                Err(error) if error.is_retryable() && attempt < attempts => {
                    attempt += 1;
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                outcome => return outcome,
            }
        }
    }

    async fn call(&self, request: Request<Full<Bytes>>) -> Result<RawResponse, ClientError> {
        let mut line = self.line().await?;
        let response = in_time(line.sender.send_request(request)).await?.map_err(|error| self.lost(&error))?;
        let status = response.status().as_u16();
        let tag = response.headers().get(ETAG).and_then(|tag| tag.to_str().ok());
        let revision = tag.and_then(|tag| tag.trim_matches('"').parse().ok());
        let (mut coming, mut body) = (Limited::new(response.into_body(), MAX_RESPONSE_BYTES), Vec::new());
        while let Some(piece) = in_time(coming.frame()).await? {
            let piece = piece.map_err(|error| ClientError::ConnectionLost(error.to_string()))?;
            body.extend_from_slice(&piece.into_data().unwrap_or_default());
        }
        *self.kept.lock().unwrap_or_else(PoisonError::into_inner) = Some(line);
        Ok(RawResponse { status, revision, body: body.into() })
    }

    /// Returns the idle connection, or opens a new one.
    async fn line(&self) -> Result<Line, ClientError> {
        let kept = self.kept.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(mut line) = kept
            && in_time(line.sender.ready()).await?.is_ok()
        {
            return Ok(line);
        }
        let socket = in_time(BrokerSocket::open(&self.address, &self.trust)).await??;
        let (sender, connection) = http1::handshake(TokioIo::new(socket)).await.map_err(|error| self.lost(&error))?;
        Ok(Line { sender, driver: tokio::spawn(connection) })
    }

    fn lost(&self, error: &hyper::Error) -> ClientError {
        let is_mute = !self.is_secure() && (error.is_incomplete_message() || error.is_parse());
        ClientError::ConnectionLost(format!(
            "{error}{}",
            if is_mute { " (a broker with TLS wants https://)" } else { "" }
        ))
    }
}

async fn in_time<T>(step: impl Future<Output = T>) -> Result<T, ClientError> {
    timeout(STEP_TIMEOUT, step)
        .await
        .map_err(|_| ClientError::TimedOut { operation: "the broker's answer", after: STEP_TIMEOUT })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_broker_urls() {
        for (good, secure) in [
            ("http://127.0.0.1:8765", false),
            ("http://u:p%40@h:1/", false),
            ("http://[::1]:9", false),
            ("https://h", true),
        ] {
            let control = ControlClient::new(good, None, TrustStore::default()).expect(good);
            assert_eq!(control.is_secure(), secure, "{good}");
        }
        for (bad, reason) in [
            ("ftp://h", "begins with http://"),
            ("ws://h", "begins with http://"),
            ("h:1", "begins with http://"),
            ("http://h:x", "no host and port"),
            ("http://h:1/staging", "has no path"),
        ] {
            let error = ControlClient::new(bad, None, TrustStore::default()).expect_err(bad).to_string();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[tokio::test]
    async fn connection_is_reused_until_closed() {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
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
        let control = ControlClient::new(&url, None, TrustStore::default()).expect("an address");
        for number in [1, 1, 2, 2, 3] {
            assert_eq!(control.clone().get("/").await.expect("an answer").body["n"], number);
        }
    }

    #[test]
    fn token_takes_precedence_over_password() {
        let control =
            ControlClient::new("http://u:p@h", Some("t".to_owned()), TrustStore::default()).expect("an address");
        let sent = control.request(Method::GET, "/control/v1").body(()).expect("a request");
        assert_eq!(sent.headers()["authorization"], "Bearer t");
        let control = ControlClient::new("http://u:p@h", None, TrustStore::default()).expect("an address");
        let sent = control.request(Method::GET, "/control/v1").body(()).expect("a request");
        assert_eq!(sent.headers()["authorization"], "Basic dTpw");
    }
}
