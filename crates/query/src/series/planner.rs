//! Turns a [`SeriesNode`] into its physical operator.

use std::sync::Arc;

use async_trait::async_trait;
use datafusion::catalog::Session;
use datafusion::error::Result;
use datafusion::execution::context::QueryPlanner;
use datafusion::logical_expr::physical_planning_context::PhysicalPlanningContext;
use datafusion::logical_expr::{Expr, LogicalPlan, UserDefinedLogicalNode};
use datafusion::physical_expr::{LexOrdering, create_physical_sort_exprs};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_planner::{DefaultPhysicalPlanner, ExtensionPlanner, PhysicalPlanner};

use super::operator::{PhysicalInput, SeriesExec, SeriesNode};

/// DataFusion's physical planner, with the time series operators.
#[derive(Debug)]
pub(crate) struct SeriesPlanner;

#[async_trait]
impl QueryPlanner for SeriesPlanner {
    async fn create_physical_plan(&self, plan: &LogicalPlan, session: &dyn Session) -> Result<Arc<dyn ExecutionPlan>> {
        DefaultPhysicalPlanner::with_extension_planners(vec![Arc::new(Self)]).create_physical_plan(plan, session).await
    }
}

#[async_trait]
impl ExtensionPlanner for SeriesPlanner {
    async fn plan_extension(
        &self,
        planner: &dyn PhysicalPlanner,
        node: &dyn UserDefinedLogicalNode,
        _: &[&LogicalPlan],
        plans: &[Arc<dyn ExecutionPlan>],
        session: &dyn Session,
        context: &PhysicalPlanningContext,
    ) -> Result<Option<Arc<dyn ExecutionPlan>>> {
        let Some(node) = node.as_any().downcast_ref::<SeriesNode>() else { return Ok(None) };
        let mut inputs = Vec::new();
        for (input, plan) in node.inputs.iter().zip(plans) {
            let schema = input.plan.schema();
            let physical = |expr: &Expr| planner.create_physical_expr(expr, schema, session, context);
            let sort_by = create_physical_sort_exprs(&input.sort_by, schema, session.execution_props(), context)?;
            inputs.push(PhysicalInput {
                plan: plan.clone(),
                exprs: input.exprs.iter().map(physical).collect::<Result<_>>()?,
                sort_by: LexOrdering::new(sort_by),
            });
        }
        Ok(Some(Arc::new(SeriesExec::new(node.kind.clone(), inputs, node.schema.inner().clone()))))
    }
}
