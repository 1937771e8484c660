//! Handlers for `/v1/streams/{stream}/retention`.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::http::{Response, StatusCode};
use axum::routing::get;
use serde::{Deserialize, Serialize};
use serde_json::{Number, Value, json};
use streamcast_auth::AuthAction;
use streamcast_proto::RetentionUpdate;
use streamcast_streams::{
    ErrorKind, OperationPool, RequestError, RetentionStatus, StreamService, parse_json_object, rfc3339_millis,
};
use utoipa::ToSchema;

use super::entries::read_small_body;
use super::operation_error::for_stream;
use super::request::BatchApiRequestParts;
use super::response::HandlerResult;
use super::streams::{find, find_managed, reject_unknown_members};
use crate::http::auth::revalidation::CredentialRevalidator;
use crate::http::response::{method_not_allowed, serialized};

/// Maximum size of a retention request body in bytes.
const MAX_RETENTION_BODY_BYTES: usize = 4_096;

/// Maximum retention period in seconds: 100 years. Use null to keep rows longer.
const MAX_AGE_S: u64 = 3_155_760_000;

/// Maximum retention size limit: 1 PiB.
const MAX_BYTES: u64 = 1 << 50;

/// A stream's retention limits, and how far its expired rows have been deleted.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RetentionView {
    /// Maximum row age in seconds; null keeps rows forever.
    #[schema(required = true, value_type = Option<f64>)]
    max_age_s: Option<Value>,
    /// Offset of the stream's oldest row that retention has not removed.
    first_offset: i64,
    /// Retention has scheduled the stream's files with rows below this offset for deletion; null if no deletion is
    /// pending.
    #[schema(required = true)]
    pending_floor: Option<i64>,
    /// Time at which the files below `pendingFloor` were scheduled for deletion (RFC 3339).
    #[schema(required = true)]
    pending_since: Option<String>,
    /// Size limit of the stream's published files; absent if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    max_bytes: Option<u64>,
    /// Present, and true, if a row's age is measured against its event time.
    #[schema(nullable = false)]
    #[serde(skip_serializing_if = "Option::is_none")]
    age_by_event_time: Option<bool>,
}

/// Request to change a stream's retention limits. An omitted limit keeps its value.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(rename_all = "camelCase")]
#[expect(dead_code, reason = "used only for its OpenAPI schema")]
pub(crate) struct RetentionChange {
    /// Maximum row age in seconds; null keeps rows forever.
    #[schema(minimum = 1, maximum = 3_155_760_000_u64)]
    max_age_s: Option<u64>,
    /// Size limit of the stream's published files; null removes it.
    #[schema(minimum = 1, maximum = 1_125_899_906_842_624_u64)]
    max_bytes: Option<u64>,
    /// Whether a row's age is measured against its event time instead of the broker's timestamp.
    #[schema(nullable = false)]
    age_by_event_time: Option<bool>,
}

/// Builds the router for the retention routes.
pub(crate) fn router() -> Router<Arc<StreamService>> {
    let routes = get(show).put(set).fallback(|| async { method_not_allowed("GET, HEAD, PUT") });
    Router::new().route("/v1/streams/{stream}/retention", routes)
}

#[utoipa::path(get, path = "/v1/streams/{stream}/retention", operation_id = "get_retention", tag = "batches",
    params(("stream" = String, Path, description = "Stream name or id")),
    responses((status = 200, description = "The stream's retention period and progress", body = RetentionView), super::error_responses::GetRetentionErrors))]
pub(crate) async fn show(request: BatchApiRequestParts) -> HandlerResult {
    let stream = find(&request, AuthAction::DataRead)?;
    Ok(retention_response(&request.service.retention(&stream).await?))
}

#[utoipa::path(put, path = "/v1/streams/{stream}/retention", operation_id = "set_retention", tag = "batches",
    params(("stream" = String, Path, description = "Stream name or id")), request_body = RetentionChange,
    responses((status = 200, description = "The stream's retention period and progress", body = RetentionView), super::error_responses::SetRetentionErrors))]
pub(crate) async fn set(request: BatchApiRequestParts, body: Body) -> HandlerResult {
    change(&request, body).await
}

async fn change(request: &BatchApiRequestParts, body: Body) -> HandlerResult {
    let stream = find_managed(request)?;
    let mut recheck = CredentialRevalidator::new(&request.caller, AuthAction::ControlMutate);
    let body = read_small_body(request, body, MAX_RETENTION_BODY_BYTES).await?;
    recheck.check(&stream.served.name)?;
    let mut members = parse_json_object(&body)?;
    let mut limit = |name, max| members.shift_remove(name).map(|value| parse_limit(name, &value, max)).transpose();
    let (max_age_s, max_bytes) = (limit("maxAgeS", MAX_AGE_S)?, limit("maxBytes", MAX_BYTES)?);
    let age_by_event_time = match members.shift_remove("ageByEventTime") {
        None => None,
        Some(Value::Bool(is_set)) => Some(is_set),
        Some(_) => return Err(RequestError::invalid("ageByEventTime must be true or false").into()),
    };
    if max_age_s.is_none() && max_bytes.is_none() && age_by_event_time.is_none() {
        return Err(RequestError::invalid("maxAgeS or maxBytes is missing; give a limit, or null to remove it").into());
    }
    reject_unknown_members(&members)?;
    let max_age_us = max_age_s.map(|limit| limit.map(|seconds| seconds.cast_signed() * 1_000_000));
    let update = RetentionUpdate { max_age_us, max_bytes, age_by_event_time };
    let target = Arc::clone(&stream);
    let retained = request
        .service
        .spawn(OperationPool::Storage(&stream), move |service| service.retain(target.reference(), update, false));
    retained.await.map_err(|error| match for_stream(&request.service, &stream, error) {
        error if error.kind == ErrorKind::Unavailable => RequestError::unavailable(format!(
            "{}; the retention may have been applied anyway, so read it back or set it again",
            error.message
        )),
        error => error,
    })?;
    Ok(retention_response(&request.service.retention(&stream).await?))
}

/// Parses the member `name`: an integer from 1 to `max`, or null for no limit.
fn parse_limit(name: &str, value: &Value, max: u64) -> Result<Option<u64>, RequestError> {
    match value.as_number().and_then(as_integer).filter(|limit| (1..=max).contains(limit)) {
        None if !value.is_null() => {
            Err(RequestError::invalid(format!("{name} must be an integer from 1 to {max}, or null")))
        }
        limit => Ok(limit),
    }
}

/// Converts a JSON number without a fractional part to an integer. JSON Schema counts `60.0` as an integer.
fn as_integer(number: &Number) -> Option<u64> {
    let from_float =
        || number.as_f64().filter(|float| float.fract() == 0.0 && *float >= 0.0 && *float < 2_f64.powi(53));
    number.as_u64().or_else(|| from_float().map(|float| float as u64))
}

/// Converts microseconds to JSON seconds, as an integer if there is no fraction.
fn seconds(us: i64) -> Value {
    if us % 1_000_000 == 0 { json!(us / 1_000_000) } else { json!(us as f64 / 1e6) }
}

fn retention_response(retention: &RetentionStatus) -> Response<Body> {
    let view = RetentionView {
        max_age_s: retention.max_age_us.map(seconds),
        first_offset: retention.first_offset,
        pending_floor: retention.pending.map(|(floor, _)| floor),
        pending_since: retention.pending.map(|(_, at_us)| rfc3339_millis(at_us)),
        max_bytes: retention.max_bytes,
        age_by_event_time: retention.age_by_event_time.then_some(true),
    };
    serialized(StatusCode::OK, &view)
}
