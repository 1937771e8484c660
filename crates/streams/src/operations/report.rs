//! The results of admin operations, as the admin API returns them and `--json` prints them.
//!
//! Every `end_offset` is exclusive, and times are microseconds since the Unix epoch.

#![expect(missing_docs, reason = "the fields are the members that docs/reference/http-api.md describes")]

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use streamcast_proto::ColumnRoles;

/// Result of `streams`, sorted by name.
#[derive(Debug, Serialize, Deserialize)]
pub struct StreamList {
    pub streams: Vec<StreamSummary>,
}

/// The service that a stream gets from a running broker, or would get from one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StreamState {
    /// Accepts publishers and subscribers.
    Active,
    /// Accepts only subscribers.
    Retired,
    /// Refuses publishers, because this data root does not own the stream or cannot confirm that it does.
    Fenced,
    /// Stopped through the control API, or for the duration of an admin operation.
    Stopped,
    /// Out of service because of an error.
    Failed,
    /// Accepts publishers and subscribers, but stores no rows.
    LiveOnly,
}

impl fmt::Display for StreamState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Active => "writable",
            Self::Retired => "retired",
            Self::Fenced => "fenced",
            Self::Stopped => "stopped",
            Self::Failed => "failed",
            Self::LiveOnly => "live-only",
        })
    }
}

/// The source of a stream's settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeclarationSource {
    Configuration,
    ControlApi,
}

impl fmt::Display for DeclarationSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Configuration => "in the configuration",
            Self::ControlApi => "through the control API",
        })
    }
}

/// One stream in a listing. The id, offsets and creation time are absent if the journal does not have the stream.
#[derive(Debug, Serialize, Deserialize)]
pub struct StreamSummary {
    pub name: String,
    pub stream_id: Option<String>,
    pub state: StreamState,
    /// The cause of the state `failed`.
    pub error: Option<String>,
    /// `None` for a stream with default settings.
    pub declared_in: Option<DeclarationSource>,
    pub first_offset: Option<i64>,
    pub end_offset: Option<i64>,
    pub exactly_once: bool,
    pub sort_by: Vec<String>,
    pub created_us: Option<i64>,
    pub retired_us: Option<i64>,
    pub schema: Option<Value>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub view: Option<crate::ViewReport>,
}

/// Result of `show`.
#[derive(Debug, Serialize, Deserialize)]
pub struct StreamDetails {
    #[serde(flatten)]
    pub summary: StreamSummary,
    /// The CEL expression that every row must satisfy.
    pub validator: Option<String>,
    #[serde(flatten)]
    pub roles: ColumnRoles,
    pub retention_us: Option<i64>,
    pub retention_bytes: Option<u64>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub age_by_event_time: bool,
    /// Rows below this offset have expired and await deletion.
    pub pending_floor: Option<i64>,
    pub unsealed_rows: u64,
    pub unpublished_rows: u64,
    /// The most rows that one `append` should carry so that they fit the subscribers' backlog. `None` if the stream is
    /// not being served.
    pub max_append_rows: Option<u32>,
    /// The limit on the size of a row's frame. `None` if the stream is not being served.
    pub max_row_bytes: Option<u32>,
    /// The stream's logs, oldest first.
    pub logs: Vec<streamcast_lake::LogStatusReport>,
}

/// Result of `create`.
#[derive(Debug, Serialize, Deserialize)]
pub struct CreatedStream {
    pub name: String,
    pub stream_id: String,
    pub end_offset: i64,
    /// False if an identical stream existed.
    pub created: bool,
    /// Parts of the schema that are not enforced.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// Result of `revive`: the log that now accepts rows.
#[derive(Debug, Serialize, Deserialize)]
pub struct LiveLogChange {
    pub name: String,
    /// False if the stream already had the requested schema and sort order.
    pub changed: bool,
    pub log: String,
    pub start_offset: i64,
    /// URI of the log's Iceberg table.
    pub table: String,
    pub warnings: Vec<String>,
}

/// Result of `migrate`.
#[derive(Debug, Serialize, Deserialize)]
pub struct MigratedStream {
    /// After a dry run, this is the unchanged log.
    #[serde(flatten)]
    pub log: LiveLogChange,
    /// The ways in which the new schema rejects rows that the previous one accepted.
    pub rejects: Vec<String>,
    /// Number of connected publishers, plus one if HTTP clients inserted rows in the last minute.
    pub publishers: u64,
}

/// Result of `alter`: the settings in effect.
#[derive(Debug, Serialize, Deserialize)]
pub struct AlteredStream {
    pub name: String,
    #[serde(flatten)]
    pub roles: ColumnRoles,
    pub validator: Option<String>,
    /// The version that the request gave the validator; `None` if it left the validator as it was.
    pub validator_version: Option<u64>,
}

/// Result of `retain`: the limits in effect.
#[derive(Debug, Serialize, Deserialize)]
pub struct RetainedStream {
    pub name: String,
    pub retention_us: Option<i64>,
    pub retention_bytes: Option<u64>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub age_by_event_time: bool,
    /// Rows below this offset have expired and await deletion.
    pub pending_floor: Option<i64>,
    /// With `dry_run`, the effect that a retention pass would have now, if any.
    pub preview: Option<RetentionPreview>,
}

/// The effect of one retention pass.
#[derive(Debug, Serialize, Deserialize)]
pub struct RetentionPreview {
    /// The pass affects the rows below this offset.
    pub floor: i64,
    /// Whether it deletes files that expired earlier. Otherwise it marks rows as expired.
    pub deletes_files: bool,
    /// The logs that it affects as a whole.
    pub logs: Vec<String>,
}

/// Result of `flush`: the contents of the live log's table.
#[derive(Debug, Serialize, Deserialize)]
pub struct FlushedStream {
    pub name: String,
    pub rows: u64,
    pub end_offset: i64,
    pub table: String,
}

/// Result of `append`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct AppendedRows {
    pub rows: u64,
    pub first_offset: i64,
    pub end_offset: i64,
}

/// Result of `retire`.
#[derive(Debug, Serialize, Deserialize)]
pub struct RetiredStream {
    pub name: String,
    pub end_offset: i64,
}

/// Result of `restore`.
#[derive(Debug, Serialize, Deserialize)]
pub struct RestoredStream {
    pub name: String,
    /// Name of the live log.
    pub log: String,
    /// Number of rows in the live log's table.
    pub rows: u64,
    /// End of the rows in that table.
    pub published_end: i64,
    /// Offset that the next row will get.
    pub next_offset: i64,
    /// Statements about what was and was not restored.
    pub notes: Vec<String>,
    pub warnings: Vec<String>,
}

/// Result of `delete`.
#[derive(Debug, Serialize, Deserialize)]
pub struct DeletedStreamReport {
    pub name: String,
    /// `None` if only a control API declaration existed.
    pub stream_id: Option<String>,
    /// The views that were deleted with the stream.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub views: Vec<String>,
    pub warnings: Vec<String>,
}

/// Result of `restore_backup`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct RestoredBackup {
    pub streams: Vec<streamcast_lake::RestoredBackupStream>,
    pub warnings: Vec<String>,
}
