//! Reads the rows of a view's sources, recomputes its windows, and reads its stored rows.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray as _, RecordBatch};
use arrow::buffer::ScalarBuffer;
use arrow::compute::{CastOptions, cast_with_options};
use arrow::datatypes::{Int64Type, SchemaRef};
use datafusion::catalog::TableProvider as _;
use datafusion::common::exec_datafusion_err;
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::datasource::empty::EmptyTable;
use datafusion::datasource::provider_as_source;
use datafusion::error::Result;
use datafusion::execution::SendableRecordBatchStream;
use datafusion::logical_expr::expr_rewriter::unnormalize_cols;
use datafusion::logical_expr::{Expr, Filter, LogicalPlan, LogicalPlanBuilder, TableScan};
use datafusion::physical_plan::execute_stream;
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use streamcast_columnar::{RecordBatchBuilder, TableLayout};

use super::bins::{is_in_windows, micros};
use super::describe::stream_of;
use super::plan::{ViewPlan, guarded};
use super::result::ResultRows;
use super::shape::{Shape, refusal, refuse};
use super::steps::{batch_of, relaxed};
use crate::engine::QueryRequest;
use crate::error::QueryError;
use crate::output::OutputFormat;
use crate::sandbox;
use crate::scan::{OFFSET_INDEX, ScanOrder, StreamTable};
use crate::series;
use crate::source::{RowPage, StreamSnapshot};

/// Batches of source rows, in offset order.
pub type SourceStream = BoxStream<'static, Result<SourceRows, QueryError>>;

/// Batches of a view's rows.
pub type ResultStream = BoxStream<'static, Result<ResultRows, QueryError>>;

/// Rows of a source in offset order, with the columns that the view reads.
#[derive(Debug, Clone)]
pub struct SourceRows {
    pub(super) batch: RecordBatch,
    offsets: ScalarBuffer<i64>,
    stamps: ScalarBuffer<i64>,
}

impl SourceRows {
    /// The offset of each row.
    #[must_use]
    pub fn offsets(&self) -> &[i64] {
        &self.offsets
    }

    /// The time at which each row was accepted, in microseconds.
    #[must_use]
    pub fn stamps(&self) -> &[i64] {
        &self.stamps
    }

    /// Removes the first `count` rows, and returns them.
    #[must_use]
    pub fn take_first(&mut self, count: usize) -> Self {
        let part = |start, length| Self {
            batch: self.batch.slice(start, length),
            offsets: self.offsets.slice(start, length),
            stamps: self.stamps.slice(start, length),
        };
        let (first, rest) = (part(0, count), part(count, self.offsets.len() - count));
        *self = rest;
        first
    }
}

/// The columns that a view reads from one source.
struct SourceColumns {
    /// Positions in the source's table.
    columns: Vec<usize>,
    stamp: usize,
    schema: SchemaRef,
}

impl SourceColumns {
    fn of(scan: &TableScan) -> Self {
        let count = scan.source.schema().fields().len();
        let columns = scan.projection.clone().unwrap_or_else(|| (0..count).collect());
        Self { columns, stamp: count - 1, schema: relaxed(&scan.projected_schema) }
    }

    /// `find` returns the values of the table's column at a position.
    fn rows<'a>(&self, find: impl Fn(usize) -> &'a ArrayRef) -> Result<SourceRows> {
        let strict = CastOptions { safe: false, ..CastOptions::default() };
        let columns = self.columns.iter().zip(self.schema.fields());
        let columns = columns.map(|(column, field)| cast_with_options(find(*column), field.data_type(), &strict));
        let offsets = find(OFFSET_INDEX).as_primitive::<Int64Type>().values().clone();
        let batch = batch_of(&self.schema, columns.collect::<Result<_, _>>()?, offsets.len())?;
        Ok(SourceRows { batch, offsets, stamps: micros(find(self.stamp))? })
    }
}

/// Returns `plan` with scans that only have a schema. A snapshot would keep its files from being deleted.
pub(super) fn without_snapshots(plan: LogicalPlan) -> Result<LogicalPlan> {
    let replaced = plan.transform_up(|mut node| {
        if let LogicalPlan::TableScan(scan) = &mut node {
            scan.source = provider_as_source(Arc::new(EmptyTable::new(scan.source.schema())));
        }
        Ok(Transformed::yes(node))
    })?;
    Ok(replaced.data)
}

/// Maps the batches of an operator, and turns its panics into errors.
fn convert<T: Send + 'static>(
    batches: SendableRecordBatchStream,
    map: impl Fn(RecordBatch) -> Result<T> + Send + 'static,
) -> BoxStream<'static, Result<T, QueryError>> {
    let batches = AssertUnwindSafe(batches).catch_unwind();
    batches
        .map(move |batch| batch.map_err(|it| QueryError::from_panic(&*it)).and_then(|it| guarded(|| map(it?))))
        .boxed()
}

/// Decodes the rows that a source stores under its current schema.
pub(super) struct PageDecoder {
    columns: SourceColumns,
    layout: TableLayout,
}

impl PageDecoder {
    pub(super) fn new(scan: &TableScan) -> Result<Self> {
        let layout = TableLayout::new(stream_of(scan)?.stream_schema()).map_err(|error| refusal(error.to_string()))?;
        Ok(Self { columns: SourceColumns::of(scan), layout })
    }

    fn decode(&self, page: &RowPage) -> Result<SourceRows> {
        let mut builder = RecordBatchBuilder::new(self.layout.clone());
        let pushed = page.iter().try_for_each(|(offset, ts_us, json)| builder.push(offset, ts_us, json));
        let batch = pushed.and_then(|()| builder.finish()).map_err(|error| exec_datafusion_err!("{error}"))?;
        self.columns.rows(|column| batch.column(column))
    }
}

impl ViewPlan {
    fn table(&self, name: &str, snapshot: StreamSnapshot) -> Result<StreamTable> {
        let request = QueryRequest::new("", OutputFormat::Json);
        StreamTable::new(name, snapshot, &request, self.engine.files().clone()).map_err(QueryError::into_datafusion)
    }

    /// Returns the table of the source `side`. Fails if its columns are not those of the plan.
    fn source_table(&self, side: usize, snapshot: StreamSnapshot) -> Result<(StreamTable, TableScan)> {
        let name = &self.description().sources[side].name;
        let (table, scan) = (self.table(name, snapshot)?, Shape::of(&self.plan)?.inputs[side].0.clone());
        let (planned, current) = (scan.source.schema(), table.schema());
        let mut fields = planned.fields().iter().zip(current.fields());
        if planned.fields().len() != current.fields().len()
            || fields.any(|(old, new)| old.name() != new.name() || old.data_type() != new.data_type())
        {
            return Err(QueryError::Unavailable(format!("stream {name:?} was migrated")).into_datafusion());
        }
        Ok((table, scan))
    }

    /// Converts rows that the source `side` has stored under the schema for which the view was planned.
    ///
    /// # Errors
    /// [`QueryError::Read`] if a row does not have that schema.
    pub fn decode(&self, side: usize, page: &RowPage) -> Result<SourceRows, QueryError> {
        let decoded = guarded(|| self.decoders[side].decode(page));
        decoded.map_err(|error| QueryError::read(&self.description().sources[side].name, error))
    }

    /// Reads the rows of `snapshot`, which is one of the source `side`. Rows that the query ignores may be missing.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be read, or the source was migrated.
    pub async fn scan(&self, side: usize, snapshot: StreamSnapshot) -> Result<SourceStream, QueryError> {
        let started = async {
            let (table, scan) = self.source_table(side, snapshot)?;
            let columns = SourceColumns::of(&scan);
            let mut read = [&columns.columns[..], &[OFFSET_INDEX, columns.stamp]].concat();
            read.sort_unstable();
            read.dedup();
            let table = table.with_order(ScanOrder { column: OFFSET_INDEX, is_descending: false });
            let operator = table.scan(&self.session, Some(&read), &unnormalize_cols(scan.filters), None).await?;
            Ok(convert(operator.execute(0, self.session.task_ctx())?, move |batch| {
                columns.rows(|column| batch.column(read.partition_point(|other| *other < column)))
            }))
        };
        started.await.map_err(QueryError::from_datafusion)
    }

    /// Runs the view's query on `snapshot` for the inclusive ranges of `windows`. The rows come in the order of their
    /// windows.
    ///
    /// # Errors
    /// As [`Self::scan`], or if the view has no windows.
    pub async fn recompute(
        self: &Arc<Self>,
        snapshot: StreamSnapshot,
        windows: &[(i64, i64)],
    ) -> Result<ResultStream, QueryError> {
        let plan = guarded(|| {
            let source = provider_as_source(Arc::new(self.source_table(0, snapshot)?.0));
            let Some(key) = Shape::of(&self.plan)?.window.map(|window| window.index) else {
                return refuse("the view has no windows");
            };
            let plan = self.plan.clone().transform_up(|mut node| {
                match &mut node {
                    LogicalPlan::TableScan(scan) => scan.source = source.clone(),
                    LogicalPlan::Aggregate(aggregate) => {
                        let window = aggregate.group_expr[key].clone().unalias_nested().data;
                        let condition = is_in_windows(&window, aggregate.input.schema(), windows)?;
                        let filter = Filter::try_new(condition, aggregate.input.clone())?;
                        aggregate.input = Arc::new(LogicalPlan::Filter(filter));
                    }
                    LogicalPlan::Sort(sort) => return Ok(Transformed::yes((*sort.input).clone())),
                    _ => {}
                }
                Ok(Transformed::yes(node))
            })?;
            let window = self.window_of(&plan.data)?;
            series::use_time_order(LogicalPlanBuilder::new(plan.data).sort([window.sort(true, true)])?.build()?, 1)
        })?;
        let this = self.clone();
        self.execute(&plan, move |batch| this.encoder.encode(batch.project(&this.visible)?.columns())).await
    }

    /// Reads the rows of `snapshot`, which is one of the view itself, in the inclusive ranges of `windows`. They come in
    /// the order of their windows.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be read, or the view has no windows.
    pub async fn stored_windows(
        self: &Arc<Self>,
        name: &str,
        snapshot: StreamSnapshot,
        windows: &[(i64, i64)],
    ) -> Result<ResultStream, QueryError> {
        let plan = guarded(|| {
            let source = provider_as_source(Arc::new(self.table(name, snapshot)?));
            let mut scan = LogicalPlanBuilder::scan("stored", source, None)?.build()?;
            let window = self.window_of(&scan)?;
            let condition = is_in_windows(&window, scan.schema(), windows)?;
            if let LogicalPlan::TableScan(scan) = &mut scan {
                scan.filters.push(condition.clone());
            }
            LogicalPlanBuilder::new(scan).filter(condition)?.sort([window.sort(true, true)])?.build()
        })?;
        let this = self.clone();
        self.execute(&plan, move |batch| {
            let offsets = batch.column(OFFSET_INDEX).as_primitive::<Int64Type>().values().to_vec();
            Ok(ResultRows { offsets, ..this.encoder.encode(&batch.columns()[1..batch.num_columns() - 1])? })
        })
        .await
    }

    fn window_of(&self, plan: &LogicalPlan) -> Result<Expr> {
        let name = self.description().window_column.as_ref().ok_or_else(|| refusal("the view has no windows"))?;
        Ok(plan.schema().qualified_field_with_unqualified_name(name)?.into())
    }

    async fn execute(
        &self,
        plan: &LogicalPlan,
        map: impl Fn(RecordBatch) -> Result<ResultRows> + Send + 'static,
    ) -> Result<ResultStream, QueryError> {
        let started = async {
            let operator = self.session.query_planner().create_physical_plan(plan, &self.session).await?;
            let control = self.engine.unlimited_control();
            control.finish_planning();
            execute_stream(sandbox::add_checkpoints(operator, plan, &control)?, self.session.task_ctx())
        };
        Ok(convert(started.await.map_err(QueryError::from_datafusion)?, map))
    }
}
