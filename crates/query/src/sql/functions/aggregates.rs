//! Replaces DataFusion's accumulators of numbers where they wrap or drift, and keeps the others.

use std::sync::Arc;

use arrow::datatypes::{
    DataType, Decimal128Type, Decimal256Type, DurationMicrosecondType, DurationNanosecondType, FieldRef, Int64Type,
    TimeUnit,
};
use datafusion::common::not_impl_err;
use datafusion::error::Result;
use datafusion::execution::{FunctionRegistry as _, SessionState};
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::type_coercion::functions::fields_with_udf;
use datafusion::logical_expr::utils::AggregateOrderSensitivity;
use datafusion::logical_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, GroupsAccumulator, ReversedUDAF, Signature, Volatility,
};

use super::MAX_NARROW_SCALE;
use super::doubles::fields;
use super::moments::{STATISTICS, SlidingMoments};
use super::sum::{CheckedSum, CheckedSums};

pub(super) fn register(state: &mut SessionState) -> Result<()> {
    for (index, (name, _)) in STATISTICS.iter().enumerate() {
        let signature = Signature::user_defined(Volatility::Immutable);
        state.register_udaf(Arc::new(NumericAggregate { inner: state.udaf(name)?, index, signature }.into()))?;
    }
    Ok(())
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct NumericAggregate {
    inner: Arc<AggregateUDF>,
    /// Position in [`STATISTICS`].
    index: usize,
    signature: Signature,
}

/// Evaluates `$exact` with `$type` as the Arrow type of an exact sum, and returns it. Does nothing for other calls.
macro_rules! return_exact_sum {
    ($aggregate:expr, $call:expr, $type:ident => $exact:expr) => {
        return_exact_sum!($aggregate, $call, $type, $exact,
            DataType::Int64 => Int64Type,
            DataType::Decimal128(..) => Decimal128Type,
            DataType::Decimal256(..) => Decimal256Type,
            DataType::Duration(TimeUnit::Microsecond) => DurationMicrosecondType,
            DataType::Duration(TimeUnit::Nanosecond) => DurationNanosecondType)
    };
    ($aggregate:expr, $call:expr, $type:ident, $exact:expr, $($pattern:pat => $arrow:ty),+) => {
        match $call.return_type() {
            $($pattern if $aggregate.name() == "sum" => {
                type $type = $arrow;
                return Ok($exact);
            })+
            _ => {}
        }
    };
}

impl AggregateUDFImpl for NumericAggregate {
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
        let widen = |data_type: &DataType| match data_type {
            DataType::Duration(unit) => DataType::Duration(TimeUnit::Microsecond.max(*unit)),
            number if number.is_numeric() && self.name() != "sum" => DataType::Float64,
            integer if integer.is_integer() => DataType::Int64,
            DataType::Decimal128(precision, scale) if *scale > MAX_NARROW_SCALE => {
                DataType::Decimal256(*precision, *scale)
            }
            other => other.clone(),
        };
        let types: Vec<DataType> = types.iter().map(widen).collect();
        Ok(fields_with_udf(&fields(&types), &*self.inner)?.iter().map(|field| field.data_type().clone()).collect())
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        self.inner.return_type(types)
    }

    fn state_fields(&self, call: StateFieldsArgs<'_>) -> Result<Vec<FieldRef>> {
        self.inner.state_fields(call)
    }

    fn accumulator(&self, call: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        return_exact_sum!(self, call, T => CheckedSum::<T>::boxed(call.return_type(), call.is_distinct));
        self.inner.accumulator(call)
    }

    fn create_sliding_accumulator(&self, call: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        return_exact_sum!(self, call, T => CheckedSum::<T>::boxed(call.return_type(), call.is_distinct));
        match call.return_type() {
            _ if call.is_distinct => not_impl_err!("{}(DISTINCT …) over a sliding frame", self.name()),
            DataType::Float64 => Ok(Box::new(SlidingMoments::new(STATISTICS[self.index].1))),
            _ => self.inner.create_sliding_accumulator(call),
        }
    }

    fn groups_accumulator_supported(&self, call: AccumulatorArgs<'_>) -> bool {
        self.inner.groups_accumulator_supported(call)
    }

    fn create_groups_accumulator(&self, call: AccumulatorArgs<'_>) -> Result<Box<dyn GroupsAccumulator>> {
        return_exact_sum!(self, call, T => CheckedSums::boxed::<T>(call.return_type()));
        self.inner.create_groups_accumulator(call)
    }

    fn order_sensitivity(&self) -> AggregateOrderSensitivity {
        AggregateOrderSensitivity::Insensitive
    }

    fn reverse_expr(&self) -> ReversedUDAF {
        self.inner.reverse_udf()
    }
}
