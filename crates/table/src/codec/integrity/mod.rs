//! Checksums and structural checks that detect corrupt Parquet files.

pub(crate) mod checksum;
pub(crate) mod footer;
pub(crate) mod page_index;
pub(crate) mod thrift;
