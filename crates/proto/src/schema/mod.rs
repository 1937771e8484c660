//! Stream schemas: compilation from JSON Schema, column types and the canonical schema text
//! (docs/reference/column-types.md).

mod alternatives;
mod binary;
mod columns;
mod compile;
mod constraints;
mod keywords;
mod names;
mod normalize;
mod pattern;
#[cfg(test)]
mod tests;
mod text_format;

pub use binary::BinaryTextEncoding;
pub use columns::{Column, ColumnDataType, ListOrMapElementType, OrderedColumns, Schema};
pub use compile::{
    MAX_CANONICAL_SCHEMA_BYTES, MAX_SCHEMA_NESTING, SchemaError, copy_binary_encodings, schema_warnings,
};
pub(crate) use compile::{OFFSET_COLUMN, TIMESTAMP_COLUMN};
pub use constraints::is_constraint_keyword;
