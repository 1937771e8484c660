//! Serves `/v1/query`: authorizes the request, supervises the query and streams its result.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::header::{ACCEPT, RETRY_AFTER};
use axum::http::{HeaderValue, Method, Request, Response, StatusCode};
use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use prometheus::core::Collector as _;
use prometheus::proto::MetricFamily;
use prometheus::{IntCounter, IntCounterVec, IntGauge, Opts};
use streamcast_auth::{AuthAction, AuthResource, PoolShare, SharedPool};
use streamcast_streams::wait_for_share;
use tokio::time::{Interval, MissedTickBehavior};

use super::request::read_request;
use super::service::{QueryTransportError, SqlCaller, SqlError, SqlErrorKind, SqlOutput, SqlService, StreamReadCheck};
use crate::http::auth::caller::AuthenticatedHttpCaller;
use crate::http::connection::activity::ConnectionTimeoutTracker;
use crate::http::response::{
    authentication_required, json, method_not_allowed, with_challenge, with_content_type, with_header,
};
use crate::http::routes::no_store;

/// Path of the SQL endpoint.
pub(crate) const QUERY_PATH: &str = "/v1/query";

/// Time for which a query waits for another one of the same client to end.
const MAX_SHARE_WAIT: Duration = Duration::from_secs(1);

/// Interval at which a running query checks its client, its credentials and the broker's state.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Time between the error line of a failed response and the abort of its connection, which discards unsent bytes.
const ABORT_DELAY: Duration = Duration::from_millis(250);

/// The SQL endpoint of all listeners.
pub(crate) struct QueryEndpoint {
    service: Option<Arc<dyn SqlService>>,
    is_closed: AtomicBool,
    queries_total: IntCounterVec,
}

impl QueryEndpoint {
    /// Creates the endpoint. Without a `service` it answers 501.
    pub(crate) fn new(service: Option<Arc<dyn SqlService>>) -> Result<Arc<Self>, prometheus::Error> {
        let help = "Finished SQL queries by outcome: `ok`, `cancelled` or the error code.";
        let queries_total = IntCounterVec::new(Opts::new("streamcast_queries_total", help), &["outcome"])?;
        queries_total.with_label_values(&["ok"]).reset();
        Ok(Arc::new(Self { service, is_closed: AtomicBool::new(false), queries_total }))
    }

    /// Refuses new queries and fails the running ones, at shutdown.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Relaxed);
    }

    /// Collects the metrics of queries.
    pub(crate) fn metrics(&self) -> Vec<MetricFamily> {
        let stats = self.service.as_ref().map(|service| service.stats()).unwrap_or_default();
        let mut families = self.queries_total.collect();
        for (name, help, value) in [
            ("streamcast_queries_running", "Running SQL queries.", stats.running),
            ("streamcast_query_memory_bytes", "Memory reserved by running SQL queries.", stats.memory_bytes),
            ("streamcast_query_footer_cache_bytes", "Parquet footers cached for SQL.", stats.footer_cache_bytes),
        ] {
            if let Ok(gauge) = IntGauge::new(name, help) {
                gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
                families.extend(gauge.collect());
            }
        }
        if let Ok(read) = IntCounter::new("streamcast_query_read_bytes_total", "Parquet bytes read by SQL queries.") {
            read.inc_by(stats.read_bytes);
            families.extend(read.collect());
        }
        families
    }

    /// Answers one request. `caller` is `None` for a local administrator, who may read every stream.
    pub(crate) async fn respond(
        self: &Arc<Self>,
        request: Request<Body>,
        caller: Option<AuthenticatedHttpCaller>,
    ) -> Response<Body> {
        if !matches!(*request.method(), Method::GET | Method::POST) {
            return method_not_allowed("GET, POST");
        }
        if let Some(Err(denied)) = caller.as_ref().map(|caller| caller.require_any(AuthAction::DataRead)) {
            return denied;
        }
        let is_anonymous = caller.as_ref().is_some_and(|caller| caller.principal().is_anonymous());
        let mut checks = tokio::time::interval_at((Instant::now() + CHECK_INTERVAL).into(), CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut query = SupervisedQuery {
            endpoint: Arc::clone(self),
            access: caller.map(|caller| Arc::new(QueryAccess { caller, streams: Mutex::default() })),
            connection: request.extensions().get().cloned(),
            checks,
            outcome: None,
            share: None,
        };
        let error = match query.start(request).await {
            Ok(output) => return no_store(with_content_type(StatusCode::OK, output.media_type, query.body(output))),
            Err(error) => error,
        };
        query.outcome = Some(error.code.clone());
        let status = StatusCode::from_u16(error.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let response = json(status, envelope(&error));
        match error.status {
            401 => with_challenge(response),
            403 if is_anonymous => authentication_required(),
            429 | 503 => with_header(response, RETRY_AFTER, HeaderValue::from_static("1")),
            _ => response,
        }
    }
}

/// A failed query.
#[derive(serde::Serialize, utoipa::ToSchema)]
pub(super) struct QueryError<'a> {
    error: &'a SqlError,
}

fn envelope(error: &SqlError) -> String {
    serde_json::json!(QueryError { error }).to_string()
}

/// The caller of a query, and the streams that it was allowed to read.
struct QueryAccess {
    caller: AuthenticatedHttpCaller,
    streams: Mutex<BTreeSet<String>>,
}

impl QueryAccess {
    fn grant(&self, stream: &str, is_read: bool) -> bool {
        let is_allowed = self.caller.allows(AuthAction::DataRead, AuthResource::Stream(stream))
            && self.caller.still_allows(AuthAction::DataRead, stream);
        if is_read {
            self.caller.log_query(stream, is_allowed);
        }
        if is_allowed {
            self.streams.lock().unwrap_or_else(PoisonError::into_inner).insert(stream.to_owned());
        }
        is_allowed
    }

    fn is_still_granted(&self) -> bool {
        let streams = self.streams.lock().unwrap_or_else(PoisonError::into_inner);
        streams.iter().all(|stream| self.caller.still_allows(AuthAction::DataRead, stream))
    }
}

/// One request to the endpoint. Its outcome is counted on drop.
struct SupervisedQuery {
    endpoint: Arc<QueryEndpoint>,
    access: Option<Arc<QueryAccess>>,
    /// `None` on the admin socket, which has no timeouts and detects a disconnect itself.
    connection: Option<Arc<ConnectionTimeoutTracker>>,
    checks: Interval,
    outcome: Option<String>,
    share: Option<PoolShare>,
}

/// The state of a streamed response.
enum ResponseState {
    Running(Box<SupervisedQuery>, BoxStream<'static, Result<Bytes, SqlError>>),
    Failed(SqlError),
}

impl SupervisedQuery {
    async fn start(&mut self, request: Request<Body>) -> Result<SqlOutput, SqlError> {
        let service = self.endpoint.service.clone().ok_or_else(SqlError::not_built)?;
        let accept = request.headers().get(ACCEPT).and_then(|accept| accept.to_str().ok()).unwrap_or_default();
        // A program that is given only a URL, such as `pandas.read_csv`, asks for no format.
        let accept = if request.method() == Method::GET { format!("{accept}, text/csv") } else { accept.to_owned() };
        let request = read_request(request).await?;
        let access = self.access.clone();
        let may_read: StreamReadCheck =
            Arc::new(move |stream, is_read| access.as_ref().is_none_or(|it| it.grant(stream, is_read)));
        let account = self.access.as_ref().and_then(|access| access.caller.quota_account());
        let share = PoolShare::new(account.as_ref(), SharedPool::Queries, service.stats().max_running);
        let share = wait_for_share(share, 1, MAX_SHARE_WAIT)
            .await
            .ok_or_else(|| SqlError::new(SqlErrorKind::Busy, &QueryTransportError::ShareExhausted))?;
        self.share = Some(share);
        self.check()?;
        let name = self.access.as_ref().and_then(|access| access.caller.policy_principal()).map(str::to_owned);
        self.supervise(service.execute(request, &accept, SqlCaller { name, may_read })).await?
    }

    /// Waits for `work`, unless the caller loses access or the broker shuts down.
    async fn supervise<T>(&mut self, mut work: impl Future<Output = T> + Unpin) -> Result<T, SqlError> {
        loop {
            tokio::select! {
                biased;
                _ = self.checks.tick() => self.check()?,
                done = &mut work => return Ok(done),
            }
            if let Some(connection) = &self.connection {
                // The query's own timeout applies instead, and the connection ends if the client closes its side.
                connection.restart_timeout(Instant::now());
                connection.set_long_lived(true);
            }
        }
    }

    fn check(&self) -> Result<(), SqlError> {
        if self.endpoint.is_closed.load(Relaxed) {
            return Err(SqlError::new(SqlErrorKind::Unavailable, &QueryTransportError::ShuttingDown));
        }
        match self.access.as_ref().is_none_or(|access| access.is_still_granted()) {
            true => Ok(()),
            false => Err(SqlError::new(SqlErrorKind::Unauthenticated, &QueryTransportError::AccessLost)),
        }
    }

    /// Streams `output` as the client reads it. After an error the body has a line with the error and is aborted, so
    /// that no client can mistake it for a complete result.
    fn body(self, output: SqlOutput) -> Body {
        let running = ResponseState::Running(Box::new(self), output.chunks);
        Body::from_stream(stream::unfold(Some(running), |state| async move {
            let (mut query, mut chunks) = match state? {
                ResponseState::Running(query, chunks) => (query, chunks),
                ResponseState::Failed(error) => {
                    tokio::time::sleep(ABORT_DELAY).await;
                    return Some((Err(error), None));
                }
            };
            let next = query.supervise(chunks.next()).await;
            match next.and_then(Option::transpose) {
                Ok(Some(chunk)) => Some((Ok(chunk), Some(ResponseState::Running(query, chunks)))),
                Ok(None) => {
                    query.outcome = Some("ok".to_owned());
                    None
                }
                Err(error) => {
                    query.outcome = Some(error.code.clone());
                    let line = Bytes::from(format!("\n{}\n", envelope(&error)));
                    Some((Ok(line), Some(ResponseState::Failed(error))))
                }
            }
        }))
    }
}

impl Drop for SupervisedQuery {
    fn drop(&mut self) {
        self.endpoint.queries_total.with_label_values(&[self.outcome.as_deref().unwrap_or("cancelled")]).inc();
        if let Some(connection) = &self.connection {
            connection.set_long_lived(false);
        }
    }
}
