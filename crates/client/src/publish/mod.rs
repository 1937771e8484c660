//! Publishing: single connections, and a pipeline for typed rows or JSON Lines input that survives reconnects.

pub(crate) mod batch;
pub(crate) mod connection;
pub(crate) mod digest;
pub(crate) mod input;
pub(crate) mod publisher;
pub(crate) mod reconnecting;
mod submissions;
pub(crate) mod window;
