//! Selects DataFusion's optimizer rules.
//!
//! With the hint `/*+ unoptimized */`, only those rules run without which a plan cannot be executed. Nothing is pruned
//! then, so the answer is a check on the optimizer and on the statistics.

use std::sync::Arc;

use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::error::Result;
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::simplify::{ExprSimplifyResult, SimplifyContext};
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{Expr, LogicalPlan};
use datafusion::optimizer::simplify_expressions::ExprSimplifier;
use datafusion::optimizer::{ApplyOrder, Optimizer, OptimizerConfig, OptimizerRule};
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_optimizer::optimizer::PhysicalOptimizer;

const REQUIRED_RULES: &[&str] = &[
    "rewrite_set_comparison",
    "replace_distinct_aggregate",
    "decorrelate_predicate_subquery",
    "scalar_subquery_to_join",
    "decorrelate_lateral_join",
    "extract_equijoin_predicate",
    "OutputRequirements",
    "join_selection",
    "EnsureRequirements",
    "SanityCheckPlan",
];

pub(crate) fn logical_rules(is_optimized: bool) -> Vec<Arc<dyn OptimizerRule + Send + Sync>> {
    let mut rules = Optimizer::new().rules;
    if !is_optimized {
        rules.retain(|rule| REQUIRED_RULES.contains(&rule.name()));
        rules.insert(0, Arc::new(LowerExpressions));
    }
    rules
}

pub(crate) fn physical_rules(is_optimized: bool) -> Vec<Arc<dyn PhysicalOptimizerRule + Send + Sync>> {
    let mut rules = PhysicalOptimizer::new().rules;
    rules.retain(|rule| is_optimized || REQUIRED_RULES.contains(&rule.name()));
    rules
}

/// The required part of DataFusion's simplifier: it evaluates constants, and expands functions such as `coalesce`.
#[derive(Debug)]
struct LowerExpressions;

impl OptimizerRule for LowerExpressions {
    fn name(&self) -> &str {
        "lower_expressions"
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        Some(ApplyOrder::BottomUp)
    }

    fn rewrite(&self, plan: LogicalPlan, config: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
        let context = SimplifyContext::builder()
            .with_schema(Arc::new(merge_schema(&plan.inputs())))
            .with_config_options(config.options())
            .with_query_execution_start_time(config.query_execution_start_time())
            .build();
        let lower = |expr: Expr| match expr {
            Expr::ScalarFunction(call) if call.func.short_circuits() => {
                Ok(Transformed::yes(match call.func.simplify(call.args, &context)? {
                    ExprSimplifyResult::Simplified(expanded) => expanded,
                    ExprSimplifyResult::Original(arguments) => call.func.call(arguments),
                }))
            }
            Expr::ScalarFunction(_) | Expr::Cast(_) | Expr::Negative(_) if !expr.any_column_refs() => {
                ExprSimplifier::new(context.clone()).simplify(expr).map(Transformed::yes)
            }
            _ => Ok(Transformed::no(expr)),
        };
        let names = NamePreserver::new(&plan);
        let rewrite = |expr: Expr| {
            let name = names.save(&expr);
            Ok(expr.transform_up(lower)?.update_data(|expr| name.restore(expr)))
        };
        plan.map_expressions(|expr| match expr {
            Expr::GroupingSet(_) => expr.map_children(&rewrite),
            _ => rewrite(expr),
        })
    }
}
