//! Serves `POST /v1/admin/{operation}`: authorizes the request, runs it on a blocking thread and encodes the result.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::{ACCEPT, RETRY_AFTER};
use axum::http::{HeaderValue, Method, Request, Response, StatusCode};
use serde_json::{Value, json};
use streamcast_auth::{AuthAction, AuthResource};
use streamcast_proto::check_durable_name;
use streamcast_streams::{
    AdminCall, AdminError, AdminErrorKind, AdminRequest, GrantScope, InvalidAdminRequest, LoadArgs, RejectedOperation,
    RequestError, StreamService, required_action, try_spawn_blocking,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use super::error::{AdminTransportError, status_of};
use super::node::NodeAdmin;
use crate::http::auth::caller::AuthenticatedHttpCaller;
use crate::http::body::read_body;
use crate::http::response::{authentication_required, json, method_not_allowed, with_content_type, with_header};

/// Path prefix of the admin API. The operation's name follows.
pub(crate) const ADMIN_API_PREFIX: &str = "/v1/admin/";

/// Maximum size of a request body, in bytes.
pub(crate) const MAX_BODY_BYTES: usize = 16 << 20;

/// Maximum number of operations that one endpoint runs at a time. Each occupies a thread and a request body.
const MAX_OPERATIONS: usize = 16;

/// Time that a request waits for one of the [`MAX_OPERATIONS`] slots before it is rejected.
const SLOT_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval between the progress lines of a streamed response. They also keep the connection from timing out.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Media type with which a client asks for progress lines.
const NDJSON: &str = "application/x-ndjson";

type RunningOperation = Pin<Box<dyn Future<Output = Result<Value, AdminError>> + Send>>;

/// The admin API on one kind of listener. The Unix socket and the network have separate endpoints, so that remote
/// callers cannot lock out the local operator.
pub(crate) struct AdminEndpoint {
    /// Without it, only the operations on the node are available.
    service: Option<Arc<StreamService>>,
    node: Arc<dyn NodeAdmin>,
    slots: Arc<Semaphore>,
}

impl AdminEndpoint {
    pub(crate) fn new(service: Option<Arc<StreamService>>, node: Arc<dyn NodeAdmin>) -> Self {
        Self { service, node, slots: Arc::new(Semaphore::new(MAX_OPERATIONS)) }
    }

    /// Whether the generic audit line is omitted for `path`: reads change nothing, and appended rows record themselves.
    pub(crate) fn is_unaudited(path: &str) -> bool {
        path.strip_prefix(ADMIN_API_PREFIX).is_some_and(|operation| {
            matches!(operation, "append" | "load_begin" | "load_rows")
                || required_action(operation) == AuthAction::ControlRead
        })
    }

    /// Answers one request. `caller` is `None` for a local administrator, who may do everything. `principal` names the
    /// caller in the audit log.
    pub(crate) async fn respond(
        &self,
        request: Request<Body>,
        caller: Option<AuthenticatedHttpCaller>,
        principal: &str,
    ) -> Response<Body> {
        if request.method() != Method::POST {
            return method_not_allowed("POST");
        }
        let (head, body) = request.into_parts();
        let operation = head.uri.path().strip_prefix(ADMIN_API_PREFIX).unwrap_or_default();
        let action = required_action(operation);
        if let Some(Err(denied)) = caller.as_ref().map(|caller| caller.require_any(action)) {
            return denied;
        }
        let (slot, request) = match self.read_request(operation, body).await {
            Ok(read) => read,
            Err(error) => return plain_response(Err(error)),
        };
        if let Some(Err(denied)) = caller.as_ref().map(|caller| authorize(caller, action, &request)) {
            return denied;
        }
        let quota_permit = match (&request, caller.as_ref(), &self.service) {
            (AdminRequest::Create(args), Some(caller), Some(service)) if check_durable_name(&args.stream).is_ok() => {
                let schema_bytes = args.schema.as_ref().map_or(0, |schema| schema.to_string().len());
                match service.reserve_stream(caller.stream_owner(), (&args.stream, schema_bytes)).await {
                    Ok(permit) => permit,
                    Err(error) => return reservation_refused(error),
                }
            }
            _ => None,
        };
        let audit = (!Self::is_unaudited(head.uri.path())).then(|| (principal.to_owned(), operation.to_owned()));
        let (progress, updates) = watch::channel(Value::Null);
        let service = self.service.clone();
        let node = Arc::clone(&self.node);
        let task = try_spawn_blocking(move || {
            let _held = (slot, quota_permit);
            let stream = request.stream().map(str::to_owned);
            let is_visible =
                |name: &str| caller.as_ref().is_none_or(|it| it.allows(action, AuthResource::Stream(name)));
            let may_read = |name: &str| {
                caller.as_ref().is_none_or(|it| it.allows(AuthAction::DataRead, AuthResource::Stream(name)))
            };
            let progress = |value| drop(progress.send_replace(value));
            let is_running = || service.as_ref().map_or(Ok(()), |it| it.check_running()).map_err(AdminError::from);
            let result = match (request, &service) {
                (AdminRequest::Status {}, _) => is_running().map(|()| node.status()),
                (AdminRequest::Handover { to }, _) => is_running().and_then(|()| node.hand_over(to)),
                (request, Some(service)) => {
                    let call = AdminCall {
                        is_visible: &is_visible,
                        may_read: &may_read,
                        view_planner: None,
                        progress: &progress,
                    };
                    service.execute(request, call)
                }
                (_, None) => Err(AdminError::new(AdminErrorKind::Unavailable, &RejectedOperation::BrokerUnavailable)),
            };
            if let Some((principal, operation)) = audit {
                let error = result.as_ref().err().map(|error| error.message.as_str());
                tracing::info!(target: "audit", principal, operation, stream, error, "admin operation");
            }
            result
        });
        let Some(task) = task else { return plain_response(Err(AdminTransportError::Busy.into())) };
        let running = async { task.await.unwrap_or_else(|_| Err(AdminTransportError::Aborted.into())) };
        if head.headers.get(ACCEPT).is_some_and(|accept| accept == NDJSON) {
            streamed_response(Box::pin(running), updates)
        } else {
            plain_response(running.await)
        }
    }

    /// Answers a request of the `upgrade` command from the local user `uid`.
    pub(super) async fn respond_to_upgrade(&self, request: Request<Body>, uid: u32) -> Response<Body> {
        if request.method() != Method::POST {
            return method_not_allowed("POST");
        }
        let body = match read_body(request.into_body(), MAX_BODY_BYTES).await {
            Ok(body) => body,
            Err(error) => return plain_response(Err(InvalidAdminRequest(error.to_string()).into())),
        };
        let node = Arc::clone(&self.node);
        let Some(task) = try_spawn_blocking(move || node.upgrade(&body, uid)) else {
            return plain_response(Err(AdminTransportError::Busy.into()));
        };
        let running = async { task.await.unwrap_or_else(|_| Err(AdminTransportError::Aborted.into())) };
        streamed_response(Box::pin(running), watch::channel(Value::Null).1)
    }

    async fn read_request(
        &self,
        operation: &str,
        body: Body,
    ) -> Result<(OwnedSemaphorePermit, AdminRequest), AdminError> {
        let slot = tokio::time::timeout(SLOT_TIMEOUT, Arc::clone(&self.slots).acquire_owned()).await;
        let Ok(Ok(slot)) = slot else { return Err(AdminTransportError::Busy.into()) };
        let body = read_body(body, MAX_BODY_BYTES).await;
        let body = body.map_err(|error| InvalidAdminRequest(error.to_string()))?;
        // Parsing megabytes would delay the other connections of the HTTP thread.
        let operation = operation.to_owned();
        let parsed = try_spawn_blocking(move || Ok((slot, AdminRequest::parse(&operation, &body)?)));
        parsed.ok_or(AdminTransportError::Busy)?.await.map_err(|_| AdminTransportError::Aborted)?
    }
}

/// Checks the caller's grants for `request`, and that its credentials outlasted the upload.
fn authorize(
    caller: &AuthenticatedHttpCaller,
    action: AuthAction,
    request: &AdminRequest,
) -> Result<(), Response<Body>> {
    match request.scope() {
        GrantScope::Any => return Ok(()),
        GrantScope::Stream(name) => caller.require(action, AuthResource::Stream(name))?,
        GrantScope::All => caller.require_all(action)?,
    }
    if let AdminRequest::Append { stream, .. }
    | AdminRequest::LoadBegin(LoadArgs { stream, .. })
    | AdminRequest::LoadCommit { stream, .. } = request
    {
        caller.require(AuthAction::DataPublish, AuthResource::Stream(stream))?;
    }
    if let AdminRequest::Backup { .. } = request {
        caller.require_all(AuthAction::DataRead)?;
    }
    match caller.still_allows(action, request.stream().unwrap_or_default()) {
        true => Ok(()),
        false => Err(authentication_required()),
    }
}

/// The response for a stream that cannot be counted against its creator's quota, in the error format of the admin API.
fn reservation_refused(RequestError { kind, code, message, .. }: RequestError) -> Response<Body> {
    let error = AdminError { kind: AdminErrorKind::Unavailable, code: Some(code.to_owned()), message, help: None };
    let status = crate::http::batches::response::status_of(kind);
    with_header(json(status, json!({"error": error}).to_string()), RETRY_AFTER, HeaderValue::from_static("1"))
}

fn plain_response(result: Result<Value, AdminError>) -> Response<Body> {
    match result {
        Ok(result) => json(StatusCode::OK, result.to_string()),
        Err(error) => {
            let status = status_of(error.kind);
            json(status, json!({"error": error}).to_string())
        }
    }
}

/// A 200 response with a `{"progress":…}` line every second, and finally a `{"result":…}` or `{"error":…}` line.
fn streamed_response(running: RunningOperation, updates: watch::Receiver<Value>) -> Response<Body> {
    let lines = futures_util::stream::unfold(Some((running, updates)), async |state| {
        let (mut running, updates) = state?;
        let (line, state) = match tokio::time::timeout(PROGRESS_INTERVAL, &mut running).await {
            Ok(Ok(result)) => (json!({"result": result}), None),
            Ok(Err(error)) => (json!({"error": error}), None),
            Err(_) => {
                let progress = updates.borrow().clone();
                (json!({"progress": progress}), Some((running, updates)))
            }
        };
        Some((Ok::<_, Infallible>(format!("{line}\n")), state))
    });
    with_content_type(StatusCode::OK, NDJSON, Body::from_stream(lines))
}
