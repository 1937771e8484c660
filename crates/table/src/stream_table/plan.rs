//! Decides whether one Iceberg schema describes all logs of a stream, and builds that schema. No I/O.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use iceberg::spec::{NestedField, Schema};
use serde_json::Value;
use streamcast_columnar::TableLayout;
use streamcast_proto::Column;

use super::copies::ConvertedLog;
use crate::codec::StoredLayout as _;
use crate::iceberg_table::spec::name_mapping;
use crate::metadata::model::{LiveLogMetadata, StreamMetadata, log_number};

/// The schema and the logs of a table that has all rows of a stream.
#[derive(Debug)]
pub struct StreamTable {
    pub(super) stream_id: String,
    /// The live log's columns. One is optional if an earlier log does not require it.
    pub(super) schema: Schema,
    /// Resolves the files of the Python server, which have no field ids.
    pub(super) name_mapping: Vec<Value>,
    /// The finished logs that have rows, oldest first, and then the live log.
    pub(super) logs: Vec<StreamTableLog>,
}

/// One log of a [`StreamTable`].
#[derive(Debug)]
pub(super) struct StreamTableLog {
    pub(super) location: String,
    /// The schema that the log's own table must have.
    pub(super) schema: Schema,
    /// Set if Iceberg cannot read the log's files with the current types.
    pub(super) converted: Option<ConvertedLog>,
}

impl StreamTable {
    /// Plans the table of a stream. Returns `None` if no schema describes all its rows: some were stored without a
    /// schema or without timestamps, or two logs disagree on a field id.
    #[must_use]
    pub fn plan(metadata: &StreamMetadata) -> Option<Self> {
        let live = metadata.live_log.layout().ok()?;
        let live_schema = live.iceberg_schema().ok()?;
        let mut optional = HashSet::new();
        let mut logs = Vec::new();
        for log in metadata.sealed_logs.iter().filter(|log| log.start_offset < log.end_offset) {
            let log = log.as_live();
            let layout = log.layout().ok()?;
            if layout.schema().is_any_object() != live.schema().is_any_object() || !have_same_ids(&layout, &live) {
                return None;
            }
            let schema = layout.iceberg_schema().ok()?;
            let is_required = |id: i32| schema.field_by_id(id).is_some_and(|field| field.required);
            optional
                .extend(live_schema.as_struct().fields().iter().map(|field| field.id).filter(|id| !is_required(*id)));
            let mut converted = None;
            if !is_promotable(&layout, &live) {
                let widened = layout.with_types_of(live.schema()).ok().filter(|it| is_promotable(it, &live))?;
                converted = Some(ConvertedLog::new(&log, widened));
            }
            logs.push(StreamTableLog { location: log.table(), schema, converted });
        }
        let fields = live_schema.as_struct().fields().iter().map(|field| {
            let required = field.required && !optional.contains(&field.id);
            Arc::new(NestedField { required, ..NestedField::clone(field) })
        });
        let schema_id = log_number(&metadata.stream, &metadata.live_log.name).and_then(|it| i32::try_from(it).ok());
        let schema = Schema::builder().with_schema_id(schema_id.unwrap_or(0)).with_fields(fields).build().ok()?;
        logs.push(StreamTableLog { location: metadata.live_log.table(), schema: live_schema, converted: None });
        Some(Self { stream_id: metadata.stream_id.clone(), schema, name_mapping: merged_name_mapping(&logs), logs })
    }

    /// Returns the locations of the table's logs, oldest first.
    pub fn locations(&self) -> impl Iterator<Item = &str> {
        self.logs.iter().map(|log| log.location.as_str())
    }

    /// Returns the logs whose files the table replaces with converted copies.
    pub fn converted_logs(&self) -> impl Iterator<Item = &ConvertedLog> {
        self.logs.iter().filter_map(|log| log.converted.as_ref())
    }

    /// Returns the locations of the finished logs that needed converted copies at any time.
    #[must_use]
    pub fn locations_with_copies(metadata: &StreamMetadata) -> Vec<String> {
        let with_layout = |log: LiveLogMetadata| Some((log.table(), log.layout().ok()?));
        let logs: Vec<_> = metadata.logs().filter_map(with_layout).collect();
        let needs_copies = |at: &usize| logs[at + 1..].iter().any(|(_, later)| !is_promotable(&logs[*at].1, later));
        (0..logs.len()).filter(needs_copies).map(|at| logs[at].0.clone()).collect()
    }
}

/// Whether a field id means the same field in both layouts, and a field has the same id.
fn have_same_ids(earlier: &TableLayout, live: &TableLayout) -> bool {
    let paths =
        |layout: &TableLayout| layout.field_paths().into_iter().map(|(path, id)| (path.to_ascii_lowercase(), id));
    let by_id: HashMap<i32, String> = paths(live).map(|(path, id)| (id, path)).collect();
    let names: HashSet<&String> = by_id.values().collect();
    paths(earlier).all(|(path, id)| by_id.get(&id).map_or_else(|| !names.contains(&path), |known| *known == path))
}

/// Whether Iceberg reads each column of `earlier` as the type that it has in `later`.
fn is_promotable(earlier: &TableLayout, later: &TableLayout) -> bool {
    let promotes =
        |old: &Column| later.schema().successor_of(&old.name).is_none_or(|new| old.kind.promotes_to(&new.kind));
    earlier.schema().columns().iter().all(promotes)
}

/// Maps every column name of the logs to its id. PyIceberg refuses a file with a name that the mapping lacks.
fn merged_name_mapping(logs: &[StreamTableLog]) -> Vec<Value> {
    let mut merged: Vec<Value> = Vec::new();
    let mut names = HashSet::new();
    for log in logs.iter().rev() {
        for entry in name_mapping(&log.schema).as_array().into_iter().flatten() {
            let name = &entry["names"][0];
            if !names.insert(name.to_string()) {
                continue;
            }
            let known = merged.iter_mut().find(|known| known["field-id"] == entry["field-id"]);
            match known.and_then(|known| known["names"].as_array_mut()) {
                Some(aliases) => aliases.push(name.clone()),
                None => merged.push(entry.clone()),
            }
        }
    }
    merged
}
