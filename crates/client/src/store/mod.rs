//! Transactional inbox and outbox in the caller's SQLite or PostgreSQL database.

pub(crate) mod database;
pub(crate) mod error;
pub(crate) mod inbox;
pub(crate) mod outbox;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
#[cfg(feature = "postgres")]
mod postgres_url;
mod receiver;
pub(crate) mod schema;
mod sender;
#[cfg(feature = "sqlite")]
pub(crate) mod sqlite;
mod task;
pub(crate) mod transaction;
