//! Rings in shared memory for the clients on a Unix socket (docs/internals/shared-memory.md).

pub(crate) mod mirror;
pub(crate) mod publisher;
pub(crate) mod rings;
