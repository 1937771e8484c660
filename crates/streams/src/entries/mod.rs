//! The transport-independent part of the batch API: cursors, inserts, validators, reads and erasures
//! (`docs/reference/http-api.md`).
//!
//! [`StreamService`] connects the pure parsing and rendering modules to the journal's writer and readers. Entries are
//! ordinary rows: an insert is appended like a publish frame, and a read is a replay.

pub(crate) mod blocking;
pub(crate) mod body;
mod cursors;
pub(crate) mod error;
pub(crate) mod followers;
pub(crate) mod limits;
pub(crate) mod log_tables;
pub(crate) mod memory_budget;
pub(crate) mod name;
pub(crate) mod quotas;
pub(crate) mod read;
pub(crate) mod scan;
pub(crate) mod service;
pub(crate) mod storage;
pub(crate) mod time;
pub(crate) mod token;
pub(crate) mod validator;
pub(crate) mod waiters;
pub(crate) mod write;
