//! Tests of the registry against an in-memory stream runtime.

mod database;
pub(crate) mod fake_runtime;
mod model;
mod recovery;
mod requests;
pub(crate) mod shared_journal;
mod validation;
