//! Checksums and structural checks that detect corrupt Parquet files.

pub(crate) mod checksum;
pub(crate) mod footer;
pub(crate) mod thrift;
