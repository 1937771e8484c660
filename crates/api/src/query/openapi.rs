//! OpenAPI description of the SQL endpoint.
#![expect(dead_code, reason = "used only for the OpenAPI document")]

use std::collections::BTreeMap;

use serde_json::Value;
use utoipa::openapi::{RefOr, Response};
use utoipa::{IntoResponses, OpenApi, ToResponse, ToSchema};

use super::service::SqlRequest;
use crate::http::openapi::{AUTHENTICATION_ERRORS, error_responses};

/// OpenAPI description of the SQL route.
#[derive(OpenApi)]
#[openapi(
    paths(query, query_by_url),
    components(schemas(super::endpoint::QueryError, QueryResultDoc, QueryResultFileDoc))
)]
pub(crate) struct QueryRoutesOpenApiDoc;

/// The result of a query in the `json` format. Timestamps are RFC 3339 strings, and decimals are strings.
#[derive(ToSchema)]
#[schema(as = QueryResult)]
struct QueryResultDoc {
    columns: Vec<QueryColumnDoc>,
    rows: Vec<Vec<Value>>,
}

/// The name and SQL type of a result column.
#[derive(ToSchema)]
#[schema(as = QueryColumn)]
struct QueryColumnDoc {
    name: String,
    r#type: String,
}

/// The result of a query in a binary format.
#[derive(ToSchema)]
#[schema(as = QueryResultFile, value_type = String, format = Binary)]
struct QueryResultFileDoc(Vec<u8>);

struct QueryErrors;

impl IntoResponses for QueryErrors {
    fn responses() -> BTreeMap<String, RefOr<Response>> {
        let own: &[(u16, &str)] = &[
            (400, "invalid_query_request"),
            (400, "query_invalid"),
            (403, "query_forbidden"),
            (404, "query_unknown_table"),
            (422, "query_too_large"),
            (429, "query_busy"),
            (500, "query_read_failed"),
            (504, "query_timeout"),
        ];
        error_responses("QueryError", &[AUTHENTICATION_ERRORS, own].concat())
    }
}

/// The result, streamed. After an error the connection is aborted
#[derive(ToResponse)]
enum QueryOutputDoc {
    Json(#[content("application/json")] QueryResultDoc),
    Ndjson(#[content("application/x-ndjson")] String),
    Csv(#[content("text/csv")] String),
    Table(#[content("text/plain")] String),
    Arrow(#[content("application/vnd.apache.arrow.stream")] QueryResultFileDoc),
    Parquet(#[content("application/vnd.apache.parquet")] QueryResultFileDoc),
}

#[utoipa::path(post, path = "/v1/query", operation_id = "query", tag = "query",
    summary = "Run a read-only SQL query",
    request_body = SqlRequest,
    responses((status = 200, response = inline(QueryOutputDoc)), QueryErrors))]
fn query() {}

#[utoipa::path(get, path = "/v1/query", operation_id = "query_by_url", tag = "query",
    summary = "Run a read-only SQL query that is given in the URL",
    params(("sql" = String, Query, description = "One SQL statement"),
        ("param" = Option<Vec<String>>, Query, description = "The values of `$1`, `$2` and so on, as text"),
        ("format" = Option<String>, Query, description = "As for POST. The default is chosen by `Accept`, and otherwise `csv`"),
        ("asOfOffset" = Option<i64>, Query, description = "Ignore the rows after this offset"),
        ("asOfTime" = Option<String>, Query, description = "Ignore the rows stamped after this time")),
    responses((status = 200, response = inline(QueryOutputDoc)), QueryErrors))]
fn query_by_url() {}
