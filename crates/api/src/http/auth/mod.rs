//! Authentication, authorization and auditing of HTTP requests.

pub(crate) mod access;
pub(crate) mod audit;
pub(crate) mod caller;
pub(crate) mod revalidation;
