//! Streams: listing them and telling what they are.

use std::sync::Arc;

use axum::body::Body;
use axum::http::header::LOCATION;
use axum::http::{HeaderValue, StatusCode};
use serde_json::{Map, Value, json};
use streamcast_auth::{Action, Resource};
use streamcast_proto::schema::json::parse_unique;

use super::answer::{Answer, allow, allow_managing};
use super::call::Call;
use super::entries::collect;
use super::query::Query;
use super::routes::PREFIX;
use crate::batches::body::object;
use crate::batches::limits::MAX_LISTED;
use crate::batches::time::iso_millis;
use crate::batches::{ApiError, Stream};
use crate::http::audit::Created;
use crate::http::body::read_all;
use crate::http::errors;
use crate::http::lookout::Lookout;

/// Bytes of a body that declares or changes a stream.
const MAX_SMALL_BYTES: usize = 1 << 20;

/// Streams on a page of the list that does not say how many.
const DEFAULT_LISTED: usize = 100;

/// A page of the list ends with the stream that brings its schemas to so many bytes: everybody waits while it is written.
const MAX_LISTED_SCHEMA_BYTES: usize = 1 << 20;

/// A page of the list of streams, by name.
pub fn list(call: Call) -> Answer {
    let query = Query::read(call.query.as_deref(), &["limit", "after"])?;
    let limit = query.count("limit", DEFAULT_LISTED, MAX_LISTED)?;
    let after = query.get("after").unwrap_or_default();
    let streams = call.service.list();
    let mut visible = streams.iter().filter(|stream| {
        let name = stream.served.name.as_str();
        name > after && call.caller.allows(Action::DataRead, Resource::Stream(name))
    });
    let (mut page, mut schema_bytes) = (Vec::new(), 0);
    while page.len() < limit
        && schema_bytes < MAX_LISTED_SCHEMA_BYTES
        && let Some(stream) = visible.next()
    {
        schema_bytes += stream.served.schema.as_ref().map_or(0, |schema| schema.canonical().len());
        page.push(view(stream));
    }
    // The name to go on after, if there is more.
    let next = visible.next().and_then(|_| page.last()).map_or(Value::Null, |last| last["name"].clone());
    Ok(errors::json(StatusCode::OK, json!({"streams": page, "next": next}).to_string()))
}

/// Creates a stream.
pub async fn create(call: Call, body: Body) -> Answer {
    let mut lookout = Lookout::new(&call.caller, Action::ControlMutate);
    let body = collect(&call, body, MAX_SMALL_BYTES).await?;
    let mut members = object(&body)?;
    // Of two columns with one name, the first would be dropped without a word.
    parse_unique(&body).map_err(|error| ApiError::invalid(error.to_string()))?;
    let name = match members.shift_remove("name") {
        Some(Value::String(name)) => name,
        None => {
            refuse_rest_but(&members, &["validator", "schema"])?;
            return Err(ApiError::invalid("name is missing"));
        }
        Some(_) => return Err(ApiError::invalid("name has to be a string")),
    };
    allow_managing(&call.service, &call.caller, &name)?;
    lookout.look(&name)?;
    let validator = match members.shift_remove("validator") {
        None => None,
        Some(value) => validator(value)?,
    };
    let schema = match members.shift_remove("schema") {
        None | Some(Value::Null) => None,
        Some(schema @ Value::Object(_)) => Some(schema),
        Some(_) => return Err(ApiError::new(422, "invalid_schema", "schema has to be a JSON Schema object or null")),
    };
    refuse_rest(&members)?;
    let stream = call.service.create(&name, validator.clone(), schema).await?;
    let location = HeaderValue::from_str(&format!("{PREFIX}/{}", stream.id));
    let view = view_with(&stream, validator.as_deref(), u64::from(validator.is_some()));
    let mut response = errors::json(StatusCode::CREATED, view.to_string());
    response.extensions_mut().insert(Created(name));
    Ok(match location {
        Ok(location) => errors::with_header(response, LOCATION, location),
        Err(_) => response,
    })
}

/// Gives a stream another validator.
pub async fn change(call: Call, body: Body) -> Answer {
    let stream = find_managed(&call)?;
    let mut lookout = Lookout::new(&call.caller, Action::ControlMutate);
    let body = collect(&call, body, MAX_SMALL_BYTES).await?;
    lookout.look(&stream.served.name)?;
    let mut members = object(&body)?;
    let Some(value) = members.shift_remove("validator") else {
        return Err(ApiError::invalid("validator is missing: give an expression, or null for none"));
    };
    refuse_rest(&members)?;
    let check = call.service.set_validator(&stream, validator(value)?).await?;
    Ok(errors::json(StatusCode::OK, view_with(&stream, check.source.as_deref(), check.version).to_string()))
}

/// Deletes a stream.
pub async fn delete(call: Call, body: Body) -> Answer {
    let stream = find_managed(&call)?;
    let mut lookout = Lookout::new(&call.caller, Action::ControlMutate);
    let body = read_all(body, MAX_SMALL_BYTES).await;
    lookout.look(&stream.served.name)?;
    // Some clients always send one.
    if !body.is_ok_and(|body| matches!(body.trim_ascii(), b"" | b"{}" | b"null")) {
        return Err(ApiError::invalid(
            "a deletion takes no body, and has done nothing; to erase some entries, POST to /erasures",
        ));
    }
    call.service.delete(&stream).await?;
    let answer = json!({"id": stream.id, "name": stream.served.name, "state": "deleting"});
    Ok(errors::json(StatusCode::ACCEPTED, answer.to_string()))
}

fn validator(value: Value) -> Result<Option<String>, ApiError> {
    match value {
        Value::Null => Ok(None),
        Value::String(source) => Ok(Some(source)),
        _ => Err(ApiError::new(400, "invalid_validator", "validator has to be a string or null")),
    }
}

/// Refuses members that mean nothing.
pub fn refuse_rest(members: &Map<String, Value>) -> Result<(), ApiError> {
    refuse_rest_but(members, &[])
}

fn refuse_rest_but(members: &Map<String, Value>, known: &[&str]) -> Result<(), ApiError> {
    match members.keys().find(|key| !known.contains(&key.as_str())) {
        None => Ok(()),
        Some(key) => Err(ApiError::invalid(format!("unknown member {key:?}"))),
    }
}

/// The stream of a name or id, if the caller may manage it.
pub fn find_managed(call: &Call) -> Result<Arc<Stream>, ApiError> {
    find_if(call, Action::ControlMutate, |name| allow_managing(&call.service, &call.caller, name))
}

/// One stream.
pub fn one(call: Call) -> Answer {
    let stream = find(&call, Action::DataRead)?;
    Ok(errors::json(StatusCode::OK, view(&stream).to_string()))
}

/// The stream of a name or id, if the caller may do this to it. Who may not is told so before it is looked for.
pub fn find(call: &Call, action: Action) -> Result<Arc<Stream>, ApiError> {
    find_if(call, action, |name| allow(&call.caller, action, name))
}

/// An id stands for a name, which decides. One that the caller may not have is as unknown as one that nobody has.
fn find_if(
    call: &Call,
    action: Action,
    allowed: impl Fn(&str) -> Result<(), ApiError>,
) -> Result<Arc<Stream>, ApiError> {
    let name = call.stream.as_str();
    if crate::batches::name::uuid_of(name).is_none() {
        allowed(name)?;
    } else if call.service.name_of(name).is_none_or(|name| allowed(&name).is_err()) {
        if !call.caller.allows(action, Resource::Collection) {
            allowed(name)?;
        }
        return Err(ApiError::no_stream(name));
    }
    call.service.find(name)
}

/// A stream as it is shown.
pub fn view(stream: &Stream) -> Value {
    let check = stream.check();
    view_with(stream, check.source.as_deref(), check.version)
}

/// A stream as it is shown to whoever gave it this validator.
fn view_with(stream: &Stream, validator: Option<&str>, version: u64) -> Value {
    let served = &stream.served;
    json!({
        "id": stream.id,
        "name": served.name,
        "state": if served.retired.is_some() { "retired" } else { "active" },
        "createdAt": iso_millis(served.created_us),
        "cursor": stream.head().map(|head| stream.tokens.cursor(head)),
        "endOffset": stream.end(),
        "entryCount": stream.entry_count(),
        "validator": validator,
        "validatorVersion": version,
        "schema": stream.schema_document(),
    })
}
