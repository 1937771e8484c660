//! Makes -0.0 equal to 0.0. Arrow compares and hashes floats by their bits, so 0.0 is added to each float that is
//! compared or used as a key: -0.0 + 0.0 is 0.0. Values that are only selected keep their sign.

use arrow::datatypes::DataType;
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{DFSchema, ScalarValue};
use datafusion::error::Result;
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{Expr, ExprSchemable as _, LogicalPlan, Operator, lit};

/// Rewrites an optimized plan, in which `DISTINCT`, set operations and subqueries have become aggregates and joins.
pub(crate) fn equate_zeros(plan: LogicalPlan) -> Result<LogicalPlan> {
    let plan = plan.transform_up_with_subqueries(|mut plan| {
        let schema = match &plan {
            LogicalPlan::TableScan(scan) => {
                DFSchema::try_from_qualified_schema(scan.table_name.clone(), &scan.source.schema())?
            }
            _ => merge_schema(&plan.inputs()),
        };
        match &mut plan {
            LogicalPlan::Aggregate(aggregate) => {
                for key in &mut aggregate.group_expr {
                    *key = normalize_key(std::mem::take(key), &schema)?;
                }
            }
            LogicalPlan::Join(join) => {
                for (left, right) in &mut join.on {
                    normalize(left, join.left.schema());
                    normalize(right, join.right.schema());
                }
            }
            _ => {}
        }
        let names = NamePreserver::new(&plan);
        plan.map_expressions(|expr| {
            let name = names.save(&expr);
            let expr = expr.transform_up(|mut expr| {
                normalize_operands(&mut expr, &schema);
                Ok(Transformed::yes(expr))
            })?;
            Ok(expr.update_data(|expr| name.restore(expr)))
        })
    })?;
    Ok(plan.data)
}

/// Normalizes the floats that `expr` itself compares.
pub(super) fn normalize_operands(expr: &mut Expr, schema: &DFSchema) {
    use Operator::{Eq, Gt, GtEq, IsDistinctFrom, IsNotDistinctFrom, Lt, LtEq, NotEq};
    let operands: Vec<&mut Expr> = match expr {
        // A comparison with another constant stays as it is, so that it prunes.
        Expr::BinaryExpr(binary) if is_nonzero(&binary.left) || is_nonzero(&binary.right) => return,
        Expr::BinaryExpr(binary)
            if matches!(binary.op, Eq | NotEq | Lt | LtEq | Gt | GtEq | IsDistinctFrom | IsNotDistinctFrom) =>
        {
            vec![&mut *binary.left, &mut *binary.right]
        }
        Expr::InList(list) if !list.list.iter().all(is_nonzero) => {
            std::iter::once(&mut *list.expr).chain(&mut list.list).collect()
        }
        Expr::Case(case) => {
            let Some(value) = &mut case.expr else { return };
            std::iter::once(&mut **value).chain(case.when_then_expr.iter_mut().map(|(when, _)| &mut **when)).collect()
        }
        Expr::ScalarFunction(call) if call.name() == "nullif" => call.args.iter_mut().collect(),
        Expr::AggregateFunction(call) if call.params.distinct && call.params.order_by.is_empty() => {
            call.params.args.iter_mut().collect()
        }
        Expr::WindowFunction(call) => {
            let params = &mut call.params;
            let arguments = params.args.iter_mut().filter(|_| params.distinct);
            let order = params.order_by.iter_mut().map(|sort| &mut sort.expr);
            arguments.chain(&mut params.partition_by).chain(order).collect()
        }
        _ => return,
    };
    operands.into_iter().for_each(|operand| normalize(operand, schema));
}

fn is_nonzero(expr: &Expr) -> bool {
    match expr {
        Expr::Literal(ScalarValue::Float64(Some(value)), _) => *value != 0.0,
        Expr::Literal(ScalarValue::Float32(Some(value)), _) => *value != 0.0,
        _ => false,
    }
}

fn normalize_key(mut key: Expr, schema: &DFSchema) -> Result<Expr> {
    if matches!(key, Expr::GroupingSet(_)) {
        return Ok(key.map_children(|key| normalize_key(key, schema).map(Transformed::yes))?.data);
    }
    let name = NamePreserver::new_for_projection().save(&key);
    normalize(&mut key, schema);
    Ok(name.restore(key))
}

fn normalize(expr: &mut Expr, schema: &DFSchema) {
    match expr {
        Expr::Alias(alias) => normalize(&mut alias.expr, schema),
        Expr::Literal(ScalarValue::Float64(Some(value)), _) => *value += 0.0,
        Expr::Literal(ScalarValue::Float32(Some(value)), _) => *value += 0.0,
        _ => match expr.get_type(schema) {
            Ok(DataType::Float64) => *expr = std::mem::take(expr) + lit(0.0_f64),
            Ok(DataType::Float32) => *expr = std::mem::take(expr) + lit(0.0_f32),
            _ => {}
        },
    }
}
