//! Reads a Parquet file as record batches in offset order.
//!
//! A row group with ascending offsets is streamed. Other row groups, such as those of a file with `sort_by`, are read in
//! windows of offsets: each pass decodes only the rows of one window and sorts them in memory.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use arrow::array::{AsArray as _, BooleanArray, RecordBatch};
use arrow::compute::{concat_batches, filter_record_batch};
use arrow::datatypes::Int64Type;
use streamcast_columnar::{OFFSET_COLUMN, TableLayout};
use streamcast_sys::throttle;

use super::parquet_file::{ParquetFile, RowGroupBatches};
use super::plan::{self, OverlappingRowGroups};
use super::source::ParquetSource;
use crate::codec::sort;

/// Yields a file's record batches in offset order. Any method may panic on a corrupt file; discard the reader after a
/// panic or an error.
#[derive(Debug)]
pub(crate) struct OrderedBatchReader {
    file: ParquetFile,
    clusters: VecDeque<OverlappingRowGroups>,
    /// Inclusive offset range of each row group; `None` for an empty group.
    extents: Vec<Option<(i64, i64)>>,
    from: i64,
    until: i64,
    /// The row groups being read in windows, and the first offset of their next window.
    windowed: Option<(OverlappingRowGroups, i64)>,
    /// Target Arrow size of the next window in bytes.
    window_bytes: u64,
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

/// Target Arrow size of a reader's first window. Many readers fetch only a few rows.
const FIRST_WINDOW_BYTES: u64 = 2 << 20;

/// Target Arrow size of later windows. Row groups that fit together are read in one pass.
const WINDOW_BYTES: u64 = 16 << 20;

/// Windows grow beyond [`WINDOW_BYTES`] where more passes than this would be needed, as in large files of other writers.
const MAX_PASSES: u64 = 16;

impl OrderedBatchReader {
    /// Opens a file to read the row groups that overlap the offsets `from..until`.
    pub(crate) fn open(source: ParquetSource, layout: &TableLayout, from: i64, until: i64) -> Result<Self, String> {
        let file = ParquetFile::open(source, layout)?;
        let extents = file.extents(OFFSET_COLUMN)?;
        let clusters = plan::clusters(&extents, from, until).into();
        Ok(Self {
            file,
            clusters,
            extents,
            from,
            until,
            windowed: None,
            window_bytes: FIRST_WINDOW_BYTES,
            reader: None,
        })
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
            if let Some((cluster, first)) = self.windowed.take() {
                let last = self.window_end(&cluster, first);
                let batch = self.read_window(&cluster, &(first..=last))?;
                self.windowed = (last < cluster.extent.1 && last + 1 < self.until).then(|| (cluster, last + 1));
                if batch.rows.num_rows() > 0 {
                    return Ok(Some(batch));
                }
                continue;
            }
            let Some(cluster) = self.clusters.pop_front() else { return Ok(None) };
            if let [group] = cluster.groups[..] {
                self.file.fetch(group)?;
                let probe = self.file.probe_offsets(group, self.from)?;
                if probe.is_ascending {
                    self.reader = Some(self.file.read_row_group(group, probe.selection())?);
                    continue;
                }
            }
            let sizes = cluster.groups.iter().map(|group| plan::decoded_bytes(self.file.metadata().row_group(*group)));
            if sizes.sum::<u64>() > MAX_SORTED_BYTES {
                return Err(format!(
                    "the unsorted rows at offsets {} to {} are too large to sort in memory",
                    cluster.extent.0, cluster.extent.1
                ));
            }
            let first = self.from.max(cluster.extent.0);
            self.windowed = Some((cluster, first));
        }
    }

    /// Returns the last offset of the window that starts at `first`. Assumes that bytes are spread evenly over offsets;
    /// otherwise the size limit of sorted files still bounds a window.
    fn window_end(&mut self, cluster: &OverlappingRowGroups, first: i64) -> i64 {
        let sizes = cluster.groups.iter().map(|group| plan::arrow_bytes(self.file.metadata().row_group(*group)));
        let bytes = sizes.fold(0, u64::saturating_add);
        let last = cluster.extent.1.min(self.until.saturating_sub(1));
        if bytes <= WINDOW_BYTES {
            return last;
        }
        let span = cluster.extent.1.abs_diff(cluster.extent.0) / bytes.div_ceil(self.window_bytes);
        self.window_bytes = self.window_bytes.saturating_mul(4).min(WINDOW_BYTES.max(bytes / MAX_PASSES));
        first.saturating_add_unsigned(span).min(last)
    }

    /// Decodes the rows with offsets in `window` and orders them by offset.
    fn read_window(
        &self,
        cluster: &OverlappingRowGroups,
        window: &RangeInclusive<i64>,
    ) -> Result<OffsetOrderedBatch, String> {
        self.file.prefetch_groups(&cluster.groups)?;
        // The footer's bounds only prune. Rows outside them are still decoded, so that a corrupt footer loses none.
        let start = if *window.start() == cluster.extent.0 { i64::MIN } else { *window.start() };
        let end = if *window.end() == cluster.extent.1 { i64::MAX } else { *window.end() };
        let window = start..=end;
        let mut batches = Vec::new();
        for group in cluster.groups.iter().copied() {
            if self.extents[group].is_none_or(|(first, last)| last < start || first > end) {
                continue;
            }
            self.file.fetch(group)?;
            let selection = self.file.select_offsets(group, &window)?;
            if !selection.selects_any() {
                continue;
            }
            for rows in self.file.read_row_group(group, selection)? {
                let rows = self.file.conform(&rows.map_err(|error| error.to_string())?)?;
                let offsets = rows.column(0).as_primitive::<Int64Type>();
                let in_window = BooleanArray::from_unary(offsets, |offset| window.contains(&offset));
                batches.push(filter_record_batch(&rows, &in_window).map_err(|error| error.to_string())?);
                throttle();
            }
        }
        let rows = concat_batches(self.file.layout().arrow(), &batches).map_err(|error| error.to_string())?;
        drop(batches);
        Ok(OffsetOrderedBatch { order: sort::offset_order(&rows), rows })
    }
}
