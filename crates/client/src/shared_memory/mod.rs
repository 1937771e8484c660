//! The client's side of the rings in shared memory (docs/internals/shared-memory.md).

pub(crate) mod lanes;
mod reader;
mod sleeper;
pub(crate) mod socket;
