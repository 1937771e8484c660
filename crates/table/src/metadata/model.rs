//! JSON data model of stream metadata, compatible with the Python implementation.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use streamcast_proto::{ColumnHistory, ColumnRoles, RetentionPolicy, Schema, is_s3_uri, json};
use streamcast_store::join_uri;

use crate::owner::OwnerFencingToken;

/// Format version of the metadata of an active stream.
const FORMAT: u32 = 2;
/// Format version of the metadata of a retired stream. Readers that predate retirement reject it.
const FORMAT_RETIRED: u32 = 3;

/// Persistent description of a stream: its logs, retention, retirement and owner.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StreamMetadata {
    /// Format version, 1 to 3. Version 3 is written exactly when `retirement` is set.
    pub streamcast_metadata: u32,
    /// Name of the stream.
    pub stream: String,
    /// UUID assigned when the stream was created.
    pub stream_id: String,
    /// Finished logs, oldest first.
    pub sealed_logs: Vec<FinishedLogMetadata>,
    /// Log that accepts rows, or the last log of a retired stream.
    pub live_log: LiveLogMetadata,
    /// File name of the Parquet manifest with the statistics of finished logs, relative to this version.
    #[serde(default)]
    pub manifest: Option<String>,
    /// The stream's key, event-time column and unique columns.
    #[serde(flatten, serialize_with = "ColumnRoles::serialize_sparse")]
    pub roles: ColumnRoles,
    /// Age and size limits of the stream.
    #[serde(flatten)]
    pub retention: RetentionPolicy,
    /// Rows that retention has expired but not deleted yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending: Option<PendingRetentionDeletion>,
    /// Final state of the stream, if it is retired.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retirement: Option<RetiredStreamMetadata>,
    /// Fencing token of the data root that writes the stream. Absent in the Python server's metadata.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<OwnerFencingToken>,
    /// Unknown JSON fields written by other programs, preserved across commits.
    #[serde(flatten)]
    pub others: Map<String, Value>,
}

/// Metadata of a finished log, which accepts no more rows.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FinishedLogMetadata {
    /// Name of the log. Its Iceberg table is at `<published>/<name>`.
    pub name: String,
    /// URI prefix of the log's Iceberg table.
    #[serde(default)]
    pub published: Option<String>,
    /// First offset of the log that retention has not expired.
    pub start_offset: i64,
    /// Offset after the log's last row, where the next log starts.
    pub end_offset: i64,
    /// Minimum row timestamp in Unix microseconds, or `None` if unknown or the log is empty.
    #[serde(default)]
    pub start_ts: Option<i64>,
    /// Maximum row timestamp in Unix microseconds, or `None` if unknown or the log is empty.
    #[serde(default)]
    pub end_ts: Option<i64>,
    /// User columns as a canonical JSON schema (docs/reference/column-types.md#canonical-schema).
    pub schema: Value,
    /// JSON schema of the columns that the broker adds.
    pub system_schema: Value,
    /// Sort columns of the log's Parquet files, or `None` if unknown.
    #[serde(default)]
    pub sort_by: Option<Vec<String>>,
}

impl FinishedLogMetadata {
    /// Describes the log without its end, as when it was live.
    #[must_use]
    pub fn as_live(&self) -> LiveLogMetadata {
        LiveLogMetadata {
            name: self.name.clone(),
            published: self.published.clone(),
            start_offset: self.start_offset,
            start_ts: self.start_ts,
            schema: self.schema.clone(),
            system_schema: self.system_schema.clone(),
            sort_by: self.sort_by.clone(),
        }
    }

    /// Whether the log has the `streamcast_ts` column.
    #[must_use]
    pub fn has_timestamps(&self) -> bool {
        self.system_schema["properties"].get("streamcast_ts").is_some()
    }

    /// Whether every row of the log is a row of `live` once absent columns are null and dropped ones are removed.
    fn fits(&self, live: &Schema) -> bool {
        let Ok(own) = Schema::compile(&self.schema, true) else { return false };
        let renamed = |name: &str| own.columns().iter().position(|column| column.name.eq_ignore_ascii_case(name));
        let is_required = |name: &str| {
            own.find(name).or_else(|| renamed(name)).is_some_and(|position| !own.columns()[position].nullable)
        };
        live.is_any_object()
            || (!own.is_any_object() && live.columns().iter().all(|it| it.nullable || is_required(&it.name)))
    }

    /// Returns the URI of the log's Iceberg table.
    #[must_use]
    pub fn table(&self) -> String {
        join_uri(self.published.as_deref().unwrap_or_default(), &self.name)
    }
}

/// Metadata of a stream's newest log.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LiveLogMetadata {
    /// Name of the log. Its Iceberg table is at `<published>/<name>`.
    pub name: String,
    /// URI prefix of the log's Iceberg table.
    #[serde(default)]
    pub published: Option<String>,
    /// First offset of the log that retention has not expired.
    pub start_offset: i64,
    /// Minimum row timestamp in Unix microseconds. Recorded at the first startup that finds rows.
    #[serde(default)]
    pub start_ts: Option<i64>,
    /// User columns as a canonical JSON schema (docs/reference/column-types.md#canonical-schema).
    pub schema: Value,
    /// JSON schema of the columns that the broker adds.
    pub system_schema: Value,
    /// Sort columns of the log's Parquet files, or `None` if unknown.
    #[serde(default)]
    pub sort_by: Option<Vec<String>>,
}

/// Rows that retention has expired and whose files are deleted after a grace period.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingRetentionDeletion {
    /// Retention floor: the first offset that is kept.
    pub floor: i64,
    /// Time at which the floor was committed, in Unix microseconds.
    pub at: i64,
    /// Logs that expired completely and were removed from `sealed_logs`.
    pub dropped: Vec<ExpiredLogAwaitingDeletion>,
}

impl PendingRetentionDeletion {
    /// Default delay between committing a retention floor and deleting the files below it.
    pub const GRACE: Duration = Duration::from_secs(3600);

    const GRACE_US: i64 = Self::GRACE.as_micros() as i64;

    /// Returns this deletion backdated so that it is due, if a shorter `grace` period has ended at `now_us`.
    #[must_use]
    pub fn expedited(&self, now_us: i64, grace: Duration) -> Option<Self> {
        let has_ended = u128::try_from(now_us.saturating_sub(self.at)).is_ok_and(|us| us >= grace.as_micros());
        has_ended.then(|| Self { at: now_us.saturating_sub(Self::GRACE_US), ..self.clone() })
    }

    /// Whether the grace period has ended at `now_us`, so the expired files may be deleted.
    #[must_use]
    pub fn is_due(&self, now_us: i64) -> bool {
        now_us >= self.at.saturating_add(Self::GRACE_US)
    }
}

/// A log that retention has expired completely but whose files still exist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpiredLogAwaitingDeletion {
    /// Name of the log.
    pub name: String,
    /// URI prefix of the log's Iceberg table.
    pub published: Option<String>,
}

impl ExpiredLogAwaitingDeletion {
    /// Returns the URI of the log's Iceberg table.
    #[must_use]
    pub fn table(&self) -> String {
        join_uri(self.published.as_deref().unwrap_or_default(), &self.name)
    }
}

/// Final state of a retired stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetiredStreamMetadata {
    /// Time of the retirement, in Unix microseconds.
    pub at: i64,
    /// Offset after the stream's last row.
    pub end_offset: i64,
    /// Sort columns of the last log, or `None` if it is unsorted.
    pub sort_by: Option<Vec<String>>,
    /// Minimum row timestamp of the last log, in Unix microseconds.
    pub start_ts: Option<i64>,
    /// Maximum row timestamp of the last log, in Unix microseconds.
    pub end_ts: Option<i64>,
}

impl StreamMetadata {
    /// Returns the offset from which all rows fit the live log's schema `live`, if there are earlier rows that may not.
    /// Those lack a required column, or were published without a schema.
    #[must_use]
    pub fn first_offset_fitting(&self, live: &Schema) -> Option<i64> {
        let mut with_rows = self.sealed_logs.iter().filter(|log| log.start_offset < log.end_offset);
        with_rows.rfind(|log| !log.fits(live)).map(|log| log.end_offset)
    }

    /// Returns how the columns of the earlier rows differ from the live log's schema `live`.
    #[must_use]
    pub fn column_history(&self, live: &Schema) -> ColumnHistory {
        let with_rows = self.sealed_logs.iter().filter(|log| log.start_offset < log.end_offset);
        let earlier: Vec<_> = with_rows.filter_map(|log| Schema::compile(&log.schema, true).ok()).collect();
        ColumnHistory::new(&earlier, live)
    }

    /// Returns the retention floor: the stream's first offset that has not expired.
    #[must_use]
    pub fn first_offset(&self) -> i64 {
        self.sealed_logs.first().map_or(self.live_log.start_offset, |log| log.start_offset)
    }

    /// Creates the metadata of a new stream with a single log.
    #[must_use]
    pub fn new(stream: &str, stream_id: &str, live_log: LiveLogMetadata) -> Self {
        Self {
            streamcast_metadata: FORMAT,
            stream: stream.to_owned(),
            stream_id: stream_id.to_owned(),
            sealed_logs: Vec::new(),
            live_log,
            manifest: None,
            roles: ColumnRoles::default(),
            retention: RetentionPolicy::default(),
            pending: None,
            retirement: None,
            owner: None,
            others: Map::new(),
        }
    }

    /// The highest format version that this build reads.
    pub const LATEST_FORMAT: u32 = FORMAT_RETIRED;

    /// Parses and validates stream metadata.
    ///
    /// # Errors
    /// Fails on invalid JSON, an unsupported format version, inconsistent offsets, or an unsafe log or file name.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut metadata: Self = json::deserialize(text).map_err(|error| error.to_string())?;
        // Releases without epochs recorded the writer in two further fields.
        metadata.others.remove("has_directory");
        if let Some(Value::String(data_root)) = metadata.others.remove("data_root") {
            metadata.owner.get_or_insert_default().data_root = data_root;
        }
        if !(1..=FORMAT_RETIRED).contains(&metadata.streamcast_metadata) {
            return Err(format!("unsupported format {}, expected 1 to 3", metadata.streamcast_metadata));
        }
        let mut end = None;
        for log in &metadata.sealed_logs {
            if log.start_offset > log.end_offset || end.is_some_and(|end| end > log.start_offset) {
                return Err(format!("the offsets of log {:?} are out of order", log.name));
            }
            end = Some(log.end_offset);
        }
        if end.is_some_and(|end| end > metadata.live_log.start_offset) {
            return Err(format!("log {:?} starts before the previous log ends", metadata.live_log.name));
        }
        let starts = metadata.sealed_logs.iter().map(|log| log.start_offset).chain([metadata.live_log.start_offset]);
        let retired_at = metadata.retirement.as_ref().map(|retirement| retirement.end_offset);
        if starts.chain(retired_at).any(i64::is_negative) {
            return Err("negative offset".to_owned());
        }
        // Prevent path traversal: these names are joined to local paths, and the metadata may come from a bucket.
        let dropped = metadata.pending.iter().flat_map(|pending| pending.dropped.iter().map(|log| log.name.as_str()));
        let mut names = metadata.schemas().map(|(log, _)| log).chain(dropped).chain(metadata.manifest.as_deref());
        if let Some(name) = names.find(|name| name.contains('/') || matches!(*name, "" | "." | "..")) {
            return Err(format!("invalid log or file name {name:?}"));
        }
        drop(names);
        Ok(metadata)
    }

    /// Serializes the metadata, with format version 3 if the stream is retired and 2 otherwise.
    #[must_use]
    pub fn to_json(&self) -> String {
        let format = if self.retirement.is_some() { FORMAT_RETIRED } else { FORMAT };
        let metadata = Self { streamcast_metadata: format, ..self.clone() };
        // panics: never, all map keys are strings and all values are valid JSON
        serde_json::to_string_pretty(&metadata).expect("metadata serializes to JSON")
    }

    /// Serializes the stream metadata for its unversioned duplicate, which references the statistics manifest by its
    /// unversioned name too.
    #[must_use]
    pub fn to_plain_json(&self) -> String {
        let manifest = self.manifest.as_ref().map(|_| format!("{}.manifest.parquet", self.stream));
        Self { manifest, ..self.clone() }.to_json()
    }

    /// Iterates over the name and schema of each log, oldest first.
    pub fn schemas(&self) -> impl Iterator<Item = (&str, &Value)> {
        let sealed = self.sealed_logs.iter().map(|log| (log.name.as_str(), &log.schema));
        sealed.chain(std::iter::once((self.live_log.name.as_str(), &self.live_log.schema)))
    }

    /// Iterates over the table prefix and name of each log: dropped logs, then finished logs, then the live log.
    pub fn tables(&self) -> impl Iterator<Item = (&str, &str)> {
        let dropped = self.pending.iter().flat_map(|pending| &pending.dropped);
        let dropped = dropped.map(|log| (log.published.as_deref(), log.name.as_str()));
        let sealed = self.sealed_logs.iter().map(|log| (log.published.as_deref(), log.name.as_str()));
        let live = (self.live_log.published.as_deref(), self.live_log.name.as_str());
        let all = dropped.chain(sealed).chain([live]);
        all.filter_map(|(prefix, log)| Some((prefix?.trim_end_matches('/'), log)))
    }

    /// Returns `<stream>-vN`, where `N` is one above the highest log number in use. The first log is number 1, and logs
    /// awaiting deletion count too. `None` if the number would overflow.
    #[must_use]
    pub fn next_log_name(&self) -> Option<String> {
        let names = self.sealed_logs.iter().map(|log| &log.name).chain([&self.live_log.name]);
        let dropped = self.pending.iter().flat_map(|pending| pending.dropped.iter().map(|log| &log.name));
        let highest = names.chain(dropped).filter_map(|name| log_number(&self.stream, name)).max().unwrap_or(1);
        Some(format!("{}-v{}", self.stream, highest.checked_add(1)?))
    }

    /// Whether this metadata was written before the log named `log` was created.
    #[must_use]
    pub fn is_older_than(&self, log: &str) -> bool {
        let numbers = log_number(&self.stream, &self.live_log.name).zip(log_number(&self.stream, log));
        numbers.is_some_and(|(live, other)| live < other)
    }

    /// Whether `other` shows that this version's live log has since been succeeded by another log or retired.
    #[must_use]
    pub fn live_log_ended_in(&self, other: &Self) -> bool {
        let is_retired = other.live_log.name == self.live_log.name && other.retirement.is_some();
        (is_retired && self.retirement.is_none()) || self.is_older_than(&other.live_log.name)
    }

    /// Returns the table prefix if the tables are in a bucket.
    #[must_use]
    pub fn bucket_prefix(&self) -> Option<&str> {
        self.live_log.published.as_deref().filter(|prefix| is_s3_uri(prefix))
    }

    /// Returns the lowest offset a replay may start from, which is the start of the live log
    /// (docs/reference/protocol.md#replay). `None` if the stream is still in its first log.
    #[must_use]
    pub fn floor(&self) -> Option<i64> {
        (self.live_log.name != self.stream).then_some(self.live_log.start_offset)
    }
}

/// Parses a log name: 1 for `<stream>`, `N` for `<stream>-vN`, otherwise `None`.
pub fn log_number(stream: &str, name: &str) -> Option<u64> {
    let rest = name.strip_prefix(stream)?;
    if rest.is_empty() {
        return Some(1);
    }
    let digits = rest.strip_prefix("-v")?;
    digits.bytes().all(|byte| byte.is_ascii_digit()).then(|| digits.parse().ok())?
}

impl LiveLogMetadata {
    /// Returns the URI of the log's Iceberg table.
    #[must_use]
    pub fn table(&self) -> String {
        join_uri(self.published.as_deref().unwrap_or_default(), &self.name)
    }

    /// Converts the live log into a finished log that ends at `end_offset`.
    #[must_use]
    pub fn seal(self, end_offset: i64, start_ts: Option<i64>, end_ts: Option<i64>) -> FinishedLogMetadata {
        FinishedLogMetadata {
            name: self.name,
            published: self.published,
            start_offset: self.start_offset,
            end_offset,
            start_ts: self.start_ts.or(start_ts),
            end_ts,
            schema: self.schema,
            system_schema: self.system_schema,
            sort_by: self.sort_by,
        }
    }
}

/// Returns the JSON schema of the columns that the broker adds to every log.
#[must_use]
pub fn system_schema() -> Value {
    json!({
        "type": "object",
        "properties": {"streamcast_ts": {"type": "integer", "format": "int64"}},
        "required": ["streamcast_ts"],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(crate) fn live(name: &str, start_offset: i64) -> LiveLogMetadata {
        LiveLogMetadata {
            name: name.to_owned(),
            published: Some("s3://b/pre/t".to_owned()),
            start_offset,
            start_ts: None,
            schema: json!({"type": "object", "properties": {"z": {"type": "string"}, "a": {"type": "string"}}, "required": ["z", "a"]}),
            system_schema: system_schema(),
            sort_by: Some(vec![]),
        }
    }

    #[test]
    fn metadata_round_trips() {
        let mut metadata = StreamMetadata::new("t", "fe0a68ae-5f92-4e01-82e8-427adb08b71d", live("t-v2", 21));
        metadata.sealed_logs.push(live("t", 1).seal(21, None, None));
        metadata.retention = RetentionPolicy { max_age_us: Some(7), max_bytes: Some(9), age_by_event_time: true };
        metadata.pending = Some(PendingRetentionDeletion {
            floor: 3,
            at: 9,
            dropped: vec![ExpiredLogAwaitingDeletion { name: "t".into(), published: None }],
        });
        metadata.others.insert("of_others".to_owned(), json!([1]));
        assert_eq!(StreamMetadata::parse(&metadata.to_json()), Ok(metadata.clone()));
        let value: Value = serde_json::from_str(&metadata.to_json()).expect("JSON");
        assert_eq!(value["sealed_logs"][0]["end_ts"], Value::Null);
        assert!(value["live_log"].get("end_offset").is_none() && value.get("retirement").is_none());
        assert_eq!(
            value["live_log"]["schema"]["properties"].to_string(),
            r#"{"z":{"type":"string"},"a":{"type":"string"}}"#
        );
        assert_eq!(value["streamcast_metadata"], 2);
        metadata.retirement =
            Some(RetiredStreamMetadata { at: 1, end_offset: 21, sort_by: None, start_ts: None, end_ts: None });
        let value: Value = serde_json::from_str(&metadata.to_json()).expect("JSON");
        assert_eq!(value["streamcast_metadata"], 3);
        assert_eq!(value["retirement"]["sort_by"], Value::Null);
    }

    #[test]
    fn next_log_name_never_reuses_a_number() {
        let mut metadata = StreamMetadata::new("t", "id", live("t", 1));
        assert_eq!(metadata.next_log_name().expect("a name"), "t-v2");
        metadata.sealed_logs.push(live("t", 1).seal(2, None, None));
        metadata.live_log = live("t-v2", 2);
        assert_eq!(metadata.next_log_name().expect("a name"), "t-v3");
        // After retention drops the first log, counting the remaining logs would produce a name that is in use.
        metadata.sealed_logs.clear();
        metadata.live_log = live("t-v3", 2);
        assert_eq!(metadata.next_log_name().expect("a name"), "t-v4");
        metadata.pending = Some(PendingRetentionDeletion {
            floor: 3,
            at: 9,
            dropped: vec![ExpiredLogAwaitingDeletion { name: "t-v9".into(), published: None }],
        });
        assert_eq!(metadata.next_log_name().expect("a name"), "t-v10");
        assert_eq!(metadata.floor(), Some(2));
        metadata.live_log = live(&format!("t-v{}", u64::MAX), 2);
        assert_eq!(metadata.next_log_name(), None);
    }

    #[test]
    fn parse_rejects_invalid_metadata() {
        let mut metadata = StreamMetadata::new("t", "id", live("t-v2", 20));
        metadata.sealed_logs.push(live("t", 1).seal(21, None, None));
        assert!(StreamMetadata::parse(&metadata.to_json()).expect_err("overlap").contains("t-v2"));
        let newer = metadata.to_json().replace("\"streamcast_metadata\": 2", "\"streamcast_metadata\": 4");
        assert!(StreamMetadata::parse(&newer).expect_err("newer").contains("unsupported format 4"));
        let without = metadata.to_json().replace("\"stream_id\"", "\"stream_ix\"");
        assert!(StreamMetadata::parse(&without).expect_err("a key").contains("stream_id"));
        let below = StreamMetadata::new("t", "id", live("t", i64::MIN));
        assert!(StreamMetadata::parse(&below.to_json()).expect_err("no offset").contains("negative"));
        for name in ["/etc", "..", "t/../../u"] {
            let escaping = StreamMetadata::new("t", "id", live(name, 1));
            assert!(StreamMetadata::parse(&escaping.to_json()).expect_err(name).contains("invalid log or file name"));
        }
    }
}
