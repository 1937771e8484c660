//! The latest row of every key (docs/reference/protocol.md#latest-values).

mod checkpoint;
pub(crate) mod index;
pub(crate) mod snapshot;
mod table;
