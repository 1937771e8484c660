//! Validates a schema migration and plans the new log. No I/O.

use serde_json::Value;
use streamcast_columnar::TableLayout;
use streamcast_proto::{Schema, SchemaError, json};
use streamcast_table::{LiveLogMetadata, StreamMetadata};

use super::error::LifecycleError;
use crate::MetadataError;

/// Plan of a migration that starts a new log.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct MigrationPlan {
    /// Metadata of the log that the migration starts. Its table prefix (`published`) is not set yet.
    pub live_log: LiveLogMetadata,
}

/// Plans a migration to `schema` and `sort_by` (`None` keeps the sort order), starting at the offset `start`. Returns
/// `None` if nothing changes.
///
/// # Errors
/// Fails if the stream is retired, a column would lose values of its type, a key column would be dropped, or a
/// sort column is invalid.
pub(crate) fn plan_migration(
    metadata: &StreamMetadata,
    schema: &Schema,
    sort_by: Option<&[String]>,
    start: i64,
) -> Result<Option<MigrationPlan>, LifecycleError> {
    let stream = metadata.stream.clone();
    let requested: Value = json::deserialize(schema.canonical())
        .map_err(|error| LifecycleError::InvalidSchema { stream: stream.clone(), reason: error.to_string() })?;
    let live = &metadata.live_log;
    let present = live.sort_by.clone().unwrap_or_default();
    let sort_by = sort_by.map_or_else(|| present.clone(), <[String]>::to_vec);
    // Compare the schemas as text: JSON value equality ignores key order, but column order is part of a schema.
    let (before, after) = (live.schema.to_string(), requested.to_string());
    if before == after && sort_by == present {
        return Ok(None);
    }
    if metadata.retirement.is_some() {
        return Err(LifecycleError::Retired { stream });
    }
    check_types(metadata, schema)?;
    if let Err(source) = metadata.roles.check(Some(schema)) {
        return Err(LifecycleError::InvalidColumnRole { stream, source });
    }
    if let Some((column, reason)) = schema.invalid_sort_column(&sort_by) {
        return Err(LifecycleError::InvalidSortColumn { stream, column: column.to_owned(), reason });
    }
    let live_log = LiveLogMetadata {
        name: metadata.next_log_name().ok_or_else(|| MetadataError::no_log_number(&metadata.stream))?,
        published: None,
        start_offset: start,
        start_ts: None,
        schema: requested,
        system_schema: metadata.next_system_schema(&TableLayout::for_new_log(schema)?),
        sort_by: Some(sort_by),
    };
    Ok(Some(MigrationPlan { live_log }))
}

/// Rejects a column whose type is no widening of its type in an earlier log. Readers union the logs by case-insensitive
/// column name. A decimal that loses digits before the point is left to `check_stored_values`.
fn check_types(metadata: &StreamMetadata, requested: &Schema) -> Result<(), LifecycleError> {
    let stream = &metadata.stream;
    let invalid =
        |error: SchemaError| LifecycleError::InvalidSchema { stream: stream.clone(), reason: error.to_string() };
    for (log, document) in metadata.schemas() {
        let stored = Schema::compile_types(document).map_err(invalid)?;
        let with_dates = Schema::compile_types_with_dates(document).map_err(invalid)?;
        for (old, old_with_dates) in stored.columns().iter().zip(with_dates.columns()) {
            let Some(new) = requested.successor_of(&old.name) else { continue };
            // The column of a schemaless log holds whole rows, so it is not continued by a string of the same name.
            let is_widened = stored.is_any_object() == requested.is_any_object()
                && (old.kind.widens_to(&new.kind)
                    || old_with_dates.kind.widens_to(&new.kind)
                    || old.kind.unscaled_limit_in(&new.kind).is_some());
            if !is_widened {
                return Err(LifecycleError::TypeChange {
                    stream: stream.clone(),
                    column: old.name.clone(),
                    log: log.to_owned(),
                    before: if stored.is_any_object() { "JSON object".to_owned() } else { old.kind.definition() },
                    after: new.kind.definition(),
                });
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use streamcast_table::{RetiredStreamMetadata, system_schema};

    fn schema(properties: Value) -> Schema {
        let required: Vec<&String> = properties
            .as_object()
            .expect("an object")
            .iter()
            .filter(|(_, property)| property["type"].is_string())
            .map(|(name, _)| name)
            .collect();
        Schema::compile(&json!({"type": "object", "properties": properties, "required": required}), true)
            .expect("valid")
    }

    fn metadata_with(properties: Value) -> StreamMetadata {
        let schema = serde_json::from_str(schema(properties).canonical()).expect("JSON");
        let live = LiveLogMetadata {
            name: "t".to_owned(),
            published: None,
            start_offset: 1,
            start_ts: None,
            schema,
            system_schema: system_schema(),
            sort_by: Some(vec!["id".to_owned()]),
        };
        StreamMetadata::new("t", "id", live)
    }

    #[test]
    fn columns_can_be_added_dropped_and_made_nullable() {
        let now = metadata_with(json!({"id": {"type": "integer"}, "old": {"type": "string"}}));
        for requested in [
            json!({"id": {"type": "integer"}, "new": {"type": ["number", "null"]}}),
            json!({"id": {"type": ["integer", "null"]}, "old": {"type": "string"}}),
            json!({"old": {"type": "string"}, "id": {"type": "integer"}}),
        ] {
            let plan = plan_migration(&now, &schema(requested), None, 7).expect("allowed").expect("changes");
            assert_eq!((plan.live_log.name.as_str(), plan.live_log.start_offset), ("t-v2", 7));
            assert_eq!(plan.live_log.sort_by, Some(vec!["id".to_owned()]));
        }
        let same = schema(json!({"id": {"type": "integer"}, "old": {"type": "string"}}));
        assert_eq!(plan_migration(&now, &same, None, 7).expect("allowed"), None);
        assert_eq!(plan_migration(&now, &same, Some(&["id".to_owned()]), 7).expect("allowed"), None);
        assert!(plan_migration(&now, &same, Some(&[]), 7).expect("allowed").is_some());
    }

    #[test]
    fn binary_encoding_can_change_but_field_order_cannot() {
        let bytes = |encoding: &str| json!({"type": ["string", "null"], "contentEncoding": encoding});
        let object = |first: &str, second: &str, encoding: &str| {
            let fields = json!({first: bytes(encoding), second: {"type": ["integer", "null"]}});
            json!({"type": ["object", "null"], "properties": fields})
        };
        let columns = |hash: Value, object: Value| json!({"id": {"type": "integer"}, "hash": hash, "object": object});
        let now = metadata_with(columns(bytes("base16"), object("x", "y", "base16")));
        let requested = schema(columns(bytes("base64"), object("x", "y", "base64")));
        assert!(plan_migration(&now, &requested, None, 7).expect("allowed").is_some());
        let turned = schema(columns(bytes("base16"), object("y", "x", "base16")));
        assert!(matches!(plan_migration(&now, &turned, None, 7), Err(LifecycleError::TypeChange { .. })));
        let text = schema(columns(json!({"type": ["string", "null"]}), object("x", "y", "base16")));
        assert!(matches!(plan_migration(&now, &text, None, 7), Err(LifecycleError::TypeChange { .. })));
    }

    #[test]
    fn column_types_cannot_narrow() {
        let mut now = metadata_with(json!({"id": {"type": "integer"}, "old": {"type": "string"}}));
        let narrower = schema(json!({"id": {"type": "integer", "format": "int32"}}));
        let error = plan_migration(&now, &narrower, None, 7).expect_err("refused").to_string();
        assert!(error.contains("\"id\"") && error.contains("int32") && error.contains("int64"), "{error}");
        let renamed = |kind: &str| schema(json!({"id": {"type": "integer"}, "Old": {"type": kind}}));
        assert!(matches!(plan_migration(&now, &renamed("number"), None, 7), Err(LifecycleError::TypeChange { .. })));
        assert!(plan_migration(&now, &renamed("string"), None, 7).expect("allowed").is_some());
        // The rule also covers columns that exist only in a finished log.
        let old = now.live_log.clone().seal(7, None, None);
        now.sealed_logs.push(old);
        now.live_log = LiveLogMetadata {
            name: "t-v2".to_owned(),
            start_offset: 7,
            schema: serde_json::from_str(schema(json!({"id": {"type": "integer"}})).canonical()).expect("JSON"),
            ..now.live_log
        };
        let back = schema(json!({"id": {"type": "integer"}, "old": {"type": ["integer", "null"]}}));
        assert!(plan_migration(&now, &back, None, 9).expect_err("refused").to_string().contains("log \"t\""));
        let back = schema(json!({"id": {"type": "integer"}, "old": {"type": ["string", "null"]}}));
        assert_eq!(plan_migration(&now, &back, None, 9).expect("allowed").expect("changes").live_log.name, "t-v3");
    }

    #[test]
    fn sort_columns_must_exist() {
        let now = metadata_with(json!({"id": {"type": "integer"}, "old": {"type": "string"}}));
        let without = schema(json!({"old": {"type": "string"}}));
        assert!(plan_migration(&now, &without, None, 7).expect_err("refused").to_string().contains("\"id\""));
        assert!(plan_migration(&now, &without, Some(&["old".to_owned()]), 7).expect("allowed").is_some());
        let twice = ["old".to_owned(), "old".to_owned()];
        assert!(plan_migration(&now, &without, Some(&twice), 7).expect_err("refused").to_string().contains("twice"));
        let retirement = RetiredStreamMetadata { at: 1, end_offset: 7, sort_by: None, start_ts: None, end_ts: None };
        let retired = StreamMetadata { retirement: Some(retirement), ..now };
        assert!(matches!(plan_migration(&retired, &without, None, 7), Err(LifecycleError::Retired { .. })));
    }
}
