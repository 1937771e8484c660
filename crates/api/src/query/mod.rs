//! The SQL endpoint, `POST /v1/query` (docs/reference/http-api.md#sql).

mod endpoint;
mod openapi;
mod service;

pub(crate) use endpoint::{QUERY_PATH, QueryEndpoint};
pub(crate) use openapi::QueryRoutesOpenApiDoc;
pub use service::{SqlError, SqlErrorKind, SqlOutput, SqlRequest, SqlService, SqlServiceStats, StreamReadCheck};
