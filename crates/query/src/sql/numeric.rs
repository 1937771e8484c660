//! Coercion between decimals and floats.
//!
//! DataFusion reads `0.1` as a double, and compares it with a decimal by rounding it to 15 fraction digits, so that
//! `price = 64000.12` is false. Here a literal takes the type of the other operand, and other floats stay floats.

use arrow::datatypes::{DECIMAL128_MAX_PRECISION, DECIMAL256_MAX_PRECISION, DataType};
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, ScalarValue};
use datafusion::config::ConfigOptions;
use datafusion::error::Result;
use datafusion::logical_expr::expr_rewriter::FunctionRewrite;
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawBinaryExpr};
use datafusion::logical_expr::{Cast, Expr, ExprSchemable as _, cast, lit};
use datafusion::sql::sqlparser::ast::BinaryOperator;

use super::signed_zero::normalize_operands;

const MAX_PRECISION: usize = 38;

/// A product with more fraction digits has 256 bits, since 128 would leave too few for the whole part.
pub(crate) const MAX_NARROW_SCALE: i8 = 18;

/// Coerces the operands of binary operators, `BETWEEN` and `IN`.
#[derive(Debug)]
pub(crate) struct NumericCoercion;

impl ExprPlanner for NumericCoercion {
    fn plan_binary_op(&self, mut expr: RawBinaryExpr, schema: &DFSchema) -> Result<PlannerResult<RawBinaryExpr>> {
        let mut operands = [&mut expr.left, &mut expr.right];
        match expr.op {
            BinaryOperator::And | BinaryOperator::Or | BinaryOperator::StringConcat => {}
            // Decimal division truncates, and overflows on sums of products such as a volume-weighted price.
            BinaryOperator::Divide => decimals_to_doubles(&mut operands, schema),
            _ => {
                coerce(&mut operands, schema);
                widen_decimals(&mut operands, expr.op == BinaryOperator::Multiply, schema);
            }
        }
        Ok(PlannerResult::Original(expr))
    }
}

impl FunctionRewrite for NumericCoercion {
    fn name(&self) -> &str {
        "numeric_coercion"
    }

    fn rewrite(&self, mut expr: Expr, schema: &DFSchema, _: &ConfigOptions) -> Result<Transformed<Expr>> {
        // The optimizer evaluates constants before `equate_zeros` sees them.
        if matches!(expr, Expr::BinaryExpr(_)) && !expr.any_column_refs() {
            normalize_operands(&mut expr, schema);
            return Ok(Transformed::yes(expr));
        }
        let mut operands: Vec<&mut Expr> = match &mut expr {
            // Arrow would omit the last digit of a result that has 39.
            Expr::Cast(Cast { expr: value, field }) if field.data_type().is_string() => {
                if let Ok(DataType::Decimal128(DECIMAL128_MAX_PRECISION, scale)) = value.get_type(schema) {
                    **value = cast(std::mem::take(&mut **value), DataType::Decimal256(DECIMAL256_MAX_PRECISION, scale));
                }
                return Ok(Transformed::yes(expr));
            }
            Expr::Between(between) => vec![&mut *between.expr, &mut *between.low, &mut *between.high],
            Expr::InList(list) => std::iter::once(&mut *list.expr).chain(&mut list.list).collect(),
            _ => return Ok(Transformed::no(expr)),
        };
        coerce(&mut operands, schema);
        Ok(Transformed::yes(expr))
    }
}

fn has_type(expr: &Expr, schema: &DFSchema, test: fn(&DataType) -> bool) -> bool {
    expr.get_type(schema).is_ok_and(|data_type| test(&data_type))
}

fn coerce(operands: &mut [&mut Expr], schema: &DFSchema) {
    let types: Vec<DataType> = operands.iter().filter_map(|operand| operand.get_type(schema).ok()).collect();
    let has_decimal = types.iter().any(DataType::is_decimal);
    for operand in operands.iter_mut() {
        let Expr::Literal(ScalarValue::Float64(Some(value)), _) = **operand else { continue };
        if types.contains(&DataType::Float32) {
            **operand = lit(value as f32);
        } else if let Some(decimal) = to_decimal(value).filter(|_| has_decimal) {
            **operand = lit(decimal);
        }
    }
    if has_decimal && operands.iter().any(|operand| has_type(operand, schema, DataType::is_floating)) {
        decimals_to_doubles(operands, schema);
    }
}

/// Converts both decimals to 256 bits if one has them or their product needs them. Each keeps its scale.
fn widen_decimals(operands: &mut [&mut Expr; 2], is_product: bool, schema: &DFSchema) {
    use DataType::{Decimal128, Decimal256};
    let types = operands.each_ref().map(|operand| operand.get_type(schema).unwrap_or(DataType::Null));
    let is_wide = match types {
        [Decimal128(left, left_scale), Decimal128(right, right_scale)] => {
            is_product
                && usize::from(left) + usize::from(right) > MAX_PRECISION
                && left_scale.saturating_add(right_scale) > MAX_NARROW_SCALE
        }
        [Decimal256(..), _] | [_, Decimal256(..)] => true,
        _ => false,
    };
    for (operand, data_type) in operands.iter_mut().zip(types) {
        if is_wide && let Decimal128(precision, scale) = data_type {
            **operand = cast(std::mem::take(&mut **operand), Decimal256(precision, scale));
        }
    }
}

fn decimals_to_doubles(operands: &mut [&mut Expr], schema: &DFSchema) {
    for operand in operands.iter_mut().filter(|operand| has_type(operand, schema, DataType::is_decimal)) {
        **operand = cast(std::mem::take(&mut **operand), DataType::Float64);
    }
}

/// Returns the shortest decimal that is read as `value`: the literal as it was written, if it had up to 15 digits.
fn to_decimal(value: f64) -> Option<ScalarValue> {
    let text = value.to_string();
    let (whole, fraction) = text.split_once('.').unwrap_or((&text, ""));
    let precision = whole.trim_start_matches(['-', '0']).len() + fraction.len();
    let unscaled = format!("{whole}{fraction}").parse().ok().filter(|_| precision <= MAX_PRECISION)?;
    Some(ScalarValue::Decimal128(Some(unscaled), precision.max(1) as u8, fraction.len() as i8))
}
