//! The operators `+`, `-`, `*`, `/` and `%` on numbers.
//!
//! They are functions here because DataFusion's own operators wrap on overflow, truncate decimal quotients, and are
//! simplified by rules that hold only for some types.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray as _, Datum, new_empty_array};
use arrow::compute::kernels::numeric;
use arrow::datatypes::{DECIMAL128_MAX_PRECISION, DataType, Field, FieldRef, Float32Type, Float64Type};
use arrow::error::ArrowError;
use datafusion::common::{DFSchema, exec_datafusion_err, internal_err, plan_err};
use datafusion::error::{DataFusionError, Result};
use datafusion::execution::{FunctionRegistry as _, SessionState};
use datafusion::logical_expr::expr::ScalarFunction;
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawBinaryExpr, RawScalarExpr};
use datafusion::logical_expr::{
    ColumnarValue, Expr, ExprSchemable as _, Operator, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl,
    Signature, Volatility, create_udf, lit,
};
use datafusion::physical_expr_common::datum::apply;
use datafusion::sql::sqlparser::ast::BinaryOperator;

use super::intervals::split_days;
use crate::sql::coercion::digits;

/// A result with more fraction digits has 256 bits, since 128 would leave too few for the whole part.
pub(crate) const MAX_NARROW_SCALE: i8 = 18;

/// The function that stands for the unary `-` in the syntax tree.
pub(in crate::sql) const NEGATE: &str = "unary minus";

/// Takes the operands and returns the call that replaces `left op right`, if that is arithmetic on numbers or scales an interval.
pub(in crate::sql) fn arithmetic(op: Operator, left: &mut Expr, right: &mut Expr, schema: &DFSchema) -> Option<Expr> {
    let name = match op {
        Operator::Plus => "add",
        Operator::Minus => "subtract",
        Operator::Multiply => "multiply",
        Operator::Divide => "divide",
        Operator::Modulo => "remainder",
        _ => return None,
    };
    let types = [left.get_type(schema).ok()?, right.get_type(schema).ok()?];
    let is_span = |data_type: &DataType| matches!(data_type, DataType::Interval(_) | DataType::Duration(_));
    let operands = match (op, &types) {
        (Operator::Multiply | Operator::Divide, [span, factor]) if is_span(span) && is_number(factor) => [left, right],
        (Operator::Multiply, [factor, span]) if is_span(span) && is_number(factor) => [right, left],
        _ if types.iter().all(is_number) && !types.iter().all(DataType::is_null) => [left, right],
        _ => return None,
    };
    let [mut left, right] = operands.map(std::mem::take);
    if types.iter().any(|data_type| matches!(data_type, DataType::Duration(_))) {
        left = split_days(left);
    }
    let function = Arithmetic { name, op, digest: None, signature: Signature::user_defined(Volatility::Immutable) };
    Some(ScalarUDF::from(function).call(vec![left, right]))
}

/// Returns a float with one representation of NaN, or any other expression as it is.
pub(in crate::sql) fn with_positive_nan(mut expr: Expr, schema: &DFSchema) -> Result<Expr> {
    let mut zero = match expr.get_type(schema)? {
        _ if matches!(&expr, Expr::ScalarFunction(call) if call.func.inner().is::<Arithmetic>()) => return Ok(expr),
        DataType::Float32 => lit(-0.0_f32),
        DataType::Float64 => lit(-0.0_f64),
        _ => return Ok(expr),
    };
    Ok(arithmetic(Operator::Plus, &mut expr, &mut zero, schema).unwrap_or(expr))
}

/// Replaces a long name of an arithmetic call with its hash. DataFusion spells out the name of every nested call whenever
/// it needs a type, which would take cubic time for a sum of many terms.
pub(in crate::sql) fn shorten_name(call: &mut ScalarFunction) -> Result<()> {
    const MAX_NAME_BYTES: usize = 200;
    if let Some(function) = call.func.inner().downcast_ref::<Arithmetic>()
        && let name = function.schema_name(&call.args)?
        && name.len() > MAX_NAME_BYTES
    {
        let digest = Some(BuildHasherDefault::<DefaultHasher>::new().hash_one(name));
        call.func = Arc::new(Arithmetic { digest, ..function.clone() }.into());
    }
    Ok(())
}

fn is_number(data_type: &DataType) -> bool {
    data_type.is_numeric() || data_type.is_null()
}

pub(super) fn register(state: &mut SessionState) -> Result<()> {
    let unplanned = Arc::new(|_: &[_]| internal_err!("a negation was not planned"));
    state.register_udf(Arc::new(create_udf(NEGATE, vec![], DataType::Null, Volatility::Immutable, unplanned)))?;
    state.register_expr_planner(Arc::new(ArithmeticPlanner))
}

/// Plans the operators early, since the planner rejects a product of decimals that needs 256 bits.
#[derive(Debug)]
struct ArithmeticPlanner;

impl ExprPlanner for ArithmeticPlanner {
    fn plan_scalar(&self, mut call: RawScalarExpr, schema: &DFSchema) -> Result<PlannerResult<RawScalarExpr>> {
        let (NEGATE, [value]) = (call.func.name(), &mut call.args[..]) else {
            return Ok(PlannerResult::Original(call));
        };
        let product = match value.get_type(schema)? {
            DataType::Duration(_) => arithmetic(Operator::Multiply, value, &mut lit(-1_i64), schema),
            _ => None,
        };
        Ok(PlannerResult::Planned(product.unwrap_or_else(|| -std::mem::take(value))))
    }

    fn plan_binary_op(&self, mut expr: RawBinaryExpr, schema: &DFSchema) -> Result<PlannerResult<RawBinaryExpr>> {
        let op = match expr.op {
            BinaryOperator::Plus => Operator::Plus,
            BinaryOperator::Minus => Operator::Minus,
            BinaryOperator::Multiply => Operator::Multiply,
            BinaryOperator::Divide => Operator::Divide,
            BinaryOperator::Modulo => Operator::Modulo,
            _ => return Ok(PlannerResult::Original(expr)),
        };
        Ok(match arithmetic(op, &mut expr.left, &mut expr.right, schema) {
            Some(call) => PlannerResult::Planned(call),
            None => PlannerResult::Original(expr),
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Arithmetic {
    name: &'static str,
    op: Operator,
    /// The hash that [replaces](shorten_name) a long name.
    digest: Option<u64>,
    signature: Signature,
}

impl Arithmetic {
    fn compute(&self, left: &dyn Datum, right: &dyn Datum) -> Result<ArrayRef, ArrowError> {
        let result = match self.op {
            Operator::Plus => numeric::add(left, right),
            Operator::Minus => numeric::sub(left, right),
            Operator::Multiply => numeric::mul(left, right),
            Operator::Divide => numeric::div(left, right),
            _ => numeric::rem(left, right),
        }?;
        // x86 makes a negative NaN of 0 / 0, which Arrow would sort below all numbers and apart from other NaNs.
        Ok(match (result.as_primitive_opt::<Float64Type>(), result.as_primitive_opt::<Float32Type>()) {
            (Some(floats), _) if floats.values().iter().fold(false, |found, value| found | value.is_nan()) => {
                Arc::new(floats.unary::<_, Float64Type>(|value| if value.is_nan() { f64::NAN } else { value }))
            }
            (_, Some(floats)) => {
                Arc::new(floats.unary::<_, Float32Type>(|value| if value.is_nan() { f32::NAN } else { value }))
            }
            _ => result,
        })
    }

    /// Returns the types of two exact operands, of which one is a decimal. Each keeps its scale.
    fn decimal_types(&self, types: [&DataType; 2]) -> Vec<DataType> {
        let [left, right] = types.map(|data_type| digits(data_type).unwrap_or((1, 0)));
        let (whole, scale) = match self.op {
            Operator::Multiply => (left.0 + right.0, left.1 + right.1),
            _ => (left.0.max(right.0) + 1, left.1.max(right.1)),
        };
        let is_wide = types.iter().any(|data_type| matches!(data_type, DataType::Decimal256(..)))
            || (whole + scale > DECIMAL128_MAX_PRECISION.into() && scale > MAX_NARROW_SCALE.into());
        let decimal = if is_wide { DataType::Decimal256 } else { DataType::Decimal128 };
        [left, right].map(|(whole, scale)| decimal((whole + scale) as u8, scale as i8)).into()
    }
}

impl ScalarUDFImpl for Arithmetic {
    fn name(&self) -> &str {
        self.name
    }

    fn schema_name(&self, operands: &[Expr]) -> Result<String> {
        if let Some(digest) = self.digest {
            return Ok(format!("#{digest:x}"));
        }
        let names: Vec<String> = operands.iter().map(|operand| operand.schema_name().to_string()).collect();
        Ok(format!("({})", names.join(&format!(" {} ", self.op))))
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn coerce_types(&self, types: &[DataType]) -> Result<Vec<DataType>> {
        let has_decimal = types.iter().any(DataType::is_decimal);
        Ok(match types {
            [span @ DataType::Interval(_), factor] if factor.is_integer() && self.op == Operator::Multiply => {
                vec![span.clone(), DataType::Int64]
            }
            [span @ DataType::Interval(_), _] => vec![span.clone(), DataType::Float64],
            [left, right] if !is_number(left) || !is_number(right) => {
                return plan_err!("cannot compute {left} {} {right}", self.op);
            }
            [DataType::Float32, DataType::Float32] => types.to_vec(),
            _ if types.iter().any(DataType::is_floating) => vec![DataType::Float64; 2],
            _ if has_decimal && self.op == Operator::Divide => vec![DataType::Float64; 2],
            [left, right] if has_decimal => self.decimal_types([left, right]),
            _ => vec![DataType::Int64; 2],
        })
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        let [left, right] = [0, 1].map(|index| new_empty_array(&types[index]));
        Ok(self.compute(&left, &right)?.data_type().clone())
    }

    fn return_field_from_args(&self, call: ReturnFieldArgs<'_>) -> Result<FieldRef> {
        let types: Vec<DataType> = call.arg_fields.iter().map(|field| field.data_type().clone()).collect();
        let is_nullable = call.arg_fields.iter().any(|field| field.is_nullable());
        Ok(Arc::new(Field::new(self.name, self.return_type(&types)?, is_nullable)))
    }

    fn is_strict(&self) -> bool {
        true
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let result = apply(&call.args[0], &call.args[1], |left, right| self.compute(left, right));
        result.map_err(|error| match error.find_root() {
            DataFusionError::ArrowError(cause, _) if matches!(**cause, ArrowError::ArithmeticOverflow(_)) => {
                let advice = if call.return_type().is_integer() { "DECIMAL(38,0) or DOUBLE" } else { "DOUBLE" };
                let kind = call.return_type();
                exec_datafusion_err!("overflow: a result of {} exceeds {kind}; cast an operand to {advice}", self.op)
            }
            _ => error,
        })
    }
}
