//! The latest row of every key (docs/reference/protocol.md#latest-values).

mod checkpoint;
pub(crate) mod index;
mod ordered;
pub(crate) mod snapshot;
mod table;
