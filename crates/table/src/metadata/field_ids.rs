//! Field ids that stay the same across a stream's logs, so that one Iceberg schema describes the files of all of them.
//!
//! A log's ids are stored in its `system_schema`, because the Python server drops unknown members of a log but keeps
//! that one whole.

use std::collections::{HashMap, HashSet};

use iceberg::spec::{Schema, TableMetadata};
use serde::Deserialize as _;
use serde_json::Value;
use streamcast_columnar::TableLayout;
use streamcast_proto::json;

use super::model::{FinishedLogMetadata, LiveLogMetadata, StreamMetadata, system_schema};
use crate::codec::{ParquetCodecError, StoredLayout as _};
use crate::iceberg_table::IcebergTable;

const FIELD_IDS_KEY: &str = "field_ids";

impl StreamMetadata {
    /// Iterates over all logs in the form of a live log, oldest first.
    pub fn logs(&self) -> impl DoubleEndedIterator<Item = LiveLogMetadata> {
        self.sealed_logs.iter().map(FinishedLogMetadata::as_live).chain([self.live_log.clone()])
    }

    /// Returns the `system_schema` of a next log with the columns of `layout`, which continues this stream's field ids.
    #[must_use]
    pub fn next_system_schema(&self, layout: &TableLayout) -> Value {
        let earlier = self.logs().rev().filter_map(|log| log.layout().ok());
        system_schema_with_ids(layout, &continued_field_ids(layout, earlier))
    }
}

impl LiveLogMetadata {
    /// Returns the columns and field ids of the log's files.
    ///
    /// # Errors
    /// As for [`StoredLayout::from_stream_metadata`](crate::StoredLayout::from_stream_metadata).
    pub fn layout(&self) -> Result<TableLayout, ParquetCodecError> {
        TableLayout::from_stream_metadata(&self.schema, &self.system_schema)
    }

    /// Returns the `system_schema` of a next log that has the same columns and field ids.
    #[must_use]
    pub fn successor_system_schema(&self) -> Value {
        if stored_field_ids(&self.system_schema).is_empty() { system_schema() } else { self.system_schema.clone() }
    }

    /// Replaces the default field ids with those in `table_metadata`, a metadata file of the log's table. Changes
    /// nothing if that is corrupt.
    pub fn adopt_field_ids(&mut self, table_metadata: &[u8]) {
        if let (Ok(layout), Ok(table)) = (self.layout(), json::deserialize::<TableMetadata>(table_metadata))
            && let Some(ids) = ids_in(table.current_schema(), &layout)
        {
            self.system_schema = system_schema_with_ids(&layout, &ids);
        }
    }
}

impl IcebergTable {
    /// Whether the table gives the fields of `layout` other ids, so that readers would mix up its files' columns.
    #[must_use]
    pub fn has_other_field_ids(&self, layout: &TableLayout) -> bool {
        ids_in(self.schema(), layout).is_some_and(|ids| ids != layout.field_ids())
    }
}

/// Returns the ids that the fields of `layout` have in `schema`, if it has them all.
fn ids_in(schema: &Schema, layout: &TableLayout) -> Option<Vec<i32>> {
    layout.field_paths().iter().map(|(path, _)| schema.field_id_by_name(path)).collect()
}

/// Returns the argument of [`TableLayout::with_field_ids`] for a log with this `system_schema`.
#[must_use]
pub fn stored_field_ids(system_schema: &Value) -> Vec<i32> {
    // A malformed list becomes one that no layout accepts.
    system_schema.get(FIELD_IDS_KEY).map_or_else(Vec::new, |ids| Vec::deserialize(ids).unwrap_or_else(|_| vec![0]))
}

/// Returns the `system_schema` of the log that has `table`. `layout` has its columns, with the default ids.
#[must_use]
pub fn system_schema_of_table(layout: &TableLayout, table: &IcebergTable) -> Value {
    ids_in(table.schema(), layout).map_or_else(system_schema, |ids| system_schema_with_ids(layout, &ids))
}

/// Returns the `system_schema` of a log whose fields have `ids` instead of the default ones in `layout`.
fn system_schema_with_ids(layout: &TableLayout, ids: &[i32]) -> Value {
    let mut schema = system_schema();
    if ids != layout.field_ids() {
        schema[FIELD_IDS_KEY] = ids.into();
    }
    schema
}

/// Returns for each field of `layout` the id that it has in the `earlier` logs, newest first, or else an unused one.
/// Paths are matched ignoring case, as in a migration.
fn continued_field_ids(layout: &TableLayout, earlier: impl Iterator<Item = TableLayout>) -> Vec<i32> {
    let mut known = HashMap::new();
    let mut used = HashSet::new();
    for (path, id) in earlier.flat_map(|log| log.field_paths()) {
        // Logs that have the default ids may use one id for several fields. The newest keeps it.
        if used.insert(id) {
            known.entry(path.to_ascii_lowercase()).or_insert(id);
        }
    }
    let mut last_id = used.into_iter().max().unwrap_or(0);
    let id_of = |(path, _): (String, i32)| {
        known.remove(&path.to_ascii_lowercase()).unwrap_or_else(|| {
            last_id = last_id.saturating_add(1);
            last_id
        })
    };
    layout.field_paths().into_iter().map(id_of).collect()
}
