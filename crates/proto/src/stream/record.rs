//! The declared configuration and the journal record of a durable stream.

use super::roles::UniqueKey;
use super::view::ViewDefinition;

/// Name of the checkpoint of a key index, in its stream's directory.
pub const KEY_INDEX_FILE: &str = "key-index";

/// Declared configuration of a durable stream.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct DurableStreamSpec {
    /// Name of the stream; must pass [`check_durable_name`](crate::check_durable_name).
    pub name: String,
    /// Canonical JSON Schema text of the stream (docs/reference/column-types.md#canonical-schema).
    pub schema_canonical: String,
    /// Columns by which sealed Parquet files are sorted; empty for offset order.
    pub sort_by: Vec<String>,
    /// Whether the stream accepts exactly-once publishers (docs/reference/protocol.md#exactly-once).
    pub exactly_once: bool,
    /// Whether the stream's publish frames may share a transaction with other frames
    /// (docs/reference/protocol.md#ordering-and-durability). Not stored in the journal.
    pub group_commit: bool,
}

/// The journal's record of a durable stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JournalStreamMetadata {
    /// Journal-local id of the stream, used in the name of its SQLite table.
    pub id: u32,
    /// Name of the stream.
    pub name: String,
    /// UUID generated when the stream was created, lower case and hyphenated.
    pub stream_id: String,
    /// Name of the current log: the stream's name, or the successor log's name after a migration.
    pub log: String,
    /// Canonical JSON Schema text of the stream (docs/reference/column-types.md#canonical-schema).
    pub schema_canonical: String,
    /// Columns by which sealed Parquet files are sorted; empty for offset order.
    pub sort_by: Vec<String>,
    /// Whether the stream accepts exactly-once publishers.
    pub exactly_once: bool,
    /// The columns by which the writer drops duplicates. This is a copy of the setting in the stream metadata.
    pub unique: Option<UniqueKey>,
    /// Set if the stream is a view.
    pub view: Option<Box<ViewDefinition>>,
    /// Offset of the stream's first row, whether or not that row has been written yet.
    pub first_offset: i64,
    /// First offset written under the stream's current schema, if the schema was migrated.
    pub floor: Option<i64>,
    /// Offset that the next row will get.
    pub end_offset: i64,
    /// Creation time, in microseconds since the Unix epoch.
    pub created_us: i64,
}
