//! Reads the matching row groups of one Parquet file.

use std::collections::VecDeque;
use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use arrow::array::{ArrayRef, AsArray as _, BooleanArray, Int64Array, RecordBatch};
use arrow::compute::{and, cast, filter_record_batch};
use arrow::datatypes::{DataType, Field, Fields, Int64Type, Schema};
use datafusion::datasource::physical_plan::parquet::RowGroupAccess;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use parquet::arrow::arrow_reader::RowSelection;
use parquet::arrow::async_reader::ParquetRecordBatchStream;
use parquet::arrow::{ParquetRecordBatchStreamBuilder, ProjectionMask};
use parquet::errors::{ParquetError, Result};
use streamcast_table::{DataFile, RowGroupLayout};

use super::columns::{ENTRY_INDEX, OFFSET_INDEX};
use super::exec::{BatchStream, PartitionScan};
use super::file_cache::{FileFooter, FileReader};
use super::pruning::ScanPruner;
use super::table::{ScanUnit, TableState};
use crate::error::QueryError;

/// Limits of one decoded batch.
pub(super) const MAX_BATCH_ROWS: u64 = 8192;
pub(super) const MAX_BATCH_BYTES: u64 = 8 << 20;

/// Returns a function that logs an error of `file`, and converts it.
fn read_error(table: &TableState, file: &DataFile) -> impl Fn(ParquetError) -> QueryError + use<> {
    let (stream, offsets, uri) = (table.name.clone(), file.start..file.end, file.uri.clone());
    move |error| {
        let reason = match error {
            ParquetError::General(reason) => reason,
            other => other.to_string(),
        };
        tracing::warn!(stream, file = uri, reason, "a query failed on a file");
        QueryError::read(&stream, format!("offsets {} to {}: {reason}", offsets.start, offsets.end - 1))
    }
}

/// Opens a file of the log with the index `log`.
pub(super) async fn read_footer(
    table: &TableState,
    log: usize,
    file: &DataFile,
) -> Result<(FileReader, Arc<FileFooter>), QueryError> {
    let reader = FileReader::new(&table.snapshot.store, &table.files, &file.uri);
    let footer = reader.footer(file, &table.logs[log].layout).await.map_err(read_error(table, file))?;
    let groups = footer.metadata.metadata().row_groups().iter();
    let rows = groups.map(|group| group.num_rows()).fold(0, i64::saturating_add);
    if u64::try_from(rows) != Ok(file.rows) {
        let reason = format!("the file has {rows} rows, expected {}", file.rows);
        return Err(read_error(table, file)(ParquetError::General(reason)));
    }
    Ok((reader, footer))
}

/// Returns the rows of `unit`, which is a part of `file`.
pub(super) async fn scan_file(
    scan: Arc<PartitionScan>,
    file: &DataFile,
    unit: &ScanUnit,
) -> Result<BatchStream, QueryError> {
    let read_error = read_error(&scan.table, file);
    let (reader, footer) = read_footer(&scan.table, unit.log, file).await?;
    let file_scan = FileScan::new(scan, file, unit, reader, footer).map_err(&read_error)?;
    let batches = stream::try_unfold(file_scan, |mut file_scan| async move {
        let next = AssertUnwindSafe(file_scan.next_batch()).catch_unwind().await;
        let batch = next.unwrap_or_else(|_| Err(ParquetError::General("the file is corrupt".to_owned())))?;
        Ok(batch.map(|batch| (batch, file_scan)))
    });
    Ok(batches.map(move |batch| batch.map_err(&read_error)).boxed())
}

struct FileScan {
    scan: Arc<PartitionScan>,
    reader: FileReader,
    footer: Arc<FileFooter>,
    /// The file's columns with their names and types in the table, for pruning.
    statistics_schema: Schema,
    /// Indices of the file's columns to decode, ascending.
    decoded: Vec<usize>,
    /// For each column of the table, its index in a decoded batch.
    positions: Vec<Option<usize>>,
    /// Index of the JSON text in a decoded batch, if the log is untyped.
    entry_position: Option<usize>,
    /// Whether some rows may be hidden by their offset, and by their stamp.
    filters_offsets: bool,
    filters_stamps: bool,
    /// Row groups that have not been started.
    groups: Range<usize>,
    /// See [`ScanUnit::rows`].
    rows: Option<Range<usize>>,
    pruner: ScanPruner,
    /// The rows to read of each row group. Empty until the first group is read.
    access: Vec<RowGroupAccess>,
    current: Option<ParquetRecordBatchStream<FileReader>>,
    /// The offsets of the rows that `current` has yet to return, if they are computed instead of decoded.
    computed_offsets: Option<VecDeque<Range<i64>>>,
}

impl FileScan {
    fn new(
        scan: Arc<PartitionScan>,
        file: &DataFile,
        unit: &ScanUnit,
        reader: FileReader,
        footer: Arc<FileFooter>,
    ) -> Result<Self> {
        let (table, metadata) = (&scan.table, footer.metadata.metadata());
        let ScanUnit { log, part: (part, parts), .. } = *unit;
        let stored = footer.metadata.schema();
        let mut roots = Vec::new();
        // DataFusion also looks up a column by its index in the table.
        let width = stored.fields().len().max(table.schema.fields().len());
        let mut statistics_fields = vec![Field::new("", DataType::Null, true); width];
        for (column, field) in table.schema.fields().iter().enumerate() {
            let physical = table.logs[log].field(column);
            let root = physical.and_then(|physical| stored.index_of(physical.name()).ok());
            match (root, physical) {
                (Some(root), _) if has_same_values(stored.field(root).data_type(), field.data_type()) => {
                    statistics_fields[root] = field.as_ref().clone();
                }
                (None, Some(physical)) if !physical.is_nullable() => {
                    return Err(ParquetError::General(format!("the file has no column {:?}", physical.name())));
                }
                _ => {}
            }
            roots.push(root);
        }
        let filters_offsets = !table.visibility.includes_offsets(&(file.start..file.end));
        let filters_stamps = !table.visibility.includes_stamp(file.ts_us.1);
        let filtered = [filters_offsets.then_some(OFFSET_INDEX), filters_stamps.then_some(table.stamp_index())];
        let needed = scan.projection.columns.iter().copied().chain(filtered.into_iter().flatten());
        let mut entry_root = None;
        if table.logs[log].is_untyped && scan.reads_values() {
            entry_root = Some(stored.index_of(table.logs[log].layout.arrow().field(ENTRY_INDEX).name())?);
        }
        let mut decoded: Vec<usize> = needed.filter_map(|column| roots[column]).chain(entry_root).collect();
        decoded.sort_unstable();
        decoded.dedup();
        let group_count = metadata.num_row_groups();
        let groups = group_count * part / parts..group_count * (part + 1) / parts;
        let mut layouts = groups.clone().map(|group| RowGroupLayout::new(metadata, group));
        let computes_offsets = roots[OFFSET_INDEX] == Some(0)
            && matches!(decoded[..], [0, _, ..])
            && layouts.all(|layout| layout.first_consecutive_offset().is_some());
        Ok(Self {
            computed_offsets: computes_offsets.then(VecDeque::new),
            statistics_schema: Schema::new(Fields::from(statistics_fields)),
            positions: roots.iter().map(|root| decoded.binary_search(root.as_ref()?).ok()).collect(),
            entry_position: entry_root.and_then(|root| decoded.binary_search(&root).ok()),
            decoded,
            filters_offsets,
            filters_stamps,
            groups,
            rows: unit.rows.clone(),
            pruner: scan.pruner(),
            access: Vec::new(),
            current: None,
            scan,
            reader,
            footer,
        })
    }

    async fn next_batch(&mut self) -> Result<Option<RecordBatch>> {
        loop {
            if let Some(batches) = &mut self.current {
                match batches.next().await.transpose()? {
                    Some(batch) => return self.convert(batch).map(Some),
                    None => self.current = None,
                }
            }
            if self.pruner.refresh() || self.access.is_empty() {
                let metadata = self.footer.metadata.metadata();
                self.access = self.pruner.match_row_groups(metadata, &self.statistics_schema, &self.groups);
            }
            let next = if self.scan.is_newest_first { self.groups.next_back() } else { self.groups.next() };
            let Some(group) = next else { return Ok(None) };
            if self.access[group].should_scan() {
                self.current = Some(self.open_row_group(group).await?);
            }
        }
    }

    async fn open_row_group(&mut self, group: usize) -> Result<ParquetRecordBatchStream<FileReader>> {
        let metadata = self.footer.metadata.clone();
        let layout = RowGroupLayout::new(metadata.metadata(), group);
        let mut reader = self.reader.clone();
        // The checksum covers the whole row group, so only later scans read just the pages that they need.
        if let Some(range) = layout.checksummed_bytes()
            && !self.decoded.is_empty()
            && !self.footer.verified[group].load(Relaxed)
        {
            let (buffered, bytes) = reader.with_buffer(range).await?;
            if !layout.matches_checksum(&bytes) {
                return Err(ParquetError::General(format!("checksum mismatch in row group {group}")));
            }
            self.footer.verified[group].store(true, Relaxed);
            reader = buffered;
        }
        let decoded = self.decoded.iter().skip(self.computed_offsets.is_some().into());
        let projection = ProjectionMask::roots(metadata.parquet_schema(), decoded.copied());
        let batch_rows = (MAX_BATCH_BYTES / layout.row_bytes().max(1)).clamp(1, MAX_BATCH_ROWS);
        let mut builder = ParquetRecordBatchStreamBuilder::new_with_metadata(reader, metadata.clone())
            .with_row_groups(vec![group])
            .with_projection(projection)
            .with_batch_size(batch_rows as usize);
        let group_rows = metadata.metadata().row_group(group).num_rows() as usize;
        let wanted =
            self.rows.clone().map(|rows| RowSelection::from_consecutive_ranges([rows].into_iter(), group_rows));
        let selection = match (&self.access[group], wanted) {
            (RowGroupAccess::Selection(matching), Some(wanted)) => Some(matching.intersection(&wanted)),
            (RowGroupAccess::Selection(matching), None) if layout.can_skip_rows() => Some(matching.clone()),
            (_, wanted) => wanted,
        };
        if let (Some(offsets), Some(first)) = (&mut self.computed_offsets, layout.first_consecutive_offset()) {
            *offsets = selected_offsets(first..first + group_rows as i64, selection.as_ref());
        }
        if let Some(selection) = selection {
            builder = builder.with_row_selection(selection);
        }
        builder.build()
    }

    /// Removes the hidden rows of a decoded batch, and converts it to the projection's columns.
    fn convert(&mut self, mut batch: RecordBatch) -> Result<RecordBatch> {
        if let Some(ranges) = &mut self.computed_offsets {
            let offsets: ArrayRef = Arc::new(take_offsets(ranges, batch.num_rows()));
            batch =
                RecordBatch::try_from_iter([&offsets].into_iter().chain(batch.columns()).map(|it| ("", it.clone())))?;
        }
        let table = &self.scan.table;
        let column =
            |batch: &RecordBatch, column: usize| self.positions[column].map(|index| batch.column(index).clone());
        let mut visible = None;
        if let Some(offsets) = column(&batch, OFFSET_INDEX).filter(|_| self.filters_offsets) {
            visible = Some(test_integers(&offsets, |offset| table.visibility.includes_offset(offset))?);
        }
        if let Some(stamps) = column(&batch, table.stamp_index()).filter(|_| self.filters_stamps) {
            let old_enough = test_integers(&stamps, |ts_us| table.visibility.includes_stamp(ts_us))?;
            visible = Some(visible.map_or_else(|| Ok(old_enough.clone()), |visible| and(&visible, &old_enough))?);
        }
        if let Some(visible) = visible {
            batch = filter_record_batch(&batch, &visible)?;
        }
        let entries = self.entry_position.map(|index| batch.column(index));
        Ok(self.scan.batch(batch.num_rows(), entries, |index| column(&batch, index))?)
    }
}

/// Returns the parts of a row group's `offsets` that `selection` reads.
fn selected_offsets(mut offsets: Range<i64>, selection: Option<&RowSelection>) -> VecDeque<Range<i64>> {
    let Some(selection) = selection else { return [offsets].into() };
    let ranges = selection.iter().filter_map(|selector| {
        let start = offsets.start;
        offsets.start += selector.row_count as i64;
        (!selector.skip).then_some(start..offsets.start)
    });
    ranges.collect()
}

/// Removes the first `count` offsets of `ranges`.
fn take_offsets(ranges: &mut VecDeque<Range<i64>>, count: usize) -> Int64Array {
    let mut offsets = Vec::with_capacity(count);
    while offsets.len() < count
        && let Some(range) = ranges.pop_front()
    {
        let end = range.end.min(range.start + (count - offsets.len()) as i64);
        offsets.extend(range.start..end);
        if end < range.end {
            ranges.push_front(end..range.end);
        }
    }
    offsets.into()
}

fn test_integers(array: &ArrayRef, test: impl Fn(i64) -> bool) -> Result<BooleanArray> {
    Ok(BooleanArray::from_unary(cast(array, &DataType::Int64)?.as_primitive::<Int64Type>(), test))
}

/// Whether the statistics of a column of type `stored` are valid for its values as type `sql`.
pub(super) fn has_same_values(stored: &DataType, sql: &DataType) -> bool {
    match (stored, sql) {
        (DataType::Int64, DataType::Timestamp(..)) => true,
        (DataType::Timestamp(stored, _), DataType::Timestamp(sql, _)) => stored == sql,
        _ => stored == sql && !sql.is_nested(),
    }
}
