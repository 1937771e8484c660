//! Routing table and OpenAPI annotations of the batch API.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::http::header::CONNECTION;
use axum::response::IntoResponse as _;
use axum::routing::{get, post};
use streamcast_streams::{ErrorKind, StreamService};

use super::erasures::{ErasureList, ErasureView};
use super::openapi::{
    ArrowStream, CreateStreamRequestDoc, EraseRowsRequestDoc, InsertRequestDoc, InsertResponseDoc,
    ListStreamsResponseDoc, ReadRowsResponseDoc, StreamDetailsResponseDoc, UpdateStreamRequestDoc,
};
use super::request::BatchApiRequestParts;
use super::response::HandlerResult;
use super::streams::DeletedStream;
use super::{entries, erasures, error_responses, streams};
use crate::http::response::method_not_allowed;

/// Path prefix of all batch API routes.
pub(crate) const BATCH_API_PREFIX: &str = "/v1/streams";

/// Builds the router for the batch API.
pub(crate) fn router<S: Clone + Send + Sync + 'static>(service: Arc<StreamService>) -> Router<S> {
    Router::new()
        .route(BATCH_API_PREFIX, get(list).post(create).fallback(|| async { method_not_allowed("GET, HEAD, POST") }))
        .route(
            "/v1/streams/{stream}",
            get(one).patch(change).delete(delete).fallback(|| async { method_not_allowed("GET, HEAD, PATCH, DELETE") }),
        )
        .route(
            "/v1/streams/{stream}/erasures",
            get(erasures).post(erase).fallback(|| async { method_not_allowed("GET, HEAD, POST") }),
        )
        .route(
            "/v1/streams/{stream}/entries",
            post(insert).get(read).fallback(|| async { method_not_allowed("GET, HEAD, POST") }),
        )
        .merge(super::retention::router())
        .merge(super::cursors::router())
        .merge(super::views::router())
        .with_state(service)
}

#[utoipa::path(get, path = "/v1/streams", operation_id = "list_streams", tag = "batches",
    params(("limit" = Option<u32>, Query, description = "Maximum number of results, 1 to 1,000", minimum = 1, maximum = 1_000),
        ("after" = Option<String>, Query, description = "Return streams after this name")),
    responses((status = 200, description = "One page of streams, sorted by name", body = ListStreamsResponseDoc), error_responses::ListStreamsErrors))]
pub(crate) async fn list(request: BatchApiRequestParts) -> HandlerResult {
    streams::list(request)
}

#[utoipa::path(post, path = "/v1/streams", operation_id = "create_stream", tag = "batches",
    request_body = CreateStreamRequestDoc,
    responses((status = 201, description = "The stream", body = StreamDetailsResponseDoc), error_responses::CreateStreamErrors))]
pub(crate) async fn create(request: BatchApiRequestParts, body: Body) -> HandlerResult {
    streams::create(request, body).await
}

#[utoipa::path(get, path = "/v1/streams/{stream}", operation_id = "get_stream", tag = "batches",
    params(("stream" = String, Path, description = "Stream name or id")),
    responses((status = 200, description = "The stream", body = StreamDetailsResponseDoc), error_responses::GetStreamErrors))]
pub(crate) async fn one(request: BatchApiRequestParts) -> HandlerResult {
    streams::get(request)
}

#[utoipa::path(patch, path = "/v1/streams/{stream}", operation_id = "change_stream", tag = "batches",
    params(("stream" = String, Path, description = "Stream name or id")), request_body = UpdateStreamRequestDoc,
    responses((status = 200, description = "The stream", body = StreamDetailsResponseDoc), error_responses::UpdateStreamErrors))]
pub(crate) async fn change(request: BatchApiRequestParts, body: Body) -> HandlerResult {
    streams::change(request, body).await
}

#[utoipa::path(delete, path = "/v1/streams/{stream}", operation_id = "delete_stream", tag = "batches",
    params(("stream" = String, Path, description = "Stream name or id")),
    responses((status = 202, description = "The deletion is accepted; storage is removed in the background", body = DeletedStream), error_responses::DeleteStreamErrors))]
pub(crate) async fn delete(request: BatchApiRequestParts, body: Body) -> HandlerResult {
    streams::delete(request, body).await
}

#[utoipa::path(get, path = "/v1/streams/{stream}/erasures", operation_id = "list_erasures", tag = "batches",
    params(("stream" = String, Path, description = "Stream name or id"),
        ("limit" = Option<u32>, Query, description = "Maximum number of results, 1 to 1,000", minimum = 1, maximum = 1_000)),
    responses((status = 200, description = "The most recent erasures, newest first", body = ErasureList), error_responses::ListErasuresErrors))]
pub(crate) async fn erasures(request: BatchApiRequestParts) -> HandlerResult {
    erasures::list(request).await
}

#[utoipa::path(post, path = "/v1/streams/{stream}/erasures", operation_id = "erase", tag = "batches",
    params(("stream" = String, Path, description = "Stream name or id")), request_body = EraseRowsRequestDoc,
    responses((status = 200, description = "The committed erasure", body = ErasureView), error_responses::EraseErrors))]
pub(crate) async fn erase(request: BatchApiRequestParts, body: Body) -> HandlerResult {
    erasures::erase(request, body).await
}

#[utoipa::path(post, path = "/v1/streams/{stream}/entries", operation_id = "insert_entries", tag = "batches",
    params(("stream" = String, Path, description = "Stream name or id")),
    request_body(description = "Entries as JSON, or as one uncompressed Arrow IPC stream with the declared columns",
        content((InsertRequestDoc = "application/json"), (ArrowStream = "application/vnd.apache.arrow.stream"))),
    responses((status = 200, description = "The committed batch", body = InsertResponseDoc), error_responses::InsertErrors))]
pub(crate) async fn insert(request: BatchApiRequestParts, body: Body) -> HandlerResult {
    entries::insert(request, body).await
}

#[utoipa::path(get, path = "/v1/streams/{stream}/entries", operation_id = "read_entries", tag = "batches",
    params(("stream" = String, Path, description = "Stream name or id"),
        ("after" = Option<String>, Query, description = "Cursor to read after, or `head` for the current end of the stream"),
        ("afterCursor" = Option<String>, Query, description = "Like `after`, and turns `erasures` on by default"),
        ("lastEventId" = Option<String>, Query, description = "Event streams only: like the `Last-Event-ID` header; if empty, requests a `start` event"),
        ("ticket" = Option<String>, Query, description = "Event streams only: a ticket, instead of the `Authorization` header"),
        ("erasures" = Option<bool>, Query, description = "Whether to include erasure markers; on by default for a JSON page"),
        ("backfills" = Option<String>, Query, pattern = "^false$", description = "`false` leaves out backfills, as `after=head` does"),
        ("offset" = Option<i64>, Query, description = "Offset to start at, instead of `after`", minimum = 0),
        ("since" = Option<String>, Query, description = "Time to start at: RFC 3339, or a duration before now such as `5m`"),
        ("until" = Option<String>, Query, description = "Time to end before, in the format of `since`"),
        ("last" = Option<u64>, Query, description = "Start this many matching entries before the end", minimum = 0),
        ("snapshot" = Option<String>, Query, description = "`latest` for the latest entry of every key", pattern = "^latest$"),
        ("limit" = Option<u32>, Query, description = "Maximum number of entries, 1 to 10,000", minimum = 1, maximum = 10_000),
        ("where" = Option<String>, Query, description = "Row filter as a JSON object"),
        ("columns" = Option<String>, Query, description = "Comma-separated columns or paths to return; default all"),
        ("format" = Option<String>, Query, description = "`json` or `arrow`; overrides the Accept header", pattern = "^(json|arrow)$"),
        ("wait" = Option<f64>, Query, description = "Seconds to wait if there are no entries, 0 to 30", minimum = 0, maximum = 30)),
    responses((status = 200, description = "Entries in the format selected by `format` or the Accept header", content(
        (ReadRowsResponseDoc = "application/json"), (String = "text/event-stream"), (String = "application/x-ndjson"),
        (ArrowStream = "application/vnd.apache.arrow.stream")),
        headers(("Streamcast-Cursor" = String, description = "Cursor to continue from after an NDJSON or Arrow response"))),
        error_responses::ReadErrors))]
pub(crate) async fn read(request: BatchApiRequestParts) -> HandlerResult {
    match entries::read(request).await {
        // Close the connection on 429, so that rejected readers do not occupy the connections reserved for other
        // requests.
        Err(error) if error.0.kind == ErrorKind::Busy => Ok(([(CONNECTION, "close")], error).into_response()),
        result => result,
    }
}
