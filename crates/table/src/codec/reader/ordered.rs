//! Reads a Parquet file as record batches in offset order.

use std::collections::VecDeque;

use arrow::array::RecordBatch;
use arrow::compute::concat_batches;
use streamcast_sys::throttle;

use super::parquet_file::{ParquetFile, RowGroupBatches};
use super::plan::{self, OverlappingRowGroups};
use super::source::ParquetSource;
use crate::codec::layout::{OFFSET_COLUMN, TableLayout};
use crate::codec::sort;

/// Yields a file's record batches in offset order. Any method may panic on a corrupt file; discard the reader after a
/// panic or an error.
#[derive(Debug)]
pub(crate) struct OrderedBatchReader {
    file: ParquetFile,
    clusters: VecDeque<OverlappingRowGroups>,
    from: i64,
    /// Iterator over the unread record batches of the Parquet row group being read.
    reader: Option<RowGroupBatches>,
}

/// A record batch with the permutation that sorts it by offset. May include rows outside the requested range.
#[derive(Debug)]
pub(crate) struct OffsetOrderedBatch {
    /// Rows decoded from a Parquet file, with all columns of the Iceberg table.
    pub rows: RecordBatch,
    /// Row indices in offset order; `None` if the rows are already sorted.
    pub order: Option<Vec<u32>>,
}

/// Maximum decoded size in bytes of the row groups that are sorted in memory together.
const MAX_SORTED_BYTES: u64 = 1 << 30;

impl OrderedBatchReader {
    /// Opens a file to read the row groups that overlap the offsets `from..until`.
    pub(crate) fn open(source: ParquetSource, layout: &TableLayout, from: i64, until: i64) -> Result<Self, String> {
        let file = ParquetFile::open(source, layout)?;
        let clusters = plan::clusters(&file.extents(OFFSET_COLUMN)?, from, until).into();
        Ok(Self { file, clusters, from, reader: None })
    }

    pub(crate) fn file(&self) -> &ParquetFile {
        &self.file
    }

    /// Returns the number of Parquet column decoders that the reader currently holds, for estimating its memory use.
    pub(crate) fn decoder_count(&self) -> usize {
        let columns = self.file.metadata().file_metadata().schema_descr().num_columns();
        if matches!(self.reader, Some(RowGroupBatches::Streamed(_))) { columns } else { 0 }
    }

    /// Returns the Parquet file's next record batch, or `None` once the requested offset range has been read.
    pub(crate) fn next(&mut self) -> Result<Option<OffsetOrderedBatch>, String> {
        loop {
            if let Some(reader) = &mut self.reader {
                if let Some(rows) = reader.next() {
                    let rows = self.file.conform(&rows.map_err(|error| error.to_string())?)?;
                    return Ok(Some(OffsetOrderedBatch { rows, order: None }));
                }
                self.reader = None;
            }
            let Some(cluster) = self.clusters.pop_front() else { return Ok(None) };
            if let [group] = cluster.groups[..] {
                self.file.fetch(group)?;
                let probe = self.file.probe_offsets(group, self.from)?;
                if probe.is_ascending {
                    self.reader = Some(self.file.read_row_group(group, Some(probe))?);
                    continue;
                }
            }
            return self.read_and_sort(&cluster).map(Some);
        }
    }

    /// Loads Parquet row groups that are unsorted or have overlapping offset ranges, and orders their rows by offset.
    fn read_and_sort(&self, cluster: &OverlappingRowGroups) -> Result<OffsetOrderedBatch, String> {
        let sizes = cluster.groups.iter().map(|group| plan::decoded_bytes(self.file.metadata().row_group(*group)));
        if sizes.sum::<u64>() > MAX_SORTED_BYTES {
            return Err(format!(
                "the unsorted rows at offsets {} to {} are too large to sort in memory",
                cluster.extent.0, cluster.extent.1
            ));
        }
        let mut batches = Vec::new();
        for group in &cluster.groups {
            // Download the Parquet row groups only if several are sorted together. A single one was already downloaded
            // to check whether its rows are in offset order.
            if cluster.groups.len() > 1 {
                self.file.fetch(*group)?;
            }
            for rows in self.file.read_row_group(*group, None)? {
                batches.push(self.file.conform(&rows.map_err(|error| error.to_string())?)?);
                throttle();
            }
        }
        let rows = concat_batches(self.file.layout().arrow(), &batches).map_err(|error| error.to_string())?;
        Ok(OffsetOrderedBatch { order: sort::offset_order(&rows), rows })
    }
}
