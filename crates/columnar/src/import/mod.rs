//! Converts Arrow data from files and clients to the columns of a stream, and validates it like published rows.

pub(crate) mod batches;
pub(crate) mod convert;
pub(crate) mod date;
pub(crate) mod error;
pub(crate) mod expanded_size;
pub(crate) mod message;
pub(crate) mod number_cell;
pub(crate) mod number_text;
pub(crate) mod options;
pub(crate) mod spelling;
#[cfg(test)]
mod tests;
pub(crate) mod time;
pub(crate) mod time_text;
mod upload;
pub(crate) mod validate;
