//! Plans `GROUP BY time_bucket_gapfill(…)`, and the calls of `locf` and `interpolate` that fill its gaps.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::datatypes::{DataType, Field, Metadata, TimeUnit};
use datafusion::common::tree_node::{Transformed, TreeNode as _, TreeNodeRecursion};
use datafusion::common::{DFSchema, DFSchemaRef, plan_err};
use datafusion::error::Result;
use datafusion::logical_expr::expr::ScalarFunction;
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::utils::split_conjunction;
use datafusion::logical_expr::{Aggregate, Expr, ExprSchemable as _, Filter, LogicalPlan, Operator, cast, ident, lit};

use super::operator::{SeriesInput, SeriesKind, SeriesNode};

pub(crate) const GAP_FILL_BUCKET: &str = "time_bucket_gapfill";
pub(crate) const LOCF: &str = "locf";
pub(crate) const INTERPOLATE: &str = "interpolate";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum FillMethod {
    Previous,
    Linear,
}

/// The input is an aggregation. The expressions are the width of a bucket, the bounds, and the values to fill.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct GapFillSpec {
    /// The number of the input's first columns that identify a group.
    pub(super) group_count: usize,
    /// The position of the bucket among them.
    pub(super) bucket: usize,
    /// The comparison of the time with each bound.
    pub(super) bounds: Vec<Operator>,
    /// The method and the name of each column that the operator adds.
    pub(super) fills: Vec<(FillMethod, String)>,
}

impl GapFillSpec {
    pub(super) fn output_schema(&self, input: &SeriesInput) -> Result<DFSchemaRef> {
        let schema = input.plan.schema();
        let nullable = |field: &Field| Arc::new(field.clone().with_nullable(true));
        let mut fields: Vec<_> = schema.iter().map(|(table, field)| (table.cloned(), nullable(field))).collect();
        for ((_, name), value) in self.fills.iter().zip(&input.exprs[1 + self.bounds.len()..]) {
            fields.push((None, Arc::new(Field::new(name, value.get_type(schema)?, true))));
        }
        Ok(Arc::new(DFSchema::new_with_metadata(fields, Metadata::default())?))
    }

    fn into_plan(self, input: SeriesInput) -> Result<LogicalPlan> {
        let schema = self.output_schema(&input)?;
        Ok(SeriesNode { kind: SeriesKind::GapFill(self), inputs: vec![input], schema }.into_plan())
    }
}

/// Adds the operators that fill gaps to a plan that has not been analyzed.
pub(crate) fn add_gap_fills(plan: LogicalPlan) -> Result<LogicalPlan> {
    let rewritten = plan.transform_up_with_subqueries(|node| {
        if let LogicalPlan::Aggregate(aggregate) = &node
            && let Some(filled) = fill_aggregate(aggregate)?
        {
            return Ok(Transformed::yes(filled));
        }
        let mentions = |names: &[&str]| node.expressions().iter().any(|expr| calls_any(expr, names));
        if mentions(&[GAP_FILL_BUCKET]) {
            return plan_err!("{GAP_FILL_BUCKET} must be a key of GROUP BY");
        }
        if mentions(&[LOCF, INTERPOLATE]) {
            return add_fills(node).map(Transformed::yes);
        }
        // `HAVING` tests the groups that have rows.
        if let LogicalPlan::Filter(having) = &node
            && let Some((spec, mut input)) = gap_fill_of(&having.input)
        {
            input.plan = LogicalPlan::Filter(Filter::try_new(having.predicate.clone(), Arc::new(input.plan))?);
            return spec.into_plan(input).map(Transformed::yes);
        }
        Ok(Transformed::no(node))
    })?;
    Ok(rewritten.data)
}

fn calls_any(expr: &Expr, names: &[&str]) -> bool {
    expr.exists(|expr| Ok(matches!(expr, Expr::ScalarFunction(call) if names.contains(&call.name())))).unwrap_or(false)
}

fn gap_fill_of(plan: &LogicalPlan) -> Option<(GapFillSpec, SeriesInput)> {
    let node = SeriesNode::of(plan)?;
    let SeriesKind::GapFill(spec) = &node.kind else { return None };
    Some((spec.clone(), node.inputs[0].clone()))
}

fn fill_aggregate(aggregate: &Aggregate) -> Result<Option<LogicalPlan>> {
    let mut buckets = aggregate.group_expr.iter().enumerate().filter(|(_, key)| calls_any(key, &[GAP_FILL_BUCKET]));
    let Some((bucket, key)) = buckets.next() else { return Ok(None) };
    let arguments = match key.clone().unalias() {
        Expr::ScalarFunction(ScalarFunction { func, args }) if func.name() == GAP_FILL_BUCKET => args,
        _ => return plan_err!("{GAP_FILL_BUCKET} must be a key of GROUP BY by itself, outside any expression"),
    };
    let (width, bounds) = match &arguments[..] {
        [width, time] => (width, bounds_in_filter(&aggregate.input, time)),
        [width, _, start, end] => (width, vec![(Operator::GtEq, start.clone()), (Operator::Lt, end.clone())]),
        _ => return plan_err!("{GAP_FILL_BUCKET} takes a width, a time, and optionally a start and an end"),
    };
    if buckets.next().is_some() || aggregate.group_expr.iter().any(|key| matches!(key, Expr::GroupingSet(_))) {
        return plan_err!("a GROUP BY can have {GAP_FILL_BUCKET} only once, and then no grouping sets");
    }
    if width.any_column_refs() || bounds.iter().any(|(_, bound)| bound.any_column_refs()) {
        return plan_err!("the width, start and end of {GAP_FILL_BUCKET} must be constants");
    }
    let mut exprs = vec![cast(width.clone(), DataType::Interval(arrow::datatypes::IntervalUnit::MonthDayNano))];
    exprs.extend(bounds.iter().map(|(_, bound)| cast(bound.clone(), DataType::Timestamp(TimeUnit::Nanosecond, None))));
    let bounds = bounds.into_iter().map(|(comparison, _)| comparison).collect();
    let spec = GapFillSpec { group_count: aggregate.group_expr.len(), bucket, bounds, fills: Vec::new() };
    spec.into_plan(SeriesInput { plan: LogicalPlan::Aggregate(aggregate.clone()), exprs, sort_by: Vec::new() })
        .map(Some)
}

/// Returns the constants with which the `WHERE` below an aggregation compares `time`.
fn bounds_in_filter(input: &LogicalPlan, time: &Expr) -> Vec<(Operator, Expr)> {
    if let Expr::ScalarFunction(call) = time
        && let ("timezone", [zone, instant]) = (call.name(), &call.args[..])
        && !zone.any_column_refs()
        && let Ok(DataType::Timestamp(_, kind)) = instant.get_type(input.schema())
    {
        // A bound of a time is also one of that time `AT TIME ZONE`.
        let convert = |bound| {
            call.func.call(vec![zone.clone(), cast(bound, DataType::Timestamp(TimeUnit::Nanosecond, kind.clone()))])
        };
        let converted =
            bounds_in_filter(input, instant).into_iter().map(|(comparison, bound)| (comparison, convert(bound)));
        return converted.chain(direct_bounds(input, time)).collect();
    }
    direct_bounds(input, time)
}

fn direct_bounds(input: &LogicalPlan, time: &Expr) -> Vec<(Operator, Expr)> {
    let LogicalPlan::Filter(filter) = input else { return Vec::new() };
    let mut bounds = Vec::new();
    for condition in split_conjunction(&filter.predicate) {
        match condition {
            Expr::Between(range) if !range.negated && *range.expr == *time => {
                bounds.extend([(Operator::GtEq, *range.low.clone()), (Operator::LtEq, *range.high.clone())]);
            }
            Expr::BinaryExpr(test) if *test.left == *time => bounds.push((test.op, *test.right.clone())),
            Expr::BinaryExpr(test) if *test.right == *time => {
                bounds.extend(test.op.swap().map(|comparison| (comparison, *test.left.clone())));
            }
            _ => {}
        }
    }
    use Operator::{Gt, GtEq, Lt, LtEq};
    bounds.retain(|(comparison, bound)| {
        matches!(comparison, Lt | LtEq | Gt | GtEq) && !bound.any_column_refs() && !bound.contains_outer()
    });
    bounds
}

/// Moves the calls of `locf` and `interpolate` in `node` to the operator below it.
fn add_fills(node: LogicalPlan) -> Result<LogicalPlan> {
    let Some(mut input) = node.inputs().first().map(|input| LogicalPlan::clone(input)) else { return misplaced_fill() };
    let mut columns = HashMap::new();
    node.apply_expressions(|expr| {
        expr.apply(|expr| {
            let Expr::ScalarFunction(call) = expr else { return Ok(TreeNodeRecursion::Continue) };
            let column = match (call.name(), &call.args[..]) {
                (LOCF, [value]) => add_fill(&mut input, FillMethod::Previous, value.clone())?,
                // Adding a double converts the value by the dialect's rules.
                (INTERPOLATE, [value]) => add_fill(&mut input, FillMethod::Linear, value.clone() + lit(0.0_f64))?,
                _ => return Ok(TreeNodeRecursion::Continue),
            };
            columns.insert(expr.clone(), column);
            Ok(TreeNodeRecursion::Jump)
        })
    })?;
    let names = NamePreserver::new(&node);
    let replace = |expr: Expr| Ok(columns.get(&expr).cloned().map_or(Transformed::no(expr), Transformed::yes));
    let node = node.map_children(|_| Ok(Transformed::yes(input.clone())))?.data.map_expressions(|expr| {
        let name = names.save(&expr);
        Ok(expr.transform_down(replace)?.update_data(|expr| name.restore(expr)))
    })?;
    node.data.recompute_schema()
}

/// Adds a filled column to the operator at or below `plan`, and returns it.
fn add_fill(plan: &mut LogicalPlan, method: FillMethod, value: Expr) -> Result<Expr> {
    if let Some((mut spec, mut input)) = gap_fill_of(plan) {
        let is_of_groups = value.column_refs().iter().all(|column| input.plan.schema().has_column(column));
        if !is_of_groups || calls_any(&value, &[LOCF, INTERPOLATE]) {
            return misplaced_fill();
        }
        let name = format!("filled #{}", spec.fills.len() + 1);
        spec.fills.push((method, name.clone()));
        input.exprs.push(value);
        *plan = spec.into_plan(input)?;
        return Ok(ident(name));
    }
    let input = match plan {
        LogicalPlan::Window(window) => &mut window.input,
        LogicalPlan::Filter(qualify) => &mut qualify.input,
        _ => return misplaced_fill(),
    };
    let column = add_fill(Arc::make_mut(input), method, value)?;
    *plan = plan.clone().recompute_schema()?;
    Ok(column)
}

fn misplaced_fill<T>() -> Result<T> {
    plan_err!("{LOCF} and {INTERPOLATE} take an aggregate of a SELECT that groups by {GAP_FILL_BUCKET}")
}
