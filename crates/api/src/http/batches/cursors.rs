//! Handlers for `/v1/streams/{stream}/cursors`.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::Path;
use axum::http::StatusCode;
use axum::routing::{get, put};
use serde::{Deserialize, Serialize};
use streamcast_auth::AuthAction;
use streamcast_streams::{DurableStream, RequestError, StreamService, parse_json_object};
use streamcast_sys::CursorName;
use utoipa::ToSchema;

use super::entries::read_small_body;
use super::error_responses::{DeleteCursorErrors, ListCursorsErrors, SetCursorErrors};
use super::request::BatchApiRequestParts;
use super::response::HandlerResult;
use super::streams::find;
use crate::http::auth::revalidation::CredentialRevalidator;
use crate::http::response::{method_not_allowed, serialized};

/// Maximum size of a request body in bytes.
const MAX_BODY_BYTES: usize = 1_024;

/// A named cursor.
#[derive(Serialize, ToSchema)]
pub(crate) struct NamedCursor {
    /// The name that the caller has chosen.
    name: String,
    /// The offset at which the consumer resumes.
    offset: i64,
    /// Number of offsets that the consumer has yet to read.
    lag: u64,
}

/// The caller's cursors on one stream.
#[derive(Serialize, ToSchema)]
pub(crate) struct NamedCursorList {
    /// The cursors, sorted by name.
    cursors: Vec<NamedCursor>,
}

/// Request to store a cursor.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct CursorPosition {
    /// The `stream_id` of the subscription's greeting. The request fails with 410 if the stream has another one.
    stream_id: Option<String>,
    /// The offset at which the consumer resumes: that of its last row, plus one.
    #[schema(minimum = 1)]
    offset: i64,
}

/// Builds the router for the cursor routes.
pub(crate) fn router() -> Router<Arc<StreamService>> {
    let one = put(set).delete(delete).fallback(|| async { method_not_allowed("PUT, DELETE") });
    Router::new()
        .route("/v1/streams/{stream}/cursors", get(list).fallback(|| async { method_not_allowed("GET, HEAD") }))
        .route("/v1/streams/{stream}/cursors/{name}", one)
}

#[utoipa::path(get, path = "/v1/streams/{stream}/cursors", operation_id = "list_cursors", tag = "batches",
    params(("stream" = String, Path, description = "Stream name or id")),
    responses((status = 200, description = "The caller's cursors on the stream", body = NamedCursorList), ListCursorsErrors))]
pub(crate) async fn list(request: BatchApiRequestParts) -> HandlerResult {
    respond(&request, &*find(&request, AuthAction::DataRead)?, None)
}

#[utoipa::path(put, path = "/v1/streams/{stream}/cursors/{name}", operation_id = "set_cursor", tag = "batches",
    params(("stream" = String, Path, description = "Stream name or id"), ("name" = String, Path, description = "Name of the cursor")),
    request_body = CursorPosition,
    responses((status = 200, description = "A list with the stored cursor", body = NamedCursorList), SetCursorErrors))]
pub(crate) async fn set(
    request: BatchApiRequestParts,
    Path((_, name)): Path<(String, String)>,
    body: Body,
) -> HandlerResult {
    let stream = find(&request, AuthAction::DataRead)?;
    let mut recheck = CredentialRevalidator::new(&request.caller, AuthAction::DataRead);
    let body = read_small_body(&request, body, MAX_BODY_BYTES).await?;
    recheck.check(&stream.served.name)?;
    let position = CursorPosition::deserialize(parse_json_object(&body)?);
    let CursorPosition { offset, stream_id } = position.map_err(|error| RequestError::invalid(error.to_string()))?;
    if stream_id.is_some() && stream_id != stream.served.stream_id {
        return Err(RequestError::deleted(&stream.served.name).into());
    }
    request
        .service
        .set_cursor(&stream, CursorName { owner: owner(&request), name: name.clone() }, Some(offset))
        .await?;
    respond(&request, &stream, Some(&name))
}

#[utoipa::path(delete, path = "/v1/streams/{stream}/cursors/{name}", operation_id = "delete_cursor", tag = "batches",
    params(("stream" = String, Path, description = "Stream name or id"), ("name" = String, Path, description = "Name of the cursor")),
    responses((status = 200, description = "The caller's remaining cursors on the stream", body = NamedCursorList), DeleteCursorErrors))]
pub(crate) async fn delete(request: BatchApiRequestParts, Path((_, name)): Path<(String, String)>) -> HandlerResult {
    let stream = find(&request, AuthAction::DataRead)?;
    request.service.set_cursor(&stream, CursorName { owner: owner(&request), name }, None).await?;
    respond(&request, &stream, None)
}

fn owner(request: &BatchApiRequestParts) -> String {
    request.caller.policy_principal().unwrap_or_default().to_owned()
}

/// Lists the caller's cursors, or `only` one of them.
fn respond(request: &BatchApiRequestParts, stream: &DurableStream, only: Option<&str>) -> HandlerResult {
    let (owner, mut cursors) = (owner(request), stream.served.shared.cursor_lags());
    cursors.retain(|(cursor, ..)| cursor.owner == owner && only.is_none_or(|only| only == cursor.name));
    let cursors =
        cursors.into_iter().map(|(cursor, offset, lag)| NamedCursor { name: cursor.name, offset, lag }).collect();
    Ok(serialized(StatusCode::OK, &NamedCursorList { cursors }))
}
