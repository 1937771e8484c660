//! A read-only Iceberg REST catalog (docs/reference/http-api.md, "Iceberg REST catalog").
//!
//! The namespace `streams` has a table with all rows of each stream. The logs of a migrated stream are also in the
//! namespace `logs`, as `<stream>-v1`, `<stream>-v2` and so on. Clients read the files with their own storage credentials.

use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::http::header::RETRY_AFTER;
use axum::http::{HeaderValue, Method, Response, StatusCode, Uri};
use serde_json::{Value, json};
use streamcast_auth::{AuthAction, AuthResource};
use streamcast_proto::percent_decode;
use streamcast_streams::{DurableStream, ErrorKind, LogTableMetadata, RequestError, StreamLogs, StreamService};

use super::auth::caller::AuthenticatedHttpCaller;
use super::batches::response::{authorize, status_of};
use super::control::query_pairs;
use super::response::{self, json_chunked, with_challenge, with_header};
use super::routes::no_store;

const STREAMS_NAMESPACE: &str = "streams";
const LOGS_NAMESPACE: &str = "logs";

/// The operations that the catalog supports, in the notation of Iceberg's `rest-catalog-open-api.yaml`.
const ENDPOINTS: [&str; 6] = [
    "GET /v1/{prefix}/namespaces",
    "GET /v1/{prefix}/namespaces/{namespace}",
    "HEAD /v1/{prefix}/namespaces/{namespace}",
    "GET /v1/{prefix}/namespaces/{namespace}/tables",
    "GET /v1/{prefix}/namespaces/{namespace}/tables/{table}",
    "HEAD /v1/{prefix}/namespaces/{namespace}/tables/{table}",
];

/// Returns true if `path` is `/iceberg` or below it.
pub(crate) fn is_catalog_path(path: &str) -> bool {
    path.strip_prefix("/iceberg").is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns the name of the stream whose table `path` addresses.
pub(crate) fn named_stream(path: &str) -> Option<String> {
    let (namespace, table) = path.strip_prefix("/iceberg/v1/namespaces/")?.split_once("/tables/")?;
    let name = if namespace == LOGS_NAMESPACE { table.rsplit_once("-v")?.0 } else { table };
    Some(percent_decode(name.as_bytes(), false))
}

/// Serves one request of an authenticated caller.
pub(crate) async fn respond(
    service: &StreamService,
    caller: &AuthenticatedHttpCaller,
    method: &Method,
    uri: &Uri,
) -> Response<Body> {
    no_store(CatalogRequest { service, caller }.route(method, uri).await.unwrap_or_else(error_response))
}

/// Returns the catalog's response for a request that authentication rejected with `status`.
pub(crate) fn authentication_rejection(status: StatusCode) -> Response<Body> {
    envelope(status, "rejected", "authentication failed; send a valid bearer token")
}

struct CatalogRequest<'a> {
    service: &'a StreamService,
    caller: &'a AuthenticatedHttpCaller,
}

impl CatalogRequest<'_> {
    async fn route(&self, method: &Method, uri: &Uri) -> Result<Response<Body>, RequestError> {
        if !matches!(*method, Method::GET | Method::HEAD) {
            return Err(RequestError::new(ErrorKind::Forbidden, "forbidden", "the catalog is read-only"));
        }
        let path = uri.path().strip_prefix("/iceberg/v1/").unwrap_or_default();
        let segments: Vec<String> = path.split('/').map(|part| percent_decode(part.as_bytes(), false)).collect();
        let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
        if let ["namespaces", namespace, ..] = segments[..] {
            check_namespace(namespace)?;
        }
        let is_head = method == Method::HEAD;
        let body = match segments[..] {
            ["config"] => json!({"defaults": {}, "overrides": {}, "endpoints": ENDPOINTS}),
            ["namespaces"] => list_namespaces(uri.query().unwrap_or_default())?,
            ["namespaces", _] if is_head => return Ok(no_content()),
            ["namespaces", namespace] => json!({"namespace": [namespace], "properties": {}}),
            ["namespaces", namespace, "tables"] => self.list_tables(namespace).await?,
            ["namespaces", namespace, "tables", table] => {
                let (stream, number) = self.find_log(namespace, table).await?;
                if is_head {
                    return Ok(no_content());
                }
                let metadata = self.service.log_table(&stream, number).await?;
                return Ok(load_table_result(metadata.ok_or_else(|| no_such_table(namespace, table))?));
            }
            _ => return Err(RequestError::new(ErrorKind::NotFound, "not_found", "no such catalog endpoint")),
        };
        Ok(response::json(StatusCode::OK, body.to_string()))
    }

    async fn list_tables(&self, namespace: &str) -> Result<Value, RequestError> {
        let mut streams = self.service.list();
        streams.retain(|stream| self.caller.allows(AuthAction::DataRead, AuthResource::Stream(&stream.served.name)));
        // A stream's own table can be listed before its takeover, but its logs are not known yet.
        let is_listed_by_name = |name: &str| namespace == STREAMS_NAMESPACE && self.service.awaits_takeover(name);
        let pending: Vec<_> = streams.extract_if(.., |stream| is_listed_by_name(&stream.served.name)).collect();
        let streams = self.service.stream_logs(streams).await?;
        let tables = streams.iter().flat_map(|(stream, logs)| tables_of(namespace, stream, logs));
        let tables = tables.chain(pending.iter().map(|stream| (stream.served.name.clone(), None)));
        let identifiers: Vec<Value> = tables.map(|(name, _)| json!({"namespace": [namespace], "name": name})).collect();
        Ok(json!({"identifiers": identifiers}))
    }

    /// Resolves a table name to its stream and, in the namespace `logs`, its log number, after checking the caller's grant.
    async fn find_log(&self, namespace: &str, table: &str) -> Result<(Arc<DurableStream>, Option<u64>), RequestError> {
        let missing = || no_such_table(namespace, table);
        let name = match namespace {
            LOGS_NAMESPACE => table.rsplit_once("-v").ok_or_else(missing)?.0,
            _ => table,
        };
        authorize(self.caller, AuthAction::DataRead, name)?;
        self.service.wait_for_takeover(name, false).await;
        let stream = match self.service.find(name) {
            // The lookup also accepts stream ids, to which grants do not apply.
            Ok(stream) if stream.served.name == name => stream,
            Err(error) if matches!(error.kind, ErrorKind::Internal | ErrorKind::Unavailable) => return Err(error),
            _ => return Err(missing()),
        };
        let (_, logs) = self.service.stream_logs(vec![Arc::clone(&stream)]).await?.pop().ok_or_else(missing)?;
        match (tables_of(namespace, name, &logs).into_iter().find(|(known, _)| known == table), &logs.numbers[..]) {
            (Some((_, number)), _) => Ok((stream, number)),
            (None, [first, .., last]) if namespace == STREAMS_NAMESPACE => Err(RequestError::new(
                ErrorKind::NotFound,
                "no_such_table",
                format!(
                    "stream {name:?} has one table per log; read \"{name}-v{first}\" to \"{name}-v{last}\" in the \
                     namespace \"{LOGS_NAMESPACE}\""
                ),
            )),
            (None, _) => Err(missing()),
        }
    }
}

/// Returns the name and log number of each table that a stream has in `namespace`.
fn tables_of(namespace: &str, stream: &str, logs: &StreamLogs) -> Vec<(String, Option<u64>)> {
    match (namespace, &logs.numbers[..]) {
        (STREAMS_NAMESPACE, _) if logs.has_stream_table => vec![(stream.to_owned(), None)],
        (STREAMS_NAMESPACE, _) | (_, [1]) => Vec::new(),
        (_, numbers) => numbers.iter().map(|number| (format!("{stream}-v{number}"), Some(*number))).collect(),
    }
}

fn list_namespaces(query: &str) -> Result<Value, RequestError> {
    match query_pairs(query).find(|(key, value)| key == "parent" && !value.is_empty()) {
        Some((_, parent)) => check_namespace(&parent).map(|()| json!({"namespaces": []})),
        None => Ok(json!({"namespaces": [[STREAMS_NAMESPACE], [LOGS_NAMESPACE]]})),
    }
}

fn check_namespace(namespace: &str) -> Result<(), RequestError> {
    match namespace {
        STREAMS_NAMESPACE | LOGS_NAMESPACE => Ok(()),
        _ => Err(RequestError::new(
            ErrorKind::NotFound,
            "no_such_namespace",
            format!("namespace {namespace:?} does not exist"),
        )),
    }
}

fn no_such_table(namespace: &str, table: &str) -> RequestError {
    RequestError::new(
        ErrorKind::NotFound,
        "no_such_table",
        format!("table {table:?} does not exist in namespace {namespace:?}"),
    )
}

fn no_content() -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}

/// Builds Iceberg's `LoadTableResult`.
fn load_table_result(table: LogTableMetadata) -> Response<Body> {
    let location = table.location.map(|uri| format!(r#""metadata-location":{},"#, Value::from(uri)));
    let start = format!(r#"{{{}"config":{{}},"metadata":"#, location.unwrap_or_default());
    json_chunked(vec![start.into(), table.json, Bytes::from_static(b"}")])
}

/// Builds Iceberg's `IcebergErrorResponse`.
pub(crate) fn error_response(error: RequestError) -> Response<Body> {
    envelope(status_of(error.kind), error.code, &error.message)
}

fn envelope(status: StatusCode, code: &str, message: &str) -> Response<Body> {
    let kind = match (status.as_u16(), code) {
        (_, "no_such_table") => "NoSuchTableException",
        (_, "no_such_namespace") => "NoSuchNamespaceException",
        (401, _) => "NotAuthorizedException",
        (403, _) => "ForbiddenException",
        (404 | 410, _) => "NotFoundException",
        (429 | 503, _) => "ServiceUnavailableException",
        _ => "ServiceFailureException",
    };
    let body = json!({"error": {"message": message, "type": kind, "code": status.as_u16()}});
    let response = response::json(status, body.to_string());
    match status.as_u16() {
        401 => with_challenge(response),
        429 | 503 => with_header(response, RETRY_AFTER, HeaderValue::from_static("1")),
        _ => response,
    }
}
