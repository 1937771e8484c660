//! Management of SQLite's WAL: background checkpoints, preallocation and file-level helpers.

pub(crate) mod checkpointer;
pub(crate) mod file;
pub(crate) mod preallocation;
