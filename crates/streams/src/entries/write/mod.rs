//! The write path of the batch API: inserts, erasures, retention and stream management.

pub(crate) mod arrow;
pub(crate) mod deleted;
pub(crate) mod erase;
pub(crate) mod fingerprint;
pub(crate) mod frames;
pub(crate) mod insert;
pub(crate) mod ndjson;
pub(crate) mod purge;
pub(crate) mod retention;
