//! The columns, Arrow types and Iceberg field ids of a log's files and table (docs/internals/storage-format.md,
//! "Parquet files").

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use arrow::datatypes::{DataType, Field, Fields, SchemaRef, TimeUnit};
use streamcast_proto::{Column, ColumnDataType, Schema};

use super::error::ColumnarError;
use super::field_ids::{assign_field_ids, field_id, renumber};

/// Name of the first column of every file, which holds the row's offset.
pub const OFFSET_COLUMN: &str = "litelink_offset";

/// Name of the last column of every file, which holds the time the broker accepted the row, in microseconds.
pub const TIMESTAMP_COLUMN: &str = "streamcast_ts";

/// Arrow field metadata key for a binary column's JSON encoding (`base16` or `base64`).
pub const ENCODING_KEY: &str = "streamcast.encoding";

/// Arrow field metadata key for the unit of an epoch time column, as its schema format (`epoch-ms`).
pub const EPOCH_UNIT_KEY: &str = "streamcast.epoch_unit";

/// Arrow time zone of timestamp columns, spelled as the iceberg crate spells it for `timestamptz`.
pub const UTC_ZONE: &str = "+00:00";

/// Maximum nesting depth of a column. Each level takes three levels in Iceberg's metadata JSON, whose parsers stop at
/// 128.
pub const MAX_TABLE_NESTING: usize = 36;

/// Maximum width of a fixed-size binary column in bytes. Null values take the full width in memory.
const MAX_WIDTH_BYTES: u32 = 1 << 20;

/// Maximum total fixed-size memory of one row in bytes, which even an all-null row takes.
const MAX_SLOT_BYTES: u64 = 64 << 20;

/// Maximum total length in bytes of a schema's dotted column paths, such as `a.b.c`. Limited because the Iceberg
/// metadata and every Parquet row group repeat them.
const MAX_PATH_BYTES: usize = 4 << 20;

/// The physical columns of a log: the offset, the declared columns and the timestamp, with Iceberg field ids.
///
/// By default all fields of a struct are numbered before their children, from 1. A log after a migration continues the
/// ids of the earlier logs instead; see [`TableLayout::with_field_ids`].
#[derive(Debug, Clone)]
pub struct TableLayout {
    schema: Arc<Schema>,
    arrow: SchemaRef,
}

impl TableLayout {
    /// Derives the layout for a stream schema.
    ///
    /// # Errors
    /// [`ColumnarError::InvalidLayout`] if a column is nested deeper than [`MAX_TABLE_NESTING`], has a reserved
    /// name, has an oversized fixed width, or is named like another field's path (`a.b` beside a struct `a` with a
    /// field `b`).
    pub fn new(schema: &Schema) -> Result<Self, ColumnarError> {
        for column in schema.columns() {
            if [OFFSET_COLUMN, TIMESTAMP_COLUMN].contains(&column.name.as_str()) {
                return Err(ColumnarError::InvalidLayout(format!("column name {:?} is reserved", column.name)));
            }
            if depth(&column.kind) > MAX_TABLE_NESTING {
                return Err(ColumnarError::InvalidLayout(format!(
                    "column {:?} is nested more than {MAX_TABLE_NESTING} levels deep",
                    column.name
                )));
            }
            if let Some(width) = oversized_width(&column.kind) {
                return Err(ColumnarError::InvalidLayout(format!(
                    "column {:?} has a fixed width of {width} bytes, over the limit of {MAX_WIDTH_BYTES}",
                    column.name
                )));
            }
        }
        let mut fields = vec![Field::new(OFFSET_COLUMN, DataType::Int64, false)];
        fields.extend(schema.columns().iter().map(plain_field));
        fields.push(Field::new(TIMESTAMP_COLUMN, DataType::Int64, false));
        let mut last_id = 0;
        let fields = assign_field_ids(&fields.into_iter().map(Arc::new).collect(), &mut last_id);
        let arrow = Arc::new(arrow::datatypes::Schema::new(fields));
        // Reject a schema that Iceberg cannot represent now, rather than when its first Parquet file is written.
        let mut paths = HashSet::from([OFFSET_COLUMN.to_owned(), TIMESTAMP_COLUMN.to_owned()]);
        schema.columns().iter().try_for_each(|column| add_paths(column.name.clone(), &column.kind, &mut paths))?;
        Ok(Self { schema: Arc::new(schema.clone()), arrow })
    }

    /// Derives the layout for a new log, applying extra size limits from which existing logs are exempt.
    ///
    /// # Errors
    /// As for [`TableLayout::new`], or if the total column width or path length is too large, a field name contains
    /// NUL, or two field names differ only by case.
    pub fn for_new_log(schema: &Schema) -> Result<Self, ColumnarError> {
        if schema.slot_bits() / 8 > MAX_SLOT_BYTES {
            return Err(ColumnarError::InvalidLayout(format!("total column width exceeds {MAX_SLOT_BYTES} bytes")));
        }
        if total_path_bytes(schema.columns(), 0) > MAX_PATH_BYTES {
            return Err(ColumnarError::InvalidLayout(format!(
                "total length of the field paths exceeds {MAX_PATH_BYTES} bytes"
            )));
        }
        if let Some(name) = schema.columns().iter().find_map(|column| name_with_nul(&column.kind)) {
            return Err(ColumnarError::InvalidLayout(format!("field name {name:?} contains NUL")));
        }
        schema.check_name_case().map_err(|error| ColumnarError::InvalidLayout(error.to_string()))?;
        Self::new(schema)
    }

    /// Returns the stream schema, which has the declared columns only.
    #[must_use]
    pub fn schema(&self) -> &Schema {
        &self.schema
    }

    /// Returns the Arrow schema of all columns, with `PARQUET:field_id` metadata on every field.
    #[must_use]
    pub fn arrow(&self) -> &SchemaRef {
        &self.arrow
    }

    /// Returns the index of the column `name` among all columns; the offset column has index 0.
    #[must_use]
    pub fn column_index(&self, name: &str) -> Option<usize> {
        match name {
            OFFSET_COLUMN => Some(0),
            TIMESTAMP_COLUMN => Some(self.timestamp_index()),
            _ => self.schema.find(name).map(|index| index + 1),
        }
    }

    /// Returns the index of the timestamp column, which is the last.
    #[must_use]
    pub fn timestamp_index(&self) -> usize {
        self.arrow.fields().len() - 1
    }

    /// Returns the Iceberg field id of the top-level column at `index`.
    #[must_use]
    pub fn field_id(&self, index: usize) -> i32 {
        field_id(self.arrow.field(index)).unwrap_or_default()
    }

    /// Returns the dotted Iceberg path and the id of every field, each before its children.
    #[must_use]
    pub fn field_paths(&self) -> Vec<(String, i32)> {
        let mut paths = Vec::new();
        renumber(self.arrow.fields(), "", &mut |path, id| {
            paths.push((path.to_owned(), id));
            id
        });
        paths
    }

    /// Returns the ids of [`TableLayout::field_paths`].
    #[must_use]
    pub fn field_ids(&self) -> Vec<i32> {
        self.field_paths().into_iter().map(|(_, id)| id).collect()
    }

    /// Gives the fields the `ids`, in the order of [`TableLayout::field_paths`]. An empty list changes nothing.
    ///
    /// # Errors
    /// [`ColumnarError::InvalidLayout`] unless each field gets a positive id of its own.
    pub fn with_field_ids(self, ids: &[i32]) -> Result<Self, ColumnarError> {
        if ids.is_empty() {
            return Ok(self);
        }
        let mut count = 0;
        let fields = renumber(self.arrow.fields(), "", &mut |_, _| {
            count += 1;
            ids.get(count - 1).copied().unwrap_or_default()
        });
        if ids.len() != count || ids.iter().filter(|id| **id > 0).collect::<HashSet<_>>().len() != count {
            return Err(ColumnarError::InvalidLayout(format!("expected {count} distinct positive field ids")));
        }
        Ok(Self { arrow: Arc::new(arrow::datatypes::Schema::new(fields)), ..self })
    }

    /// Returns the layout that reads this log's files with the types that their columns have in `latest`.
    ///
    /// # Errors
    /// As for [`TableLayout::new`].
    pub fn with_types_of(&self, latest: &Schema) -> Result<Self, ColumnarError> {
        Self::new(&self.schema.with_types_of(latest))?.with_field_ids(&self.field_ids())
    }

    /// Resolves the column names in `sort_by` to column indices.
    ///
    /// # Errors
    /// [`ColumnarError::InvalidLayout`] if a column is unknown or nested.
    pub fn sort_indices(&self, sort_by: &[String]) -> Result<Vec<usize>, ColumnarError> {
        sort_by
            .iter()
            .map(|name| match self.column_index(name) {
                Some(index) if !self.arrow.field(index).data_type().is_nested() => Ok(index),
                Some(_) => Err(ColumnarError::InvalidLayout(format!("cannot sort by nested column {name:?}"))),
                None => Err(ColumnarError::InvalidLayout(format!("cannot sort by unknown column {name:?}"))),
            })
            .collect()
    }

    /// Returns the declared columns and the timestamp column without field ids, as stored in `litelink.arrow_schema`.
    #[must_use]
    pub fn application_fields(&self) -> Vec<Field> {
        let mut fields: Vec<Field> = self.schema.columns().iter().map(plain_field).collect();
        fields.push(Field::new(TIMESTAMP_COLUMN, DataType::Int64, false));
        fields
    }
}

/// Two layouts are equal if their columns have the same names, order, types, nullability and encodings. Field ids
/// may differ.
impl PartialEq for TableLayout {
    fn eq(&self, other: &Self) -> bool {
        self.application_fields() == other.application_fields()
    }
}

fn depth(kind: &ColumnDataType) -> usize {
    match kind {
        ColumnDataType::Struct(fields) => {
            1 + fields.as_slice().iter().map(|column| depth(&column.kind)).max().unwrap_or(0)
        }
        ColumnDataType::Map(element) | ColumnDataType::List(element) => 1 + depth(&element.kind),
        _ => 0,
    }
}

/// Adds the dotted paths by which Iceberg names a field and its nested fields. They must be unique.
fn add_paths(path: String, kind: &ColumnDataType, paths: &mut HashSet<String>) -> Result<(), ColumnarError> {
    let mut add_child = |name: &str, kind: &ColumnDataType| add_paths(format!("{path}.{name}"), kind, paths);
    match kind {
        ColumnDataType::Struct(fields) => {
            fields.as_slice().iter().try_for_each(|field| add_child(&field.name, &field.kind))?;
        }
        ColumnDataType::List(items) => add_child("element", &items.kind)?,
        ColumnDataType::Map(values) => {
            add_child("key", &ColumnDataType::String)?;
            add_child("value", &values.kind)?;
        }
        _ => {}
    }
    match paths.replace(path) {
        Some(path) => Err(ColumnarError::InvalidLayout(format!("two fields have the path {path:?}"))),
        None => Ok(()),
    }
}

/// Sums the path lengths of `columns` and all their nested fields, under a parent path of `above` bytes.
fn total_path_bytes(columns: &[Column], above: usize) -> usize {
    fn nested_path_bytes(kind: &ColumnDataType, path: usize) -> usize {
        path + match kind {
            ColumnDataType::Struct(fields) => total_path_bytes(fields.as_slice(), path),
            ColumnDataType::Map(element) | ColumnDataType::List(element) => nested_path_bytes(&element.kind, path),
            _ => 0,
        }
    }
    columns.iter().map(|column| nested_path_bytes(&column.kind, above + column.name.len())).sum()
}

/// Returns the first nested field name that contains a NUL character.
fn name_with_nul(kind: &ColumnDataType) -> Option<&str> {
    match kind {
        ColumnDataType::Struct(fields) => fields
            .as_slice()
            .iter()
            .find_map(|field| if field.name.contains('\0') { Some(&*field.name) } else { name_with_nul(&field.kind) }),
        ColumnDataType::Map(element) | ColumnDataType::List(element) => name_with_nul(&element.kind),
        _ => None,
    }
}

/// Returns the index of the field `name`. Tries the index `expected` first, which avoids a linear search when a file's
/// columns are in the table's order.
pub fn find_field(fields: &Fields, name: &str, expected: usize) -> Option<usize> {
    if fields.get(expected).is_some_and(|field| field.name() == name) {
        return Some(expected);
    }
    fields.find(name).map(|(index, _)| index)
}

/// Returns the first fixed binary width in a column that exceeds [`MAX_WIDTH_BYTES`].
fn oversized_width(kind: &ColumnDataType) -> Option<u32> {
    match kind {
        ColumnDataType::Binary { width_bytes, .. } => width_bytes.filter(|width| *width > MAX_WIDTH_BYTES),
        ColumnDataType::Struct(fields) => fields.as_slice().iter().find_map(|column| oversized_width(&column.kind)),
        ColumnDataType::Map(element) | ColumnDataType::List(element) => oversized_width(&element.kind),
        _ => None,
    }
}

/// Converts a declared column to an Arrow field without field ids.
fn plain_field(column: &Column) -> Field {
    element_field(&column.name, &column.kind, column.nullable)
}

fn element_field(name: &str, kind: &ColumnDataType, nullable: bool) -> Field {
    let field = Field::new(name, data_type(kind), nullable);
    match kind {
        ColumnDataType::Binary { encoding, .. } => {
            field.with_metadata(HashMap::from([(ENCODING_KEY.to_owned(), encoding.name().to_owned())]))
        }
        ColumnDataType::EpochTime(unit) => {
            field.with_metadata(HashMap::from([(EPOCH_UNIT_KEY.to_owned(), unit.format_name().to_owned())]))
        }
        _ => field,
    }
}

fn data_type(kind: &ColumnDataType) -> DataType {
    match kind {
        ColumnDataType::Bool => DataType::Boolean,
        ColumnDataType::Int32 => DataType::Int32,
        ColumnDataType::Int64 | ColumnDataType::EpochTime(_) => DataType::Int64,
        ColumnDataType::Float32 => DataType::Float32,
        ColumnDataType::Float64 => DataType::Float64,
        ColumnDataType::String => DataType::Utf8,
        ColumnDataType::Timestamp => DataType::Timestamp(TimeUnit::Microsecond, Some(UTC_ZONE.into())),
        ColumnDataType::Date => DataType::Date32,
        ColumnDataType::Decimal { precision, scale } => DataType::Decimal128(*precision, scale.cast_signed()),
        // Parquet has no zero-width fixed type, so such a column is stored as variable-length binary.
        ColumnDataType::Binary { width_bytes: None | Some(0), .. } => DataType::Binary,
        // The cast cannot overflow: schema validation limits the width of a fixed-size binary column to the `i32`
        // range.
        ColumnDataType::Binary { width_bytes: Some(width), .. } => DataType::FixedSizeBinary(*width as i32),
        ColumnDataType::Struct(fields) => DataType::Struct(fields.as_slice().iter().map(plain_field).collect()),
        ColumnDataType::Map(values) => {
            let key = Field::new("key", DataType::Utf8, false);
            let value = element_field("value", &values.kind, values.nullable);
            let entries = DataType::Struct(Fields::from(vec![key, value]));
            DataType::Map(Arc::new(Field::new("entries", entries, false)), false)
        }
        ColumnDataType::List(items) => DataType::List(Arc::new(element_field("item", &items.kind, items.nullable))),
    }
}
