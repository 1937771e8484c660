//! Bounds or removes the scalar functions whose result can be much larger than their arguments. They allocate outside
//! the memory pool, and a failed allocation aborts the process.

use std::cell::Cell;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use arrow::array::{Array, AsArray as _};
use arrow::compute::cast;
use arrow::compute::kernels::length::length;
use arrow::datatypes::{DataType, FieldRef, Int64Type};
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, resources_err};
use datafusion::config::ConfigOptions;
use datafusion::error::Result;
use datafusion::execution::{FunctionRegistry as _, SessionState};
use datafusion::logical_expr::expr_rewriter::FunctionRewrite;
use datafusion::logical_expr::{
    ColumnarValue, Expr, Operator, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};

/// Scalar functions whose memory or time depends on their arguments in ways that [`estimate_bytes`] does not cover.
/// The table functions `range` and `generate_series` produce batches, and remain.
const REMOVED_FUNCTIONS: &[&str] = &[
    "array_repeat",
    "array_replace",
    "array_replace_all",
    "array_replace_n",
    "array_resize",
    "arrow_cast",
    "arrow_try_cast",
    "generate_series",
    "levenshtein",
    "range",
];

/// Aggregate functions that allocate as many centroids as an argument specifies.
const REMOVED_AGGREGATES: &[&str] = &["approx_percentile_cont", "approx_percentile_cont_with_weight"];

/// Functions whose result size is estimated before each call.
const BOUNDED_FUNCTIONS: &[&str] = &[
    "array_append",
    "array_concat",
    "array_prepend",
    "array_to_string",
    "array_union",
    "arrays_zip",
    "concat",
    "concat_ws",
    "lpad",
    "make_array",
    "overlay",
    "regexp_replace",
    "repeat",
    "replace",
    "rpad",
    "string_to_array",
    "to_char",
];

/// Maximum size of a computed constant, which operators copy once per row of a batch.
const MAX_CONSTANT_BYTES: usize = 64 << 10;

thread_local! {
    /// Bytes that bounded functions have produced on this thread for the current batch.
    static ALLOCATED_BYTES: Cell<usize> = const { Cell::new(0) };
}

pub(super) fn reset_allocation_budget() {
    ALLOCATED_BYTES.set(0);
}

/// Charges `bytes` to the current batch.
fn charge(function: &str, call: &ScalarFunctionArgs, bytes: usize, budget_bytes: usize) -> Result<()> {
    let is_constant = call.args.iter().all(|argument| matches!(argument, ColumnarValue::Scalar(_)));
    if is_constant && bytes / call.number_rows.max(1) > MAX_CONSTANT_BYTES {
        return resources_err!("{function} would produce a constant of more than {MAX_CONSTANT_BYTES} bytes");
    }
    let total = ALLOCATED_BYTES.get().saturating_add(bytes);
    if total > budget_bytes {
        return resources_err!("{function} would produce more than {budget_bytes} bytes for one batch of rows");
    }
    ALLOCATED_BYTES.set(total);
    Ok(())
}

/// Removes the unbounded functions from `state`, and gives the bounded ones a part of `memory_bytes` per batch.
pub(crate) fn restrict_functions(state: &mut SessionState, memory_bytes: usize) -> Result<()> {
    for name in REMOVED_FUNCTIONS {
        state.deregister_udf(name)?;
    }
    for name in REMOVED_AGGREGATES {
        state.deregister_udaf(name)?;
    }
    state.register_function_rewrite(Arc::new(BoundFunctions { budget_bytes: memory_bytes / 4 }))
}

/// Returns the size of an array if no bytes were shared between its rows or with other arrays.
pub(crate) fn expanded_bytes(array: &dyn Array) -> usize {
    let view_bytes = |views: &[u128]| views.iter().map(|view| *view as u32 as usize + size_of::<u128>()).sum();
    match array.data_type() {
        DataType::Utf8View => view_bytes(array.as_string_view().views()),
        DataType::BinaryView => view_bytes(array.as_binary_view().views()),
        DataType::Struct(_) => array.as_struct().columns().iter().map(|column| expanded_bytes(column)).sum(),
        DataType::List(_) => {
            let list = array.as_list::<i32>();
            let (first, end) = (list.offsets()[0] as usize, list.offsets()[list.len()] as usize);
            expanded_bytes(&list.values().slice(first, end - first)) + list.len() * size_of::<i32>()
        }
        _ => array.to_data().get_slice_memory_size().unwrap_or_else(|_| array.get_array_memory_size()),
    }
}

/// Returns the total size of a call's arguments, with each constant repeated for every row.
fn argument_bytes(call: &ScalarFunctionArgs) -> Result<usize> {
    let sizes = call.args.iter().map(|argument| match argument {
        ColumnarValue::Array(array) => Ok(expanded_bytes(array)),
        ColumnarValue::Scalar(value) => Ok(expanded_bytes(&value.to_array()?) * call.number_rows),
    });
    sizes.sum()
}

/// Returns one number per row for an argument: the value of an integer, or the length of a string or list.
fn magnitudes(call: &ScalarFunctionArgs, index: usize) -> Result<Vec<usize>> {
    let Some(argument) = call.args.get(index) else { return Ok(vec![0; call.number_rows]) };
    let mut array =
        argument.to_array(if matches!(argument, ColumnarValue::Scalar(_)) { 1 } else { call.number_rows })?;
    if !array.data_type().is_integer() && !array.data_type().is_null() {
        array = length(&array)?;
    }
    let numbers = cast(&array, &DataType::Int64)?;
    let numbers: Vec<usize> =
        numbers.as_primitive::<Int64Type>().iter().map(|number| number.unwrap_or(0).max(0) as usize).collect();
    Ok(numbers.into_iter().cycle().take(call.number_rows).collect())
}

/// Returns the approximate upper bound of the size of a call's result.
fn estimate_bytes(function: &str, call: &ScalarFunctionArgs) -> Result<usize> {
    let has_flags = call.args.len() > 3;
    let per_row: &dyn Fn(usize, usize, usize) -> usize = match function {
        "repeat" => &|text, count, _| text.saturating_mul(count),
        "lpad" | "rpad" => &|_, width, _| width,
        "replace" => &|text, from, to| (text / from.max(1) + 1).saturating_mul(to),
        // Without flags there is one match, which each two characters of the replacement can repeat.
        "regexp_replace" => &|text, _, to| text.saturating_mul(if has_flags { to } else { to / 2 }),
        "array_to_string" => &|items, separator, null| items.saturating_mul(separator + null),
        "concat_ws" => &|separator, _, _| separator * (call.args.len() - 1),
        _ => return argument_bytes(call),
    };
    let [first, second, third] = [magnitudes(call, 0)?, magnitudes(call, 1)?, magnitudes(call, 2)?];
    let rows = (0..call.number_rows).map(|row| per_row(first[row], second[row], third[row]));
    Ok(rows.fold(argument_bytes(call)?, usize::saturating_add))
}

/// Rewrites the calls of [`BOUNDED_FUNCTIONS`] and the operator `||`, before constants are folded.
#[derive(Debug)]
struct BoundFunctions {
    budget_bytes: usize,
}

impl FunctionRewrite for BoundFunctions {
    fn name(&self) -> &str {
        "bound_functions"
    }

    fn rewrite(&self, expr: Expr, _: &DFSchema, _: &ConfigOptions) -> Result<Transformed<Expr>> {
        let budget_bytes = self.budget_bytes;
        Ok(match expr {
            Expr::ScalarFunction(mut call) if BOUNDED_FUNCTIONS.contains(&call.name()) => {
                call.func = Arc::new(BoundedFunction { inner: call.func, budget_bytes }.into());
                Transformed::yes(Expr::ScalarFunction(call))
            }
            // The result is at most twice as large as an operand, so it can be charged afterwards.
            Expr::BinaryExpr(ref binary) if binary.op == Operator::StringConcat => {
                let check = move |call: &ScalarFunctionArgs| charge("||", call, argument_bytes(call)?, budget_bytes);
                Transformed::yes(inspect("bounded", expr, check))
            }
            other => Transformed::no(other),
        })
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct BoundedFunction {
    inner: Arc<ScalarUDF>,
    budget_bytes: usize,
}

impl ScalarUDFImpl for BoundedFunction {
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

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        charge(self.name(), &call, estimate_bytes(self.name(), &call)?, self.budget_bytes)?;
        self.inner.invoke_with_args(call)
    }
}

/// Returns an expression with the value of `expr` that calls `check` on each evaluation.
pub(super) fn inspect(
    name: &'static str,
    expr: Expr,
    check: impl Fn(&ScalarFunctionArgs) -> Result<()> + Send + Sync + 'static,
) -> Expr {
    let signature = Signature::any(1, Volatility::Immutable);
    ScalarUDF::from(InspectFunction { name, signature, check: Box::new(check) }).call(vec![expr])
}

type InspectCallback = Box<dyn Fn(&ScalarFunctionArgs) -> Result<()> + Send + Sync>;

/// The identity function with a side effect. Within one query, the name determines the effect.
struct InspectFunction {
    name: &'static str,
    signature: Signature,
    check: InspectCallback,
}

impl fmt::Debug for InspectFunction {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name)
    }
}

impl PartialEq for InspectFunction {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl Eq for InspectFunction {}

impl Hash for InspectFunction {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.name.hash(hasher);
    }
}

impl ScalarUDFImpl for InspectFunction {
    fn name(&self) -> &str {
        self.name
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        Ok(types[0].clone())
    }

    fn return_field_from_args(&self, arguments: ReturnFieldArgs<'_>) -> Result<FieldRef> {
        Ok(arguments.arg_fields[0].clone())
    }

    fn invoke_with_args(&self, mut call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        (self.check)(&call)?;
        Ok(call.args.swap_remove(0))
    }
}
