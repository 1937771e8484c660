//! HTTP routes of the batch API under `/v1/streams` (`docs/reference/http-api.md`).

mod answer;
mod call;
mod entries;
mod erasures;
mod follow;
mod held;
mod openapi;
mod query;
mod refusals;
mod retention;
mod routes;
mod streams;

pub use openapi::BatchApiDoc;
pub use routes::{BATCH_API_PREFIX, router};
