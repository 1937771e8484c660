//! Publishing: single connections, and a pipeline that batches JSON Lines input and survives reconnects.

pub(crate) mod batch;
pub(crate) mod connection;
pub(crate) mod input;
pub(crate) mod reconnecting;
pub(crate) mod window;
