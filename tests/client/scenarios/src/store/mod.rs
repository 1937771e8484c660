//! The inbox and outbox scenarios, named `store/NAME`. tests/client/test_rust_store.py runs them, and sets `$STORE` to a
//! SQLite path or a PostgreSQL URL.

mod conformance;
mod context;
mod errors;
mod handover;
mod window;

pub(crate) use context::run;
