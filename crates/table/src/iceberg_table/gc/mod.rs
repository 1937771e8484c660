//! Garbage collection: snapshot expiry, orphan files and table deletion.

pub(crate) mod delete;
pub(crate) mod expire;
pub(crate) mod orphans;
