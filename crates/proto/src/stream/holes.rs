//! Holes and erasures, as stored in the journal and in the stream metadata (docs/internals/storage-format.md#holes).

/// A hole: a range of offsets `[first, end)` that holds no rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OffsetHole {
    /// First offset of the hole.
    pub first: i64,
    /// Exclusive end offset of the hole.
    pub end: i64,
    /// Offset of the erasure marker that removed the rows; `None` if the offsets never held rows.
    pub marker: Option<i64>,
}

/// Stored record of one erasure of rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ErasureRecord {
    /// Offset of the erasure's own marker in the stream.
    pub marker: i64,
    /// Number of rows erased.
    pub records: u32,
    /// Time of the erasure, in microseconds since the Unix epoch.
    pub ts_us: i64,
}
