//! Column statistics of Parquet files and of whole logs.

pub(crate) mod bounds;
pub(crate) mod file_stats;
pub(crate) mod log_stats;
pub(crate) mod manifest;
