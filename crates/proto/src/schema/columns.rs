//! Compiled stream schemas: columns and their types (docs/reference/column-types.md#types).

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use super::binary::BinaryTextEncoding;
use super::constraints::ValueConstraints;
use crate::json::push_string;
use crate::value::EpochUnit;

/// Column lookup by name is a linear search up to this many columns, and uses a hash map above.
const LINEAR_SEARCH_MAX_COLUMNS: usize = 12;

/// Data type of a column, struct field, list item or map value.
#[derive(Debug, Clone, PartialEq)]
pub enum ColumnDataType {
    /// JSON `true` or `false`.
    Bool,
    /// A signed 32-bit integer.
    Int32,
    /// A signed 64-bit integer.
    Int64,
    /// A 32-bit float. Values are rounded to 32 bits and encoded in JSON as the equivalent 64-bit float.
    Float32,
    /// A 64-bit float.
    Float64,
    /// A UTF-8 string.
    String,
    /// An instant with microsecond precision: an RFC 3339 string in JSON, `timestamptz` in Iceberg.
    Timestamp,
    /// A calendar day in the years 0001 to 9999: a `YYYY-MM-DD` string in JSON, `date` in Iceberg.
    Date,
    /// An exact decimal number: a string with `scale` fraction digits in JSON.
    Decimal {
        /// Total number of digits, 1 to 38.
        precision: u8,
        /// Number of digits after the decimal point, at most `precision`.
        scale: u8,
    },
    /// An instant as an integer count of the unit since the Unix epoch: an integer in JSON, `long` in Iceberg.
    EpochTime(EpochUnit),
    /// A byte string, encoded as text in JSON.
    Binary {
        /// Text encoding (hex or base64) that represents the binary column's values in JSON.
        encoding: BinaryTextEncoding,
        /// Required length in bytes of a fixed-size column; `None` for variable length.
        width_bytes: Option<u32>,
    },
    /// A JSON object with declared fields.
    Struct(OrderedColumns),
    /// A JSON object with arbitrary keys and values of one type.
    Map(Box<ListOrMapElementType>),
    /// A JSON array with items of one type.
    List(Box<ListOrMapElementType>),
}

impl ColumnDataType {
    /// Returns the fixed size in bits of one value in an Arrow array, validity bit included. A null takes the same
    /// space.
    #[inline]
    #[must_use]
    pub fn slot_bits(&self) -> u64 {
        match self {
            Self::Bool => 2,
            Self::Int32 | Self::Float32 | Self::Date => 33,
            Self::Int64 | Self::Float64 | Self::Timestamp | Self::EpochTime(_) => 65,
            Self::Decimal { .. } => 129,
            Self::Binary { width_bytes: Some(width), .. } => 8 * u64::from(*width) + 1,
            Self::String | Self::Binary { .. } | Self::Map(_) | Self::List(_) => 33,
            Self::Struct(fields) => 1 + fields.slot_bits,
        }
    }

    /// Returns whether the type is a struct, map or list. Filters cannot compare such columns.
    #[inline]
    #[must_use]
    pub fn is_nested(&self) -> bool {
        matches!(self, ColumnDataType::Struct(_) | ColumnDataType::Map(_) | ColumnDataType::List(_))
    }

    fn has_decimals(&self) -> bool {
        match self {
            Self::Decimal { .. } => true,
            Self::Struct(fields) => fields.has_decimals,
            Self::Map(element) | Self::List(element) => element.kind.has_decimals(),
            _ => false,
        }
    }
}

/// Type of a map's values or a list's items.
#[derive(Debug, Clone, PartialEq)]
pub struct ListOrMapElementType {
    /// Data type of each element.
    pub kind: ColumnDataType,
    /// Whether elements may be null.
    pub nullable: bool,
}

/// A top-level column of a stream, or a field of a struct column.
#[derive(Debug, Clone, PartialEq)]
pub struct Column {
    /// Name of the column, used as its key in JSON rows.
    pub name: String,
    /// Data type of the column's values.
    pub kind: ColumnDataType,
    /// Whether the value may be null or omitted.
    pub nullable: bool,
    /// Precomputed text before the column's value in a canonical row: `{"name":` for the first column, `,"name":` for
    /// the others.
    pub(crate) key_prefix: Box<[u8]>,
}

impl Column {
    /// Returns the text before the column's value in a canonical row: `{"name":` for the first column, `,"name":` for
    /// the others.
    #[inline]
    #[must_use]
    pub fn key_prefix(&self) -> &[u8] {
        &self.key_prefix
    }
}

/// The columns of a schema or the fields of a struct, in declaration order and indexed by name.
#[derive(Debug, Clone, PartialEq)]
pub struct OrderedColumns {
    list: Vec<Column>,
    by_name: HashMap<String, usize>,
    /// Cached fixed size of one row of these columns in Arrow arrays, in bits.
    slot_bits: u64,
    pub(crate) required_count: usize,
    /// Whether a column is a decimal or contains one.
    pub(crate) has_decimals: bool,
}

impl OrderedColumns {
    /// Builds a column set from `(name, kind, nullable)` tuples. Names must be unique.
    pub(crate) fn new(parts: Vec<(String, ColumnDataType, bool)>) -> Self {
        let mut list = Vec::with_capacity(parts.len());
        for (name, kind, nullable) in parts {
            let mut key_prefix = vec![if list.is_empty() { b'{' } else { b',' }];
            push_string(&mut key_prefix, &name);
            key_prefix.push(b':');
            list.push(Column { name, kind, nullable, key_prefix: key_prefix.into() });
        }
        let by_name = if list.len() > LINEAR_SEARCH_MAX_COLUMNS {
            list.iter().enumerate().map(|(position, column)| (column.name.clone(), position)).collect()
        } else {
            HashMap::new()
        };
        let slot_bits = list.iter().map(|column| column.kind.slot_bits()).sum();
        let required_count = list.iter().filter(|column| !column.nullable).count();
        let has_decimals = list.iter().any(|column| column.kind.has_decimals());
        OrderedColumns { list, by_name, slot_bits, required_count, has_decimals }
    }

    /// Returns the columns in declaration order.
    #[inline]
    #[must_use]
    pub fn as_slice(&self) -> &[Column] {
        &self.list
    }

    /// Returns the position of the column called `name`.
    #[inline]
    #[must_use]
    pub(crate) fn find(&self, name: &str) -> Option<usize> {
        if self.by_name.is_empty() {
            self.list.iter().position(|column| column.name == name)
        } else {
            self.by_name.get(name).copied()
        }
    }
}

/// Compiled schema of a stream: its columns and their canonical JSON Schema text.
#[derive(Debug, Clone, PartialEq)]
pub struct Schema {
    pub(crate) columns: OrderedColumns,
    pub(crate) canonical: Arc<str>,
    /// Constraints on the columns' values; `None` if there are none.
    pub(crate) constraints: Option<Arc<ValueConstraints>>,
}

/// Canonical schema of a stream that accepts any JSON object. The table stores each row as JSON text in a single
/// column.
pub(crate) const ANY_OBJECT_SCHEMA: &str = r#"{"type":"object","properties":{"entry":{"type":"string","contentMediaType":"application/json"}},"required":["entry"]}"#;

impl Schema {
    /// Returns the schema of a durable stream that accepts any JSON object (docs/reference/http-api.md#streams).
    ///
    /// Rows are not checked against columns, and the table stores each row as JSON text in the column `entry`.
    #[must_use]
    pub fn any_object() -> Self {
        let columns = OrderedColumns::new(vec![("entry".to_owned(), ColumnDataType::String, false)]);
        Schema { columns, canonical: ANY_OBJECT_SCHEMA.into(), constraints: None }
    }

    /// Returns whether this is the special schema that accepts any JSON object as a row ([`Schema::any_object`]).
    #[inline]
    #[must_use]
    pub fn is_any_object(&self) -> bool {
        self.canonical() == ANY_OBJECT_SCHEMA
    }

    /// Returns whether the schema has constraints, which only
    /// [`PublishFrameParser`](crate::PublishFrameParser) checks.
    #[must_use]
    pub fn has_constraints(&self) -> bool {
        self.constraints.is_some()
    }

    /// Returns the top-level columns in declaration order.
    #[inline]
    #[must_use]
    pub fn columns(&self) -> &[Column] {
        self.columns.as_slice()
    }

    /// Returns the position of the top-level column called `name`.
    #[inline]
    #[must_use]
    pub fn find(&self, name: &str) -> Option<usize> {
        self.columns.find(name)
    }

    /// Returns the fixed size of one row in Arrow arrays, in bits: the sum of [`ColumnDataType::slot_bits`] over the
    /// top-level columns.
    #[inline]
    #[must_use]
    pub fn slot_bits(&self) -> u64 {
        self.columns.slot_bits
    }

    /// Returns the most bytes that the encoder adds to one object (the row or a nested struct) by writing omitted
    /// columns as `null`.
    #[must_use]
    pub fn max_null_fill_bytes(&self) -> usize {
        if self.is_any_object() { 0 } else { max_null_fill_bytes(&self.columns) }
    }

    /// Validates a `sort_by` list. Returns the first unknown, duplicate or nested column, with the reason.
    #[must_use]
    pub fn invalid_sort_column<'a>(&self, sort_by: &'a [String]) -> Option<(&'a str, &'static str)> {
        let mut positions = HashSet::new();
        sort_by.iter().find_map(|name| {
            let reason = match self.find(name) {
                None => "is not a column of the schema",
                Some(position) if !positions.insert(position) => "is listed twice",
                Some(position) if self.columns()[position].kind.is_nested() => "is an array or an object",
                Some(_) => return None,
            };
            Some((name.as_str(), reason))
        })
    }

    /// Returns the canonical JSON Schema text, as sent in the greeting
    /// (docs/reference/column-types.md#canonical-schema).
    #[inline]
    #[must_use]
    pub fn canonical(&self) -> &str {
        &self.canonical
    }

    /// Returns the canonical schema text as a shared string, which is cheap to clone.
    #[must_use]
    pub fn shared_canonical(&self) -> &Arc<str> {
        &self.canonical
    }
}

fn max_null_fill_bytes(columns: &OrderedColumns) -> usize {
    let nullable_columns = columns.as_slice().iter().filter(|column| column.nullable);
    let own = nullable_columns.map(|column| column.key_prefix.len() + b"null".len()).sum();
    let nested_bytes = |kind: &ColumnDataType| {
        let mut kind = kind;
        loop {
            kind = match kind {
                ColumnDataType::List(element) | ColumnDataType::Map(element) => &element.kind,
                ColumnDataType::Struct(fields) => return max_null_fill_bytes(fields),
                _ => return 0,
            };
        }
    };
    columns.as_slice().iter().map(|column| nested_bytes(&column.kind)).fold(own, usize::max)
}
