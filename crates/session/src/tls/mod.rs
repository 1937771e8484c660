//! Server-side TLS: reloadable certificates and the record layer of connections on a shard.
//!
//! The HTTP server performs the handshake and answers the upgrade on a background core. The WebSocket then returns to a
//! shard, with either a userspace [`streamcast_shards::TlsRecordLayer`] or its keys installed in the kernel
//! ([`KernelTls`]).

mod edge;
mod files;
mod kernel;
mod layout;
mod record;

pub use edge::TlsRecordTracker;
pub use files::{ReloadableTlsConfig, TlsFiles};
pub use kernel::{EstablishedTlsSession, KernelTls, KernelTlsError};
pub use record::RustlsRecordLayer;
