//! Replication of the journal (docs/internals/storage-format.md#replicated-data-roots): connects it to the replication log.
//!
//! [`startup`] brings the journal to the end of the log and claims it. From then on [`leader`] appends the journal's
//! transactions, and [`checkpointer`] keeps the log short.

mod checkpointer;
mod commit_log;
mod error;
mod leader;
mod node;
mod startup;
mod state;

pub use error::NodeError;
pub(crate) use node::ReplicationNode;
pub(crate) use startup::{check_not_replicated, open_replicated_journal};
pub(crate) use state::ReplicationState;
