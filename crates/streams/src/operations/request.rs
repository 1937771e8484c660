//! The operations of the admin API, and the grants that each needs.

use std::path::PathBuf;

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};
use streamcast_auth::AuthAction;
use streamcast_proto::{ColumnRolesUpdate, RetentionUpdate, json};

use super::admin_error::{AdminError, InvalidAdminRequest};
use crate::{LoadArgs, LoadRowsArgs};

/// One admin operation. Over HTTP, the variant's name in snake case is the last path segment and its fields are the
/// JSON body.
///
/// # Examples
///
/// ```
/// use streamcast_streams::AdminRequest;
///
/// let request = AdminRequest::parse("show", br#"{"stream":"trades"}"#)?;
/// assert_eq!(request, AdminRequest::Show { stream: "trades".to_owned() });
/// assert_eq!(request.into_parts(), ("show".to_owned(), serde_json::json!({"stream": "trades"})));
/// # Ok::<(), streamcast_streams::AdminError>(())
/// ```
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum AdminRequest {
    /// Reports the broker's version and address.
    Status {},
    /// Lists the streams that the caller may see.
    Streams {
        /// Lists only this stream, and fails if it does not exist.
        stream: Option<String>,
    },
    /// Reports a stream's offsets, logs, files and tables.
    Show {
        /// Stream name.
        stream: String,
    },
    /// Creates a durable stream. Succeeds without a change if an identical one exists.
    Create(CreateStreamArgs),
    /// Changes a stream's schema or sort order.
    Migrate(MigrateArgs),
    /// Changes a stream's column roles or validator.
    Alter(AlterArgs),
    /// Sets or previews a stream's retention.
    Retain(RetentionArgs),
    /// Publishes all rows of a stream to its table.
    Flush {
        /// Stream name.
        stream: String,
        /// Also removes the rows from the local tier.
        #[serde(default)]
        evict: bool,
    },
    /// Commits rows atomically, once the stream's subscribers have room for them.
    Append {
        /// Stream name.
        stream: String,
        /// The stream's UUID, so that rows never go to another stream of the same name.
        stream_id: String,
        /// One JSON object per line.
        rows: String,
    },
    /// Begins an upload, which loads files atomically.
    LoadBegin(LoadArgs),
    /// Adds rows to an upload.
    LoadRows(LoadRowsArgs),
    /// Commits the rows of an upload.
    LoadCommit {
        /// Stream name.
        stream: String,
        /// The id that `load_begin` returned.
        upload: String,
        /// Number of `load_rows` requests.
        parts: u64,
    },
    /// Discards an upload.
    LoadAbort {
        /// Stream name.
        stream: String,
        /// The id that `load_begin` returned.
        upload: String,
    },
    /// Makes a stream read-only.
    Retire {
        /// Stream name.
        stream: String,
    },
    /// Makes a retired stream writable again.
    Revive {
        /// Stream name.
        stream: String,
    },
    /// Stops a view until it is resumed.
    Pause {
        /// Name of the view.
        stream: String,
    },
    /// Continues a paused view, or retries a failed one.
    Resume {
        /// Name of the view.
        stream: String,
    },
    /// Erases the rows of a view, and computes them again.
    Rebuild {
        /// Name of the view.
        stream: String,
    },
    /// Restores a stream from its published tables.
    Restore(RestoreStreamArgs),
    /// Lists the open connections that lag the most.
    Connections {
        /// Lists only the connections of this stream.
        stream: Option<String>,
    },
    /// Lists one page of a stream's exactly-once publisher ids, with their owners.
    Publishers {
        /// Stream name.
        stream: String,
        /// The `next` member of the previous page.
        from: Option<String>,
    },
    /// Lets any principal use an exactly-once publisher id.
    ReleasePublisher {
        /// Stream name.
        stream: String,
        /// The publisher id.
        publisher: String,
    },
    /// Closes one connection.
    Disconnect {
        /// The connection's id, as listed by `connections`.
        id: String,
    },
    /// Makes the leader of a replication group step down. Returns before another node leads.
    Handover {
        /// Name of the node that should lead next; by default any.
        to: Option<String>,
    },
    /// Writes a backup to a directory on the broker's host.
    Backup {
        /// Absolute path of a new or empty directory.
        directory: PathBuf,
        /// The streams to back up; empty for all.
        #[serde(default)]
        streams: Vec<String>,
    },
    /// Restores streams from a backup, with new tables.
    RestoreBackup(RestoreBackupArgs),
    /// Deletes a stream with its rows and tables.
    Delete {
        /// Stream name.
        stream: String,
    },
}

/// Body of the `create` operation.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CreateStreamArgs {
    /// Stream name.
    pub stream: String,
    /// JSON Schema of a row; `None` accepts any JSON object.
    pub schema: Option<Value>,
    /// Sort columns of the table.
    #[serde(default)]
    pub sort_by: Vec<String>,
    /// The key, the event-time column and the unique columns.
    #[serde(flatten)]
    pub roles: ColumnRolesUpdate,
    /// A CEL expression that every row must satisfy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub validator: Option<String>,
    /// Whether publishers may use ids and sequence numbers.
    #[serde(default)]
    pub exactly_once: bool,
    /// URI prefix of the stream's tables; `None` uses the broker's configuration.
    pub published: Option<String>,
    /// Makes the stream a view, whose schema follows from its query.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub view: Option<crate::ViewArgs>,
}

/// Body of the `migrate` operation.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MigrateArgs {
    /// Stream name.
    pub stream: String,
    /// The new JSON Schema of a row.
    pub schema: Value,
    /// The new sort columns; `None` keeps the current ones.
    pub sort_by: Option<Vec<String>>,
    /// Recently added columns that `schema` lacks on purpose.
    #[serde(default)]
    pub drop: Vec<String>,
    /// Only checks the migration, and reports which rows it would reject.
    #[serde(default)]
    pub dry_run: bool,
}

/// Body of the `alter` operation. A setting that is absent stays as it is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AlterArgs {
    /// Stream name.
    pub stream: String,
    /// The new key, event-time column and unique columns.
    #[serde(flatten)]
    pub roles: ColumnRolesUpdate,
    /// The new validator; `null` removes it.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub validator: Option<Option<String>>,
}

/// Body of the `retain` operation. A limit that is absent stays as it is, and `null` removes it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RetentionArgs {
    /// Stream name.
    pub stream: String,
    /// Maximum age of a row, in microseconds.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub max_age_us: Option<Option<i64>>,
    /// Maximum size of the stream's files, in bytes.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub max_bytes: Option<Option<u64>>,
    /// Whether a row's age is measured against its event time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age_by_event_time: Option<bool>,
    /// Only reports what would expire now.
    #[serde(default)]
    pub dry_run: bool,
}

impl RetentionArgs {
    /// Returns the requested change of the policy.
    #[must_use]
    pub fn update(&self) -> RetentionUpdate {
        let Self { max_age_us, max_bytes, age_by_event_time, .. } = *self;
        RetentionUpdate { max_age_us, max_bytes, age_by_event_time }
    }
}

/// Body of the `restore` operation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoreStreamArgs {
    /// Stream name.
    pub stream: String,
    /// The `s3://` or `file://` prefix to which the stream was published.
    pub published: String,
    /// Revives a retired stream at its end offset.
    #[serde(default)]
    pub revive: bool,
    /// Fences an owner that has not released the stream. Its unpublished rows are lost.
    #[serde(default)]
    pub take_over: bool,
    /// Enables exactly-once publishing on the restored stream.
    #[serde(default)]
    pub exactly_once: bool,
    /// Discards rows that exist only in a Python server's buffer or its replica.
    #[serde(default)]
    pub ignore_replica: bool,
    /// Restores from a local table that has no stream metadata.
    #[serde(default)]
    pub table_only: bool,
}

/// Body of the `restore_backup` operation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoreBackupArgs {
    /// Directory of the backup, on the broker's host.
    pub directory: PathBuf,
    /// The streams to restore; empty for all.
    #[serde(default)]
    pub streams: Vec<String>,
    /// Unused `s3://` or `file://` prefix for the new tables; `None` puts them in the data root.
    pub publish_to: Option<String>,
}

/// Deserializes a member that is present, so that `null` differs from an absent member.
fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(member: D) -> Result<Option<T>, D::Error> {
    T::deserialize(member).map(Some)
}

/// The streams on which a caller needs an operation's action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GrantScope<'a> {
    /// At least one stream. The response leaves out the others.
    Any,
    /// The named stream.
    Stream(&'a str),
    /// All streams, because the operation covers them all or names a location outside the data root.
    All,
}

/// The action that an operation needs. Takes the name, so that callers are checked before their body is read.
pub fn required_action(operation: &str) -> AuthAction {
    match operation {
        "status" | "streams" | "show" | "connections" | "publishers" => AuthAction::ControlRead,
        "migrate" => AuthAction::ControlMigrate,
        _ => AuthAction::ControlMutate,
    }
}

impl AdminRequest {
    /// Parses the JSON body of the operation called `operation`. An empty body counts as `{}`.
    ///
    /// # Errors
    /// If the operation is unknown, or the body is not JSON or has missing, unknown or repeated members.
    pub fn parse(operation: &str, body: &[u8]) -> Result<Self, AdminError> {
        let invalid = |error: &dyn std::fmt::Display| InvalidAdminRequest(error.to_string());
        let json_bytes = if operation == "load_rows" { memchr::memchr(b'\n', body) } else { None };
        let (body, rest) = body.split_at(json_bytes.map_or(body.len(), |newline| newline + 1));
        let body = if body.trim_ascii().is_empty() { b"{}" } else { body };
        // A repeated key would silently drop a column from a schema.
        json::parse_unique(body).map_err(|error| invalid(&error))?;
        let members: Map<String, Value> = json::deserialize(body).map_err(|error| invalid(&error))?;
        let tagged = Map::from_iter([(operation.to_owned(), members.into())]);
        let mut request = serde_json::from_value(tagged.into()).map_err(|error| invalid(&error))?;
        if let Self::LoadRows(args) = &mut request {
            args.rows = rest.to_vec().into();
        }
        Ok(request)
    }

    /// Returns the operation's name and its JSON body.
    #[must_use]
    pub fn into_parts(self) -> (String, Value) {
        match serde_json::to_value(self) {
            Ok(Value::Object(tagged)) => tagged.into_iter().next().unwrap_or_default(),
            // Every variant serializes as an object with one member.
            _ => Default::default(),
        }
    }

    /// The stream that the operation addresses, if it addresses one.
    #[must_use]
    pub fn stream(&self) -> Option<&str> {
        match self {
            Self::Status {}
            | Self::Disconnect { .. }
            | Self::Handover { .. }
            | Self::Backup { .. }
            | Self::RestoreBackup(_) => None,
            Self::Streams { stream } | Self::Connections { stream } => stream.as_deref(),
            Self::Show { stream }
            | Self::Publishers { stream, .. }
            | Self::ReleasePublisher { stream, .. }
            | Self::Create(CreateStreamArgs { stream, .. })
            | Self::Migrate(MigrateArgs { stream, .. })
            | Self::Alter(AlterArgs { stream, .. })
            | Self::Retain(RetentionArgs { stream, .. })
            | Self::Flush { stream, .. }
            | Self::Append { stream, .. }
            | Self::LoadBegin(LoadArgs { stream, .. })
            | Self::LoadRows(LoadRowsArgs { stream, .. })
            | Self::LoadCommit { stream, .. }
            | Self::LoadAbort { stream, .. }
            | Self::Retire { stream }
            | Self::Revive { stream }
            | Self::Pause { stream }
            | Self::Resume { stream }
            | Self::Rebuild { stream }
            | Self::Restore(RestoreStreamArgs { stream, .. })
            | Self::Delete { stream } => Some(stream),
        }
    }

    /// The streams on which the caller needs [`required_action`].
    pub fn scope(&self) -> GrantScope<'_> {
        match self {
            Self::Status {} | Self::Streams { stream: None } => GrantScope::Any,
            Self::Restore(_) | Self::Create(CreateStreamArgs { published: Some(_), .. }) => GrantScope::All,
            _ => self.stream().map_or(GrantScope::All, GrantScope::Stream),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn an_absent_retention_limit_differs_from_null() {
        let parsed = AdminRequest::parse("retain", br#"{"stream":"s","max_bytes":null}"#).expect("valid");
        let expected = RetentionArgs { stream: "s".to_owned(), max_bytes: Some(None), ..RetentionArgs::default() };
        assert_eq!(parsed, AdminRequest::Retain(expected));
        let (operation, body) = parsed.clone().into_parts();
        assert_eq!(AdminRequest::parse(&operation, body.to_string().as_bytes()), Ok(parsed));
    }

    #[test]
    fn malformed_requests_are_invalid() {
        for (operation, body) in [
            ("drop", r#"{"stream":"s"}"#),
            ("delete", ""),
            ("delete", r#"["s"]"#),
            ("delete", r#"{"stream":"s","force":true}"#),
            ("alter", r#"{"stream":"s","time":"at","times":"at"}"#),
            ("create", r#"{"stream":"s","schema":{"properties":{"a":{},"a":{}}}}"#),
        ] {
            let error = AdminRequest::parse(operation, body.as_bytes()).expect_err(body);
            assert_eq!(error.code.as_deref(), Some("invalid_admin_request"));
        }
    }

    proptest! {
        #[test]
        fn parsing_never_panics(
            operation in "(create|retain|append|migrate|\\PC{0,4})",
            body in r#"\{("(stream|schema|rows|max_age_us|max_bytes)":(null|-?[0-9]{1,22}|"\PC{0,3}"|\[\]|\{\}),?){0,4}\}?"#,
        ) {
            let _ = AdminRequest::parse(&operation, body.as_bytes());
        }
    }
}
