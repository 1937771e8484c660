//! Sessions: what a shard does with the connections of subscribers and publishers (wire.md sections 1 to 9).
//!
//! The session room knows the wire, schemas and the shard's engine. The log is behind two channels: jobs for
//! the writer, pages from the readers. Nothing here waits.

mod app;
mod append;
mod backpressure;
mod conflation;
mod erasure;
mod filter_budget;
mod grants;
mod greeting;
mod hub;
mod job_batch;
mod message;
mod periodic;
mod publisher;
mod stream_table;
mod subscriber;
mod tls;

pub use app::{ConnectionSession, SessionApp, SessionContext};
pub use erasure::ErasureWatermark;
pub use grants::attach_grant;
pub use message::{ConnectionToken, LIVE_ORIGIN_NONE, LiveOnlyRows, SessionMessage, send_commit};
pub use publisher::PublisherSession;
pub use stream_table::{
    CapacityWaiters, ServedStream, SharedStreamTable, StreamSettings, StreamTable, StreamTableLimits, load_end_offset,
};
pub use subscriber::SubscriberSession;
pub use tls::ktls::KernelTlsError;
pub use tls::{EstablishedTlsSession, KernelTls, ReloadableTlsConfig, RustlsRecordLayer, TlsFiles, TlsRecordTracker};
