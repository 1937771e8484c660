//! Divides an ordered scan into chunks, and sequences them by the earliest time that each can contain.
//!
//! Once a chunk's turn has come, no unread row is earlier than its bound, whatever the order of the offsets is.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::array::Array as _;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use parquet::file::metadata::ParquetMetaData;
use parquet::file::page_index::column_index::ColumnIndexMetaData;
use parquet::file::statistics::Statistics;

use super::exec::{PartitionScan, open_unit};
use super::file_scan::{has_same_values, read_footer};
use super::order::{ScanOrder, rank, ranks};
use super::pruning::unit_bounds;
use super::table::ScanUnit;
use crate::error::QueryError;

/// A chunk consists of whole pages, and ends once it has this many rows. Each chunk decodes the dictionaries again.
const CHUNK_ROWS: usize = 120_000;

/// Rows of a file or of the journal, and a lower bound of their [`rank`]s.
pub(super) struct Chunk {
    pub(super) bound: i64,
    pub(super) unit: ScanUnit,
}

enum Pending {
    /// A file or a range of unsealed rows.
    Whole(ScanUnit),
    Chunk(ScanUnit),
}

struct ChunkQueue {
    /// A scan of the time column alone.
    times: Arc<PartitionScan>,
    order: ScanOrder,
    /// The second part of a key keeps equal bounds in the order of their insertion.
    pending: BTreeMap<(i64, usize), Pending>,
    inserted: usize,
}

/// Returns the chunks of `units` in ascending order of their bounds. A file's footer is read only when its turn has come.
pub(super) fn chunks(
    times: Arc<PartitionScan>,
    units: &[ScanUnit],
    order: ScanOrder,
) -> BoxStream<'static, Result<Chunk, QueryError>> {
    let bounds = unit_bounds(&times.table, units, order.column, order.is_descending);
    let bounds = bounds.and_then(|bounds| ranks(&bounds, order.is_descending).ok());
    let mut queue = ChunkQueue { times, order, pending: BTreeMap::new(), inserted: 0 };
    for (index, unit) in units.iter().enumerate() {
        let known = bounds.as_ref().filter(|bounds| bounds.is_valid(index));
        queue.insert(known.map_or(i64::MIN, |bounds| bounds.value(index)), Pending::Whole(unit.clone()));
    }
    stream::try_unfold(queue, |mut queue| async { Ok(queue.pop().await?.map(|chunk| (chunk, queue))) }).boxed()
}

impl ChunkQueue {
    fn insert(&mut self, bound: i64, pending: Pending) {
        self.inserted += 1;
        self.pending.insert((bound, self.inserted), pending);
    }

    async fn pop(&mut self) -> Result<Option<Chunk>, QueryError> {
        while let Some(((bound, _), pending)) = self.pending.pop_first() {
            match pending {
                Pending::Chunk(unit) => return Ok(Some(Chunk { bound, unit })),
                Pending::Whole(unit) => {
                    for (known, chunk) in self.divide(unit).await? {
                        let bound = match known {
                            Some(time) => rank(time, self.order.is_descending),
                            None => self.measure(chunk.clone()).await?,
                        };
                        self.insert(bound, Pending::Chunk(chunk));
                    }
                }
            }
        }
        Ok(None)
    }

    /// Returns the chunks of a unit, each with its first time in the scan's direction if statistics have it.
    async fn divide(&mut self, unit: ScanUnit) -> Result<Vec<(Option<i64>, ScanUnit)>, QueryError> {
        let table = &self.times.table;
        let Some(file) = table.data_file(&unit) else { return Ok(vec![(None, unit)]) };
        let (_, footer) = read_footer(table, unit.log, file).await?;
        let metadata = footer.metadata.metadata();
        let sql_type = table.schema.field(self.order.column).data_type();
        let leaf = table.logs[unit.log].field(self.order.column).and_then(|field| {
            let stored = footer.metadata.schema().field_with_name(field.name()).ok()?;
            let mut leaves = metadata.file_metadata().schema_descr().columns().iter();
            let leaf = leaves.position(|leaf| leaf.path().parts() == std::slice::from_ref(field.name()))?;
            has_same_values(stored.data_type(), sql_type).then_some(leaf)
        });
        let groups = metadata.num_row_groups();
        let mut chunks = Vec::new();
        for group in 0..groups {
            let whole = ScanUnit { part: (group, groups), ..unit.clone() };
            let can_divide = streamcast_table::RowGroupLayout::new(metadata, group).can_skip_rows();
            match leaf.filter(|_| can_divide).and_then(|leaf| self.divide_group(metadata, leaf, &whole)) {
                Some(parts) => chunks.extend(parts),
                None => chunks.push((leaf.and_then(|leaf| self.group_bound(metadata, leaf, group)), whole)),
            }
        }
        Ok(chunks)
    }

    fn group_bound(&self, metadata: &ParquetMetaData, leaf: usize, group: usize) -> Option<i64> {
        let Statistics::Int64(statistics) = metadata.row_group(group).column(leaf).statistics()? else { return None };
        if self.order.is_descending { statistics.max_opt() } else { statistics.min_opt() }.copied()
    }

    /// Divides a row group by its page index, if it has one.
    fn divide_group(
        &self,
        metadata: &ParquetMetaData,
        leaf: usize,
        whole: &ScanUnit,
    ) -> Option<Vec<(Option<i64>, ScanUnit)>> {
        let group = whole.part.0;
        let index = metadata.page_index_for_row_group(group);
        let ColumnIndexMetaData::INT64(bounds) = index.column_index(leaf)? else { return None };
        let pages = index.offset_index(leaf)?.page_locations();
        let group_rows = metadata.row_group(group).num_rows() as usize;
        let is_descending = self.order.is_descending;
        let mut chunks = Vec::new();
        let mut start = 0;
        let mut first_time = None;
        for page in 0..pages.len() {
            let time = if is_descending { bounds.max_value(page) } else { bounds.min_value(page) };
            first_time = first_time.into_iter().chain(time.copied()).min_by_key(|time| rank(*time, is_descending));
            let end = pages.get(page + 1).map_or(group_rows, |next| next.first_row_index as usize);
            if end >= start + CHUNK_ROWS || page + 1 == pages.len() {
                chunks.push((first_time.take(), ScanUnit { rows: Some(start..end), ..whole.clone() }));
                start = end;
            }
        }
        (start == group_rows).then_some(chunks)
    }

    /// Finds the bound of a chunk by reading its times.
    async fn measure(&mut self, chunk: ScanUnit) -> Result<i64, QueryError> {
        let mut batches = open_unit(self.times.clone(), chunk).await?;
        let mut bound = i64::MAX;
        while let Some(batch) = batches.try_next().await? {
            let ranks = ranks(batch.column(0), self.order.is_descending).map_err(QueryError::from_arrow)?;
            bound = bound.min(arrow::compute::min(&ranks).unwrap_or(i64::MAX));
        }
        Ok(bound)
    }
}
