//! Functions that DataFusion computes in too narrow a type. Each converts its arguments and calls DataFusion's.

use std::sync::Arc;

use arrow::datatypes::{DataType, Field, FieldRef};
use datafusion::error::Result;
use datafusion::execution::{FunctionRegistry as _, SessionState};
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::type_coercion::functions::fields_with_udf;
use datafusion::logical_expr::utils::AggregateOrderSensitivity;
use datafusion::logical_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, ColumnarValue, GroupsAccumulator, ReversedUDAF, ScalarFunctionArgs,
    ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};

/// DataFusion's sums wrap. With these many digits per value, that takes over 10^10 rows of the largest value.
const MAX_SUMMAND_DIGITS_128: u8 = 28;
const MAX_SUMMAND_DIGITS_256: u8 = 66;

/// Replaces `power`, `log`, `sum` and `avg`.
pub(crate) fn widen_functions(state: &mut SessionState) -> Result<()> {
    let signature = || Signature::user_defined(Volatility::Immutable);
    for name in ["power", "log"] {
        state.register_udf(Arc::new(DoubleFunction { inner: state.udf(name)?, signature: signature() }.into()))?;
    }
    for name in ["sum", "avg"] {
        state.register_udaf(Arc::new(WideAggregate { inner: state.udaf(name)?, signature: signature() }.into()))?;
    }
    Ok(())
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

fn fields(types: &[DataType]) -> Vec<FieldRef> {
    types.iter().map(|data_type| Arc::new(Field::new("", data_type.clone(), true))).collect()
}

/// `avg` of decimals as doubles, or `sum` of wide decimals in 256 bits. The cast rejects a value that is too large.
#[derive(Debug, PartialEq, Eq, Hash)]
struct WideAggregate {
    inner: Arc<AggregateUDF>,
    signature: Signature,
}

impl AggregateUDFImpl for WideAggregate {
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
        Ok(match types {
            [only] if only.is_decimal() && self.name() == "avg" => vec![DataType::Float64],
            [DataType::Decimal128(..=MAX_SUMMAND_DIGITS_128, _)] => types.to_vec(),
            [DataType::Decimal128(_, scale) | DataType::Decimal256(_, scale)] => {
                vec![DataType::Decimal256(MAX_SUMMAND_DIGITS_256, *scale)]
            }
            _ => fields_with_udf(&fields(types), &*self.inner)?.iter().map(|it| it.data_type().clone()).collect(),
        })
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        self.inner.return_type(types)
    }

    fn state_fields(&self, call: StateFieldsArgs<'_>) -> Result<Vec<FieldRef>> {
        self.inner.state_fields(call)
    }

    fn accumulator(&self, call: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        self.inner.accumulator(call)
    }

    fn create_sliding_accumulator(&self, call: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        self.inner.create_sliding_accumulator(call)
    }

    fn groups_accumulator_supported(&self, call: AccumulatorArgs<'_>) -> bool {
        self.inner.groups_accumulator_supported(call)
    }

    fn create_groups_accumulator(&self, call: AccumulatorArgs<'_>) -> Result<Box<dyn GroupsAccumulator>> {
        self.inner.create_groups_accumulator(call)
    }

    fn order_sensitivity(&self) -> AggregateOrderSensitivity {
        self.inner.order_sensitivity()
    }

    fn reverse_expr(&self) -> ReversedUDAF {
        self.inner.reverse_udf()
    }
}
