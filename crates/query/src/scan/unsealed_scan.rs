//! Converts unsealed rows from JSON to record batches, one page at a time.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{ArrayRef, Int64Array, RecordBatch};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use streamcast_columnar::RecordBatchBuilder;
use streamcast_sys::throttle;

use super::columns::{ENTRY_INDEX, OFFSET_INDEX};
use super::exec::{BatchStream, PartitionScan};
use super::file_scan::{MAX_BATCH_BYTES, MAX_BATCH_ROWS};
use crate::error::QueryError;
use crate::source::RowPage;

/// Offsets per batch of a scan without columns.
const COUNTED_ROWS: i64 = MAX_BATCH_ROWS as i64;

/// An offset, a stamp and canonical JSON.
type Row<'a> = (i64, i64, &'a [u8]);

pub(super) fn scan_unsealed(scan: Arc<PartitionScan>, log: usize, offsets: Range<i64>) -> BatchStream {
    let pages = stream::try_unfold(offsets, move |offsets| read_page(scan.clone(), log, offsets));
    pages.map_ok(|batches| stream::iter(batches).map(Ok)).try_flatten().boxed()
}

/// Returns the batches of the first page of `offsets`, and the remaining offsets.
async fn read_page(
    scan: Arc<PartitionScan>,
    log: usize,
    offsets: Range<i64>,
) -> Result<Option<(Vec<RecordBatch>, Range<i64>)>, QueryError> {
    let table = &scan.table;
    let Some(unsealed) = table.snapshot.logs[log].unsealed.as_ref().filter(|_| !offsets.is_empty()) else {
        return Ok(None);
    };
    if scan.projection.columns.is_empty() && table.visibility.max_ts_us.is_none() && unsealed.reader.is_dense() {
        let end = offsets.end.min(offsets.start + COUNTED_ROWS);
        let batch = scan.batch(table.visibility.count(&(offsets.start..end)), None, |_| None);
        return Ok(Some((vec![batch.map_err(|error| QueryError::read(&table.name, error))?], end..offsets.end)));
    }
    let page = unsealed.reader.read_page(offsets.clone()).await?;
    if page.next_offset <= offsets.start {
        return Err(QueryError::read(&table.name, format!("no rows were returned at offset {}", offsets.start)));
    }
    Ok(Some((convert_page(&scan, log, &page, &offsets)?, page.next_offset..offsets.end)))
}

fn convert_page(
    scan: &PartitionScan,
    log: usize,
    page: &RowPage,
    offsets: &Range<i64>,
) -> Result<Vec<RecordBatch>, QueryError> {
    let (table, visibility) = (&scan.table, &scan.table.visibility);
    let is_visible = |(offset, ts_us, _): &Row<'_>| {
        offsets.contains(offset) && visibility.includes_offset(*offset) && visibility.includes_stamp(*ts_us)
    };
    let rows: Vec<Row<'_>> = page.iter().filter(is_visible).collect();
    let row_bytes = table.logs[log].layout.schema().slot_bits() / 8;
    let batch_rows = (MAX_BATCH_BYTES / row_bytes.max(1)).clamp(1, MAX_BATCH_ROWS) as usize;
    let batches = rows.chunks(batch_rows).map(|rows| convert_rows(scan, log, rows));
    batches.collect::<Result<_, _>>().map_err(|reason| QueryError::read(&table.name, reason))
}

fn convert_rows(scan: &PartitionScan, log: usize, rows: &[Row<'_>]) -> Result<RecordBatch, String> {
    let columns = &scan.table.logs[log];
    let mut parsed = None;
    if scan.reads_values() {
        let mut builder = RecordBatchBuilder::new(columns.layout.clone());
        for some_rows in rows.chunks(64) {
            throttle();
            let pushed = some_rows.iter().try_for_each(|&(offset, ts_us, json)| builder.push(offset, ts_us, json));
            pushed.map_err(|error| error.to_string())?;
        }
        parsed = Some(builder.finish().map_err(|error| error.to_string())?);
    }
    let find = |column: usize| -> Option<ArrayRef> {
        match &parsed {
            Some(batch) => columns.positions[column].map(|index| batch.column(index).clone()),
            None if column == OFFSET_INDEX => {
                Some(Arc::new(Int64Array::from_iter_values(rows.iter().map(|row| row.0))))
            }
            None => Some(Arc::new(Int64Array::from_iter_values(rows.iter().map(|row| row.1)))),
        }
    };
    let entries = parsed.as_ref().filter(|_| columns.is_untyped).map(|batch| batch.column(ENTRY_INDEX));
    scan.batch(rows.len(), entries, find).map_err(|error| error.to_string())
}
