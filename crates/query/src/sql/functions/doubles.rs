//! Functions on doubles. DataFusion computes `power` and `log` in the type of an integer or decimal argument.

use std::sync::Arc;

use arrow::array::AsArray as _;
use arrow::datatypes::{DataType, Field, FieldRef, Float64Type, Int64Type};
use datafusion::common::exec_err;
use datafusion::error::Result;
use datafusion::execution::{FunctionRegistry as _, SessionState};
use datafusion::logical_expr::type_coercion::functions::fields_with_udf;
use datafusion::logical_expr::{
    ColumnarValue, Expr, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility, cast, create_udf,
};

pub(super) fn register(state: &mut SessionState) -> Result<()> {
    for name in ["power", "log"] {
        let signature = Signature::user_defined(Volatility::Immutable);
        state.register_udf(Arc::new(DoubleFunction { inner: state.udf(name)?, signature }.into()))?;
    }
    Ok(())
}

/// Converts the integer argument of `floor` and the like, which would not return it unchanged unless a double holds it.
pub(in crate::sql) fn exact_double(integer: Expr) -> Expr {
    let convert = |arguments: &[ColumnarValue]| {
        let exact = |integer: i64| match integer as f64 {
            double if double as i128 == i128::from(integer) => Ok(double),
            _ => exec_err!("{integer} is not exact as a DOUBLE; omit floor, ceil or trunc, since it is an integer"),
        };
        let integers = ColumnarValue::values_to_arrays(arguments)?;
        let doubles = integers[0].as_primitive::<Int64Type>().try_unary::<_, Float64Type, _>(exact)?;
        Ok(ColumnarValue::Array(Arc::new(doubles)))
    };
    let signature = vec![DataType::Int64];
    let function = create_udf("exact_double", signature, DataType::Float64, Volatility::Immutable, Arc::new(convert));
    function.call(vec![cast(integer, DataType::Int64)])
}

pub(super) fn fields(types: &[DataType]) -> Vec<FieldRef> {
    types.iter().map(|data_type| Arc::new(Field::new("", data_type.clone(), true))).collect()
}

/// A function of doubles.
#[derive(Debug, PartialEq, Eq, Hash)]
struct DoubleFunction {
    inner: Arc<ScalarUDF>,
    signature: Signature,
}

impl ScalarUDFImpl for DoubleFunction {
    fn name(&self) -> &str {
        self.inner.name()
    }

    fn aliases(&self) -> &[String] {
        self.inner.aliases()
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn coerce_types(&self, types: &[DataType]) -> Result<Vec<DataType>> {
        fields_with_udf(&fields(types), &*self.inner)?;
        Ok(vec![DataType::Float64; types.len()])
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(DataType::Float64)
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        self.inner.invoke_with_args(call)
    }
}
