//! Lets a client of another protocol use the SQL endpoint, by requests that pass through no socket.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use axum::body::Body;
use axum::http::header::{AUTHORIZATION, HOST};
use axum::http::{Request, Response, StatusCode};
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use serde_json::Value;
use streamcast_auth::{Quota, QuotaPermit};
use streamcast_shards::{ActiveConnection, CountedHttpSocket};
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use super::QUERY_PATH;
use super::service::{QueryTransportError, SqlError, SqlErrorKind, SqlRequest};
use crate::http::auth::audit::AccessLogDropGuard;
use crate::http::auth::caller::{AuthenticatedHttpCaller, PeerAddress};
use crate::http::body::read_body;
use crate::http::connection::activity::ConnectionTimeoutTracker;
use crate::http::connection::drain::DrainableBody;
use crate::http::routes::HttpRequestDispatcher;

/// The limit on the body of an error, and on the error line at the end of a result.
const MAX_ERROR_BYTES: usize = 8 << 10;

/// A client that has logged in. It counts as a connection, and its credentials are checked again for each query.
pub struct SqlSession {
    client: ClientIdentity,
    app: Arc<HttpRequestDispatcher>,
    runtime: Handle,
    _shares: (ActiveConnection, CountedHttpSocket, Option<QuotaPermit>),
}

struct ClientIdentity {
    authorization: Option<String>,
    peer: IpAddr,
}

impl ClientIdentity {
    fn request<B>(&self, path_prefix: &str, body: B) -> Result<Request<B>, SqlError> {
        let mut request = Request::post(format!("{path_prefix}{QUERY_PATH}")).header(HOST, "localhost");
        if let Some(authorization) = &self.authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        request.extension(PeerAddress(self.peer)).body(body).map_err(|_| status_error(StatusCode::UNAUTHORIZED))
    }
}

impl SqlSession {
    pub(crate) async fn open(
        app: Arc<HttpRequestDispatcher>,
        runtime: Handle,
        authorization: Option<String>,
        peer: IpAddr,
    ) -> Result<Self, SqlError> {
        let client = ClientIdentity { authorization, peer };
        let request = client.request("", ())?;
        let settings = &app.settings;
        let caller = match AuthenticatedHttpCaller::authenticate(settings, &request).await {
            Ok(caller) => caller,
            Err(refusal) => {
                let unknown = AuthenticatedHttpCaller::unauthenticated();
                AccessLogDropGuard::begin(&request, "query", &settings.authenticator, &unknown).finish(&refusal);
                return Err(read_error(refusal).await);
            }
        };
        let busy = || SqlError::new(SqlErrorKind::Busy, &QueryTransportError::TooManyConnections);
        let quota = caller.quota_account().map(|account| account.try_acquire(Quota::Connections).ok_or_else(busy));
        let limit = &settings.connection_limit;
        let shares = (limit.try_activate(false).ok_or_else(busy)?, limit.count_http_socket(), quota.transpose()?);
        Ok(Self { client, app, runtime, _shares: shares })
    }

    /// Starts a query as `POST /v1/query` does, and returns its output. Dropping either cancels the query.
    ///
    /// # Errors
    /// The error of the endpoint. An error in the output follows bytes that are not a part of the result.
    pub async fn query(&self, request: &SqlRequest) -> Result<BoxStream<'static, Result<Bytes, SqlError>>, SqlError> {
        let activity = Arc::new(ConnectionTimeoutTracker::new(false, Instant::now()));
        let body = DrainableBody::from_bytes(serde_json::json!(request).to_string().into(), activity);
        let request = self.client.request(self.app.settings.host.path_prefix.as_deref().unwrap_or_default(), body)?;
        let app = self.app.clone();
        // Dropping the set aborts its task.
        let mut task = JoinSet::new();
        task.spawn_on(async move { app.respond(request).await }, &self.runtime);
        let response =
            task.join_next().await.and_then(Result::ok).ok_or_else(|| status_error(StatusCode::SERVICE_UNAVAILABLE))?;
        if !response.status().is_success() {
            return Err(read_error(response).await);
        }
        let mut tail = Vec::new();
        let chunks = response.into_body().into_data_stream().map(move |chunk| {
            let Ok(chunk) = chunk else {
                let line = tail.trim_ascii_end().rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
                return Err(parse_error(line, StatusCode::SERVICE_UNAVAILABLE));
            };
            tail.extend_from_slice(&chunk[chunk.len().saturating_sub(MAX_ERROR_BYTES)..]);
            tail.drain(..tail.len().saturating_sub(MAX_ERROR_BYTES));
            Ok(chunk)
        });
        Ok(chunks.boxed())
    }
}

async fn read_error(response: Response<Body>) -> SqlError {
    let status = response.status();
    parse_error(&read_body(response.into_body(), MAX_ERROR_BYTES).await.unwrap_or_default(), status)
}

/// Reads the error of a query. A refusal from before the endpoint has another form, of which only the status counts.
fn parse_error(text: &[u8], status: StatusCode) -> SqlError {
    let envelope = streamcast_proto::json::deserialize::<Value>(text).unwrap_or_default();
    let error = serde_json::from_value::<SqlError>(envelope["error"].clone()).ok();
    error.filter(|error| error.status != 0).unwrap_or_else(|| status_error(status))
}

fn status_error(status: StatusCode) -> SqlError {
    let (kind, error) = match status.as_u16() {
        401 => (SqlErrorKind::Unauthenticated, QueryTransportError::InvalidCredentials),
        403 => (SqlErrorKind::Forbidden, QueryTransportError::NoGrant),
        429 => (SqlErrorKind::Busy, QueryTransportError::TooManyFailures),
        _ => (SqlErrorKind::Unavailable, QueryTransportError::NotServed),
    };
    SqlError::new(kind, &error)
}
