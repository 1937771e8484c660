//! Writes Parquet files atomically.

pub(crate) mod encodings;
pub(crate) mod file_writer;
pub(crate) mod seal;
pub(crate) mod staged_file;
