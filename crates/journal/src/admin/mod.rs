//! Every change to the journal other than an append of rows.
//!
//! Each change is a [`Command`](command::Command). [`CommandContext::apply`](command::CommandContext::apply) executes
//! it, before the writer starts and on the writer thread alike. The other files implement one group of commands each.

pub(crate) mod access;
pub(crate) mod adopt;
pub(crate) mod amend;
pub(crate) mod command;
pub(crate) mod context;
mod create;
pub(crate) mod deletion;
pub(crate) mod erase;
pub(crate) mod load;
mod log_rollover;
pub(crate) mod purge;
pub(crate) mod registry;
mod stream_owners;
pub(crate) mod transaction;
pub(crate) mod view;
