//! Inserts cancellation checks after every operator and into join conditions, accounts for window buffers and
//! allocations, and bounds repeated values.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use datafusion::common::internal_err;
use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::error::Result;
use datafusion::execution::memory_pool::MemoryConsumer;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::logical_expr::LogicalPlan;
use datafusion::optimizer::{OptimizerConfig, OptimizerRule};
use datafusion::physical_plan::coop::make_cooperative;
use datafusion::physical_plan::execution_plan::replace_children_if_necessary;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::windows::{BoundedWindowAggExec, WindowAggExec};
use datafusion::physical_plan::{DisplayAs, DisplayFormatType, ExecutionPlan, PhysicalExpr, PlanProperties};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::control::QueryControl;
use super::functions::checkpoint;
use super::repetition::{Constants, RepeatedValues, RepetitionCheck};
use super::row_size::expanded_bytes;
use super::windows::guard_window;

/// Puts a checkpoint before each of the optimizer's rules.
pub(crate) fn add_optimizer_checkpoints(rules: Vec<SharedRule>, control: &Arc<QueryControl>) -> Vec<SharedRule> {
    let checkpoint: SharedRule = Arc::new(CheckpointRule(control.clone()));
    rules.into_iter().flat_map(|rule| [checkpoint.clone(), rule]).collect()
}

type SharedRule = Arc<dyn OptimizerRule + Send + Sync>;

#[derive(Debug)]
struct CheckpointRule(Arc<QueryControl>);

impl OptimizerRule for CheckpointRule {
    fn name(&self) -> &str {
        "checkpoint"
    }

    fn rewrite(&self, plan: LogicalPlan, _: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
        self.0.checkpoint().map(|()| Transformed::no(plan))
    }
}

/// Adds a checkpoint to each window aggregate and join condition. A join that rejects all pairs of rows produces no batches.
pub(crate) fn add_inner_checkpoints(plan: LogicalPlan, control: &Arc<QueryControl>) -> Result<LogicalPlan> {
    let rewritten = plan.transform_up_with_subqueries(|node| match node {
        LogicalPlan::Join(mut join) => {
            join.filter = join.filter.map(|filter| checkpoint(filter, control));
            Ok(Transformed::yes(LogicalPlan::Join(join)))
        }
        LogicalPlan::Window(_) => node.map_expressions(|expr| guard_window(expr, control)),
        other => Ok(Transformed::no(other)),
    })?;
    Ok(rewritten.data)
}

/// Wraps every operator of `plan`, which was made from `logical`, in a [`CheckpointExec`].
pub(crate) fn add_checkpoints(
    plan: Arc<dyn ExecutionPlan>,
    logical: &LogicalPlan,
    control: &Arc<QueryControl>,
) -> Result<Arc<dyn ExecutionPlan>> {
    wrap(plan, control, None, RepeatedValues::root(Constants::new(logical)?))
}

fn wrap(
    mut plan: Arc<dyn ExecutionPlan>,
    control: &Arc<QueryControl>,
    consumer_rows: Option<WindowOutputRows>,
    repeated: RepeatedValues,
) -> Result<Arc<dyn ExecutionPlan>> {
    let is_window = plan.is::<WindowAggExec>() || plan.is::<BoundedWindowAggExec>();
    let partitions = plan.properties().output_partitioning().partition_count();
    let output_rows: Option<WindowOutputRows> =
        is_window.then(|| (0..partitions).map(|_| AtomicUsize::new(0)).collect());
    let children = plan.children().into_iter().zip(repeated.inputs_of(&*plan));
    let children = children.map(|(child, repeated)| wrap(child.clone(), control, output_rows.clone(), repeated));
    let children = children.collect::<Result<Vec<_>>>()?;
    plan = replace_children_if_necessary(plan, children)?;
    Ok(Arc::new(CheckpointExec { input: plan, control: control.clone(), output_rows, consumer_rows, repeated }))
}

/// Number of rows that a window operator has produced, per partition.
type WindowOutputRows = Arc<[AtomicUsize]>;

/// Passes batches through, and stops when the query is cancelled.
///
/// Window operators buffer their input outside the memory pool. The checkpoint below one reserves memory for the rows
/// that have not reached the checkpoint above it.
#[derive(Debug, Clone)]
struct CheckpointExec {
    input: Arc<dyn ExecutionPlan>,
    control: Arc<QueryControl>,
    /// Set if `input` is a window operator.
    output_rows: Option<WindowOutputRows>,
    /// Set if the parent is a window operator.
    consumer_rows: Option<WindowOutputRows>,
    /// The values that the parent operator repeats.
    repeated: RepeatedValues,
}

impl DisplayAs for CheckpointExec {
    fn fmt_as(&self, _: DisplayFormatType, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name())
    }
}

impl ExecutionPlan for CheckpointExec {
    fn name(&self) -> &str {
        "CheckpointExec"
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        self.input.properties()
    }

    fn children(&self) -> Vec<&Arc<dyn ExecutionPlan>> {
        vec![&self.input]
    }

    fn apply_expressions(
        &self,
        _: &mut dyn FnMut(&Arc<dyn PhysicalExpr>) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion> {
        Ok(TreeNodeRecursion::Continue)
    }

    fn with_new_children(self: Arc<Self>, mut children: Vec<Arc<dyn ExecutionPlan>>) -> Result<Arc<dyn ExecutionPlan>> {
        let Some(input) = children.pop() else { return internal_err!("a checkpoint needs an input") };
        Ok(Arc::new(Self { input, ..Self::clone(&self) }))
    }

    fn execute(&self, partition: usize, context: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        let Self { control, output_rows, consumer_rows, repeated, .. } = self.clone();
        control.checkpoint()?;
        let window_buffer = consumer_rows.map(|consumed| {
            consumed[partition].store(0, Relaxed);
            (consumed, MemoryConsumer::new("window").register(context.memory_pool()))
        });
        let mut repetition = RepetitionCheck::new(repeated, &context, control.heap.clone());
        let heap = control.heap.clone();
        let (mut rows, mut bytes) = (0, 0);
        let batches = self.input.execute(partition, context)?.map(move |batch| -> Result<_> {
            control.checkpoint()?;
            let batch = batch?;
            if let Some(produced) = &output_rows {
                produced[partition].fetch_add(batch.num_rows(), Relaxed);
            }
            let mut buffered_rows = batch.num_rows();
            if let Some((consumed, reservation)) = &window_buffer {
                rows += batch.num_rows();
                bytes += batch.columns().iter().map(|column| expanded_bytes(column)).sum::<usize>();
                buffered_rows = rows.saturating_sub(consumed[partition].load(Relaxed));
                // The operator concatenates its buffer, and adds at least one result column.
                reservation.try_resize(buffered_rows * 2 * (bytes / rows.max(1) + size_of::<i64>()))?;
            }
            let parts = repetition.admit(batch, buffered_rows)?;
            Ok(stream::iter(parts).map(Ok))
        });
        let mut batches = batches.try_flatten().boxed();
        // Some operators poll their input in tasks of their own.
        let batches = stream::poll_fn(move |context| heap.charge(|| batches.poll_next_unpin(context)));
        Ok(make_cooperative(Box::pin(RecordBatchStreamAdapter::new(self.schema(), batches))))
    }
}
