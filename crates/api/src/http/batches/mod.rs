//! HTTP routes of the batch API under `/v1/streams` (`docs/reference/http-api.md`).

pub(crate) mod chunked;
mod chunks;
pub(crate) mod cursors;
pub(crate) mod entries;
pub(crate) mod erasures;
pub(crate) mod error_responses;
pub(crate) mod openapi;
mod operation_error;
pub(crate) mod query;
mod render;
pub(crate) mod request;
pub(crate) mod response;
pub(crate) mod retention;
pub(crate) mod routes;
pub(crate) mod streaming;
pub(crate) mod streams;
pub(crate) mod views;

pub(crate) use entries::is_event_stream_request;
pub(crate) use openapi::BatchRoutesOpenApiDoc;
pub(crate) use routes::{BATCH_API_PREFIX, router};
