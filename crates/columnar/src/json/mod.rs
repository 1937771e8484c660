//! Conversion between canonical JSON rows and Arrow arrays.

pub(crate) mod batch_builder;
pub(crate) mod column_builder;
pub(crate) mod printer;
pub(crate) mod scanner;
