//! Parsing, and the rules in which the SQL dialect differs from DataFusion's.

mod date_bin;
mod dialect;
mod numeric;
mod statement;

pub(crate) use date_bin::DateBin;
pub(crate) use numeric::NumericCoercion;
pub(crate) use statement::{ParsedStatement, StatementKind};
