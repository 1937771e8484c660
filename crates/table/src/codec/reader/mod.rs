//! Reads Parquet files in offset order, from a local disk or an object store.

pub(crate) mod event_time;
pub(crate) mod metadata;
pub(crate) mod ordered;
pub(crate) mod parquet_file;
pub(crate) mod plan;
pub(crate) mod row_group;
pub(crate) mod row_reader;
pub(crate) mod source;
