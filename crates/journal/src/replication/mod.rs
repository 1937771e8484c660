//! Replication of the journal through an external log (docs/internals/storage-format.md#replication).
//!
//! The leader encodes each transaction as a body and passes it to a [`CommitLog`](commit_log::CommitLog) before
//! `COMMIT`. Other journals apply those bodies in order, starting from an empty journal or a checkpoint.

pub(crate) mod apply;
pub(crate) mod body;
pub(crate) mod checkpoint;
pub(crate) mod commit_log;
pub(crate) mod state;
