//! Stream schemas: compilation from JSON Schema, column types and the canonical schema text
//! (docs/reference/column-types.md).

mod binary;
mod columns;
mod compile;
mod keywords;
#[cfg(test)]
mod tests;

pub use binary::BinaryTextEncoding;
pub use columns::{Column, ColumnDataType, ListOrMapElementType, OrderedColumns, Schema};
pub use compile::{MAX_CANONICAL_SCHEMA_BYTES, MAX_SCHEMA_NESTING, SchemaError};
pub(crate) use compile::{OFFSET_COLUMN, TIMESTAMP_COLUMN};
