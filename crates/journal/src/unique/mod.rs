//! Unique keys: a stream drops each row whose key it has stored within a window of time
//! (docs/internals/storage-format.md#unique-keys).
//!
//! Keys are 128-bit hashes. They commit and replicate with their rows, so that a restart or a failover reads no row.

mod filter;
pub(crate) mod table;
mod window;

pub use filter::UniqueKeyFilter;
pub use window::KeyHash;
pub(crate) use window::NO_KEY;
