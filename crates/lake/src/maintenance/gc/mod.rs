//! Garbage collection: local tier eviction, the trash, snapshot expiry and orphan file removal.

pub(crate) mod cleanup;
pub(crate) mod eviction;
pub(crate) mod finished_tables;
