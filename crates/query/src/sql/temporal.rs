//! Coercion of timestamps.
//!
//! DataFusion truncates an interval, or the finer of two timestamps, to the unit of the other operand. Here the
//! coarser operand is converted instead.

use arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, ScalarValue, plan_err};
use datafusion::config::ConfigOptions;
use datafusion::error::Result;
use datafusion::functions::datetime::to_local_time;
use datafusion::logical_expr::expr_rewriter::FunctionRewrite;
use datafusion::logical_expr::interval_arithmetic::Interval;
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawBinaryExpr};
use datafusion::logical_expr::preimage::PreimageResult;
use datafusion::logical_expr::simplify::SimplifyContext;
use datafusion::logical_expr::{
    Cast, ColumnarValue, Expr, ExprSchemable as _, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, TryCast,
    Volatility, cast,
};
use datafusion::sql::sqlparser::ast::BinaryOperator;

use crate::scan::UTC;

/// Coerces timestamps that are compared, combined or used as a window's order, and casts them to local time.
#[derive(Debug)]
pub(crate) struct TemporalCoercion;

impl ExprPlanner for TemporalCoercion {
    fn plan_binary_op(&self, mut expr: RawBinaryExpr, schema: &DFSchema) -> Result<PlannerResult<RawBinaryExpr>> {
        if !matches!(expr.op, BinaryOperator::And | BinaryOperator::Or | BinaryOperator::StringConcat) {
            coerce(vec![&mut expr.left, &mut expr.right], schema);
        }
        Ok(PlannerResult::Original(expr))
    }
}

impl FunctionRewrite for TemporalCoercion {
    fn name(&self) -> &str {
        "temporal_coercion"
    }

    fn rewrite(&self, mut expr: Expr, schema: &DFSchema, _: &ConfigOptions) -> Result<Transformed<Expr>> {
        match &mut expr {
            Expr::Between(between) => coerce(vec![&mut between.expr, &mut between.low, &mut between.high], schema),
            Expr::InList(list) => coerce(std::iter::once(&mut *list.expr).chain(&mut list.list).collect(), schema),
            Expr::Case(case) => {
                let results = case.when_then_expr.iter_mut().map(|(_, then)| &mut **then);
                coerce(results.chain(case.else_expr.as_deref_mut()).collect(), schema);
            }
            Expr::ScalarFunction(call) if matches!(call.name(), "coalesce" | "greatest" | "least" | "nullif") => {
                coerce(call.args.iter_mut().collect(), schema);
            }
            // Regardless of the frame, because the functions of one window operator must have the same order.
            Expr::WindowFunction(call) => {
                call.params.order_by.iter_mut().for_each(|sort| refine(&mut sort.expr, TimeUnit::Microsecond, schema));
            }
            Expr::Cast(Cast { expr, field }) | Expr::TryCast(TryCast { expr, field })
                if matches!(field.data_type(), DataType::Timestamp(_, None))
                    && matches!(expr.get_type(schema), Ok(DataType::Timestamp(_, Some(zone))) if *zone != *UTC) =>
            {
                **expr = to_local_time().call(vec![std::mem::take(&mut **expr)]);
            }
            _ => return Ok(Transformed::no(expr)),
        }
        Ok(Transformed::yes(expr))
    }
}

/// Converts timestamps to microseconds, or to nanoseconds if a column has those, unless all operands have one type.
fn coerce(mut operands: Vec<&mut Expr>, schema: &DFSchema) {
    let types: Vec<DataType> = operands.iter().map(|it| it.get_type(schema).unwrap_or(DataType::Null)).collect();
    let Some(DataType::Timestamp(_, zone)) = types.iter().find(|it| matches!(it, DataType::Timestamp(..))) else {
        return;
    };
    if types.iter().all(|data_type| *data_type == types[0]) {
        return;
    }
    let has_nanoseconds = operands.iter().zip(&types).any(|(operand, data_type)| {
        matches!(data_type, DataType::Timestamp(TimeUnit::Nanosecond, _)) && operand.any_column_refs()
    });
    let unit = if has_nanoseconds { TimeUnit::Nanosecond } else { TimeUnit::Microsecond };
    for operand in &mut operands {
        if let Expr::Literal(ScalarValue::Utf8(Some(text)), _) = &mut **operand {
            // Arrow's parser requires seconds.
            if text.len() == "2025-01-01 00:00".len() && text.as_bytes()[13] == b':' {
                text.push_str(":00");
            }
            // DataFusion would read nanoseconds, which end in the year 2262.
            **operand = cast(std::mem::take(&mut **operand), DataType::Timestamp(unit, zone.clone()));
        } else {
            refine(operand, unit, schema);
        }
    }
}

fn refine(expr: &mut Expr, unit: TimeUnit, schema: &DFSchema) {
    if matches!(expr.get_type(schema), Ok(DataType::Timestamp(own, _)) if per_second(own) < per_second(unit)) {
        let function = RefineTimestamp { unit, signature: Signature::any(1, Volatility::Immutable) };
        *expr = ScalarUDF::from(function).call(vec![std::mem::take(expr)]);
    }
}

fn per_second(unit: TimeUnit) -> i64 {
    match unit {
        TimeUnit::Second => 1,
        TimeUnit::Millisecond => 1_000,
        TimeUnit::Microsecond => 1_000_000,
        TimeUnit::Nanosecond => 1_000_000_000,
    }
}

/// Casts a timestamp to a finer unit. The optimizer would remove a plain cast by truncating the other operand.
#[derive(Debug, PartialEq, Eq, Hash)]
struct RefineTimestamp {
    unit: TimeUnit,
    signature: Signature,
}

impl ScalarUDFImpl for RefineTimestamp {
    fn name(&self) -> &str {
        "refine_timestamp"
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        let [DataType::Timestamp(_, zone)] = types else { return plan_err!("expected a timestamp") };
        Ok(DataType::Timestamp(self.unit, zone.clone()))
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        call.args[0].cast_to(call.return_type(), None)
    }

    /// Turns a comparison with a constant into one of the column itself, which prunes.
    fn preimage(&self, arguments: &[Expr], constant: &Expr, context: &SimplifyContext) -> Result<PreimageResult> {
        let ([argument @ Expr::Column(_)], Expr::Literal(constant, _)) = (arguments, constant) else {
            return Ok(PreimageResult::None);
        };
        let (value, fine) = match constant {
            ScalarValue::TimestampMicrosecond(Some(value), _) => (*value, TimeUnit::Microsecond),
            ScalarValue::TimestampNanosecond(Some(value), _) => (*value, TimeUnit::Nanosecond),
            _ => return Ok(PreimageResult::None),
        };
        let data_type = context.get_data_type(argument)?;
        let factor = match data_type {
            DataType::Timestamp(unit, _) if per_second(unit) < per_second(fine) => per_second(fine) / per_second(unit),
            _ => return Ok(PreimageResult::None),
        };
        // The range excludes its end, and is empty if the constant is between two values of the argument.
        let end = value.div_euclid(factor) + 1;
        let start = end - i64::from(value % factor == 0);
        let bound = |value: i64| ScalarValue::from(value).cast_to(&data_type);
        let interval = Box::new(Interval::try_new(bound(start)?, bound(end)?)?);
        Ok(PreimageResult::Range { expr: argument.clone(), interval })
    }
}
