//! Stream schemas: compilation from JSON Schema, column types and the canonical schema text
//! (docs/reference/column-types.md).

pub(crate) mod binary;
pub(crate) mod columns;
pub(crate) mod compile;
pub(crate) mod keywords;
#[cfg(test)]
mod tests;

pub use binary::BinaryEncoding;
pub use columns::{Column, ColumnKind, Schema};
pub use compile::{MAX_SCHEMA_NESTING, SchemaError};
