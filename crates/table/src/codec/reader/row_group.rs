//! Row group metadata for readers that decode pages themselves.

use std::ops::Range;

use parquet::file::metadata::{ParquetMetaData, RowGroupMetaData};
use parquet::file::statistics::Statistics;

use super::plan;
use crate::codec::integrity::checksum;

/// The checksum, size and decoder restrictions of one row group.
#[derive(Debug, Clone)]
pub struct RowGroupLayout {
    /// Byte range of the pages and their CRC-32; `None` in files of other writers.
    checksum: Option<(Range<u64>, Option<u32>)>,
    row_bytes: u64,
    can_skip_rows: bool,
    first_consecutive_offset: Option<i64>,
}

impl RowGroupLayout {
    /// Describes row group `group` of a file.
    ///
    /// # Panics
    /// If the file has no such row group.
    #[must_use]
    pub fn new(metadata: &ParquetMetaData, group: usize) -> Self {
        let expected = checksum::stored_checksum(metadata, group).map(|digits| u32::from_str_radix(digits, 16).ok());
        let range = plan::byte_range(metadata, group).map(|(start, length)| start..start.saturating_add(length));
        let group_metadata = metadata.row_group(group);
        Self {
            checksum: range.zip(expected),
            row_bytes: plan::arrow_bytes(group_metadata) / group_metadata.num_rows().unsigned_abs().max(1),
            can_skip_rows: plan::can_skip(metadata, group),
            first_consecutive_offset: expected.and_then(|_| first_consecutive_offset(group_metadata)),
        }
    }

    /// Returns the bytes of the file that [`matches_checksum`](Self::matches_checksum) needs, if it has checksums.
    #[must_use]
    pub fn checksummed_bytes(&self) -> Option<Range<u64>> {
        self.checksum.as_ref().map(|(range, _)| range.clone())
    }

    /// Whether `bytes` are the row group's pages as they were written.
    #[must_use]
    pub fn matches_checksum(&self, bytes: &[u8]) -> bool {
        self.checksum.as_ref().is_none_or(|(_, expected)| *expected == Some(crc32fast::hash(bytes)))
    }

    /// Returns the average size of a row in Arrow arrays.
    #[must_use]
    pub fn row_bytes(&self) -> u64 {
        self.row_bytes
    }

    /// Whether the parquet crate applies a row selection correctly to the row group's encodings.
    #[must_use]
    pub fn can_skip_rows(&self) -> bool {
        self.can_skip_rows
    }

    /// Returns the offset of the first row, if each further row is known to have the next offset.
    #[must_use]
    pub fn first_consecutive_offset(&self) -> Option<i64> {
        self.first_consecutive_offset
    }
}

/// `group` must have a checksum. Such a row group either declares its sort columns or has ascending offsets.
fn first_consecutive_offset(group: &RowGroupMetaData) -> Option<i64> {
    let Statistics::Int64(offsets) = group.columns().first()?.statistics()? else { return None };
    let (first, last) = (*offsets.min_opt()?, *offsets.max_opt()?);
    (group.sorting_columns().is_none() && last.checked_sub(first)? == group.num_rows() - 1).then_some(first)
}
