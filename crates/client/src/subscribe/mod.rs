//! Subscribing: single connections, resumption after reconnects, HTTP catch-up and cursor files.

#[cfg(feature = "arrow")]
pub(crate) mod arrow;
pub(crate) mod builder;
mod checkpoint;
pub(crate) mod connection;
pub(crate) mod cursor;
pub(crate) mod decode;
pub(crate) mod pages;
pub(crate) mod resuming;
pub(crate) mod subscription;
