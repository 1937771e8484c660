//! SQLite VFS shims: wrappers around the default VFS that override individual I/O methods.
//!
//! | Shim | Connections | Purpose |
//! |---|---|---|
//! | [`wal_coalescing`] | writer | Merges the WAL writes of a transaction, and commits with `fdatasync` or a [`direct_commit`]. |
//! | [`read_ahead`] | readers | Reads sequential pages in larger chunks. |
//! | [`checkpoint_io`] | checkpointer | Merges checkpoint I/O and starts writeback early. |
//! | [`wal_index`] | all | Protects the `-shm` file against full disks and failed syncs. |
//! | [`truncation_guard`] | all | Raises a [`fatal`] fault if a file was truncated while open. |
//!
//! [`shim`] holds the registration and per-file state that they share. No shim changes SQLite's file formats.

mod checkpoint_buffer;
pub(crate) mod checkpoint_io;
mod direct_commit;
pub(crate) mod fatal;
pub(crate) mod read_ahead;
pub(crate) mod shim;
pub(crate) mod truncation_guard;
pub(crate) mod wal_coalescing;
pub(crate) mod wal_index;
