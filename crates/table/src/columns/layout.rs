//! The columns of a log's files and table (docs/storage.md): which there are, their types, their field ids.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::datatypes::{DataType, Field, FieldRef, Fields, SchemaRef};
use streamcast_proto::schema::{Column, ColumnKind, Schema};

use super::error::ColumnsError;

/// The first column of every file: the row's offset.
pub const OFFSET_COLUMN: &str = "litelink_offset";

/// The last column of every file: when the row was taken, in microseconds.
pub const STAMP_COLUMN: &str = "streamcast_ts";

/// The key under which a field's metadata keeps how its bytes are written in JSON.
pub const ENCODING_KEY: &str = "streamcast.encoding";

/// The deepest nesting of a column. A level takes three in the JSON of a table, and its readers stop at 128.
pub const MAX_TABLE_NESTING: usize = 36;

/// The widest values of a fixed width, in bytes: nulls take as much.
const MAX_WIDTH_BYTES: u32 = 1 << 20;

/// What a row of nulls may take.
const MAX_SLOT_BYTES: u64 = 64 << 20;

/// Bytes of the full names of all columns and fields: tables and every row group of a file spell them out.
const MAX_PATH_BYTES: usize = 4 << 20;

const FIELD_ID_KEY: &str = parquet::arrow::PARQUET_FIELD_ID_META_KEY;

/// The columns of a log: offset, declared columns, stamp, each node with its field id.
///
/// Field ids count all fields of one struct before they go into any of them: the top level has 1 to n.
#[derive(Debug, Clone)]
pub struct Layout {
    schema: Arc<Schema>,
    arrow: SchemaRef,
}

impl Layout {
    /// The layout of rows with `schema`.
    ///
    /// # Errors
    /// [`ColumnsError::Layout`] if a column is nested deeper than [`MAX_TABLE_NESTING`], has a reserved name, has bytes of
    /// a width that no file has, or has a name that is another's path, such as `a.b` beside a struct `a` with a field `b`.
    pub fn new(schema: &Schema) -> Result<Self, ColumnsError> {
        for column in schema.columns() {
            if [OFFSET_COLUMN, STAMP_COLUMN].contains(&column.name.as_str()) {
                return Err(ColumnsError::Layout(format!("the column name {:?} is taken by the log", column.name)));
            }
            if depth(&column.kind) > MAX_TABLE_NESTING {
                return Err(ColumnsError::Layout(format!(
                    "the column {:?} is nested more than {MAX_TABLE_NESTING} levels deep",
                    column.name
                )));
            }
            if let Some(width) = odd_width(&column.kind) {
                return Err(ColumnsError::Layout(format!(
                    "the column {:?} has values of {width} bytes; up to {MAX_WIDTH_BYTES} are possible",
                    column.name
                )));
            }
        }
        let mut fields = vec![Field::new(OFFSET_COLUMN, DataType::Int64, false)];
        fields.extend(schema.columns().iter().map(plain_field));
        fields.push(Field::new(STAMP_COLUMN, DataType::Int64, false));
        let mut last = 0;
        let fields = number(&fields.into_iter().map(Arc::new).collect(), &mut last);
        let arrow = Arc::new(arrow::datatypes::Schema::new(fields));
        let layout = Self { schema: Arc::new(schema.clone()), arrow };
        // What no table can have is told now, and not when there are rows.
        layout.iceberg_schema()?;
        Ok(layout)
    }

    /// The same for a log that is yet to be made. One that is there is served, however much that takes.
    ///
    /// # Errors
    /// As [`Layout::new`], and if the widths or the paths of all columns are too much together, or a field has NUL in its name.
    pub fn of_new_log(schema: &Schema) -> Result<Self, ColumnsError> {
        if schema.slot_bits() / 8 > MAX_SLOT_BYTES {
            return Err(ColumnsError::Layout(format!(
                "its columns are over {MAX_SLOT_BYTES} bytes wide together; declare fewer with a width"
            )));
        }
        if paths_bytes(schema.columns(), 0) > MAX_PATH_BYTES {
            return Err(ColumnsError::Layout(format!(
                "the paths of its fields take over {MAX_PATH_BYTES} bytes; give objects shorter names"
            )));
        }
        if let Some(name) = schema.columns().iter().find_map(|column| name_with_nul(&column.kind)) {
            return Err(ColumnsError::Layout(format!("readers end the name {name:?} at its NUL; choose another")));
        }
        Self::new(schema)
    }

    /// The declared columns.
    #[must_use]
    pub fn schema(&self) -> &Schema {
        &self.schema
    }

    /// All columns as Arrow has them, with a `PARQUET:field_id` on every node.
    #[must_use]
    pub fn arrow(&self) -> &SchemaRef {
        &self.arrow
    }

    /// The column called `name`: its place among all columns, 0 being the offset.
    #[must_use]
    pub fn place(&self, name: &str) -> Option<usize> {
        match name {
            OFFSET_COLUMN => Some(0),
            STAMP_COLUMN => Some(self.stamp_place()),
            _ => self.schema.find(name).map(|place| place + 1),
        }
    }

    /// The place of the stamp among all columns.
    #[must_use]
    pub fn stamp_place(&self) -> usize {
        self.arrow.fields().len() - 1
    }

    /// The field id of the column at `place`; top-level ids count from 1.
    #[must_use]
    pub fn field_id(place: usize) -> i32 {
        place as i32 + 1
    }

    /// The places of `sort_by` among all columns.
    ///
    /// # Errors
    /// [`ColumnsError::Layout`] for a name that is no column, and for a nested column.
    pub fn sort_places(&self, sort_by: &[String]) -> Result<Vec<usize>, ColumnsError> {
        sort_by
            .iter()
            .map(|name| match self.place(name) {
                Some(place) if !self.arrow.field(place).data_type().is_nested() => Ok(place),
                Some(_) => Err(ColumnsError::Layout(format!("it cannot be sorted by {name:?}, which is nested"))),
                None => Err(ColumnsError::Layout(format!("it cannot be sorted by {name:?}, which is no column"))),
            })
            .collect()
    }

    /// The columns that are described outside of the files: without offset, and without field ids.
    #[must_use]
    pub fn application_fields(&self) -> Vec<Field> {
        let mut fields: Vec<Field> = self.schema.columns().iter().map(plain_field).collect();
        fields.push(Field::new(STAMP_COLUMN, DataType::Int64, false));
        fields
    }
}

/// Layouts are the same if their columns are: names, order, types, nullability and encodings.
impl PartialEq for Layout {
    fn eq(&self, other: &Self) -> bool {
        self.arrow == other.arrow
    }
}

fn depth(kind: &ColumnKind) -> usize {
    match kind {
        ColumnKind::Struct(fields) => 1 + fields.as_slice().iter().map(|column| depth(&column.kind)).max().unwrap_or(0),
        ColumnKind::Map(element) | ColumnKind::List(element) => 1 + depth(&element.kind),
        _ => 0,
    }
}

/// Bytes of the paths of columns and of everything in them, below a path of `above` bytes.
fn paths_bytes(columns: &[Column], above: usize) -> usize {
    fn of(kind: &ColumnKind, path: usize) -> usize {
        path + match kind {
            ColumnKind::Struct(fields) => paths_bytes(fields.as_slice(), path),
            ColumnKind::Map(element) | ColumnKind::List(element) => of(&element.kind, path),
            _ => 0,
        }
    }
    columns.iter().map(|column| of(&column.kind, above + column.name.len())).sum()
}

/// The first name of a field inside of a column that has NUL in it.
fn name_with_nul(kind: &ColumnKind) -> Option<&str> {
    match kind {
        ColumnKind::Struct(fields) => fields
            .as_slice()
            .iter()
            .find_map(|field| if field.name.contains('\0') { Some(&*field.name) } else { name_with_nul(&field.kind) }),
        ColumnKind::Map(element) | ColumnKind::List(element) => name_with_nul(&element.kind),
        _ => None,
    }
}

/// The place of the field `name`. In files of ours it is where it is `expected`, and thousands need not be searched for each.
pub(super) fn place_among(fields: &Fields, name: &str, expected: usize) -> Option<usize> {
    if fields.get(expected).is_some_and(|field| field.name() == name) {
        return Some(expected);
    }
    fields.find(name).map(|(place, _)| place)
}

/// The width of bytes in a column that is none for a file.
fn odd_width(kind: &ColumnKind) -> Option<u32> {
    match kind {
        ColumnKind::Binary { width_bytes, .. } => width_bytes.filter(|width| *width > MAX_WIDTH_BYTES),
        ColumnKind::Struct(fields) => fields.as_slice().iter().find_map(|column| odd_width(&column.kind)),
        ColumnKind::Map(element) | ColumnKind::List(element) => odd_width(&element.kind),
        _ => None,
    }
}

/// A column without field ids.
fn plain_field(column: &Column) -> Field {
    element_field(&column.name, &column.kind, column.nullable)
}

fn element_field(name: &str, kind: &ColumnKind, nullable: bool) -> Field {
    let field = Field::new(name, data_type(kind), nullable);
    match kind {
        ColumnKind::Binary { encoding, .. } => {
            field.with_metadata(HashMap::from([(ENCODING_KEY.to_owned(), encoding.name().to_owned())]))
        }
        _ => field,
    }
}

fn data_type(kind: &ColumnKind) -> DataType {
    match kind {
        ColumnKind::Bool => DataType::Boolean,
        ColumnKind::Int32 => DataType::Int32,
        ColumnKind::Int64 => DataType::Int64,
        ColumnKind::Float32 => DataType::Float32,
        ColumnKind::Float64 => DataType::Float64,
        ColumnKind::String => DataType::Utf8,
        // No file has values of a fixed width of 0 bytes; they are bytes of any width there that happen to be empty.
        ColumnKind::Binary { width_bytes: None | Some(0), .. } => DataType::Binary,
        // The schema's widths are those of an `i32`.
        ColumnKind::Binary { width_bytes: Some(width), .. } => DataType::FixedSizeBinary(*width as i32),
        ColumnKind::Struct(fields) => DataType::Struct(fields.as_slice().iter().map(plain_field).collect()),
        ColumnKind::Map(values) => {
            let key = Field::new("key", DataType::Utf8, false);
            let value = element_field("value", &values.kind, values.nullable);
            let entries = DataType::Struct(Fields::from(vec![key, value]));
            DataType::Map(Arc::new(Field::new("entries", entries, false)), false)
        }
        ColumnKind::List(items) => DataType::List(Arc::new(element_field("item", &items.kind, items.nullable))),
    }
}

/// Gives field ids to all `fields`, then to what is inside of them.
fn number(fields: &Fields, last: &mut i32) -> Fields {
    let first = *last + 1;
    *last += fields.len() as i32;
    fields
        .iter()
        .zip(first..)
        .map(|(field, id)| identified(field, number_inside(field.data_type(), last), id))
        .collect()
}

fn number_inside(inside: &DataType, last: &mut i32) -> DataType {
    match inside {
        DataType::Struct(fields) => DataType::Struct(number(fields, last)),
        DataType::List(item) => {
            *last += 1;
            let id = *last;
            DataType::List(identified(item, number_inside(item.data_type(), last), id))
        }
        DataType::Map(entries, sorted) => match entries.data_type() {
            DataType::Struct(fields) => {
                let entries = entries.as_ref().clone().with_data_type(DataType::Struct(number(fields, last)));
                DataType::Map(Arc::new(entries), *sorted)
            }
            _ => inside.clone(),
        },
        other => other.clone(),
    }
}

fn identified(field: &FieldRef, data_type: DataType, id: i32) -> FieldRef {
    let mut metadata = field.metadata().clone();
    metadata.insert(FIELD_ID_KEY.to_owned(), id.to_string());
    Arc::new(field.as_ref().clone().with_data_type(data_type).with_metadata(metadata))
}

/// The field id of a node of a layout.
#[must_use]
pub fn field_id(field: &Field) -> Option<i32> {
    field.metadata().get(FIELD_ID_KEY)?.parse().ok()
}
