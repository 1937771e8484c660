//! The scan operator.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use arrow::array::{ArrayRef, AsArray as _, RecordBatch, RecordBatchOptions, new_null_array};
use arrow::compute::{CastOptions, SortOptions, cast_with_options};
use arrow::datatypes::DataType;
use arrow::error::ArrowError;
use datafusion::common::Statistics;
use datafusion::common::stats::Precision;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::config::ConfigOptions;
use datafusion::error::Result;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::expressions::{Column, DynamicFilterTracking};
use datafusion::physical_expr::{EquivalenceProperties, PhysicalSortExpr};
use datafusion::physical_plan::execution_plan::{Boundedness, EmissionType, SchedulingType, apply_expression_roots};
use datafusion::physical_plan::filter_pushdown::{ChildPushdownResult, FilterPushdownPhase, FilterPushdownPropagation};
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{
    DisplayAs, DisplayFormatType, ExecutionPlan, Partitioning, PhysicalExpr, PlanProperties, SortOrderPushdownResult,
};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _, future};

use super::columns::OFFSET_INDEX;
use super::file_scan::scan_file;
use super::order::ScanOrder;
use super::ordered_scan::scan_in_order;
use super::pruning::ScanPruner;
use super::schemaless::read_column;
use super::table::{Projection, ScanUnit, TableState};
use super::unsealed_scan::scan_unsealed;
use crate::error::QueryError;

/// Number of files whose footers a partition loads ahead, which hides the latency of a bucket.
pub(super) const OPEN_AHEAD_FILES: usize = 4;

pub(super) type BatchStream = BoxStream<'static, Result<RecordBatch, QueryError>>;

/// State shared by the scan units of one partition.
pub(super) struct PartitionScan {
    pub(super) table: Arc<TableState>,
    pub(super) projection: Arc<Projection>,
    pub(super) is_newest_first: bool,
    pruner: Mutex<ScanPruner>,
}

impl PartitionScan {
    /// Returns the same scan of other columns of the table.
    pub(super) fn with_columns(&self, columns: Vec<usize>) -> Result<Self, ArrowError> {
        Ok(Self {
            table: self.table.clone(),
            projection: Arc::new(Projection { schema: Arc::new(self.table.schema.project(&columns)?), columns }),
            is_newest_first: self.is_newest_first,
            pruner: Mutex::new(self.pruner()),
        })
    }

    /// Returns the pruner with the current values of its dynamic filters.
    pub(super) fn pruner(&self) -> ScanPruner {
        let mut pruner = self.pruner.lock().unwrap_or_else(PoisonError::into_inner);
        pruner.refresh();
        pruner.clone()
    }

    /// Builds a batch of `rows` rows. `find` returns the stored values of a table column, or `None` if
    /// the log has none. `entries` is the JSON text of an untyped log.
    pub(super) fn batch(
        &self,
        rows: usize,
        entries: Option<&ArrayRef>,
        find: impl Fn(usize) -> Option<ArrayRef>,
    ) -> Result<RecordBatch, ArrowError> {
        let strict = CastOptions { safe: false, ..CastOptions::default() };
        let entries = entries.map(|entries| cast_with_options(entries, &DataType::Utf8View, &strict)).transpose()?;
        let Projection { columns, schema } = &*self.projection;
        let arrays = columns.iter().zip(schema.fields()).map(|(column, field)| {
            let array = match (find(*column), &entries) {
                (Some(array), _) => array,
                (None, Some(entries)) if (1..self.table.stamp_index()).contains(column) => {
                    let values = read_column(entries.as_string_view(), &self.table.snapshot.schema, column - 1);
                    values.map_err(ArrowError::JsonError)?
                }
                (None, _) => return Ok(new_null_array(field.data_type(), rows)),
            };
            cast_with_options(&array, field.data_type(), &strict)
        });
        let options = RecordBatchOptions::new().with_row_count(Some(rows));
        RecordBatch::try_new_with_options(schema.clone(), arrays.collect::<Result<_, _>>()?, &options)
    }

    /// Whether any of the projected columns is neither the offset nor the stamp.
    pub(super) fn reads_values(&self) -> bool {
        self.projection.columns.iter().any(|column| (1..self.table.stamp_index()).contains(column))
    }

    fn may_match(&self, unit: &ScanUnit) -> bool {
        let pruner = self.pruner();
        pruner.dynamic_filters.is_empty() || pruner.match_units(&self.table, std::slice::from_ref(unit))[0]
    }
}

/// Reads the units that remain after pruning. Partition `p` of `n` reads every `n`th unit, starting with unit `p`.
#[derive(Clone)]
pub(super) struct StreamScanExec {
    table: Arc<TableState>,
    projection: Arc<Projection>,
    pruner: ScanPruner,
    units: Arc<[ScanUnit]>,
    is_newest_first: bool,
    order: Option<ScanOrder>,
    properties: Arc<PlanProperties>,
}

impl StreamScanExec {
    pub(super) fn new(
        table: Arc<TableState>,
        projection: Projection,
        pruner: ScanPruner,
        units: Vec<ScanUnit>,
        max_partitions: usize,
        order: Option<ScanOrder>,
    ) -> Self {
        let sort_key = order.and_then(|order| {
            let index = projection.columns.iter().position(|column| *column == order.column)?;
            let column = Arc::new(Column::new(projection.schema.field(index).name(), index));
            Some([PhysicalSortExpr::new(column, SortOptions::new(order.is_descending, false))])
        });
        let properties = PlanProperties::new(
            EquivalenceProperties::new_with_orderings(projection.schema.clone(), sort_key),
            Partitioning::UnknownPartitioning(units.len().clamp(1, max_partitions)),
            EmissionType::Incremental,
            Boundedness::Bounded,
        );
        // The checkpoint above each operator yields.
        let properties = Arc::new(properties.with_scheduling_type(SchedulingType::Cooperative));
        Self {
            table,
            projection: Arc::new(projection),
            pruner,
            units: units.into(),
            is_newest_first: false,
            order,
            properties,
        }
    }

    fn partitions(&self) -> usize {
        self.properties.output_partitioning().partition_count()
    }
}

impl fmt::Debug for StreamScanExec {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.fmt_as(DisplayFormatType::Default, formatter)
    }
}

impl DisplayAs for StreamScanExec {
    fn fmt_as(&self, _: DisplayFormatType, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let files = self.units.iter().filter(|unit| unit.file.is_some() && unit.part.0 == 0).count();
        let all_files: usize = self.table.snapshot.logs.iter().map(|log| log.files.len()).sum();
        let unsealed = self.units.iter().filter(|unit| unit.file.is_none());
        let unsealed: u64 = unsealed.map(|unit| unit.offsets.end.abs_diff(unit.offsets.start)).sum();
        let stream = &self.table.name;
        write!(formatter, "StreamScanExec: stream={stream}, files={files}/{all_files}, unsealed_offsets={unsealed}")?;
        let Some(ScanOrder { column, is_descending }) = self.order else { return Ok(()) };
        let direction = if is_descending { " DESC" } else { "" };
        write!(formatter, ", order={}{direction}", self.table.schema.field(column).name())
    }
}

impl ExecutionPlan for StreamScanExec {
    fn name(&self) -> &str {
        "StreamScanExec"
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        &self.properties
    }

    fn children(&self) -> Vec<&Arc<dyn ExecutionPlan>> {
        Vec::new()
    }

    fn apply_expressions(
        &self,
        visit: &mut dyn FnMut(&Arc<dyn PhysicalExpr>) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion> {
        apply_expression_roots(&self.pruner.dynamic_filters, visit)
    }

    fn with_new_children(self: Arc<Self>, _: Vec<Arc<dyn ExecutionPlan>>) -> Result<Arc<dyn ExecutionPlan>> {
        Ok(self)
    }

    /// The counts are only estimates for ordering joins: files may contain erased and expired rows.
    fn partition_statistics(&self, partition: Option<usize>) -> Result<Arc<Statistics>> {
        let rows = self.units.iter().map(|unit| match self.table.data_file(unit) {
            Some(file) => file.rows as usize / unit.part.1,
            None => unit.offsets.end.abs_diff(unit.offsets.start).min(u32::MAX.into()) as usize,
        });
        let rows = rows.sum::<usize>() / partition.map_or(1, |_| self.partitions());
        let mut statistics = Statistics::new_unknown(&self.projection.schema).with_num_rows(Precision::Inexact(rows));
        for column in &mut statistics.column_statistics {
            // This guess makes a join build its hash table from the groups of a stream, and not from the stream.
            column.distinct_count = Precision::Inexact(rows.isqrt().max(1));
        }
        Ok(Arc::new(statistics))
    }

    fn handle_child_pushdown_result(
        &self,
        _: FilterPushdownPhase,
        pushed: ChildPushdownResult,
        _: &ConfigOptions,
    ) -> Result<FilterPushdownPropagation<Arc<dyn ExecutionPlan>>> {
        let mut scan = self.clone();
        let filters = pushed.parent_filters.iter().map(|pushed| pushed.filter.clone());
        scan.pruner
            .dynamic_filters
            .extend(filters.filter(|filter| DynamicFilterTracking::classify(filter).contains_dynamic_filter()));
        Ok(FilterPushdownPropagation::all_unsupported(pushed).with_updated_node(Arc::new(scan)))
    }

    /// Reads the newest rows first for a descending order by offset or time, so that a `LIMIT` prunes the others.
    fn try_pushdown_sort(&self, order: &[PhysicalSortExpr]) -> Result<SortOrderPushdownResult<Arc<dyn ExecutionPlan>>> {
        let key = order.first().filter(|key| key.options.descending).and_then(|key| key.expr.downcast_ref::<Column>());
        let rises_with_offset =
            key.and_then(|key| self.table.schema.column_with_name(key.name())).is_some_and(|(index, field)| {
                index == OFFSET_INDEX || matches!(field.data_type(), DataType::Timestamp(..))
            });
        if !rises_with_offset || self.order.is_some() {
            return Ok(SortOrderPushdownResult::Unsupported);
        }
        Ok(SortOrderPushdownResult::Inexact { inner: Arc::new(Self { is_newest_first: true, ..self.clone() }) })
    }

    fn execute(&self, partition: usize, context: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        let mut units: Vec<ScanUnit> = self.units.iter().skip(partition).step_by(self.partitions()).cloned().collect();
        if self.is_newest_first {
            units.reverse();
        }
        let scan = Arc::new(PartitionScan {
            table: self.table.clone(),
            projection: self.projection.clone(),
            is_newest_first: self.is_newest_first,
            pruner: Mutex::new(self.pruner.clone()),
        });
        if let Some(order) = self.order {
            let batches = scan_in_order(&scan, &units, order, context)?;
            return Ok(Box::pin(RecordBatchStreamAdapter::new(self.schema(), batches)));
        }
        let opened = stream::iter(units).map(move |unit| open_unit(scan.clone(), unit)).buffered(OPEN_AHEAD_FILES);
        let batches = opened.try_flatten().map_err(QueryError::into_datafusion);
        Ok(Box::pin(RecordBatchStreamAdapter::new(self.schema(), batches)))
    }
}

pub(super) async fn open_unit(scan: Arc<PartitionScan>, unit: ScanUnit) -> Result<BatchStream, QueryError> {
    if !scan.may_match(&unit) {
        return Ok(stream::empty().boxed());
    }
    if let Some(file) = scan.table.data_file(&unit) {
        return scan_file(scan.clone(), file, &unit).await;
    }
    // Test the unit again when its turn comes, since the filters may have tightened.
    let batches = stream::once(future::lazy(move |_| match scan.may_match(&unit) {
        true => scan_unsealed(scan, unit.log, unit.offsets),
        false => stream::empty().boxed(),
    }));
    Ok(batches.flatten().boxed())
}
