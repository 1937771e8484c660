//! Writes Parquet files atomically.

pub(crate) mod encodings;
pub(crate) mod file_writer;
mod renumber;
pub(crate) mod seal;
pub(crate) mod staged_file;
