//! Reads a stream's snapshot as a DataFusion table.
//!
//! The scan uses DataFusion's pruning but not its Parquet reader, which cannot verify the checksums of row groups.

mod chunks;
mod columns;
mod exec;
mod file_cache;
mod file_scan;
mod order;
mod ordered_scan;
mod prunable;
mod pruning;
mod reorder;
mod row_pages;
mod schemaless;
mod table;
mod unsealed_scan;
mod visibility;

pub(crate) use columns::{OFFSET_INDEX, UTC};
pub(crate) use file_cache::FileCache;
pub(crate) use order::{ScanOrder, is_time, ranks};
pub(crate) use table::StreamTable;
