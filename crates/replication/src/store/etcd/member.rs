//! Requests to the v3 JSON gateway of one etcd member: TLS, login and the member's cluster id.

use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use reqwest::Url;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use serde::Deserialize;
use serde_json::{Value, json};
use streamcast_proto::percent_decode;
use streamcast_sys::{crypto_provider, load_certificates, read_pem_file, tls_client_config};
use tokio::sync::Mutex;

use crate::error::{ReplicationError, Result};
use crate::settings::EtcdAccess;

/// Limits the requests of a trim. The protocol cancels appends and reads sooner.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum time between two logins to a member. Each costs etcd a password hash.
const LOGIN_PAUSE: Duration = Duration::from_secs(1);
/// Maximum length of a quoted response that is not JSON.
const MAX_QUOTED_CHARS: usize = 200;

/// gRPC status `PERMISSION_DENIED`.
const PERMISSION_DENIED: u32 = 7;
/// gRPC status `OUT_OF_RANGE`, with which etcd refuses to compact a revision twice.
const ALREADY_COMPACTED: u32 = 11;
/// gRPC status `UNAUTHENTICATED`.
const UNAUTHENTICATED: u32 = 16;
/// Parts of the messages with which etcd refuses credentials under other statuses.
const CREDENTIAL_MESSAGES: [&str; 4] = ["auth", "user name is empty", "CommonName", "certificate"];

/// The fields in use of all responses. The gateway omits default values, and sends 64-bit integers as strings.
#[derive(Deserialize, Default)]
#[serde(default)]
pub(super) struct GatewayResponse {
    pub header: Option<ResponseHeader>,
    pub succeeded: bool,
    pub kvs: Vec<KeyValue>,
    pub responses: Vec<TransactionResponse>,
    pub errors: Vec<String>,
    token: Option<String>,
    code: u32,
    message: String,
}

#[derive(Deserialize)]
pub(super) struct ResponseHeader {
    pub revision: Option<String>,
    cluster_id: Option<String>,
}

#[derive(Deserialize)]
pub(super) struct TransactionResponse {
    pub response_range: Option<GatewayResponse>,
}

#[derive(Deserialize)]
pub(super) struct KeyValue {
    #[serde(default)]
    pub value: String,
    pub version: String,
}

impl GatewayResponse {
    /// Returns the id of the answering cluster, in hexadecimal as etcd logs it.
    pub(super) fn cluster_id(&self) -> Option<String> {
        let id: u64 = self.header.as_ref()?.cluster_id.as_ref()?.parse().ok()?;
        Some(format!("{id:x}"))
    }
}

/// The reason why a member did not execute a request.
#[derive(Clone)]
struct Failure {
    reason: String,
    /// Whether credentials or certificates are the cause, so that a new login may help.
    is_denial: bool,
}

impl From<Failure> for ReplicationError {
    fn from(Failure { reason, is_denial }: Failure) -> Self {
        if is_denial { Self::EtcdDenied { reason } } else { Self::Unavailable { reason: format!("etcd {reason}") } }
    }
}

/// One member of an etcd cluster.
pub(super) struct Member {
    /// The client URL, which may have a user and a password.
    url: Url,
    access: EtcdAccess,
    login: Mutex<Login>,
}

enum Login {
    Needed,
    /// Kept when a request is cancelled, because a login can take longer than the protocol waits for one request.
    Running(BoxFuture<'static, Result<Session, Failure>>),
    Failed(Failure, Instant),
    Done(Arc<Session>),
}

/// A client with the certificates and the token of one login.
pub(super) struct Session {
    client: reqwest::Client,
    origin: String,
    token: Option<String>,
    opened_at: Instant,
    pub cluster_id: String,
}

impl Member {
    /// Returns the members of `access`, after checking its URLs and files.
    pub(super) fn all(access: &EtcdAccess) -> Result<Vec<Self>> {
        let invalid = |reason: String| ReplicationError::InvalidBackend { reason };
        if access.endpoints.is_empty() {
            return Err(invalid("no etcd endpoints".to_owned()));
        }
        http_client(access).map_err(invalid)?;
        let mut members = Vec::new();
        for (number, endpoint) in (1..).zip(&access.endpoints) {
            // The endpoint is not quoted, because it may contain a password.
            let url = Url::parse(endpoint).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
            let url = url.ok_or_else(|| invalid(format!("etcd endpoint {number} is not an HTTP URL")))?;
            if url.scheme() == "http" && (access.ca.is_some() || access.identity.is_some()) {
                return Err(invalid(format!(
                    "etcd endpoint {number} needs https:// to use the configured certificates"
                )));
            }
            credentials(&url, access).map_err(|reason| invalid(format!("etcd endpoint {number}: {reason}")))?;
            members.push(Self { url, access: access.clone(), login: Mutex::new(Login::Needed) });
        }
        Ok(members)
    }

    /// Returns the member's URL without credentials.
    pub(super) fn origin(&self) -> String {
        self.url.origin().ascii_serialization()
    }

    /// Returns the current session, and first logs in if there is none.
    pub(super) async fn session(&self) -> Result<Arc<Session>> {
        let mut login = self.login.lock().await;
        loop {
            let next = match &mut *login {
                Login::Done(session) => return Ok(Arc::clone(session)),
                Login::Failed(failure, at) if at.elapsed() < LOGIN_PAUSE => return Err(failure.clone().into()),
                Login::Needed | Login::Failed(..) => {
                    Login::Running(Box::pin(Session::open(self.url.clone(), self.access.clone())))
                }
                Login::Running(running) => match running.await {
                    Ok(session) => Login::Done(Arc::new(session)),
                    Err(failure) => Login::Failed(failure, Instant::now()),
                },
            };
            *login = next;
        }
    }

    /// Calls `/v3/METHOD`. A denial ends the session, since tokens expire and files are replaced.
    pub(super) async fn call(&self, session: &Arc<Session>, method: &str, request: &Value) -> Result<GatewayResponse> {
        let outcome = session.call(method, request).await;
        if outcome.as_ref().is_err_and(|failure| failure.is_denial) {
            self.end_session(session).await;
        }
        Ok(outcome?)
    }

    /// Makes the next request log in again, unless the last login was very recent.
    pub(super) async fn end_session(&self, session: &Arc<Session>) {
        let mut login = self.login.lock().await;
        if matches!(&*login, Login::Done(current) if Arc::ptr_eq(current, session))
            && session.opened_at.elapsed() >= LOGIN_PAUSE
        {
            *login = Login::Needed;
        }
    }
}

impl Session {
    /// Reads the certificates and the password anew, logs in, and asks for the cluster id.
    async fn open(url: Url, access: EtcdAccess) -> Result<Self, Failure> {
        let unusable = |reason| Failure { reason, is_denial: true };
        let client = http_client(&access).map_err(unusable)?;
        let origin = url.origin().ascii_serialization();
        let mut session = Self { client, origin, token: None, opened_at: Instant::now(), cluster_id: String::new() };
        if let Some((name, password)) = credentials(&url, &access).map_err(unusable)? {
            match session.call("auth/authenticate", &json!({"name": name, "password": password})).await {
                Ok(response) => session.token = response.token,
                // Nodes get their password before authentication is turned on.
                Err(failure) if failure.reason.contains("authentication is not enabled") => {}
                Err(failure) => return Err(failure),
            }
        }
        // A serializable read needs no quorum.
        let request = json!({"key": data_encoding::BASE64.encode(super::KEY_PREFIX.as_bytes()), "serializable": true});
        let cluster_id = session.call("kv/range", &request).await?.cluster_id();
        session.cluster_id = cluster_id.ok_or_else(|| session.failure("sent no cluster id", false))?;
        Ok(session)
    }

    async fn call(&self, method: &str, request: &Value) -> Result<GatewayResponse, Failure> {
        let mut post = self.client.post(format!("{}/v3/{method}", self.origin)).body(request.to_string());
        if let Some(token) = &self.token {
            post = post.header("authorization", token);
        }
        let response = post.send().await.map_err(|error| self.transport_failure(error))?;
        let status = response.status();
        let body = response.bytes().await.map_err(|error| self.transport_failure(error))?;
        let response: GatewayResponse = streamcast_proto::json::deserialize(&body[..]).unwrap_or_else(|_| {
            let text = String::from_utf8_lossy(&body);
            let message = text.lines().next().unwrap_or_default().chars().take(MAX_QUOTED_CHARS).collect();
            GatewayResponse { message, ..GatewayResponse::default() }
        });
        // Without the header, the response is not from etcd, and must not be taken for a missing key.
        if (status.is_success() && response.header.is_some())
            || (method == "kv/compaction" && response.code == ALREADY_COMPACTED)
        {
            return Ok(response);
        }
        let is_denial = matches!(response.code, PERMISSION_DENIED | UNAUTHENTICATED)
            || CREDENTIAL_MESSAGES.iter().any(|part| response.message.contains(part));
        Err(self.failure(format!("{status} {}", response.message).trim_end(), is_denial))
    }

    /// Returns the member's Prometheus metrics.
    pub(super) async fn metrics(&self) -> reqwest::Result<String> {
        self.client.get(format!("{}/metrics", self.origin)).send().await?.text().await
    }

    fn transport_failure(&self, error: reqwest::Error) -> Failure {
        let cause = root_cause(&error.without_url());
        self.failure(&cause, cause.to_ascii_lowercase().contains("certificate") || cause.contains("UnknownCA"))
    }

    fn failure(&self, cause: &str, is_denial: bool) -> Failure {
        Failure { reason: format!("{}: {cause}", self.origin), is_denial }
    }
}

/// Returns the user and the password for the member at `url`, if it names a user.
fn credentials(url: &Url, access: &EtcdAccess) -> Result<Option<(String, String)>, String> {
    let decode = |text: &str| percent_decode(text.as_bytes(), false);
    let user = decode(url.username());
    match (user.is_empty(), url.password(), &access.password_file) {
        (true, None, None) => Ok(None),
        (true, ..) => Err("a password needs a user in the URL".to_owned()),
        (false, Some(password), None) => Ok(Some((user, decode(password)))),
        (false, None, Some(path)) => {
            let text = std::fs::read_to_string(path).map_err(|error| file_problem(path, &error))?;
            Ok(Some((user, text.trim_end_matches(['\r', '\n']).to_owned())))
        }
        (false, ..) => Err("a user needs a password in either the URL or `etcd_password_file`".to_owned()),
    }
}

fn http_client(access: &EtcdAccess) -> Result<reqwest::Client, String> {
    let mut tls = tls_client_config(access.ca.as_deref()).map_err(|error| error.to_string())?;
    if let Some((cert_path, key_path)) = &access.identity {
        let chain = load_certificates(cert_path).map_err(|error| error.to_string())?;
        let text = read_pem_file(key_path).map_err(|error| error.to_string())?;
        let key =
            PrivateKeyDer::from_pem_slice(&text).map_err(|_| format!("{}: no private key", key_path.display()))?;
        let identity =
            CertifiedKey::from_der(chain, key, &crypto_provider()).map_err(|error| file_problem(key_path, &error))?;
        tls.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(identity));
    }
    reqwest::Client::builder()
        .use_preconfigured_tls(tls)
        .redirect(reqwest::redirect::Policy::none())
        .no_proxy()
        .timeout(REQUEST_TIMEOUT)
        .build()
        .map_err(|error| root_cause(&error))
}

fn file_problem(path: &Path, error: &dyn Error) -> String {
    format!("{}: {error}", path.display())
}

fn root_cause(error: &dyn Error) -> String {
    std::iter::successors(Some(error), |error| (*error).source()).last().map(ToString::to_string).unwrap_or_default()
}
