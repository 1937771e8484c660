//! Records of holes (offset ranges without rows) and of row erasures, as stored in the journal and the stream metadata
//! (docs/internals/storage-format.md#holes).

/// A hole in a stream: a range of offsets `[first, end)` whose rows were erased or never existed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct EmptyOffsetRange {
    /// First offset of the range that holds no rows.
    pub first: i64,
    /// Exclusive end of the offset range that holds no rows.
    pub end: i64,
    /// If the rows in this range were erased, the offset of the marker that records the erasure in the stream; `None`
    /// if the range never held rows.
    pub marker: Option<i64>,
}

/// Stored record of one erasure of rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct RowErasureRecord {
    /// Offset of the marker that was appended to the stream to record this erasure.
    pub marker: i64,
    /// Number of rows erased.
    pub records: u32,
    /// Time of the erasure, in microseconds since the Unix epoch.
    pub ts_us: i64,
}
