//! The operators that turn a batch of rows into a batch of rows at once.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray as _, RecordBatch, RecordBatchOptions};
use arrow::compute::{concat_batches, filter_record_batch};
use arrow::datatypes::{Field, Fields, Schema, SchemaRef};
use datafusion::common::{DFSchema, internal_datafusion_err, resources_err};
use datafusion::datasource::memory::MemorySourceConfig;
use datafusion::error::Result;
use datafusion::execution::TaskContext;
use datafusion::logical_expr::execution_props::ExecutionProps;
use datafusion::logical_expr::physical_planning_context::PhysicalPlanningContext;
use datafusion::logical_expr::{Expr, LogicalPlan, Unnest};
use datafusion::physical_expr::create_physical_expr;
use datafusion::physical_plan::unnest::{ListUnnest, UnnestExec};
use datafusion::physical_plan::{ExecutionPlan as _, PhysicalExpr};
use futures_util::{FutureExt as _, TryStreamExt as _};

use super::running::Running;
use crate::sandbox::expanded_bytes;

/// Size limit of the rows that one batch produces.
pub(super) const MAX_RESULT_BYTES: usize = 64 << 20;

pub(super) fn physical(expr: &Expr, schema: &DFSchema) -> Result<Arc<dyn PhysicalExpr>> {
    create_physical_expr(expr, schema, &ExecutionProps::new(), &PhysicalPlanningContext::default())
}

pub(super) fn physical_all(exprs: &[Expr], schema: &DFSchema) -> Result<Vec<Arc<dyn PhysicalExpr>>> {
    exprs.iter().map(|expr| physical(expr, schema)).collect()
}

pub(super) fn evaluate(expr: &Arc<dyn PhysicalExpr>, batch: &RecordBatch) -> Result<ArrayRef> {
    expr.evaluate(batch)?.into_array(batch.num_rows())
}

pub(super) fn evaluate_all(exprs: &[Arc<dyn PhysicalExpr>], batch: &RecordBatch) -> Result<Vec<ArrayRef>> {
    exprs.iter().map(|expr| evaluate(expr, batch)).collect()
}

/// Returns `schema` with every column nullable. A migration may relax a source while its view keeps its plan.
pub(super) fn relaxed(schema: &DFSchema) -> SchemaRef {
    let fields = schema.fields().iter().map(|field| Field::clone(field).with_nullable(true));
    Arc::new(Schema::new(fields.collect::<Fields>()))
}

pub(super) fn batch_of(schema: &SchemaRef, columns: Vec<ArrayRef>, rows: usize) -> Result<RecordBatch> {
    let options = RecordBatchOptions::new().with_row_count(Some(rows)).with_match_field_names(false);
    Ok(RecordBatch::try_new_with_options(schema.clone(), columns, &options)?)
}

enum Step {
    Project(Vec<Arc<dyn PhysicalExpr>>, SchemaRef),
    Filter(Arc<dyn PhysicalExpr>),
    Unnest(Box<Unnest>, Arc<TaskContext>),
    Running(Box<Running>),
}

/// Consecutive nodes of a plan.
pub(super) struct Steps(Vec<Step>);

impl Steps {
    pub(super) fn new(nodes: &[&LogicalPlan], context: &Arc<TaskContext>) -> Result<Self> {
        let mut steps = Vec::new();
        for node in nodes {
            steps.push(match node {
                LogicalPlan::Projection(it) => {
                    Step::Project(physical_all(&it.expr, it.input.schema())?, relaxed(&it.schema))
                }
                LogicalPlan::Filter(it) => Step::Filter(physical(&it.predicate, it.input.schema())?),
                LogicalPlan::Unnest(it) => Step::Unnest(Box::new(it.clone()), context.clone()),
                LogicalPlan::Window(it) => Step::Running(Box::new(Running::new(it)?)),
                // An alias changes only names, and a table has no order.
                _ => continue,
            });
        }
        Ok(Self(steps))
    }

    pub(super) fn apply(&mut self, batch: RecordBatch) -> Result<RecordBatch> {
        self.0.iter_mut().try_fold(batch, |batch, step| match step {
            Step::Project(exprs, schema) => batch_of(schema, evaluate_all(exprs, &batch)?, batch.num_rows()),
            Step::Filter(_) if batch.num_rows() == 0 => Ok(batch),
            Step::Filter(condition) => Ok(filter_record_batch(&batch, evaluate(condition, &batch)?.as_boolean())?),
            Step::Unnest(plan, context) => unnest(plan, batch, context),
            Step::Running(running) => running.push(&batch),
        })
    }

    pub(super) fn running(&mut self) -> impl Iterator<Item = &mut Running> {
        self.0.iter_mut().filter_map(|step| if let Step::Running(running) = step { Some(&mut **running) } else { None })
    }
}

fn unnest(plan: &Unnest, batch: RecordBatch, context: &Arc<TaskContext>) -> Result<RecordBatch> {
    let lists = plan.list_type_columns.iter().filter_map(|(index, _)| batch.column(*index).as_list_opt::<i32>());
    let items = lists.map(|list| list.offsets().lengths().sum::<usize>()).max().unwrap_or(0);
    let repeated = (0..batch.num_columns()).filter(|index| plan.list_type_columns.iter().all(|(it, _)| it != index));
    let repeated_bytes: usize = repeated.map(|index| expanded_bytes(batch.column(index))).sum();
    if (repeated_bytes / batch.num_rows().max(1)).saturating_mul(items) > MAX_RESULT_BYTES {
        return resources_err!("unnest makes more than {MAX_RESULT_BYTES} bytes of rows");
    }
    let lists = plan.list_type_columns.iter();
    let lists = lists.map(|(index, list)| ListUnnest { index_in_input_schema: *index, depth: list.depth });
    let (input_schema, schema) = (batch.schema(), relaxed(&plan.schema));
    let input = MemorySourceConfig::try_new_exec(&[vec![batch]], input_schema, None)?;
    let operator = UnnestExec::new(
        input,
        lists.collect(),
        plan.struct_type_columns.clone(),
        schema.clone(),
        plan.options.clone(),
    )?;
    // The input is in memory, so only Tokio's budget could make the operator wait.
    let batches = tokio::task::unconstrained(operator.execute(0, context.clone())?.try_collect::<Vec<_>>());
    let batches = batches.now_or_never().ok_or_else(|| internal_datafusion_err!("unnest waited for its input"))??;
    Ok(concat_batches(&schema, &batches)?)
}
