//! Schemas, rows and filters (wire.md sections 6, 12 and 13): pure functions over bytes.
//!
//! A [`Schema`] is compiled once per stream. Rows are validated and turned into canonical text in one pass by
//! the encoder; a [`Predicate`] works on that text and never parses a row again.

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

pub use binary::Encoding;
pub use columns::{Column, ColumnKind, Columns, Element, Schema};
pub use compile::{MAX_CANONICAL_BYTES, MAX_NESTING, SchemaError};
pub use dispatch::Dispatch;
pub use encode::{Unfit, push_any, push_row};
pub use explain::explain;
pub use filter::{Filter, FilterError};
pub use index::RowIndex;
pub use key_columns::KeyColumns;
pub use node::{Node, TapeNode, View, Wide, to_members};
pub use predicate::Predicate;
pub use sieve::{Sieve, Sifted};
pub use verbatim::Verbatim;
