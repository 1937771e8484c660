//! Bounds the memory and time of every scalar function, while constants are folded and while rows are processed.
//!
//! Functions allocate outside the memory pool, cannot be interrupted, and abort the process if an allocation fails. So
//! each call that handles values of variable size goes through a guard, which knows nothing about the function:
//!
//! 1. It takes the [worst case](super::call_cost) of a row from the sizes of the arguments.
//! 2. It calls the function on as many rows at once as fit the limit, and refuses a row that does not fit alone.
//! 3. It counts the result against the query's memory for as long as the result exists.

use std::hash::{Hash, Hasher};
use std::ops::Range;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef};
use arrow::compute::concat;
use arrow::datatypes::{DataType, FieldRef};
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{DFSchema, ScalarValue, resources_err};
use datafusion::config::ConfigOptions;
use datafusion::error::Result;
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::simplify::{ExprSimplifyResult, SimplifyContext};
use datafusion::logical_expr::type_coercion::functions::fields_with_udf;
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{
    Cast, ColumnarValue, Expr, ExprSchemable as _, LogicalPlan, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF,
    ScalarUDFImpl, Signature, TryCast, Volatility,
};
use datafusion::optimizer::AnalyzerRule;

use super::call_cost::CallCost;
use super::control::QueryControl;
use super::patterns::operator_as_call;
use super::row_size::{expanded_bytes, fixed_bytes};
use crate::error::QueryError;

/// A folded constant may be this much larger than its arguments. The optimizer copies constants, so a larger one is
/// computed with the rows instead.
const MAX_FOLDED_GROWTH_BYTES: usize = 1 << 10;

/// Guards all calls of a plan whose types are final.
#[derive(Debug)]
pub(crate) struct GuardCalls(pub(crate) Arc<QueryControl>);

impl AnalyzerRule for GuardCalls {
    fn name(&self) -> &str {
        "guard_calls"
    }

    fn analyze(&self, plan: LogicalPlan, _: &ConfigOptions) -> Result<LogicalPlan> {
        let plan = plan.transform_up_with_subqueries(|node| {
            let schema = merge_schema(&node.inputs());
            let names = NamePreserver::new(&node);
            let rewrite = |expr: Expr| {
                let name = names.save(&expr);
                Ok(Transformed::yes(name.restore(guard_calls(expr, &schema, &self.0)?)))
            };
            node.map_expressions(|expr| match expr {
                Expr::GroupingSet(_) => expr.map_children(&rewrite),
                _ => rewrite(expr),
            })
        })?;
        Ok(plan.data)
    }
}

/// Guards all calls of one expression.
pub(crate) fn guard_calls(expr: Expr, schema: &DFSchema, control: &Arc<QueryControl>) -> Result<Expr> {
    Ok(expr.transform_up(|expr| guard(expr, schema, control).map(Transformed::yes))?.data)
}

fn guard(expr: Expr, schema: &DFSchema, control: &Arc<QueryControl>) -> Result<Expr> {
    let expr = operator_as_call(expr)?;
    let varies = |expr: &Expr| expr.get_type(schema).map(|data_type| fixed_bytes(&data_type).is_none());
    match &expr {
        Expr::ScalarFunction(call) if !call.func.inner().is::<GuardedFunction>() => {
            let mut fields = call.args.iter().map(|it| Ok(it.to_field(schema)?.1)).collect::<Result<Vec<_>>>()?;
            let varying_arguments = fields.iter().filter(|field| fixed_bytes(field.data_type()).is_none()).count();
            if varying_arguments < 2 && !varies(&expr)? {
                return Ok(expr);
            }
            // No function has four optional arguments, and some variadic ones take theirs in pairs.
            for _ in 0..2 {
                fields.extend_from_within(fields.len().saturating_sub(2)..);
            }
            let is_variadic = fields_with_udf(&fields, &*call.func).is_ok();
            let guarded = GuardedFunction { inner: call.func.clone(), is_variadic, control: control.clone() };
            let Expr::ScalarFunction(call) = expr else { return Ok(expr) };
            Ok(ScalarUDF::from(guarded).call(call.args))
        }
        Expr::Cast(Cast { expr: value, .. }) | Expr::TryCast(TryCast { expr: value, .. })
            if value.as_literal().is_some() || value.get_type(schema)?.is_string() =>
        {
            Ok(expr)
        }
        // The result of an operator is about as large as its operands, so it is enough to count it afterwards.
        Expr::BinaryExpr(_) | Expr::Case(_) | Expr::Cast(_) | Expr::TryCast(_) if varies(&expr)? => {
            Ok(checkpoint(expr, control))
        }
        _ => Ok(expr),
    }
}

/// Returns an expression with the value of `expr` that checks the query's limits each time it is evaluated.
pub(super) fn checkpoint(expr: Expr, control: &Arc<QueryControl>) -> Expr {
    let inner = Arc::new(Identity(Signature::any(1, Volatility::Immutable)).into());
    ScalarUDF::from(GuardedFunction { inner, is_variadic: true, control: control.clone() }).call(vec![expr])
}

#[derive(Debug)]
struct GuardedFunction {
    inner: Arc<ScalarUDF>,
    is_variadic: bool,
    control: Arc<QueryControl>,
}

impl PartialEq for GuardedFunction {
    fn eq(&self, other: &Self) -> bool {
        self.inner == other.inner
    }
}

impl Eq for GuardedFunction {}

impl Hash for GuardedFunction {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.inner.hash(hasher);
    }
}

impl GuardedFunction {
    /// Calls the function on `rows`, in parts that each fit the limit.
    fn invoke_in_parts(
        &self,
        call: &ScalarFunctionArgs,
        cost: &CallCost,
        rows: Range<usize>,
        parts: &mut Vec<ArrayRef>,
    ) -> Result<()> {
        self.control.checkpoint()?;
        let slice = |argument: &ColumnarValue| match argument {
            ColumnarValue::Array(array) => ColumnarValue::Array(array.slice(rows.start, rows.len())),
            constant @ ColumnarValue::Scalar(_) => constant.clone(),
        };
        let arguments: Vec<ColumnarValue> = call.args.iter().map(slice).collect();
        let limit = self.control.heap.call_limit_bytes;
        if cost.row_bytes(&arguments)?.saturating_mul(rows.len()) <= limit {
            let part = self.inner.invoke_with_args(with_arguments(call, arguments, rows.len()))?;
            parts.push(part.into_array(rows.len())?);
            return self.check_result(parts.iter().map(|part| expanded_bytes(part)).sum());
        }
        if rows.len() <= 1 {
            return resources_err!("{} could need more than {limit} bytes or steps for one row", self.name());
        }
        let middle = rows.start.midpoint(rows.end);
        self.invoke_in_parts(call, cost, rows.start..middle, parts)?;
        self.invoke_in_parts(call, cost, middle..rows.end, parts)
    }

    fn check_result(&self, bytes: usize) -> Result<()> {
        let limit = self.control.heap.result_limit_bytes;
        if bytes > limit {
            let what = if self.inner.inner().is::<Identity>() { "an operator" } else { self.name() };
            return resources_err!("{what} produces more than {limit} bytes for one batch of rows");
        }
        Ok(())
    }

    fn invoke_on_rows(&self, call: &ScalarFunctionArgs) -> Result<ArrayRef> {
        let cost = CallCost::new(&self.inner, self.is_variadic, call, &self.control)?;
        let mut parts = Vec::new();
        self.invoke_in_parts(call, &cost, 0..call.number_rows, &mut parts)?;
        match &parts[..] {
            [whole] => Ok(whole.clone()),
            _ => Ok(concat(&parts.iter().map(AsRef::as_ref).collect::<Vec<&dyn Array>>())?),
        }
    }

    fn hold(&self, result: ArrayRef) -> Result<ColumnarValue> {
        let bytes = expanded_bytes(&result);
        self.check_result(bytes)?;
        self.control.heap.hold(&result, bytes).map_err(QueryError::into_datafusion)?;
        Ok(ColumnarValue::Array(result))
    }
}

/// Returns `call` with other arguments.
pub(super) fn with_arguments(call: &ScalarFunctionArgs, args: Vec<ColumnarValue>, rows: usize) -> ScalarFunctionArgs {
    ScalarFunctionArgs {
        args,
        arg_fields: call.arg_fields.clone(),
        number_rows: rows,
        return_field: call.return_field.clone(),
        config_options: call.config_options.clone(),
    }
}

impl ScalarUDFImpl for GuardedFunction {
    fn name(&self) -> &str {
        self.inner.name()
    }

    fn signature(&self) -> &Signature {
        self.inner.signature()
    }

    fn coerce_types(&self, types: &[DataType]) -> Result<Vec<DataType>> {
        self.inner.coerce_types(types)
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        self.inner.return_type(types)
    }

    fn return_field_from_args(&self, arguments: ReturnFieldArgs<'_>) -> Result<FieldRef> {
        self.inner.return_field_from_args(arguments)
    }

    fn short_circuits(&self) -> bool {
        self.inner.short_circuits()
    }

    /// Some functions, such as `coalesce`, exist only as the expression that they are simplified to.
    fn simplify(&self, arguments: Vec<Expr>, context: &SimplifyContext) -> Result<ExprSimplifyResult> {
        Ok(match self.inner.simplify(arguments, context)? {
            ExprSimplifyResult::Simplified(expr) => {
                ExprSimplifyResult::Simplified(guard(expr, context.schema(), &self.control)?)
            }
            original @ ExprSimplifyResult::Original(_) => original,
        })
    }

    fn invoke_with_args(&self, mut call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let mut constant_bytes = Some(0);
        for argument in &call.args {
            constant_bytes = match (argument, constant_bytes) {
                (ColumnarValue::Scalar(value), Some(bytes)) => Some(bytes + expanded_bytes(&value.to_array()?)),
                _ => None,
            };
        }
        let is_volatile = self.signature().volatility == Volatility::Volatile;
        let Some(constant_bytes) = constant_bytes.filter(|_| !is_volatile) else {
            return self.hold(self.invoke_on_rows(&call)?);
        };
        let rows = std::mem::replace(&mut call.number_rows, 1);
        let result = self.invoke_on_rows(&call)?;
        let bytes = expanded_bytes(&result);
        let value = ScalarValue::try_from_array(&result, 0)?;
        if bytes <= constant_bytes + MAX_FOLDED_GROWTH_BYTES {
            return Ok(ColumnarValue::Scalar(value));
        }
        if self.control.is_planning() {
            return resources_err!("{} produces a constant of {bytes} bytes", self.name());
        }
        self.check_result(bytes.saturating_mul(rows))?;
        self.hold(value.to_array_of_size(rows)?)
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct Identity(Signature);

impl ScalarUDFImpl for Identity {
    fn name(&self) -> &str {
        "checked"
    }

    fn signature(&self) -> &Signature {
        &self.0
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        Ok(types[0].clone())
    }

    fn return_field_from_args(&self, arguments: ReturnFieldArgs<'_>) -> Result<FieldRef> {
        Ok(arguments.arg_fields[0].clone())
    }

    fn invoke_with_args(&self, mut call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        Ok(call.args.swap_remove(0))
    }
}
