//! Orders JSON values and intervals by their value. Arrow would order the former as text, and the latter field by field.

use arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::{DFSchema, plan_err};
use datafusion::error::Result;
use datafusion::logical_expr::{Expr, ExprSchemable as _, Operator, SortExpr};

use super::functions::{interval_length, is_json, json_sort_key};

/// Prepares the operands that `expr` orders or compares with each other.
pub(super) fn order_by_value(expr: &mut Expr, schema: &DFSchema) -> Result<()> {
    use Operator::{Eq, Gt, GtEq, IsDistinctFrom, IsNotDistinctFrom, Lt, LtEq, NotEq};
    match expr {
        Expr::BinaryExpr(binary) => {
            if matches!(binary.op, Eq | NotEq | Lt | LtEq | Gt | GtEq | IsDistinctFrom | IsNotDistinctFrom) {
                compare_json(&mut [&mut binary.left, &mut binary.right], schema);
            }
            Ok(())
        }
        Expr::Between(between) => {
            compare_json(&mut [&mut between.expr, &mut between.low, &mut between.high], schema);
            Ok(())
        }
        Expr::ScalarFunction(call) => choose_by_value(call.func.name(), &mut call.args, schema),
        Expr::AggregateFunction(call) => {
            if !call.params.distinct {
                sort_by_value(&mut call.params.order_by, schema)?;
            }
            choose_by_value(call.func.name(), &mut call.params.args, schema)
        }
        Expr::WindowFunction(call) => {
            sort_by_value(&mut call.params.order_by, schema)?;
            choose_by_value(call.fun.name(), &mut call.params.args, schema)
        }
        _ => Ok(()),
    }
}

pub(super) fn sort_by_value(keys: &mut [SortExpr], schema: &DFSchema) -> Result<()> {
    for key in keys {
        compare_json(&mut [&mut key.expr], schema);
        measure_interval(&mut key.expr, schema)?;
    }
    Ok(())
}

/// Beside a value of another type, JSON is converted to that type instead.
fn compare_json(operands: &mut [&mut Expr], schema: &DFSchema) {
    if operands.iter().all(|operand| is_json(operand, schema)) {
        for operand in operands {
            **operand = json_sort_key(std::mem::take(operand));
        }
    }
}

fn measure_interval(expr: &mut Expr, schema: &DFSchema) -> Result<()> {
    if matches!(expr.get_type(schema)?, DataType::Interval(_)) {
        *expr = interval_length(std::mem::take(expr), TimeUnit::Nanosecond);
    }
    Ok(())
}

fn choose_by_value(function: &str, arguments: &mut [Expr], schema: &DFSchema) -> Result<()> {
    let is_extreme = matches!(function, "min" | "max" | "least" | "greatest");
    if is_extreme && arguments.iter().any(|argument| is_json(argument, schema)) {
        return plan_err!(
            "{function} needs a type for JSON: cast it, as in (entry->'price')::DOUBLE, or use ->> for text"
        );
    }
    if is_extreme || function == "nullif" {
        arguments.iter_mut().try_for_each(|argument| measure_interval(argument, schema))?;
    }
    Ok(())
}
