//! Authentication, authorization and auditing of HTTP requests.

pub(crate) mod access;
pub(crate) mod audit;
pub(crate) mod caller;
pub(crate) mod operator;
mod peer_socket;
mod proxy_process;
pub(crate) mod revalidation;
