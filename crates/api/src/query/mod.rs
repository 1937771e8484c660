//! The SQL endpoint, `/v1/query` (docs/reference/http-api.md#sql).

mod endpoint;
mod openapi;
mod request;
mod service;
mod session;

pub(crate) use endpoint::{QUERY_PATH, QueryEndpoint};
pub(crate) use openapi::QueryRoutesOpenApiDoc;
pub use service::{
    SqlCaller, SqlError, SqlErrorKind, SqlOutput, SqlRequest, SqlService, SqlServiceStats, StreamReadCheck,
};
pub use session::SqlSession;
