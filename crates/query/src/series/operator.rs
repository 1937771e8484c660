//! The logical node and the physical operator that all time series operators share.

use std::cmp::Ordering;
use std::fmt;
use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch, RecordBatchOptions};
use arrow::compute::SortOptions;
use arrow::datatypes::SchemaRef;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{DFSchemaRef, Statistics, internal_datafusion_err};
use datafusion::error::{DataFusionError, Result};
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryReservation};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::logical_expr::{Expr, Extension, LogicalPlan, SortExpr, UserDefinedLogicalNodeCore};
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_expr::{
    Distribution, EquivalenceProperties, LexOrdering, OrderingRequirements, PhysicalSortExpr,
};
use datafusion::physical_plan::execution_plan::{Boundedness, EmissionType, apply_expression_roots};
use datafusion::physical_plan::statistics::{ChildStats, StatisticsArgs};
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{
    DisplayAs, DisplayFormatType, ExecutionPlan, InputDistributionRequirements, Partitioning, PhysicalExpr,
    PlanProperties,
};
use futures_util::stream;

use super::aggregate_plan::AggregateSpec;
use super::as_of::AsOfSpec;
use super::fallback::WithFallback;
use super::gap_fill::GapFillSpec;
use super::keyed_aggregate::KeyedAggregate;
use super::keyed_window::KeyedWindow;
use super::window_plan::WindowSpec;
use super::{as_of_merge, gap_rows};

/// The work of an operator. Each kind documents the layout of its expressions.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum SeriesKind {
    AsOfJoin(AsOfSpec),
    KeyedWindow(WindowSpec),
    KeyedAggregate(AggregateSpec),
    GapFill(GapFillSpec),
}

impl SeriesKind {
    fn name(&self) -> &'static str {
        match self {
            Self::AsOfJoin(_) => "AsOfJoinExec",
            Self::KeyedWindow(_) => "KeyedWindowExec",
            Self::KeyedAggregate(_) => "KeyedAggregateExec",
            Self::GapFill(_) => "GapFillExec",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct SeriesInput {
    pub(crate) plan: LogicalPlan,
    /// The expressions that the operator evaluates on this input.
    pub(crate) exprs: Vec<Expr>,
    /// The order that DataFusion must establish. Empty if none is needed, or if a scan provides it.
    pub(crate) sort_by: Vec<SortExpr>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct SeriesNode {
    pub(crate) kind: SeriesKind,
    pub(crate) inputs: Vec<SeriesInput>,
    pub(crate) schema: DFSchemaRef,
}

impl SeriesNode {
    pub(crate) fn of(plan: &LogicalPlan) -> Option<&Self> {
        let LogicalPlan::Extension(extension) = plan else { return None };
        extension.node.as_any().downcast_ref()
    }

    pub(crate) fn into_plan(self) -> LogicalPlan {
        LogicalPlan::Extension(Extension { node: Arc::new(self) })
    }
}

impl PartialOrd for SeriesNode {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        (self == other).then_some(Ordering::Equal)
    }
}

impl UserDefinedLogicalNodeCore for SeriesNode {
    fn name(&self) -> &str {
        self.kind.name().trim_end_matches("Exec")
    }

    fn inputs(&self) -> Vec<&LogicalPlan> {
        self.inputs.iter().map(|input| &input.plan).collect()
    }

    fn schema(&self) -> &DFSchemaRef {
        &self.schema
    }

    fn expressions(&self) -> Vec<Expr> {
        self.inputs.iter().flat_map(|input| input.exprs.clone()).collect()
    }

    fn fmt_for_explain(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(UserDefinedLogicalNodeCore::name(self))
    }

    fn with_exprs_and_inputs(&self, exprs: Vec<Expr>, plans: Vec<LogicalPlan>) -> Result<Self> {
        let mut exprs = exprs.into_iter();
        let inputs = self.inputs.iter().zip(plans).map(|(input, plan)| SeriesInput {
            plan,
            exprs: exprs.by_ref().take(input.exprs.len()).collect(),
            sort_by: input.sort_by.clone(),
        });
        let inputs: Vec<SeriesInput> = inputs.collect();
        let schema = match &self.kind {
            // Only this kind exists before the types are final.
            SeriesKind::GapFill(spec) => spec.output_schema(&inputs[0])?,
            _ => self.schema.clone(),
        };
        Ok(Self { kind: self.kind.clone(), inputs, schema })
    }

    /// Without this, the optimizer would prune no columns below the node either.
    fn necessary_children_exprs(&self, _: &[usize]) -> Option<Vec<Vec<usize>>> {
        Some(self.inputs.iter().map(|input| (0..input.plan.schema().fields().len()).collect()).collect())
    }
}

/// An input of a [`SeriesExec`].
#[derive(Debug, Clone)]
pub(super) struct PhysicalInput {
    pub(super) plan: Arc<dyn ExecutionPlan>,
    pub(super) exprs: Vec<Arc<dyn PhysicalExpr>>,
    pub(super) sort_by: Option<LexOrdering>,
}

impl PhysicalInput {
    pub(super) fn evaluate(&self, batch: &RecordBatch) -> Result<Vec<ArrayRef>> {
        self.exprs.iter().map(|expr| expr.evaluate(batch)?.into_array(batch.num_rows())).collect()
    }
}

/// The things that an operator needs for one execution.
pub(super) struct Execution {
    pub(super) inputs: Vec<PhysicalInput>,
    pub(super) schema: SchemaRef,
    pub(super) reservation: MemoryReservation,
    pub(super) context: Arc<TaskContext>,
}

impl Execution {
    pub(super) fn start(&self, input: usize) -> Result<SendableRecordBatchStream> {
        self.inputs[input].plan.execute(0, self.context.clone())
    }

    pub(super) fn batch(&self, columns: Vec<ArrayRef>, rows: usize) -> Result<RecordBatch> {
        let options = RecordBatchOptions::new().with_row_count(Some(rows));
        Ok(RecordBatch::try_new_with_options(self.schema.clone(), columns, &options)?)
    }
}

/// The state of a running operator.
pub(super) trait BatchSource: Send + Sized + 'static {
    fn next_batch(&mut self) -> impl Future<Output = Result<Option<RecordBatch>>> + Send;

    fn into_stream(self, schema: SchemaRef) -> SendableRecordBatchStream {
        let batches = stream::try_unfold(self, |mut source| async {
            Ok::<_, DataFusionError>(source.next_batch().await?.map(|batch| (batch, source)))
        });
        Box::pin(RecordBatchStreamAdapter::new(schema, batches))
    }
}

/// An operator with one partition.
#[derive(Debug, Clone)]
pub(super) struct SeriesExec {
    kind: SeriesKind,
    inputs: Vec<PhysicalInput>,
    properties: Arc<PlanProperties>,
}

impl SeriesExec {
    pub(super) fn new(kind: SeriesKind, inputs: Vec<PhysicalInput>, schema: SchemaRef) -> Self {
        let sort_columns = if let SeriesKind::KeyedAggregate(spec) = &kind { spec.sort_columns() } else { Vec::new() };
        let sort_keys = sort_columns.into_iter().map(|index| {
            PhysicalSortExpr::new(
                Arc::new(Column::new(schema.field(index).name(), index)),
                SortOptions::new(false, false),
            )
        });
        let equivalences = EquivalenceProperties::new_with_orderings(schema.clone(), LexOrdering::new(sort_keys));
        let partitioning = Partitioning::UnknownPartitioning(1);
        let properties =
            PlanProperties::new(equivalences, partitioning, EmissionType::Incremental, Boundedness::Bounded);
        Self { kind, inputs, properties: Arc::new(properties) }
    }
}

impl DisplayAs for SeriesExec {
    fn fmt_as(&self, _: DisplayFormatType, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name())
    }
}

impl ExecutionPlan for SeriesExec {
    fn name(&self) -> &str {
        self.kind.name()
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        &self.properties
    }

    fn children(&self) -> Vec<&Arc<dyn ExecutionPlan>> {
        self.inputs.iter().map(|input| &input.plan).collect()
    }

    fn child_stats_requests(&self, _: Option<usize>) -> Vec<ChildStats> {
        self.inputs.iter().map(|_| ChildStats::At(None)).collect()
    }

    /// A keyed operator has the same result as its fallback.
    fn statistics_from_inputs(&self, inputs: &[Arc<Statistics>], _: &StatisticsArgs) -> Result<Arc<Statistics>> {
        Ok(match (&self.kind, inputs) {
            (SeriesKind::KeyedWindow(_) | SeriesKind::KeyedAggregate(_), [_, fallback]) => fallback.clone(),
            _ => Arc::new(Statistics::new_unknown(&self.schema())),
        })
    }

    fn input_distribution_requirements(&self) -> InputDistributionRequirements {
        InputDistributionRequirements::new(vec![Distribution::SinglePartition; self.inputs.len()])
    }

    fn required_input_ordering(&self) -> Vec<Option<OrderingRequirements>> {
        self.inputs.iter().map(|input| input.sort_by.clone().map(OrderingRequirements::from)).collect()
    }

    fn apply_expressions(
        &self,
        visit: &mut dyn FnMut(&Arc<dyn PhysicalExpr>) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion> {
        apply_expression_roots(self.inputs.iter().flat_map(|input| &input.exprs), visit)
    }

    fn with_new_children(self: Arc<Self>, children: Vec<Arc<dyn ExecutionPlan>>) -> Result<Arc<dyn ExecutionPlan>> {
        let mut changed = Self::clone(&self);
        let mut children = children.into_iter();
        for input in &mut changed.inputs {
            input.plan = children.next().ok_or_else(|| internal_datafusion_err!("an operator lacks an input"))?;
        }
        Ok(Arc::new(changed))
    }

    fn execute(&self, _: usize, context: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        let schema = self.schema();
        let reservation = MemoryConsumer::new(self.name().trim_end_matches("Exec")).register(context.memory_pool());
        let execution = Execution { inputs: self.inputs.clone(), schema: schema.clone(), reservation, context };
        Ok(match &self.kind {
            SeriesKind::AsOfJoin(spec) => as_of_merge::AsOfMerge::new(spec.clone(), execution)?.into_stream(schema),
            SeriesKind::KeyedWindow(spec) => {
                WithFallback::new(KeyedWindow::new(spec, &execution)?, execution, spec.is_descending)
                    .into_stream(schema)
            }
            SeriesKind::KeyedAggregate(spec) => {
                WithFallback::new(KeyedAggregate::new(spec, &execution)?, execution, false).into_stream(schema)
            }
            SeriesKind::GapFill(spec) => gap_rows::GapFiller::new(spec.clone(), execution).into_stream(schema),
        })
    }
}
