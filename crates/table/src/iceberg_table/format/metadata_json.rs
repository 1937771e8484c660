//! Edits Iceberg table metadata as raw JSON.
//!
//! The iceberg crate's builder reads the system clock, rejects its own result if the clock went backwards, and trims
//! the metadata log by count but not by age. Parsing the edited JSON back validates it.

use iceberg::spec::TableMetadata;
use serde_json::{Map, Value, json};

use crate::iceberg_table::error::TableError;
use crate::iceberg_table::properties::PropertyChanges;
use crate::iceberg_table::spec::{MAX_RECENT_ENTRIES, METADATA_RETENTION_PROPERTIES};
use crate::iceberg_table::write::commit::monotonic_time_ms;

pub(crate) struct TableMetadataJson {
    uri: String,
    fields: Map<String, Value>,
}

impl TableMetadataJson {
    /// Serializes `metadata`, the version stored at `uri`, for editing.
    pub(crate) fn from_metadata(uri: String, metadata: &TableMetadata) -> Result<Self, TableError> {
        match serde_json::to_value(metadata) {
            Ok(Value::Object(fields)) => Ok(Self { uri, fields }),
            Ok(_) => Err(TableError::Corrupt { uri, reason: "not a JSON object".to_owned() }),
            Err(error) => Err(TableError::Corrupt { uri, reason: error.to_string() }),
        }
    }

    /// Turns the table metadata JSON into that of the next version, dated `now_ms`, and adds the previous version to
    /// its metadata log.
    pub(crate) fn advance_version(&mut self, now_ms: i64) {
        let before = self.time("last-updated-ms");
        let uri = self.uri.clone();
        let log = self.list("metadata-log");
        log.push(json!({"metadata-file": uri, "timestamp-ms": before}));
        log.drain(..log.len().saturating_sub(MAX_RECENT_ENTRIES));
        self.fields.insert("last-updated-ms".to_owned(), json!(monotonic_time_ms(before, now_ms)));
        let keep =
            METADATA_RETENTION_PROPERTIES.iter().map(|(key, value)| ((*key).to_owned(), Some((*value).to_owned())));
        self.set_properties(&keep.collect());
    }

    pub(crate) fn set_properties(&mut self, changes: &PropertyChanges) {
        let properties = self.fields.entry("properties").or_insert_with(|| json!({}));
        let Some(properties) = properties.as_object_mut() else { return };
        for (key, value) in changes {
            match value {
                Some(value) => properties.insert(key.clone(), json!(value)),
                None => properties.remove(key),
            };
        }
    }

    pub(crate) fn remove_snapshots(&mut self, ids: &[i64]) {
        let removed =
            |entry: &Value| entry.get("snapshot-id").and_then(Value::as_i64).is_some_and(|id| ids.contains(&id));
        for field in ["snapshots", "snapshot-log", "statistics", "partition-statistics"] {
            if self.fields.contains_key(field) {
                self.list(field).retain(|entry| !removed(entry));
            }
        }
    }

    /// Removes the metadata log entries that were superseded before `cutoff_ms` and returns their URIs.
    pub(crate) fn expire_metadata_log(&mut self, cutoff_ms: i64) -> Vec<String> {
        let current_ms = self.time("last-updated-ms");
        let log = self.list("metadata-log");
        let time = |entry: &Value| entry.get("timestamp-ms").and_then(Value::as_i64).unwrap_or(i64::MAX);
        // Expire an Iceberg metadata version by when it was superseded, not when it was written: use the timestamp of
        // the next metadata log entry or, for the last entry, of the current version.
        let superseded: Vec<i64> = log.iter().skip(1).map(time).chain([current_ms]).collect();
        let mut at = superseded.into_iter();
        let mut removed = Vec::new();
        log.retain(|entry| {
            let is_kept = at.next().is_none_or(|superseded_ms| superseded_ms >= cutoff_ms);
            if !is_kept {
                removed.extend(entry.get("metadata-file").and_then(Value::as_str).map(str::to_owned));
            }
            is_kept
        });
        removed
    }

    /// Returns the names of all branches and tags other than `main`.
    pub(crate) fn branches(&self) -> Vec<&str> {
        let refs = self.fields.get("refs").and_then(Value::as_object);
        refs.into_iter().flat_map(|refs| refs.keys()).map(String::as_str).filter(|name| *name != "main").collect()
    }

    /// Whether the table has branches or tags other than `main`.
    pub(crate) fn has_branches(&self) -> bool {
        !self.branches().is_empty()
    }

    pub(crate) fn into_metadata(self) -> Result<TableMetadata, TableError> {
        let uri = self.uri;
        serde_json::from_value(Value::Object(self.fields))
            .map_err(|error| TableError::Corrupt { uri, reason: format!("cannot derive the next version ({error})") })
    }

    fn time(&self, field: &str) -> i64 {
        self.fields.get(field).and_then(Value::as_i64).unwrap_or(0)
    }

    fn list(&mut self, field: &str) -> &mut Vec<Value> {
        let list = self.fields.entry(field).or_insert_with(|| json!([]));
        if !list.is_array() {
            *list = json!([]);
        }
        // panics: never; the JSON field was just replaced with an array if it was not one.
        list.as_array_mut().expect("the field is an array")
    }
}
