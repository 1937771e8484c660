//! HTTP routes of the control API under `/control/v1`, a thin layer over the registry (`docs/reference/http-api.md`,
//! "Control API").

pub(crate) mod openapi;
pub(crate) mod request;
pub(crate) mod routes;
mod status;

pub(crate) use openapi::{CallerInfoErrors, ControlRoutesOpenApiDoc, ListAccessErrors};
pub(crate) use request::query_pairs;
pub(crate) use routes::{CONTROL_API_PREFIX, router};
