//! Derives the [`DataFile`] entry for the catalog and the Iceberg table from a Parquet footer.

use arrow::datatypes::{DataType, Field};
use parquet::basic::Repetition;
use parquet::file::metadata::{ParquetMetaData, RowGroupMetaData};
use parquet::file::statistics::Statistics;
use parquet::schema::types::{Type, TypePtr};
use streamcast_columnar::{TableLayout, field_id, find_field};

use super::bounds::{ColumnBoundValue, ColumnBounds};
use crate::{ColumnStats, DataFile};

/// Builds a [`DataFile`] from a footer. `offsets` and `ts_us` are the file's inclusive minimum and maximum.
pub(crate) fn data_file(
    metadata: &ParquetMetaData,
    layout: &TableLayout,
    uri: String,
    size_bytes: u64,
    offsets: (i64, i64),
    ts_us: (i64, i64),
) -> Result<DataFile, String> {
    let leaves = leaves(metadata.file_metadata().schema(), layout);
    let groups = metadata.row_groups();
    let columns = leaves.iter().enumerate();
    Ok(DataFile {
        uri,
        start: offsets.0,
        end: offsets.1.checked_add(1).ok_or("the last offset is out of range")?,
        rows: groups.iter().map(|group| group.num_rows() as u64).sum(),
        size_bytes,
        ts_us,
        split_offsets: groups.iter().filter_map(group_start).collect(),
        columns: columns.filter_map(|(index, leaf)| Some(column_stats(groups, index, leaf.as_ref()?))).collect(),
    })
}

/// Returns the minimum and maximum of an integer column from one row group's statistics.
pub(crate) fn group_int_bounds(group: &RowGroupMetaData, index: usize) -> Option<(i64, i64)> {
    match group.columns().get(index)?.statistics()? {
        Statistics::Int64(values) => Some((*values.min_opt()?, *values.max_opt()?)),
        Statistics::Int32(values) => Some((i64::from(*values.min_opt()?), i64::from(*values.max_opt()?))),
        _ => None,
    }
}

/// Returns the byte position of a row group's first page.
fn group_start(group: &RowGroupMetaData) -> Option<i64> {
    let first = group.columns().first()?;
    Some(first.dictionary_page_offset().map_or(first.data_page_offset(), |offset| offset.min(first.data_page_offset())))
}

fn column_stats(groups: &[RowGroupMetaData], index: usize, leaf: &LeafColumn) -> ColumnStats {
    let chunks = groups.iter().filter_map(|group| group.columns().get(index));
    let mut stats = ColumnStats { field_id: leaf.id, size_bytes: 0, values: 0, nulls: 0, lower: None, upper: None };
    let mut bounds = leaf.top_level_field.as_ref().map(|field| ColumnBounds::for_type(field.data_type()));
    for chunk in chunks {
        stats.size_bytes += chunk.compressed_size() as u64;
        stats.values += chunk.num_values() as u64;
        let nulls = chunk.statistics().and_then(Statistics::null_count_opt).unwrap_or(0);
        stats.nulls += nulls;
        if nulls < chunk.num_values() as u64
            && let Some(bounds) = &mut bounds
        {
            bounds.widen(chunk.statistics());
        }
    }
    if let Some(bounds) = bounds {
        (stats.lower, stats.upper) =
            (bounds.lower().map(ColumnBoundValue::into_bytes), bounds.upper().map(ColumnBoundValue::into_bytes));
    }
    stats
}

/// A Parquet leaf column that maps to a field of the table layout.
pub(crate) struct LeafColumn {
    /// Iceberg field id of the Parquet leaf column.
    pub id: i32,
    /// Arrow field of the Parquet leaf column; `None` if it is nested in a list, map or struct.
    top_level_field: Option<Field>,
}

impl LeafColumn {
    /// Whether this leaf is the top-level column `name`.
    pub(crate) fn is_column(&self, name: &str) -> bool {
        self.top_level_field.as_ref().is_some_and(|field| field.name() == name)
    }
}

/// Maps each Parquet leaf column, in file order, to its layout field. Matches by name and structure, because files of
/// other writers have no field ids.
pub(crate) fn leaves(schema: &Type, layout: &TableLayout) -> Vec<Option<LeafColumn>> {
    let mut found = Vec::new();
    for part in schema.get_fields() {
        let field = layout.column_index(part.name()).map(|index| layout.arrow().field(index));
        collect_leaves(part, field, true, &mut found);
    }
    found
}

fn collect_leaves(part: &TypePtr, field: Option<&Field>, top: bool, found: &mut Vec<Option<LeafColumn>>) {
    if part.is_primitive() {
        let leaf = field
            .and_then(|field| Some(LeafColumn { id: field_id(field)?, top_level_field: top.then(|| field.clone()) }));
        found.push(leaf.filter(|_| field.is_some_and(|field| !field.data_type().is_nested())));
        return;
    }
    let parts = part.get_fields();
    match field.map(Field::data_type) {
        Some(DataType::Struct(fields)) => {
            for (at, part) in parts.iter().enumerate() {
                let field = find_field(fields, part.name(), at).map(|index| fields[index].as_ref());
                collect_leaves(part, field, false, found);
            }
        }
        Some(DataType::List(item)) => match repeated_children(parts) {
            Some([element]) => collect_leaves(element, Some(item), false, found),
            _ => skip_leaves(part, found),
        },
        Some(DataType::Map(entries, _)) => match (repeated_children(parts), entries.data_type()) {
            (Some([key, value]), DataType::Struct(fields)) => {
                collect_leaves(key, Some(&fields[0]), false, found);
                collect_leaves(value, Some(&fields[1]), false, found);
            }
            _ => skip_leaves(part, found),
        },
        _ => skip_leaves(part, found),
    }
}

/// Returns the children of the repeated group inside a Parquet list or map.
fn repeated_children(parts: &[TypePtr]) -> Option<&[TypePtr]> {
    match parts {
        [group] if group.is_group() && group.get_basic_info().repetition() == Repetition::REPEATED => {
            Some(group.get_fields())
        }
        _ => None,
    }
}

/// Appends `None` for each leaf column of a Parquet field that is not in the table's schema.
fn skip_leaves(part: &TypePtr, found: &mut Vec<Option<LeafColumn>>) {
    if part.is_primitive() {
        found.push(None);
    } else {
        part.get_fields().iter().for_each(|part| skip_leaves(part, found));
    }
}
