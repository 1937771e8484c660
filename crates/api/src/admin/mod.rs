//! The admin API, which the stream commands and the console use (`docs/reference/http-api.md`, "Admin API").
//!
//! This module defines the requests and carries them over HTTP and over the data root's Unix socket. The broker
//! executes them through [`AdminService`].

mod error;
mod request;
mod service;
mod socket;
pub(crate) mod transport;

pub use error::{AdminError, AdminErrorKind};
pub use request::{AdminRequest, CreateStreamArgs, RestoreBackupArgs, RestoreStreamArgs, RetentionArgs};
pub use service::{AdminCall, AdminService};
pub(crate) use socket::serve_socket;
pub use socket::{ADMIN_SOCKET_FILE, AdminSocketPath};
pub(crate) use transport::{ADMIN_API_PREFIX, AdminEndpoint};
