//! Handlers for `/v1/streams` and `/v1/streams/{stream}`: list, create, get, update and delete.

use std::sync::Arc;

use axum::body::Body;
use axum::http::header::LOCATION;
use axum::http::{HeaderValue, StatusCode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use streamcast_auth::{AuthAction, AuthResource};
use streamcast_proto::ColumnRolesUpdate;
use streamcast_proto::json::parse_unique;
use streamcast_streams::{
    AlterArgs, AlteredStream, CreateStreamArgs, CreatedStream, DeleteMode, DurableStream, ErrorKind, IfExists,
    MAX_LISTED, OperationPool, RejectedOperation, RequestError, ServiceError, id_from_uuid, is_valid_stream_name,
    parse_json_object, rfc3339_millis,
};
use tokio::sync::oneshot;
use utoipa::ToSchema;

use super::entries::read_small_body;
use super::operation_error::{for_stream, translate};
use super::query::QueryParams;
use super::request::BatchApiRequestParts;
use super::response::{HandlerResult, authorize, authorize_management};
use super::routes::BATCH_API_PREFIX;
use super::views::{details, parse_view};
use crate::http::auth::audit::AuditedNewStreamName;
use crate::http::auth::caller::AuthenticatedHttpCaller;
use crate::http::auth::revalidation::CredentialRevalidator;
use crate::http::body::read_body;
use crate::http::response;

/// Maximum size in bytes of a body that creates or updates a stream.
const MAX_STREAM_BODY_BYTES: usize = 1 << 20;

/// Number of streams per page if the request has no `limit`.
const DEFAULT_LISTED: usize = 100;

/// Maximum total size of the stream schemas in one page of `GET /v1/streams`. Limited because rendering the page blocks
/// the HTTP thread.
const MAX_LISTED_SCHEMA_BYTES: usize = 1 << 20;

/// Handles `GET /v1/streams`: one page of the streams that the caller may read, sorted by name.
pub(crate) fn list(request: BatchApiRequestParts) -> HandlerResult {
    let query = QueryParams::parse(request.query.as_deref(), &["limit", "after"])?;
    let limit = query.count("limit", DEFAULT_LISTED, MAX_LISTED)?;
    let after = query.get("after").unwrap_or_default();
    let streams = request.service.list();
    let mut visible = streams.iter().filter(|stream| {
        let name = stream.served.name.as_str();
        name > after && request.caller.allows(AuthAction::DataRead, AuthResource::Stream(name))
    });
    let (mut page, mut schema_bytes) = (Vec::new(), 0);
    while page.len() < limit
        && schema_bytes < MAX_LISTED_SCHEMA_BYTES
        && let Some(stream) = visible.next()
    {
        schema_bytes += stream.served.schema.as_ref().map_or(0, |schema| schema.canonical().len());
        page.push(view(stream, &request.caller));
    }
    // If more streams follow, the pagination cursor `next` is the name of the last stream on this page.
    let next = visible.next().and_then(|_| page.last()).map_or(Value::Null, |last| last["name"].clone());
    Ok(response::json(StatusCode::OK, json!({"streams": page, "next": next}).to_string()))
}

/// Handles `POST /v1/streams`.
pub(crate) async fn create(request: BatchApiRequestParts, body: Body) -> HandlerResult {
    let mut recheck = CredentialRevalidator::new(&request.caller, AuthAction::ControlMutate);
    let body = read_small_body(&request, body, MAX_STREAM_BODY_BYTES).await?;
    let mut members = parse_json_object(&body)?;
    // Reject duplicate keys at any depth; otherwise the first of two columns with the same name would be dropped
    // silently.
    parse_unique(&body).map_err(|error| RequestError::invalid(error.to_string()))?;
    let name = match members.shift_remove("name") {
        Some(Value::String(name)) => name,
        None => {
            reject_members_except(
                &members,
                &["validator", "schema", "key", "time", "unique", "uniqueWindowS", "view"],
            )?;
            return Err(RequestError::invalid("name is missing").into());
        }
        Some(_) => return Err(RequestError::invalid("name must be a string").into()),
    };
    authorize_management(&request.service, &request.caller, &name)?;
    recheck.check(&name)?;
    let validator = match members.shift_remove("validator") {
        None => None,
        Some(value) => validator(value)?,
    };
    let schema = match members.shift_remove("schema") {
        None | Some(Value::Null) => None,
        Some(schema @ Value::Object(_)) => Some(schema),
        Some(_) => {
            return Err(RequestError::new(
                ErrorKind::Unprocessable,
                "invalid_schema",
                "schema must be a JSON Schema object or null",
            )
            .into());
        }
    };
    let roles = take_roles(&mut members)?;
    let view = members.shift_remove("view").filter(|view| !view.is_null()).map(parse_view).transpose()?;
    reject_unknown_members(&members)?;
    if !is_valid_stream_name(&name) {
        let rule = "a stream name must start with a letter or digit, contain only letters, digits, '_', '.' and '-', have at \
                    most 128 characters, and not look like a stream id (str_ and 32 hex digits)";
        return Err(RequestError::new(ErrorKind::Invalid, "invalid_name", rule).into());
    }
    let schema_bytes = schema.as_ref().map_or(0, |schema| schema.to_string().len());
    let quota_permit = request.service.reserve_stream(request.caller.stream_owner(), (&name, schema_bytes)).await?;
    let pool = if validator.is_some() || view.is_some() { OperationPool::Compile } else { OperationPool::Create };
    let args = CreateStreamArgs {
        stream: name.clone(),
        schema,
        roles,
        validator: validator.clone(),
        view,
        ..CreateStreamArgs::default()
    };
    let caller = request.caller.clone();
    let created = request.service.spawn(pool, move |service| {
        let _quota_permit = quota_permit;
        service
            .create_as(&args, IfExists::Refuse, &|name| caller.allows(AuthAction::DataRead, AuthResource::Stream(name)))
    });
    let CreatedStream { stream_id, warnings, .. } = created.await.map_err(translate)?;
    let stream = request.service.find(&id_from_uuid(&stream_id))?;
    let location = HeaderValue::from_str(&format!("{BATCH_API_PREFIX}/{}", stream.id));
    let mut view = view_with(&stream, &request.caller, validator.as_deref(), u64::from(validator.is_some()));
    if !warnings.is_empty() {
        view["warnings"] = warnings.into();
    }
    let mut response = response::json(StatusCode::CREATED, view.to_string());
    response.extensions_mut().insert(AuditedNewStreamName(name));
    Ok(match location {
        Ok(location) => response::with_header(response, LOCATION, location),
        Err(_) => response,
    })
}

/// Handles `PATCH /v1/streams/{stream}`, which replaces or removes either the validator or column roles.
pub(crate) async fn change(request: BatchApiRequestParts, body: Body) -> HandlerResult {
    let stream = find_managed(&request)?;
    let mut recheck = CredentialRevalidator::new(&request.caller, AuthAction::ControlMutate);
    let body = read_small_body(&request, body, MAX_STREAM_BODY_BYTES).await?;
    recheck.check(&stream.served.name)?;
    let mut members = parse_json_object(&body)?;
    let roles = take_roles(&mut members)?;
    if roles != ColumnRolesUpdate::default() {
        if members.contains_key("validator") {
            return Err(RequestError::invalid("change the validator and other settings in separate requests").into());
        }
        reject_unknown_members(&members)?;
        let args = AlterArgs { roles, ..AlterArgs::default() };
        alter(&request, &stream, OperationPool::Storage(&stream), args).await?;
        let stream = request.service.find(&stream.id)?;
        return Ok(response::json(StatusCode::OK, view(&stream, &request.caller).to_string()));
    }
    let Some(value) = members.shift_remove("validator") else {
        return Err(RequestError::invalid("validator is missing; give an expression, or null to remove it").into());
    };
    reject_unknown_members(&members)?;
    let validator = validator(value)?;
    let pool = if validator.is_some() { OperationPool::Compile } else { OperationPool::Create };
    let altered =
        alter(&request, &stream, pool, AlterArgs { validator: Some(validator), ..AlterArgs::default() }).await?;
    let view = view_with(
        &stream,
        &request.caller,
        altered.validator.as_deref(),
        altered.validator_version.unwrap_or_default(),
    );
    Ok(response::json(StatusCode::OK, view.to_string()))
}

async fn alter(
    request: &BatchApiRequestParts,
    stream: &Arc<DurableStream>,
    pool: OperationPool<'_>,
    args: AlterArgs,
) -> Result<AlteredStream, RequestError> {
    let args = AlterArgs { stream: stream.served.name.clone(), ..args };
    let stream_id = stream.served.stream_id.clone();
    let altered = request.service.spawn(pool, move |service| service.alter(&args, stream_id.as_deref())).await;
    altered.map_err(|error| for_stream(&request.service, stream, error))
}

/// Response to an accepted request to delete a stream.
#[derive(Serialize, ToSchema)]
pub(super) struct DeletedStream<'a> {
    id: &'a str,
    name: &'a str,
    state: &'a str,
}

/// Handles `DELETE /v1/streams/{stream}`.
pub(crate) async fn delete(request: BatchApiRequestParts, body: Body) -> HandlerResult {
    let stream = find_managed(&request)?;
    let mut recheck = CredentialRevalidator::new(&request.caller, AuthAction::ControlMutate);
    let body = read_body(body, MAX_STREAM_BODY_BYTES).await;
    recheck.check(&stream.served.name)?;
    // DELETE takes no body, but some clients always send one, so `{}` and `null` are accepted.
    if !body.is_ok_and(|body| matches!(body.trim_ascii(), b"" | b"{}" | b"null")) {
        return Err(RequestError::invalid(
            "DELETE takes no body and nothing was changed; to erase entries, POST to /erasures",
        )
        .into());
    }
    let (recorded, is_recorded) = oneshot::channel();
    let target = Arc::clone(&stream);
    let deletion = request.service.spawn(OperationPool::Delete, move |service| {
        // The request may have been cancelled.
        service.delete(target.reference(), DeleteMode::Strict, || recorded.send(()).unwrap_or_default())
    });
    tokio::select! {
        // The remaining steps continue in the background.
        biased;
        Ok(()) = is_recorded => {}
        ended = deletion => drop(ended.map_err(|error| match error {
            ServiceError::Rejected(RejectedOperation::HistoryGuarded(_)) => {
                RequestError::new(ErrorKind::Conflict, "stream_is_configured", error.to_string())
            }
            error => for_stream(&request.service, &stream, error),
        })?),
    }
    let deleted = DeletedStream { id: &stream.id, name: &stream.served.name, state: "deleting" };
    Ok(response::serialized(StatusCode::ACCEPTED, &deleted))
}

/// Removes the members that set column roles from a request body. `null` removes a role.
fn take_roles(members: &mut Map<String, Value>) -> Result<ColumnRolesUpdate, RequestError> {
    fn take<T: DeserializeOwned>(
        members: &mut Map<String, Value>,
        name: &str,
        code: &'static str,
        expected: &str,
    ) -> Result<Option<T>, RequestError> {
        let value = members.shift_remove(name).map(serde_json::from_value).transpose();
        value.map_err(|_| RequestError::new(ErrorKind::Invalid, code, format!("{name} must be {expected}")))
    }
    let columns = "an array of column names, or null";
    let window_s: Option<f64> = take(members, "uniqueWindowS", "invalid_unique", "a number of seconds")?;
    Ok(ColumnRolesUpdate {
        key: take(members, "key", "invalid_key", columns)?.map(Option::unwrap_or_default),
        time: take(members, "time", "invalid_time", "a column name, or null")?,
        unique: take(members, "unique", "invalid_unique", columns)?.map(Option::unwrap_or_default),
        // The cast saturates, and the range is checked with the other settings.
        unique_window_us: window_s.map(|seconds| (seconds * 1e6).round() as i64),
    })
}

fn validator(value: Value) -> Result<Option<String>, RequestError> {
    match value {
        Value::Null => Ok(None),
        Value::String(source) => Ok(Some(source)),
        _ => Err(RequestError::new(ErrorKind::Invalid, "invalid_validator", "validator must be a string or null")),
    }
}

/// Fails with 400 if `members` still holds any key after the known ones were removed.
pub(crate) fn reject_unknown_members(members: &Map<String, Value>) -> Result<(), RequestError> {
    reject_members_except(members, &[])
}

fn reject_members_except(members: &Map<String, Value>, known: &[&str]) -> Result<(), RequestError> {
    match members.keys().find(|key| !known.contains(&key.as_str())) {
        None => Ok(()),
        Some(key) => Err(RequestError::invalid(format!("unknown member {key:?}"))),
    }
}

/// Looks up the request's stream after checking that the caller may manage it.
pub(crate) fn find_managed(request: &BatchApiRequestParts) -> Result<Arc<DurableStream>, RequestError> {
    find_authorized(request, AuthAction::ControlMutate, |name| {
        authorize_management(&request.service, &request.caller, name)
    })
}

/// Handles `GET /v1/streams/{stream}`.
pub(crate) fn get(request: BatchApiRequestParts) -> HandlerResult {
    let stream = find(&request, AuthAction::DataRead)?;
    Ok(response::json(StatusCode::OK, view(&stream, &request.caller).to_string()))
}

/// Looks up the request's stream after checking that the caller may perform `action` on it.
pub(crate) fn find(request: &BatchApiRequestParts, action: AuthAction) -> Result<Arc<DurableStream>, RequestError> {
    find_authorized(request, action, |name| authorize(&request.caller, action, name))
}

/// Authorizes and looks up a stream. Grants apply to names, so an id is resolved first; a forbidden id gets the same
/// response as an unknown one.
fn find_authorized(
    request: &BatchApiRequestParts,
    action: AuthAction,
    check_access: impl Fn(&str) -> Result<(), RequestError>,
) -> Result<Arc<DurableStream>, RequestError> {
    let name = request.stream.as_str();
    if streamcast_streams::uuid_from_id(name).is_none() {
        check_access(name)?;
    } else if request.service.name_for_id(name).is_none_or(|name| check_access(&name).is_err()) {
        if !request.caller.allows(action, AuthResource::Collection) {
            check_access(name)?;
        }
        return Err(RequestError::stream_not_found(name));
    }
    match action {
        AuthAction::DataPublish => request.service.find_for_insert(name),
        _ => request.service.find(name),
    }
}

/// Renders a stream as the JSON object that the API returns.
pub(crate) fn view(stream: &DurableStream, caller: &AuthenticatedHttpCaller) -> Value {
    let stored = stream.validator();
    view_with(stream, caller, stored.source.as_deref(), stored.version)
}

/// Renders a stream with the given validator, so that a response shows the version its own request stored.
fn view_with(stream: &DurableStream, caller: &AuthenticatedHttpCaller, validator: Option<&str>, version: u64) -> Value {
    let served = &stream.served;
    let mut object = json!({
        "id": stream.id,
        "name": served.name,
        "state": if served.retired.is_some() { "retired" } else { "active" },
        "createdAt": rfc3339_millis(served.created_us),
        "cursor": stream.head().map(|head| stream.codec.cursor(head)),
        "endOffset": stream.end(),
        "entryCount": stream.entry_count(),
        "validator": validator,
        "validatorVersion": version,
        "schema": stream.schema_document(),
        "key": served.roles.key,
        "time": served.roles.time,
        "unique": served.roles.unique,
        "uniqueWindowS": served.roles.unique_window_us.map(|window_us| window_us as f64 / 1e6),
    });
    if let Some(details) = details(stream, caller) {
        object["view"] = json!(details);
    }
    object
}
