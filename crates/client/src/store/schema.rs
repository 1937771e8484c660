//! The tables of the inbox and outbox. They are those of the Python client, so that either client can continue a store.
//! Only `streamcast_outbox_rejected` is this client's own.

/// Version of the tables, kept in `streamcast_schema`.
pub(super) const SCHEMA_VERSION: i64 = 1;

/// The SQL dialect of a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    /// SQLite.
    Sqlite,
    /// PostgreSQL.
    Postgres,
}

/// Returns the statements that create the inbox and outbox tables. An administrator runs them once for a role without
/// DDL rights, which then turns off [`StoreOptions::create_tables`](crate::StoreOptions::create_tables).
///
/// Rows are JSON text, and times are microseconds since the Unix epoch.
#[must_use]
pub fn store_ddl(dialect: Dialect) -> Vec<String> {
    let integer = match dialect {
        Dialect::Sqlite => "INTEGER",
        Dialect::Postgres => "BIGINT",
    };
    vec![
        format!(
            "CREATE TABLE IF NOT EXISTS streamcast_outbox (
            streamcast_stream TEXT NOT NULL,
            streamcast_publisher_id TEXT NOT NULL,
            streamcast_seq {integer} NOT NULL,
            streamcast_row TEXT NOT NULL,
            streamcast_enqueued_at {integer} NOT NULL,
            PRIMARY KEY (streamcast_stream, streamcast_publisher_id, streamcast_seq))"
        ),
        format!(
            "CREATE TABLE IF NOT EXISTS streamcast_publisher_state (
            streamcast_stream TEXT NOT NULL,
            streamcast_publisher_id TEXT NOT NULL,
            streamcast_next_seq {integer} NOT NULL,
            streamcast_stream_id TEXT NOT NULL,
            PRIMARY KEY (streamcast_stream, streamcast_publisher_id))"
        ),
        format!(
            "CREATE TABLE IF NOT EXISTS streamcast_inbox (
            streamcast_stream TEXT NOT NULL,
            streamcast_subscriber_id TEXT NOT NULL,
            litelink_offset {integer} NOT NULL,
            streamcast_ts {integer},
            streamcast_row TEXT NOT NULL,
            streamcast_received_at {integer} NOT NULL,
            PRIMARY KEY (streamcast_stream, streamcast_subscriber_id, litelink_offset))"
        ),
        format!(
            "CREATE TABLE IF NOT EXISTS streamcast_subscriber_state (
            streamcast_stream TEXT NOT NULL,
            streamcast_subscriber_id TEXT NOT NULL,
            streamcast_last_received_offset {integer} NOT NULL,
            streamcast_stream_id TEXT NOT NULL,
            PRIMARY KEY (streamcast_stream, streamcast_subscriber_id))"
        ),
        format!(
            "CREATE TABLE IF NOT EXISTS streamcast_outbox_rejected (
            streamcast_stream TEXT NOT NULL,
            streamcast_publisher_id TEXT NOT NULL,
            streamcast_id TEXT NOT NULL,
            streamcast_row TEXT NOT NULL,
            streamcast_reason TEXT NOT NULL,
            streamcast_rejected_at {integer} NOT NULL,
            PRIMARY KEY (streamcast_stream, streamcast_publisher_id, streamcast_id))"
        ),
        "CREATE TABLE IF NOT EXISTS streamcast_schema (streamcast_version INTEGER NOT NULL)".to_owned(),
    ]
}
