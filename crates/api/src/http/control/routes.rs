//! Routes of `/control/v1`. Each handler checks authorization, then broker availability, then the request, and then
//! calls the registry (`docs/reference/http-api.md`, "Operations").

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{FromRef, State};
use axum::http::header::{ETAG, IF_MATCH, IF_NONE_MATCH, LOCATION};
use axum::http::{HeaderValue, Request, Response, StatusCode, Uri};
use axum::routing::{get, post, put};
use serde::Serialize;
use streamcast_auth::{AuthAction, AuthResource};
use streamcast_proto::is_managed_name;
use streamcast_streams::{
    BrokerCapabilities, ControlApiError, DeclaredStreamPage, DeclaredStreamView, ErrorKind,
    IdempotentStreamChangeRequest, OperationView, StoredIdempotentResponse, StreamChangeKind, StreamChangeRequest,
    StreamRegistry, StreamService, revision_etag, try_spawn_blocking,
};
use tokio::sync::Semaphore;
use utoipa::ToSchema;

use super::request::{idempotency_key, joined_header, json_body, parse_list_params, resource_name};
use crate::http::auth::caller::AuthenticatedHttpCaller;
use crate::http::auth::revalidation::CredentialRevalidator;
use crate::http::content_encoding::with_accept_identity;
use crate::http::response::{error_envelope_with_message, method_not_allowed, serialized, with_challenge, with_header};

/// Path prefix of all control API routes.
pub(crate) const CONTROL_API_PREFIX: &str = "/control/v1";

/// State of the control API router: the registry and a limit on the threads that block on it.
#[derive(Clone)]
pub(super) struct ControlApiAxumState {
    registry: StreamRegistry,
    threads: Arc<Semaphore>,
    /// `None` on a relay.
    batches: Option<Arc<StreamService>>,
}

impl FromRef<ControlApiAxumState> for StreamRegistry {
    fn from_ref(control: &ControlApiAxumState) -> Self {
        control.registry.clone()
    }
}

impl ControlApiAxumState {
    /// Runs a blocking registry call off the HTTP thread. Once started, it completes even if the client disconnects.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&StreamRegistry) -> Result<T, ControlApiError> + Send + 'static,
    ) -> Result<T, ControlApiError> {
        let permit = Arc::clone(&self.threads).acquire_owned().await.map_err(|_| ControlApiError::ControlEnded)?;
        let registry = self.registry.clone();
        let work = move || {
            let _permit = permit;
            work(&registry)
        };
        try_spawn_blocking(work).ok_or(ControlApiError::BrokerUnavailable)?.await.unwrap_or_else(|error| {
            tracing::error!(%error, "control request panicked");
            Err(ControlApiError::InternalError)
        })
    }
}

/// Builds the router for the control API.
pub(crate) fn router<S: Clone + Send + Sync + 'static>(
    registry: StreamRegistry,
    batches: Option<Arc<StreamService>>,
) -> Router<S> {
    // One thread more than `max_pending`, so that an excess mutation reaches the registry and is rejected with 429.
    let threads = Arc::new(Semaphore::new(registry.settings().max_pending + 1));
    Router::new()
        .route("/control/v1", get(capabilities).head(only_get).fallback(only_get))
        .route("/control/v1/streams", get(list).head(only_get).fallback(only_get))
        .route("/control/v1/streams/{name}", get(view).put(define).head(get_or_put).fallback(get_or_put))
        .route("/control/v1/streams/{name}/desired", put(desire).fallback(only_put))
        .route("/control/v1/streams/{name}/migrations", post(migrate).fallback(only_post))
        .route("/control/v1/operations/{id}", get(operation).head(only_get).fallback(only_get))
        .with_state(ControlApiAxumState { registry, threads, batches })
}

/// The control API supports GET but, by its contract, not HEAD.
async fn only_get() -> Response<Body> {
    method_not_allowed("GET")
}

async fn get_or_put() -> Response<Body> {
    method_not_allowed("GET, PUT")
}

async fn only_put() -> Response<Body> {
    method_not_allowed("PUT")
}

async fn only_post() -> Response<Body> {
    method_not_allowed("POST")
}

#[utoipa::path(
    get,
    path = "/control/v1",
    tag = "control",
    summary = "Get the broker's identity and capabilities",
    responses(
        (status = 200, description = "Identity, limits and storage profiles", body = BrokerCapabilities),
        super::openapi::CallerInfoErrors,
    )
)]
pub(super) async fn capabilities(
    State(registry): State<StreamRegistry>,
    caller: AuthenticatedHttpCaller,
) -> Response<Body> {
    respond(async {
        require(&caller, AuthAction::ControlRead, AuthResource::Collection)?;
        registry.check_open()?;
        Ok(serialized(StatusCode::OK, &registry.capabilities()))
    })
    .await
}

#[utoipa::path(
    get,
    path = "/control/v1/streams",
    tag = "control",
    summary = "List declared streams, sorted by name",
    params(
        ("limit" = Option<u16>, Query, description = "Page size, 1 to 1,000 (default 100)", minimum = 1, maximum = 1000),
        ("cursor" = Option<String>, Query, description = "`next_cursor` of the previous page"),
    ),
    responses(
        (status = 200, description = "One page of declared streams", body = DeclaredStreamPage),
        super::openapi::ListStreamsErrors,
    )
)]
pub(super) async fn list(
    State(registry): State<StreamRegistry>,
    caller: AuthenticatedHttpCaller,
    uri: Uri,
) -> Response<Body> {
    respond(async {
        require(&caller, AuthAction::ControlRead, AuthResource::Collection)?;
        registry.check_open()?;
        let page = parse_list_params(uri.query())?;
        let visible = |name: &str| caller.allows(AuthAction::ControlRead, AuthResource::Stream(name));
        let listed = registry.list(page.limit, page.cursor.as_ref(), visible)?;
        Ok(serialized(StatusCode::OK, &listed))
    })
    .await
}

#[utoipa::path(
    get,
    path = "/control/v1/streams/{name}",
    tag = "control",
    summary = "Get a declared stream with its desired and observed state",
    params(("name" = String, Path, description = "The stream")),
    responses(
        (status = 200, description = "The stream", body = DeclaredStreamView,
            headers(("ETag" = String, description = "The stream's revision in double quotes"))),
        super::openapi::GetStreamErrors,
    )
)]
pub(super) async fn view(
    State(registry): State<StreamRegistry>,
    caller: AuthenticatedHttpCaller,
    uri: Uri,
) -> Response<Body> {
    respond(async {
        let name = resource_name(uri.path());
        require(&caller, AuthAction::ControlRead, AuthResource::Stream(&name))?;
        registry.check_open()?;
        let view = registry.view(&name)?;
        Ok(with_etag(serialized(StatusCode::OK, &view), view.revision))
    })
    .await
}

#[utoipa::path(
    get,
    path = "/control/v1/operations/{id}",
    tag = "control",
    summary = "Get an operation and its progress",
    params(("id" = String, Path, description = "Operation id from the response to a mutation")),
    responses(
        (status = 200, description = "The operation", body = OperationView),
        super::openapi::GetOperationErrors,
    )
)]
pub(super) async fn operation(
    State(control): State<ControlApiAxumState>,
    caller: AuthenticatedHttpCaller,
    uri: Uri,
) -> Response<Body> {
    respond(async {
        require(&caller, AuthAction::ControlRead, AuthResource::Collection)?;
        control.registry.check_open()?;
        let id = resource_name(uri.path());
        let operation = control.run_blocking(move |registry| registry.operation(&id)).await?;
        require(&caller, AuthAction::ControlRead, AuthResource::Stream(&operation.name))?;
        Ok(serialized(StatusCode::OK, &operation))
    })
    .await
}

#[utoipa::path(
    put,
    path = "/control/v1/streams/{name}",
    tag = "control",
    summary = "Declare a stream, or change the declaration of a stopped stream",
    params(
        ("name" = String, Path, description = "Stream name: a letter or digit, then letters, digits, `_`, `.` or `-`; at most 128 characters"),
        super::openapi::IdempotencyKeyHeader,
        super::openapi::PreconditionHeaders,
    ),
    request_body = super::openapi::DeclareStreamRequestDoc,
    responses(super::openapi::Http200Or202ResponseDocs, super::openapi::DeclareStreamErrors)
)]
pub(super) async fn define(
    State(control): State<ControlApiAxumState>,
    caller: AuthenticatedHttpCaller,
    request: Request<Body>,
) -> Response<Body> {
    mutate(control, &caller, request, StreamChangeKind::Definition).await
}

#[utoipa::path(
    put,
    path = "/control/v1/streams/{name}/desired",
    tag = "control",
    summary = "Serve, stop or retire a stream",
    params(
        ("name" = String, Path, description = "The stream"),
        super::openapi::IdempotencyKeyHeader,
        super::openapi::PreconditionHeaders,
    ),
    request_body = super::openapi::SetStreamStateRequestDoc,
    responses(super::openapi::Http200Or202ResponseDocs, super::openapi::SetDesiredStateErrors)
)]
pub(super) async fn desire(
    State(control): State<ControlApiAxumState>,
    caller: AuthenticatedHttpCaller,
    request: Request<Body>,
) -> Response<Body> {
    mutate(control, &caller, request, StreamChangeKind::DesiredStreamState).await
}

#[utoipa::path(
    post,
    path = "/control/v1/streams/{name}/migrations",
    tag = "control",
    summary = "Migrate a stopped stream to a new schema or sort order",
    params(
        ("name" = String, Path, description = "The stream"),
        super::openapi::IdempotencyKeyHeader,
        super::openapi::PreconditionHeaders,
    ),
    request_body = super::openapi::SchemaMigrationRequestDoc,
    responses(super::openapi::MigrationAcceptedResponseDoc, super::openapi::MigrateStreamErrors)
)]
pub(super) async fn migrate(
    State(control): State<ControlApiAxumState>,
    caller: AuthenticatedHttpCaller,
    request: Request<Body>,
) -> Response<Body> {
    mutate(control, &caller, request, StreamChangeKind::Migration).await
}

async fn mutate(
    control: ControlApiAxumState,
    caller: &AuthenticatedHttpCaller,
    request: Request<Body>,
    kind: StreamChangeKind,
) -> Response<Body> {
    respond(async {
        let name = resource_name(request.uri().path());
        let action =
            if kind == StreamChangeKind::Migration { AuthAction::ControlMigrate } else { AuthAction::ControlMutate };
        require(caller, action, AuthResource::Stream(&name))?;
        control.registry.check_open()?;
        if request.uri().query().is_some_and(|query| !query.is_empty()) {
            return Err(ControlApiError::QueryNotAllowed);
        }
        let key = idempotency_key(request.headers())?;
        let if_match = joined_header(request.headers(), IF_MATCH);
        let if_none_match = joined_header(request.headers(), IF_NONE_MATCH);
        let method = request.method().clone();
        let mut recheck = CredentialRevalidator::new(caller, action);
        let body = json_body(request, control.registry.settings().control_max_bytes).await?;
        if !recheck.is_still_allowed(&name) {
            return Err(ControlApiError::AuthenticationRequired);
        }
        let may_create =
            kind == StreamChangeKind::Definition && control.registry.is_managed() && is_managed_name(&name);
        let quota_permit = match control.batches.as_ref().filter(|_| may_create) {
            Some(batches) => batches
                .reserve_stream(caller.stream_owner(), (&name, body.to_text().len()))
                .await
                .map_err(|error| match error.kind {
                    ErrorKind::Busy => ControlApiError::QuotaExceeded,
                    _ => ControlApiError::ControlEnded,
                })?,
            None => None,
        };
        let principal = caller.name().to_owned();
        let service = control.batches.clone().ok_or(ControlApiError::ManagementDisabled)?;
        let receipt = control
            .run_blocking(move |_| {
                let _quota_permit = quota_permit;
                let mutation = StreamChangeRequest {
                    name: &name,
                    kind,
                    body: &body,
                    if_match: if_match.as_deref(),
                    if_none_match: if_none_match.as_deref(),
                };
                service.declare(IdempotentStreamChangeRequest {
                    principal: &principal,
                    key: &key,
                    method: method.as_str(),
                    mutation,
                })
            })
            .await?;
        Ok(accepted(&receipt))
    })
    .await
}

/// Response to an accepted mutation.
#[derive(Serialize, ToSchema)]
pub(super) struct Receipt<'a> {
    /// HTTP status of the response: 202, or 200 if the stream is already in the requested state.
    status: u16,
    operation_id: &'a str,
    /// Revision number (ETag) of the stream's declaration after the requested change.
    revision: u64,
}

fn accepted(receipt: &StoredIdempotentResponse) -> Response<Body> {
    let status = if receipt.no_op { StatusCode::OK } else { StatusCode::ACCEPTED };
    let (id, revision) = (&receipt.operation_id, receipt.revision);
    let body = Receipt { status: status.as_u16(), operation_id: id, revision };
    let response = with_etag(serialized(status, &body), revision);
    match HeaderValue::from_str(&format!("{CONTROL_API_PREFIX}/operations/{id}")) {
        Ok(location) => with_header(response, LOCATION, location),
        Err(_) => response,
    }
}

fn with_etag(response: Response<Body>, revision: u64) -> Response<Body> {
    match HeaderValue::from_str(&revision_etag(revision)) {
        Ok(tag) => with_header(response, ETAG, tag),
        Err(_) => response,
    }
}

fn require(
    caller: &AuthenticatedHttpCaller,
    action: AuthAction,
    resource: AuthResource<'_>,
) -> Result<(), ControlApiError> {
    match caller.allows(action, resource) {
        true => Ok(()),
        // Respond with 401 rather than 403, because an anonymous caller might succeed with credentials.
        false if caller.principal().is_anonymous() => Err(ControlApiError::AuthenticationRequired),
        false => Err(ControlApiError::Forbidden),
    }
}

async fn respond(work: impl Future<Output = Result<Response<Body>, ControlApiError>>) -> Response<Body> {
    work.await.unwrap_or_else(error_response)
}

/// Converts a control API error into its JSON response.
fn error_response(error: ControlApiError) -> Response<Body> {
    let status = StatusCode::from_u16(super::status::status_of(error)).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let response = error_envelope_with_message(status, error.code(), &error.to_string());
    match error {
        ControlApiError::AuthenticationRequired => with_challenge(response),
        ControlApiError::IdentityEncodingRequired => with_accept_identity(response),
        _ => response,
    }
}
