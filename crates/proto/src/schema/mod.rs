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
mod widening;

pub use binary::BinaryTextEncoding;
pub use columns::{Column, ColumnDataType, ListOrMapElementType, OrderedColumns, Schema};
pub use compile::{MAX_CANONICAL_SCHEMA_BYTES, MAX_SCHEMA_NESTING, SchemaError, schema_warnings};
pub(crate) use compile::{OFFSET_COLUMN, TIMESTAMP_COLUMN};
