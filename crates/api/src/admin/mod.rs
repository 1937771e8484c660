//! The admin API, which the stream commands and the console use (`docs/reference/http-api.md`, "Admin API").
//!
//! This module carries the stream service's requests over HTTP and over the data root's Unix socket.

mod error;
mod node;
mod socket;
pub(crate) mod transport;

pub use node::NodeAdmin;
pub(crate) use socket::serve_socket;
pub use socket::{ADMIN_SOCKET_FILE, AdminSocketPath};
pub(crate) use transport::{ADMIN_API_PREFIX, AdminEndpoint};
