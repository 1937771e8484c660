//! Stream schemas: compilation from JSON Schema, column types and the canonical schema text
//! (docs/reference/column-types.md).

mod binary;
mod columns;
mod compile;
mod dispatch;
mod encode;
mod explain;
mod filter;
mod index;
pub mod json;
mod key_columns;
mod keywords;
mod node;
mod predicate;
mod sieve;
#[cfg(any(test, feature = "proptest"))]
pub mod strategies;
#[cfg(test)]
mod tests;
mod verbatim;

pub use binary::BinaryEncoding;
pub use columns::{Column, ColumnKind, ColumnSet, ElementType, Schema};
pub use compile::{MAX_CANONICAL_SCHEMA_BYTES, MAX_SCHEMA_NESTING, SchemaError};
pub use dispatch::FilterIndex;
pub use encode::{RowEncodeError, push_canonical_row, push_canonical_value};
pub use explain::explain_invalid_rows;
pub use filter::{FilterError, RowFilter};
pub use index::RowIndex;
pub use key_columns::ConflationKey;
pub use node::{BigInteger, JsonNode, JsonView, TapeNode, collect_members};
pub use predicate::CompiledFilter;
pub use sieve::{CandidateRows, RowValueIndex};
pub use verbatim::CanonicalScanner;
