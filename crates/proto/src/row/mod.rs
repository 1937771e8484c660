//! Validation and canonical JSON encoding of rows, and lookup of values in canonical rows.

pub(crate) mod decimal_literals;
pub(crate) mod encode;
pub(crate) mod explain;
pub(crate) mod fast_path;
pub(crate) mod index;
pub(crate) mod node;

#[cfg(test)]
mod tests;
