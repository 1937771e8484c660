//! Server-side TLS: reloadable certificates and the record layer of connections on a shard.
//!
//! The HTTP server performs the handshake and answers the upgrade on a background core. The WebSocket then returns to a
//! shard, with either a userspace [`streamcast_shards::TlsRecordLayer`] or its keys installed in the kernel
//! ([`KernelTls`]).

mod certificates;
mod crypto_info;
mod ktls;
mod record_boundary;
mod record_layer;

pub use certificates::{ReloadableTlsConfig, TlsFiles};
pub use ktls::{EstablishedTlsSession, KernelTls, KernelTlsError};
pub use record_boundary::TlsRecordTracker;
pub use record_layer::RustlsRecordLayer;
