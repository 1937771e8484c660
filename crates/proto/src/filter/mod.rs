//! Subscriber filters and conflation keys, evaluated directly on canonical JSON rows.

pub(crate) mod compile;
pub(crate) mod conflation_key;
pub(crate) mod filter_index;
pub(crate) mod parse;
pub(crate) mod value_index;

#[cfg(test)]
mod tests;
