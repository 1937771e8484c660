//! Limits on the use of the data root's disk, and their defaults for a given disk size.

/// The default low watermark is an eighth of the disk, within these bounds. The lower one leaves room for the journal
/// rows that still have to be checkpointed and sealed when a stream is refused.
const MIN_LOW_BYTES: u64 = 48 << 20;
const MAX_LOW_BYTES: u64 = 4 << 30;

/// The default reserve for metadata and WAL writes, and the step in which it grows.
const RESERVE_STEP_BYTES: u64 = 32 << 20;

/// Most that the default reserve adds for an erasure, which rewrites one file at a time: the default size of a
/// compacted file.
const MAX_REWRITE_BYTES: u64 = 512 << 20;

/// The keys `disk_low_bytes` and `disk_reserve_bytes`. `None` derives the value from the size of the disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskConfig {
    /// Free space below which the streams that use it fastest are refused; 0 refuses none.
    pub low_bytes: Option<u64>,
    /// Space set aside for deletion, retention and erasure.
    pub reserve_bytes: Option<u64>,
}

impl DiskConfig {
    /// The low watermark on a disk of `total_bytes`.
    #[must_use]
    pub fn low_bytes(self, total_bytes: u64) -> u64 {
        self.low_bytes.unwrap_or((total_bytes / 8).clamp(MIN_LOW_BYTES, MAX_LOW_BYTES))
    }

    /// The reserve on a disk of `total_bytes` whose largest stream has files of `stream_bytes`.
    #[must_use]
    pub fn reserve_bytes(self, total_bytes: u64, stream_bytes: u64) -> u64 {
        let rewrite_bytes = stream_bytes.min(MAX_REWRITE_BYTES) / RESERVE_STEP_BYTES * RESERVE_STEP_BYTES;
        self.reserve_bytes.unwrap_or((RESERVE_STEP_BYTES + rewrite_bytes).min(total_bytes / 16))
    }
}
