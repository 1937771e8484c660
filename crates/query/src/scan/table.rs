//! The table provider of one stream, which divides a scan into units of work.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use arrow::datatypes::SchemaRef;
use async_trait::async_trait;
use datafusion::catalog::{Session, TableProvider};
use datafusion::common::{DFSchema, ScalarValue};
use datafusion::error::Result;
use datafusion::logical_expr::utils::conjunction;
use datafusion::logical_expr::{Expr, TableProviderFilterPushDown, TableType, ident, lit};
use datafusion::physical_plan::ExecutionPlan;
use streamcast_columnar::TableLayout;
use streamcast_table::{DataFile, UNKNOWN_TIMESTAMPS};

use super::columns::{LogColumns, OFFSET_INDEX, UTC, table_schema};
use super::exec::StreamScanExec;
use super::file_cache::FileCache;
use super::order::ScanOrder;
use super::pruning::ScanPruner;
use super::visibility::RowVisibility;
use crate::engine::QueryRequest;
use crate::error::QueryError;
use crate::source::StreamSnapshot;

/// A file is shared between partitions if each gets at least this much of it.
const MIN_FILE_PART_BYTES: u64 = 4 << 20;

/// The unsealed rows are divided into at most this many units, each of at least [`MIN_UNSEALED_UNIT_ROWS`] offsets.
const MAX_UNSEALED_UNITS: u64 = 256;
const MIN_UNSEALED_UNIT_ROWS: u64 = 8192;

/// A stream as one query sees it.
pub(super) struct TableState {
    pub(super) name: String,
    pub(super) schema: SchemaRef,
    pub(super) snapshot: StreamSnapshot,
    /// One entry per log of `snapshot`.
    pub(super) logs: Vec<LogColumns>,
    pub(super) visibility: RowVisibility,
    pub(super) files: Arc<FileCache>,
}

/// Rows that are pruned together and read by one partition.
#[derive(Debug, Clone)]
pub(super) struct ScanUnit {
    pub(super) log: usize,
    /// Index of the file in its log; `None` for unsealed rows.
    pub(super) file: Option<usize>,
    /// The unit has part `part.0` of the file's row groups, which are divided into `part.1` parts.
    pub(super) part: (usize, usize),
    /// The rows to read, if the part is one row group. `None` stands for all.
    pub(super) rows: Option<Range<usize>>,
    pub(super) offsets: Range<i64>,
    /// Inclusive bounds of the stamps.
    pub(super) ts_us: (i64, i64),
}

/// The projected columns of a scan.
#[derive(Debug)]
pub(super) struct Projection {
    /// Indices into the table's schema.
    pub(super) columns: Vec<usize>,
    pub(super) schema: SchemaRef,
}

impl TableState {
    pub(super) fn stamp_index(&self) -> usize {
        self.schema.fields().len() - 1
    }

    pub(super) fn data_file(&self, unit: &ScanUnit) -> Option<&DataFile> {
        unit.file.map(|index| &self.snapshot.logs[unit.log].files[index])
    }

    /// Returns the limits of an as-of query as filters, so that they also prune.
    fn as_of_filters(&self, as_of_offset: Option<i64>) -> impl Iterator<Item = Expr> {
        let column = |index| ident(self.schema.field(index).name());
        let stamp = |ts_us| lit(ScalarValue::TimestampMicrosecond(Some(ts_us), Some(UTC.into())));
        let by_offset = as_of_offset.map(|offset| column(OFFSET_INDEX).lt_eq(lit(offset)));
        let by_time = self.visibility.max_ts_us.map(|ts_us| column(self.stamp_index()).lt_eq(stamp(ts_us)));
        by_offset.into_iter().chain(by_time)
    }

    /// Lists the units that may have matching rows, in offset order.
    async fn plan_units(&self, pruner: &ScanPruner, partitions: usize) -> Result<Vec<ScanUnit>> {
        let mut units = Vec::new();
        for (log, rows) in self.snapshot.logs.iter().enumerate() {
            for (index, file) in rows.files.iter().enumerate() {
                let offsets = self.visibility.clamp(&(file.start..file.end));
                let parts = ((file.size_bytes / MIN_FILE_PART_BYTES) as usize).clamp(1, partitions);
                let unit =
                    ScanUnit { log, file: Some(index), part: (0, parts), rows: None, offsets, ts_us: file.ts_us };
                units.extend((0..parts).map(|part| ScanUnit { part: (part, parts), ..unit.clone() }));
            }
            let Some(unsealed) = &rows.unsealed else { continue };
            let mut offsets = self.visibility.clamp(&unsealed.offsets);
            if !offsets.is_empty()
                && let Some(ts_us) = pruner.lowest_matching_stamp(self, log, &offsets)
            {
                let first = unsealed.reader.skip_before(offsets.clone(), ts_us).await;
                offsets.start = offsets.start.max(first.map_err(QueryError::into_datafusion)?);
            }
            let step = (offsets.end.abs_diff(offsets.start) / MAX_UNSEALED_UNITS).max(MIN_UNSEALED_UNIT_ROWS);
            units.extend(offsets.clone().step_by(step as usize).map(|start| {
                let offsets = start..start.saturating_add_unsigned(step).min(offsets.end);
                ScanUnit { log, file: None, part: (0, 1), rows: None, offsets, ts_us: UNKNOWN_TIMESTAMPS }
            }));
        }
        units.retain(|unit| !unit.offsets.is_empty());
        let mut matches = pruner.match_units(self, &units).into_iter();
        units.retain(|_| matches.next() != Some(false));
        units.sort_by_key(|unit| unit.offsets.start);
        Ok(units)
    }
}

/// The table of one stream within one query.
#[derive(Clone)]
pub(crate) struct StreamTable {
    state: Arc<TableState>,
    as_of_offset: Option<i64>,
    order: Option<ScanOrder>,
}

impl StreamTable {
    pub(crate) fn new(
        name: &str,
        mut snapshot: StreamSnapshot,
        request: &QueryRequest,
        files: Arc<FileCache>,
    ) -> Result<Self, QueryError> {
        let invalid = |error| QueryError::read(name, error);
        let logs =
            snapshot.logs.iter().map(|log| Ok(LogColumns::new(log.layout().map_err(invalid)?, &snapshot.schema)));
        let logs = logs.collect::<Result<Vec<_>, QueryError>>()?;
        let schema = Arc::new(table_schema(&TableLayout::new(&snapshot.schema).map_err(invalid)?, &logs));
        let end = snapshot.offsets.end.min(request.as_of_offset.map_or(i64::MAX, |offset| offset.saturating_add(1)));
        let erased = std::mem::take(&mut snapshot.erased);
        let visibility = RowVisibility::new(snapshot.offsets.start..end, erased, request.as_of_ts_us);
        let state = TableState { name: name.to_owned(), schema, snapshot, logs, visibility, files };
        Ok(Self { state: Arc::new(state), as_of_offset: request.as_of_offset, order: None })
    }

    pub(crate) fn name(&self) -> &str {
        &self.state.name
    }

    pub(crate) fn stream_schema(&self) -> &streamcast_proto::Schema {
        &self.state.snapshot.schema
    }

    /// See [`StreamSnapshot::latest_by`].
    pub(crate) fn latest_by(&self) -> Option<&[String]> {
        self.state.snapshot.latest_by.as_deref()
    }

    /// The order of the table's scans, if it is not that of storage.
    pub(crate) fn order(&self) -> Option<ScanOrder> {
        self.order
    }

    pub(crate) fn with_order(self, order: ScanOrder) -> Self {
        Self { order: Some(order), ..self }
    }
}

impl fmt::Debug for StreamTable {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name())
    }
}

#[async_trait]
impl TableProvider for StreamTable {
    fn schema(&self) -> SchemaRef {
        self.state.schema.clone()
    }

    fn table_type(&self) -> TableType {
        TableType::Base
    }

    fn supports_filters_pushdown(&self, filters: &[&Expr]) -> Result<Vec<TableProviderFilterPushDown>> {
        Ok(vec![TableProviderFilterPushDown::Inexact; filters.len()])
    }

    async fn scan(
        &self,
        session: &dyn Session,
        projection: Option<&[usize]>,
        filters: &[Expr],
        _limit: Option<usize>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let table = &self.state;
        let columns = projection.map_or_else(|| (0..table.schema.fields().len()).collect(), <[usize]>::to_vec);
        let projection = Projection { schema: Arc::new(table.schema.project(&columns)?), columns };
        let schema = DFSchema::try_from(table.schema.clone())?;
        // A filter that needs other inputs, such as a subquery's result, does not prune.
        let filters = filters.iter().filter(|filter| session.create_physical_expr((*filter).clone(), &schema).is_ok());
        let filter = conjunction(filters.cloned().chain(table.as_of_filters(self.as_of_offset)));
        let filter = filter.map(|filter| session.create_physical_expr(filter, &schema)).transpose()?;
        let pruner = ScanPruner::new(filter, &table.schema);
        let partitions = if self.order.is_some() { 1 } else { session.config().target_partitions() };
        let units = table.plan_units(&pruner, partitions).await?;
        Ok(Arc::new(StreamScanExec::new(table.clone(), projection, pruner, units, partitions, self.order)))
    }
}
