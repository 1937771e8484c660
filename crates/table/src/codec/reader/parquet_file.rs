//! Opens a Parquet file against a table layout and reads its row groups.

use std::ops::RangeInclusive;
use std::sync::Arc;

use arrow::array::{AsArray as _, BooleanArray, BooleanBufferBuilder, RecordBatch};
use arrow::datatypes::{DataType, Int64Type, Schema};
use arrow::error::ArrowError;
use parquet::arrow::ProjectionMask;
use parquet::arrow::arrow_reader::{
    ArrowReaderMetadata, ParquetRecordBatchReader, ParquetRecordBatchReaderBuilder, RowSelection, RowSelector,
};
use parquet::file::metadata::ParquetMetaData;
use streamcast_columnar::{OFFSET_COLUMN, TIMESTAMP_COLUMN, TableLayout, conform};
use streamcast_sys::throttle;

use super::plan;
use super::source::ParquetSource;
use crate::codec::bands;
use crate::codec::integrity::{checksum, footer};
use crate::codec::stats::file_stats;
use crate::{DataFile, TableFileNames as _};

/// A Parquet file whose footer has been decoded and checked against a table layout.
#[derive(Debug, Clone)]
pub(crate) struct ParquetFile {
    source: ParquetSource,
    metadata: ArrowReaderMetadata,
    layout: TableLayout,
    /// Indices of the Parquet file's top-level columns to decode, ascending; columns that the table does not have are
    /// left out.
    projection: Vec<usize>,
}

/// Iterator over the record batches of one row group.
#[derive(Debug)]
pub(crate) enum RowGroupBatches {
    /// Decodes the Parquet row group lazily, one record batch at a time.
    Streamed(ParquetRecordBatchReader),
    /// Yields the whole Parquet row group as a single record batch that was decoded in advance.
    Materialized(Option<RecordBatch>),
}

impl Iterator for RowGroupBatches {
    type Item = Result<RecordBatch, ArrowError>;

    fn next(&mut self) -> Option<Self::Item> {
        match self {
            Self::Streamed(reader) => reader.next(),
            Self::Materialized(rows) => rows.take().map(Ok),
        }
    }
}

/// The result of scanning a row group's offset column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RowGroupOffsetScan {
    /// Whether the offsets are strictly ascending.
    pub is_ascending: bool,
    /// Number of rows in the row group whose offset is below the first offset to be read.
    pub rows_below: usize,
    /// Number of rows in the row group.
    pub rows: usize,
}

/// Rows per batch when scanning a single integer column.
const PROBE_ROWS: usize = 4 << 10;

/// Minimum size of a request for a row group of a remote file, so that small row groups share a request.
const MIN_FETCH_BYTES: u64 = 1 << 20;

/// Maximum size of a request for several row groups of a remote file.
const MAX_FETCH_BYTES: u64 = 64 << 20;

impl RowGroupOffsetScan {
    /// Selects the rows from the requested offset on, in a row group whose offsets ascend.
    pub(crate) fn selection(&self) -> RowSelection {
        vec![RowSelector::skip(self.rows_below), RowSelector::select(self.rows - self.rows_below)].into()
    }
}

impl ParquetFile {
    /// Reads the footer and checks the offset and timestamp columns. May panic if the file is corrupt.
    pub(crate) fn open(source: ParquetSource, layout: &TableLayout) -> Result<Self, String> {
        let metadata = layout.with_table_names(footer::decode(&source)?).map_err(|error| error.to_string())?;
        let metadata = footer::with_arrow_schema(metadata)?;
        let schema = metadata.schema();
        for name in [OFFSET_COLUMN, TIMESTAMP_COLUMN] {
            match schema.field_with_name(name).map(|field| field.data_type().clone()) {
                Ok(data_type) if data_type.is_integer() => {}
                Ok(data_type) => return Err(format!("column {name:?} has non-integer type {data_type}")),
                Err(_) => return Err(format!("missing column {name:?}")),
            }
        }
        // Reject unknown column names in Parquet files that this program wrote. Older footers have no checksum, so a
        // corrupted name would otherwise make the real column read as all nulls.
        let is_unknown = |name: &&String| layout.column_index(name).is_none();
        if let Some(name) = schema.fields().iter().map(|field| field.name()).find(is_unknown)
            && checksum::stored_checksums(metadata.metadata()).is_some()
        {
            return Err(format!("the footer has unknown column {name:?}"));
        }
        let projection =
            schema.fields().iter().enumerate().filter(|(_, field)| layout.column_index(field.name()).is_some());
        let projection = projection.map(|(index, _)| index).collect();
        Ok(Self { source, metadata, layout: layout.clone(), projection })
    }

    pub(crate) fn layout(&self) -> &TableLayout {
        &self.layout
    }

    pub(crate) fn metadata(&self) -> &Arc<ParquetMetaData> {
        self.metadata.metadata()
    }

    /// Prefetches a remote row group in one request, then verifies the row group's checksum.
    pub(crate) fn fetch(&self, group: usize) -> Result<(), String> {
        self.fetch_unchecked(group)?;
        checksum::verify_row_group(&self.source, self.metadata(), group)
    }

    fn fetch_unchecked(&self, group: usize) -> Result<(), String> {
        let Some((start, length)) = plan::byte_range(self.metadata(), group) else { return Ok(()) };
        self.source.prefetch_at_least(start, length, MIN_FETCH_BYTES).map_err(|error| error.to_string())
    }

    /// Prefetches several remote row groups in one request, unless they exceed [`MAX_FETCH_BYTES`].
    pub(crate) fn prefetch_groups(&self, groups: &[usize]) -> Result<(), String> {
        let ranges = groups.iter().filter_map(|group| plan::byte_range(self.metadata(), *group));
        let ranges = ranges.map(|(start, length)| (start, start + length));
        match ranges.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1))) {
            Some((start, end)) if end - start <= MAX_FETCH_BYTES => {
                self.source.prefetch(start, end - start).map_err(|error| error.to_string())
            }
            _ => Ok(()),
        }
    }

    /// Whether a row group fails its checksum. Callers then rely on the footer statistics, which have a separate
    /// checksum.
    fn is_group_corrupt(&self, group: usize) -> Result<bool, String> {
        if checksum::stored_checksums(self.metadata()).is_none() {
            return Ok(false);
        }
        self.fetch_unchecked(group)?;
        let checked = checksum::verify_row_group(&self.source, self.metadata(), group);
        let file = self.source.name();
        Ok(checked
            .inspect_err(|why| tracing::warn!(file, why, "corrupt row group; keeping all of its offsets"))
            .is_err())
    }

    /// Reads a Parquet row group in stored order. Skips the rows outside `selection` only if the column encodings allow
    /// it. Callers cast the batches to the table's types with [`ParquetFile::conform`].
    pub(crate) fn read_row_group(&self, group: usize, selection: RowSelection) -> Result<RowGroupBatches, String> {
        let group_metadata = self.metadata().row_group(group);
        let rows = selection.row_count() + selection.skipped_row_count();
        let selection =
            Some(selection).filter(|selection| selection.row_count() < rows && plan::can_skip(self.metadata(), group));
        let selected = selection.as_ref().map_or(rows, RowSelection::row_count);
        let reader = |indices: &[usize], batch_rows: usize| {
            let mut builder =
                ParquetRecordBatchReaderBuilder::new_with_metadata(self.source.clone(), self.metadata.clone())
                    .with_row_groups(vec![group])
                    .with_projection(ProjectionMask::roots(self.metadata.parquet_schema(), indices.iter().copied()))
                    .with_batch_size(batch_rows);
            if let Some(selection) = &selection {
                builder = builder.with_row_selection(selection.clone());
            }
            builder.build().map_err(|error| error.to_string())
        };
        if selected > 0
            && plan::should_materialize(group_metadata)
            && let Some(whole) = self.read_in_bands(selected, |indices| reader(indices, rows))?
        {
            return Ok(RowGroupBatches::Materialized(Some(whole)));
        }
        reader(&self.projection, plan::batch_rows(group_metadata)).map(RowGroupBatches::Streamed)
    }

    /// Decodes a wide Parquet row group a few columns at a time, to limit decoder memory, and joins the columns into
    /// one batch. Returns `None` unless every column has exactly `rows` rows, since the footer's row count may be
    /// corrupt.
    fn read_in_bands(
        &self,
        rows: usize,
        reader: impl Fn(&[usize]) -> Result<ParquetRecordBatchReader, String>,
    ) -> Result<Option<RecordBatch>, String> {
        let (mut fields, mut columns) = (Vec::new(), Vec::new());
        for band in bands::column_bands(self.metadata.parquet_schema()) {
            let [start, end] =
                [band.start, band.end].map(|edge| self.projection.partition_point(|index| *index < edge));
            if start == end {
                continue;
            }
            let mut parts = reader(&self.projection[start..end])?;
            let first = parts.next().transpose().map_err(|error| error.to_string())?;
            let Some(part) = first.filter(|part| part.num_rows() == rows && parts.next().is_none()) else {
                return Ok(None);
            };
            let (schema, arrays, _) = part.into_parts();
            fields.extend(schema.fields().iter().cloned());
            columns.extend(arrays);
            throttle();
        }
        RecordBatch::try_new(Arc::new(Schema::new(fields)), columns).map(Some).map_err(|error| error.to_string())
    }

    /// Casts a record batch decoded from the Parquet file to the table's Arrow schema.
    pub(crate) fn conform(&self, batch: &RecordBatch) -> Result<RecordBatch, String> {
        conform::batch(batch, &self.layout)
    }

    /// Scans a row group's offsets for their order and for the number of rows below `from`.
    pub(crate) fn probe_offsets(&self, group: usize, from: i64) -> Result<RowGroupOffsetScan, String> {
        let mut probe = RowGroupOffsetScan { is_ascending: true, rows_below: 0, rows: 0 };
        let mut last = None;
        self.for_each_int(group, OFFSET_COLUMN, |offset| {
            probe.is_ascending &= last.is_none_or(|last| offset > last);
            probe.rows_below += usize::from(offset < from);
            last = Some(offset);
            probe.rows += 1;
        })?;
        Ok(probe)
    }

    /// Selects the rows of a row group whose offsets are in `offsets`.
    pub(crate) fn select_offsets(&self, group: usize, offsets: &RangeInclusive<i64>) -> Result<RowSelection, String> {
        let mut selected = BooleanBufferBuilder::new(0);
        self.for_each_int(group, OFFSET_COLUMN, |offset| selected.append(offsets.contains(&offset)))?;
        Ok(RowSelection::from_filters(&[BooleanArray::from(selected.finish())]))
    }

    /// Calls `visit` with each value of an integer column in one row group.
    fn for_each_int(&self, group: usize, name: &str, mut visit: impl FnMut(i64)) -> Result<(), String> {
        let index = self.metadata.schema().index_of(name).map_err(|error| error.to_string())?;
        if let Some(chunk) = self.leaf_index(name).and_then(|leaf| self.metadata().row_group(group).columns().get(leaf))
        {
            let (start, length) = chunk.byte_range();
            self.source.prefetch(start, length).map_err(|error| error.to_string())?;
        }
        let reader = ParquetRecordBatchReaderBuilder::new_with_metadata(self.source.clone(), self.metadata.clone())
            .with_row_groups(vec![group])
            .with_projection(ProjectionMask::roots(self.metadata.parquet_schema(), [index]))
            .with_batch_size(PROBE_ROWS)
            .build()
            .map_err(|error| error.to_string())?;
        for batch in reader {
            let batch = batch.map_err(|error| error.to_string())?;
            let values = arrow::compute::cast(batch.column(0), &DataType::Int64).map_err(|error| error.to_string())?;
            let values = values.as_primitive::<Int64Type>();
            if arrow::array::Array::null_count(values) > 0 {
                return Err(format!("column {name:?} has nulls"));
            }
            values.values().iter().copied().for_each(&mut visit);
            throttle();
        }
        Ok(())
    }

    /// Returns the Parquet leaf index of a top-level primitive column.
    pub(super) fn leaf_index(&self, name: &str) -> Option<usize> {
        let leaves = file_stats::leaves(self.metadata().file_metadata().schema(), &self.layout);
        leaves.iter().position(|leaf| leaf.as_ref().is_some_and(|leaf| leaf.is_column(name)))
    }

    /// Returns the lowest offset whose row is newer than `ts_us`. All rows of a corrupt row group count as newer.
    pub(crate) fn first_offset_after(&self, ts_us: i64) -> Result<Option<i64>, String> {
        let (timestamps, mut lowest) = (self.extents(TIMESTAMP_COLUMN)?, None);
        let offsets = self.extents(OFFSET_COLUMN)?;
        let mut take = |offset| lowest = Some(lowest.map_or(offset, |lowest: i64| lowest.min(offset)));
        for (group, timestamp_range) in timestamps.iter().enumerate() {
            let Some((oldest_us, _)) = timestamp_range.filter(|(_, last)| *last > ts_us) else { continue };
            if oldest_us > ts_us || self.is_group_corrupt(group)? {
                offsets[group].into_iter().for_each(|(first, _)| take(first));
                continue;
            }
            let mut newer = Vec::new();
            self.for_each_int(group, TIMESTAMP_COLUMN, |timestamp| newer.push(timestamp > ts_us))?;
            let mut newer = newer.into_iter();
            self.for_each_int(group, OFFSET_COLUMN, |offset| {
                if newer.next() == Some(true) {
                    take(offset);
                }
            })?;
        }
        Ok(lowest)
    }

    /// Returns the file's offsets as sorted, contiguous `[start, end)` ranges. Holds the offsets of row groups that overlap
    /// in memory.
    pub(crate) fn offset_runs(&self, verify_checksums: bool) -> Result<Vec<(i64, i64)>, String> {
        let mut runs: Vec<(i64, i64)> = Vec::new();
        for group in 0..self.metadata().num_row_groups() {
            if verify_checksums && self.is_group_corrupt(group)? {
                runs.extend(self.extents(OFFSET_COLUMN)?[group].map(|(first, last)| (first, last.saturating_add(1))));
                continue;
            }
            let mut offsets = Vec::new();
            self.for_each_int(group, OFFSET_COLUMN, |offset| offsets.push((offset, offset.saturating_add(1))))?;
            offsets.sort_unstable();
            runs.extend(coalesce_ranges(offsets));
            // The row groups of a sorted file interleave, so their ranges only join across groups.
            runs.sort();
            runs = coalesce_ranges(runs);
        }
        runs.sort_unstable();
        Ok(coalesce_ranges(runs))
    }

    /// Returns an integer column's minimum and maximum per row group, from statistics if present, else by scanning.
    pub(crate) fn extents(&self, name: &str) -> Result<Vec<Option<(i64, i64)>>, String> {
        let index = self.leaf_index(name);
        let groups = self.metadata().row_groups().iter().enumerate();
        groups
            .map(|(group, group_metadata)| {
                if group_metadata.num_rows() == 0 {
                    return Ok(None);
                }
                if let Some(known) = index.and_then(|index| file_stats::group_int_bounds(group_metadata, index)) {
                    return Ok(Some(known));
                }
                let mut extent = None;
                self.for_each_int(group, name, |value| {
                    extent = Some(extent.map_or((value, value), |(a, b)| (value.min(a), value.max(b))));
                })?;
                Ok(extent)
            })
            .collect()
    }

    /// Builds the Parquet file's [`DataFile`] metadata (offset range, size, column statistics), which the catalog and
    /// the Iceberg table record.
    pub(crate) fn describe(&self, uri: &str) -> Result<DataFile, String> {
        let extent = |name: &str| {
            let all = self.extents(name)?.into_iter().flatten();
            let all = all.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)));
            all.ok_or_else(|| "the file has no rows".to_owned())
        };
        let (offsets, ts_us) = (extent(OFFSET_COLUMN)?, extent(TIMESTAMP_COLUMN)?);
        file_stats::data_file(self.metadata(), &self.layout, uri.to_owned(), self.source.length(), offsets, ts_us)
    }
}

/// Merges sorted ranges that touch or overlap.
fn coalesce_ranges(ranges: Vec<(i64, i64)>) -> Vec<(i64, i64)> {
    let mut merged: Vec<(i64, i64)> = Vec::new();
    for (start, end) in ranges {
        match merged.last_mut() {
            Some(last) if start <= last.1 => last.1 = last.1.max(end),
            _ => merged.push((start, end)),
        }
    }
    merged
}
