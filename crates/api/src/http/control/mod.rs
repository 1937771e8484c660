//! HTTP routes of the control API under `/control/v1`, a thin layer over the registry (`docs/reference/http-api.md`,
//! "Control API").

mod openapi;
mod request;
mod routes;
#[cfg(test)]
mod tests;

pub use openapi::{Asked, ControlApiDoc, Overseen};
pub(super) use request::query_pairs;
pub use routes::{CONTROL_API_PREFIX, router};
