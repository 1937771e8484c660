//! The control API from the other side (wire.md section 11): one call at a time, on a connection that is kept for the next.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, ETAG, HOST, IF_MATCH, IF_NONE_MATCH};
use hyper::{Method, Request};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use streamcast_proto::schema::json;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::address::{Address, without_credentials};
use super::error::ClientError;
use super::transport::{Transport, Trust};

/// Largest answer that is read, in bytes.
const MAX_ANSWER_BYTES: usize = 64 << 20;

/// Time for each step of a call. A page of megabytes may take longer over a thin line, as long as it keeps coming.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a failed connection waits for the next attempt, and how many there are.
const RETRY_AFTER: Duration = Duration::from_millis(300);
const ATTEMPTS: usize = 5;

/// Which state a change is meant for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Precondition {
    /// The stream is declared for the first time.
    New,
    /// The stream has this revision.
    Revision(u64),
}

/// An answer of the control API.
#[derive(Debug, Clone, PartialEq)]
pub struct ControlAnswer {
    /// The HTTP status.
    pub status: u16,
    /// The revision in the ETag, if there is one.
    pub revision: Option<u64>,
    /// The body; null if that of a refusal is no JSON.
    pub body: Value,
}

/// The same with the body as it came.
struct Answer {
    status: u16,
    revision: Option<u64>,
    body: Bytes,
}

impl TryFrom<Answer> for ControlAnswer {
    type Error = ClientError;

    fn try_from(answer: Answer) -> Result<Self, ClientError> {
        let Answer { status, revision, body } = answer;
        // Schemas come back as they were sent, so it may take the parser that has let them in. That keeps fewer digits.
        let as_broker = |_| json::parse(&body).map(|body| body.to_value()).unwrap_or_default();
        let body: Value = json::deserialize(&body).unwrap_or_else(as_broker);
        if (200..300).contains(&status) && !body.is_object() {
            // What is missing in it would pass for no stream, and for no operation that is pending.
            return Err(ClientError::Protocol(format!("its answer with status {status} cannot be read")));
        }
        Ok(Self { status, revision, body })
    }
}

impl ControlAnswer {
    /// The code of a refusal.
    #[must_use]
    pub fn code(&self) -> &str {
        self.body["error"]["code"].as_str().unwrap_or("no code given")
    }
}

/// A broker's control API.
#[derive(Debug, Clone)]
pub struct Control {
    address: Address,
    trust: Trust,
    /// The connection of the last call. A new one for each page would never leave the small windows that TCP begins with.
    kept: Arc<Mutex<Option<Line>>>,
}

/// A connection; it ends when this is dropped.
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

impl Control {
    /// The API of the broker at `url`, `http[s]://[user:password@]host[:port]`; `token` goes along as a bearer token, and
    /// `trust` says whose certificates are taken for good under https.
    ///
    /// # Errors
    /// [`ClientError::Address`] when it is no such URL.
    pub fn new(url: &str, token: Option<String>, trust: Trust) -> Result<Self, ClientError> {
        let wrong = |why: &str| ClientError::Address { uri: without_credentials(url), why: why.to_owned() };
        let (scheme, rest) = match url.split_once("://") {
            Some(("http", rest)) => ("ws", rest),
            Some(("https", rest)) => ("wss", rest),
            _ => {
                return Err(wrong("a broker's address begins with http:// or https://, such as http://127.0.0.1:8765"));
            }
        };
        let address = Address::parse(&format!("{scheme}://{rest}")).map_err(|error| match error {
            ClientError::Address { why, .. } => ClientError::Address { uri: without_credentials(url), why },
            other => other,
        })?;
        if !address.stream().is_empty() {
            // Behind a proxy the calls would go to another broker, the one without a prefix.
            return Err(wrong(
                "a broker's address has no path; behind a proxy give the broker a host name or a port of its own",
            ));
        }
        Ok(Self::at(address.with_token(token), trust))
    }

    /// Calls of the broker that serves a stream at `address`.
    pub(super) fn at(address: Address, trust: Trust) -> Self {
        Self { address, trust, kept: Arc::default() }
    }

    /// Reads `path`: the status, and the body as it is. How long to try again is the caller's to say; only a connection that was kept,
    /// which the broker may have closed unseen, is made anew.
    pub(super) async fn fetch(&self, path: &str) -> Result<(u16, Bytes), ClientError> {
        let attempts = 1 + usize::from(self.kept.lock().unwrap_or_else(PoisonError::into_inner).is_some());
        let answer = self.repeated(attempts, || self.request(Method::GET, path), &Bytes::new()).await?;
        Ok((answer.status, answer.body))
    }

    /// Whether everything goes under TLS.
    #[must_use]
    pub fn is_secure(&self) -> bool {
        self.address.is_secure()
    }

    /// Reads `path`.
    ///
    /// # Errors
    /// When the broker cannot be reached or answers with something else than HTTP, or agrees in words that cannot be read.
    pub async fn get(&self, path: &str) -> Result<ControlAnswer, ClientError> {
        self.repeated(ATTEMPTS, || self.request(Method::GET, path), &Bytes::new()).await?.try_into()
    }

    /// Sends a change. A call that gets no answer is repeated under its key, and so is done once.
    ///
    /// # Errors
    /// As [`Control::get`].
    pub async fn change(
        &self,
        method: Method,
        path: &str,
        precondition: Precondition,
        body: &Value,
    ) -> Result<ControlAnswer, ClientError> {
        let key = uuid::Uuid::new_v4().hyphenated().to_string();
        let body = Bytes::from(body.to_string());
        let request = || {
            let request = self.request(method.clone(), path);
            let request = request.header("idempotency-key", &key).header(CONTENT_TYPE, "application/json");
            match precondition {
                Precondition::New => request.header(IF_NONE_MATCH, "*"),
                Precondition::Revision(revision) => request.header(IF_MATCH, format!("\"{revision}\"")),
            }
        };
        self.repeated(ATTEMPTS, request, &body).await?.try_into()
    }

    fn request(&self, method: Method, path: &str) -> hyper::http::request::Builder {
        let mut request = Request::builder().method(method).uri(path).header(HOST, self.address.host_header());
        if let Some(authorization) = self.address.authorization() {
            request = request.header(AUTHORIZATION, authorization);
        }
        request
    }

    async fn repeated(
        &self,
        attempts: usize,
        request: impl Fn() -> hyper::http::request::Builder,
        body: &Bytes,
    ) -> Result<Answer, ClientError> {
        let mut attempt = 1;
        loop {
            let request = request()
                .body(Full::new(body.clone()))
                .map_err(|error| ClientError::Protocol(format!("the request cannot be made: {error}")))?;
            match self.call(request).await {
                Err(error) if error.is_retryable() && attempt < attempts => {
                    attempt += 1;
                    tokio::time::sleep(RETRY_AFTER).await;
                }
                outcome => return outcome,
            }
        }
    }

    async fn call(&self, request: Request<Full<Bytes>>) -> Result<Answer, ClientError> {
        let mut line = self.line().await?;
        let response = in_time(line.sender.send_request(request)).await?.map_err(|error| self.lost(&error))?;
        let status = response.status().as_u16();
        let tag = response.headers().get(ETAG).and_then(|tag| tag.to_str().ok());
        let revision = tag.and_then(|tag| tag.trim_matches('"').parse().ok());
        let (mut coming, mut body) = (Limited::new(response.into_body(), MAX_ANSWER_BYTES), Vec::new());
        while let Some(piece) = in_time(coming.frame()).await? {
            let piece = piece.map_err(|error| ClientError::Lost(error.to_string()))?;
            body.extend_from_slice(&piece.into_data().unwrap_or_default());
        }
        *self.kept.lock().unwrap_or_else(PoisonError::into_inner) = Some(line);
        Ok(Answer { status, revision, body: body.into() })
    }

    /// The connection that was kept, or a new one where the broker has closed that.
    async fn line(&self) -> Result<Line, ClientError> {
        let kept = self.kept.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(mut line) = kept
            && in_time(line.sender.ready()).await?.is_ok()
        {
            return Ok(line);
        }
        let socket = in_time(Transport::open(&self.address, &self.trust)).await??;
        let (sender, connection) = http1::handshake(TokioIo::new(socket)).await.map_err(|error| self.lost(&error))?;
        Ok(Line { sender, driver: tokio::spawn(connection) })
    }

    fn lost(&self, error: &hyper::Error) -> ClientError {
        let is_mute = !self.is_secure() && (error.is_incomplete_message() || error.is_parse());
        ClientError::Lost(format!("{error}{}", if is_mute { " (a broker with TLS wants https://)" } else { "" }))
    }
}

async fn in_time<T>(step: impl Future<Output = T>) -> Result<T, ClientError> {
    timeout(CALL_TIMEOUT, step)
        .await
        .map_err(|_| ClientError::TimedOut { what: "the broker's answer", after: CALL_TIMEOUT })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_urls_of_brokers() {
        for (good, secure) in [
            ("http://127.0.0.1:8765", false),
            ("http://u:p%40@h:1/", false),
            ("http://[::1]:9", false),
            ("https://h", true),
        ] {
            let control = Control::new(good, None, Trust::default()).expect(good);
            assert_eq!(control.is_secure(), secure, "{good}");
        }
        for (bad, why) in [
            ("ftp://h", "begins with http://"),
            ("ws://h", "begins with http://"),
            ("h:1", "begins with http://"),
            ("http://h:x", "no host and port"),
            ("http://h:1/staging", "has no path"),
        ] {
            let error = Control::new(bad, None, Trust::default()).expect_err(bad).to_string();
            assert!(error.contains(why), "{error}");
        }
    }

    #[tokio::test]
    async fn a_connection_serves_calls_until_the_broker_closes_it() {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));
        tokio::spawn(async move {
            for number in 1..=9 {
                let (mut socket, _) = listener.accept().await.expect("a connection");
                for _ in 0..2 {
                    if socket.read(&mut [0; 1024]).await.is_ok_and(|count| count > 0) {
                        let answer = format!("HTTP/1.1 200 OK\r\ncontent-length: 7\r\n\r\n{{\"n\":{number}}}");
                        socket.write_all(answer.as_bytes()).await.expect("sent");
                    }
                }
            }
        });
        let control = Control::new(&url, None, Trust::default()).expect("an address");
        for number in [1, 1, 2, 2, 3] {
            assert_eq!(control.clone().get("/").await.expect("an answer").body["n"], number);
        }
    }

    #[test]
    fn a_token_goes_before_a_password() {
        let control = Control::new("http://u:p@h", Some("t".to_owned()), Trust::default()).expect("an address");
        let sent = control.request(Method::GET, "/control/v1").body(()).expect("a request");
        assert_eq!(sent.headers()["authorization"], "Bearer t");
        let control = Control::new("http://u:p@h", None, Trust::default()).expect("an address");
        let sent = control.request(Method::GET, "/control/v1").body(()).expect("a request");
        assert_eq!(sent.headers()["authorization"], "Basic dTpw");
    }
}
