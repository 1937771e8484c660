//! Parsing, and the rules in which the SQL dialect differs from DataFusion's.

mod date_bin;
mod dialect;
mod numeric;
mod signed_zero;
mod statement;
mod temporal;
mod widening;

pub(crate) use date_bin::DateBin;
pub(crate) use numeric::{MAX_NARROW_SCALE, NumericCoercion};
pub(crate) use signed_zero::equate_zeros;
pub(crate) use statement::{ParsedStatement, StatementKind};
pub(crate) use temporal::TemporalCoercion;
pub(crate) use widening::widen_functions;
