//! Metadata of a sealed Parquet file, shared by the catalog, the Iceberg table and replays.

use serde::{Deserialize, Serialize};

/// Timestamp range that matches any time, for files whose manifest entry has no timestamp bounds.
pub const UNKNOWN_TIMESTAMPS: (i64, i64) = (i64::MIN, i64::MAX);

/// An immutable Parquet file with all rows of one log in the offset range `[start, end)`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataFile {
    /// Location of the file: `file:///absolute/path` (not percent-encoded) or `s3://bucket/key`.
    pub uri: String,
    /// Offset of the file's first row.
    pub start: i64,
    /// Exclusive end of the Parquet file's stream offsets: the offset of its last row plus one.
    pub end: i64,
    /// Number of rows; less than `end - start` if offsets were skipped or rows purged.
    pub rows: u64,
    /// Exact size of the Parquet file in bytes.
    pub size_bytes: u64,
    /// Minimum and maximum `streamcast_ts` in microseconds, or [`UNKNOWN_TIMESTAMPS`].
    pub ts_us: (i64, i64),
    /// Byte position of each row group.
    pub split_offsets: Vec<i64>,
    /// Statistics of each leaf column, including nested ones.
    pub columns: Vec<ColumnStats>,
}

/// Statistics of one leaf column in a Parquet file, as stored in an Iceberg manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ColumnStats {
    /// Iceberg field id of the leaf column.
    pub field_id: i32,
    /// Compressed size of the column in bytes.
    pub size_bytes: u64,
    /// Number of values that the Parquet file has in the column, including nulls.
    pub values: u64,
    /// Number of nulls that the Parquet file has in the column.
    pub nulls: u64,
    /// Inclusive lower bound in Iceberg's single-value serialization; top-level primitive columns only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lower: Option<Vec<u8>>,
    /// Inclusive upper bound in Iceberg's single-value serialization; top-level primitive columns only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upper: Option<Vec<u8>>,
}
