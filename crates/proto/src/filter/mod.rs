//! Subscriber filters, projections and conflation keys, evaluated directly on canonical JSON rows.

pub(crate) mod column_history;
mod comparison;
pub(crate) mod compile;
pub(crate) mod conflation_key;
pub(crate) mod field_path;
pub(crate) mod filter_index;
pub(crate) mod key_change;
mod operand;
pub(crate) mod parse;
pub(crate) mod projection;
mod range_index;
mod term;
pub(crate) mod value_index;

#[cfg(test)]
mod tests;
