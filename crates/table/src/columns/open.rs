//! Opening a Parquet file for a layout: its footer, and readers of its row groups.

use std::sync::Arc;

use arrow::array::{AsArray as _, RecordBatch};
use arrow::datatypes::{DataType, Int64Type, Schema};
use arrow::error::ArrowError;
use parquet::arrow::ProjectionMask;
use parquet::arrow::arrow_reader::{
    ArrowReaderMetadata, ParquetRecordBatchReader, ParquetRecordBatchReaderBuilder, RowSelection, RowSelector,
};
use parquet::file::metadata::ParquetMetaData;
use streamcast_sys::manner::give_way;

use super::layout::{Layout, OFFSET_COLUMN, STAMP_COLUMN};
use super::source::Source;
use super::{bands, checksum, conform, facts, footer, plan};
use crate::DataFile;

/// An open file.
#[derive(Debug, Clone)]
pub(super) struct Opened {
    source: Source,
    metadata: ArrowReaderMetadata,
    layout: Layout,
    /// The places in the file of the columns that the layout has, ascending.
    known: Vec<usize>,
}

/// The batches of a row group.
#[derive(Debug)]
pub(super) enum GroupRows {
    /// Decoded when they are asked for.
    Streamed(ParquetRecordBatchReader),
    /// One, which is decoded already.
    Whole(Option<RecordBatch>),
}

impl Iterator for GroupRows {
    type Item = Result<RecordBatch, ArrowError>;

    fn next(&mut self) -> Option<Self::Item> {
        match self {
            Self::Streamed(reader) => reader.next(),
            Self::Whole(rows) => rows.take().map(Ok),
        }
    }
}

/// What a look at the offsets of a row group told.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Probe {
    /// Whether they rise from row to row.
    pub rising: bool,
    /// How many of the first rows lie below the offset asked for.
    pub below: usize,
    /// How many there are.
    pub rows: usize,
}

/// Rows that are decoded at a time when only the offsets are looked at.
const PROBE_ROWS: usize = 4 << 10;

impl Opened {
    /// Reads the footer. May panic if the file is damaged.
    pub fn open(source: Source, layout: &Layout) -> Result<Self, String> {
        let metadata = footer::read(&source)?;
        let schema = metadata.schema();
        for name in [OFFSET_COLUMN, STAMP_COLUMN] {
            match schema.field_with_name(name).map(|field| field.data_type().clone()) {
                Ok(data_type) if data_type.is_integer() => {}
                Ok(data_type) => return Err(format!("its column {name:?} has the type {data_type}")),
                Err(_) => return Err(format!("it has no column {name:?}")),
            }
        }
        // Not every footer has a checksum, and a column whose name is damaged there would be read as nulls.
        let is_unknown = |name: &&String| layout.place(name).is_none();
        if let Some(name) = schema.fields().iter().map(|field| field.name()).find(is_unknown)
            && checksum::sums(metadata.metadata()).is_some()
        {
            return Err(format!("its footer names a column {name:?}, which the log does not have"));
        }
        let known = schema.fields().iter().enumerate().filter(|(_, field)| layout.place(field.name()).is_some());
        let known = known.map(|(place, _)| place).collect();
        Ok(Self { source, metadata, layout: layout.clone(), known })
    }

    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    pub fn metadata(&self) -> &Arc<ParquetMetaData> {
        self.metadata.metadata()
    }

    /// Gets the pages of a row group in one request, if they are far away, and sees that they are as they were written.
    pub fn fetch(&self, group: usize) -> Result<(), String> {
        self.fetch_unchecked(group)?;
        checksum::check(&self.source, self.metadata(), group)
    }

    fn fetch_unchecked(&self, group: usize) -> Result<(), String> {
        let Some((start, length)) = plan::byte_range(self.metadata(), group) else { return Ok(()) };
        self.source.fetch(start, length).map_err(|error| error.to_string())
    }

    /// Whether a row group does not have its checksum, so that only what the footer says of it counts. That has one of its own.
    fn is_damaged(&self, group: usize) -> Result<bool, String> {
        if checksum::sums(self.metadata()).is_none() {
            return Ok(false);
        }
        self.fetch_unchecked(group)?;
        let checked = checksum::check(&self.source, self.metadata(), group);
        let file = self.source.name();
        Ok(checked.inspect_err(|why| tracing::warn!(file, why, "no offset of a row group is given up")).is_err())
    }

    /// Reads a row group in its own order, without the rows that a `probe` of it has found below its offset, if these can be
    /// skipped. The batches are to be given to [`Opened::conform`].
    pub fn group(&self, group: usize, probe: Option<Probe>) -> Result<GroupRows, String> {
        let facts = self.metadata().row_group(group);
        let said = usize::try_from(facts.num_rows()).map_err(|_| "it has a negative number of rows".to_owned())?;
        let (rows, skipped) = probe.map_or((said, 0), |probe| (probe.rows, probe.below));
        let skipped = if skipped > 0 && plan::can_skip(self.metadata(), group) { skipped } else { 0 };
        let reader = |places: &[usize], batch_rows: usize| {
            let mut builder =
                ParquetRecordBatchReaderBuilder::new_with_metadata(self.source.clone(), self.metadata.clone())
                    .with_row_groups(vec![group])
                    .with_projection(ProjectionMask::roots(self.metadata.parquet_schema(), places.iter().copied()))
                    .with_batch_size(batch_rows);
            if skipped > 0 {
                let selectors = vec![RowSelector::skip(skipped), RowSelector::select(rows - skipped)];
                builder = builder.with_row_selection(RowSelection::from(selectors));
            }
            builder.build().map_err(|error| error.to_string())
        };
        if skipped < rows
            && plan::is_read_whole(facts)
            && let Some(whole) = self.in_bands(rows - skipped, |places| reader(places, rows))?
        {
            return Ok(GroupRows::Whole(Some(whole)));
        }
        reader(&self.known, plan::batch_rows(facts)).map(GroupRows::Streamed)
    }

    /// All that `reader` gives for the columns of one band after another, side by side. `None` unless that is one batch of `rows` rows
    /// each time: the footer that has this number may have no checksum, and it is the pages that say which rows there are.
    fn in_bands(
        &self,
        rows: usize,
        reader: impl Fn(&[usize]) -> Result<ParquetRecordBatchReader, String>,
    ) -> Result<Option<RecordBatch>, String> {
        let (mut fields, mut columns) = (Vec::new(), Vec::new());
        for band in bands::of(self.metadata.parquet_schema()) {
            let [start, end] = [band.start, band.end].map(|edge| self.known.partition_point(|place| *place < edge));
            if start == end {
                continue;
            }
            let mut parts = reader(&self.known[start..end])?;
            let first = parts.next().transpose().map_err(|error| error.to_string())?;
            let Some(part) = first.filter(|part| part.num_rows() == rows && parts.next().is_none()) else {
                return Ok(None);
            };
            let (schema, arrays, _) = part.into_parts();
            fields.extend(schema.fields().iter().cloned());
            columns.extend(arrays);
            give_way();
        }
        RecordBatch::try_new(Arc::new(Schema::new(fields)), columns).map(Some).map_err(|error| error.to_string())
    }

    /// A batch as the layout has it.
    pub fn conform(&self, batch: &RecordBatch) -> Result<RecordBatch, String> {
        conform::batch(batch, &self.layout)
    }

    /// Looks at the offsets of a row group.
    pub fn probe(&self, group: usize, from: i64) -> Result<Probe, String> {
        let mut probe = Probe { rising: true, below: 0, rows: 0 };
        let mut last = None;
        self.column(group, OFFSET_COLUMN, |offset| {
            probe.rising &= last.is_none_or(|last| offset > last);
            probe.below += usize::from(offset < from);
            last = Some(offset);
            probe.rows += 1;
        })?;
        Ok(probe)
    }

    /// Visits the values of an integer column of a row group.
    fn column(&self, group: usize, name: &str, mut visit: impl FnMut(i64)) -> Result<(), String> {
        let place = self.metadata.schema().index_of(name).map_err(|error| error.to_string())?;
        if let Some(chunk) = self.leaf(name).and_then(|leaf| self.metadata().row_group(group).columns().get(leaf)) {
            let (start, length) = chunk.byte_range();
            self.source.fetch(start, length).map_err(|error| error.to_string())?;
        }
        let reader = ParquetRecordBatchReaderBuilder::new_with_metadata(self.source.clone(), self.metadata.clone())
            .with_row_groups(vec![group])
            .with_projection(ProjectionMask::roots(self.metadata.parquet_schema(), [place]))
            .with_batch_size(PROBE_ROWS)
            .build()
            .map_err(|error| error.to_string())?;
        for batch in reader {
            let batch = batch.map_err(|error| error.to_string())?;
            let values = arrow::compute::cast(batch.column(0), &DataType::Int64).map_err(|error| error.to_string())?;
            let values = values.as_primitive::<Int64Type>();
            if arrow::array::Array::null_count(values) > 0 {
                return Err(format!("its column {name:?} has nulls"));
            }
            values.values().iter().copied().for_each(&mut visit);
            give_way();
        }
        Ok(())
    }

    /// The place of a column that is not nested among the leaves of the file.
    fn leaf(&self, name: &str) -> Option<usize> {
        let leaves = facts::leaves(self.metadata().file_metadata().schema(), &self.layout);
        leaves.iter().position(|leaf| leaf.as_ref().is_some_and(|leaf| leaf.is_column(name)))
    }

    /// The lowest offset of a row whose stamp is above `ts_us`, or may be.
    pub fn first_offset_after(&self, ts_us: i64) -> Result<Option<i64>, String> {
        let (stamps, mut lowest) = (self.extents(STAMP_COLUMN)?, None);
        let offsets = self.extents(OFFSET_COLUMN)?;
        let mut take = |offset| lowest = Some(lowest.map_or(offset, |lowest: i64| lowest.min(offset)));
        for (group, stamps_us) in stamps.iter().enumerate() {
            let Some((oldest_us, _)) = stamps_us.filter(|(_, last)| *last > ts_us) else { continue };
            if oldest_us > ts_us || self.is_damaged(group)? {
                offsets[group].into_iter().for_each(|(first, _)| take(first));
                continue;
            }
            let mut newer = Vec::new();
            self.column(group, STAMP_COLUMN, |stamp| newer.push(stamp > ts_us))?;
            let mut newer = newer.into_iter();
            self.column(group, OFFSET_COLUMN, |offset| {
                if newer.next() == Some(true) {
                    take(offset);
                }
            })?;
        }
        Ok(lowest)
    }

    /// The offsets of all rows as runs without a gap, in order. Holds the offsets of one row group.
    pub fn offset_runs(&self, is_checked: bool) -> Result<Vec<(i64, i64)>, String> {
        let mut runs: Vec<(i64, i64)> = Vec::new();
        for group in 0..self.metadata().num_row_groups() {
            if is_checked && self.is_damaged(group)? {
                runs.extend(self.extents(OFFSET_COLUMN)?[group].map(|(first, last)| (first, last.saturating_add(1))));
                continue;
            }
            let mut offsets = Vec::new();
            self.column(group, OFFSET_COLUMN, |offset| offsets.push((offset, offset.saturating_add(1))))?;
            offsets.sort_unstable();
            runs.extend(joined(offsets));
        }
        runs.sort_unstable();
        Ok(joined(runs))
    }

    /// The lowest and highest value of an integer column in each row group: from the statistics, or else by reading it.
    pub fn extents(&self, name: &str) -> Result<Vec<Option<(i64, i64)>>, String> {
        let place = self.leaf(name);
        let groups = self.metadata().row_groups().iter().enumerate();
        groups
            .map(|(group, facts)| {
                if facts.num_rows() == 0 {
                    return Ok(None);
                }
                if let Some(known) = place.and_then(|place| facts::group_int_bounds(facts, place)) {
                    return Ok(Some(known));
                }
                let mut extent = None;
                self.column(group, name, |value| {
                    extent = Some(extent.map_or((value, value), |(a, b)| (value.min(a), value.max(b))));
                })?;
                Ok(extent)
            })
            .collect()
    }

    /// Describes the file for catalog and table.
    pub fn describe(&self, uri: &str) -> Result<DataFile, String> {
        let extent = |name: &str| {
            let all = self.extents(name)?.into_iter().flatten();
            let all = all.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)));
            all.ok_or_else(|| "it has no rows".to_owned())
        };
        let (offsets, ts_us) = (extent(OFFSET_COLUMN)?, extent(STAMP_COLUMN)?);
        facts::data_file(self.metadata(), &self.layout, uri.to_owned(), self.source.length(), offsets, ts_us)
    }
}

/// Ranges in order, with those that touch put together.
fn joined(ranges: Vec<(i64, i64)>) -> Vec<(i64, i64)> {
    let mut joined: Vec<(i64, i64)> = Vec::new();
    for (start, end) in ranges {
        match joined.last_mut() {
            Some(last) if start <= last.1 => last.1 = last.1.max(end),
            _ => joined.push((start, end)),
        }
    }
    joined
}
