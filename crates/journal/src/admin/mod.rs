//! Admin operations on a running writer.
//!
//! An [`AdminCommand`](context::AdminCommand) receives a [`WriterAdminHandle`](context::WriterAdminHandle) between two
//! transactions. Each file of this module implements one group of that type's operations.

pub(crate) mod context;
pub(crate) mod deletion;
pub(crate) mod erase;
pub(crate) mod log_rollover;
pub(crate) mod purge;
pub(crate) mod transaction;
mod undo_create;
