//! The exponential moving average `ema`, and the time-weighted average `twap`.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, Float64Array, Int64Array};
use arrow::compute::cast;
use arrow::datatypes::{DataType, Field, FieldRef, Float64Type, Int64Type};
use datafusion::common::utils::SingleRowListArrayBuilder;
use datafusion::common::{ScalarValue, exec_err, plan_err};
use datafusion::error::Result;
use datafusion::execution::{FunctionRegistry as _, SessionState};
use datafusion::logical_expr::function::{
    AccumulatorArgs, PartitionEvaluatorArgs, StateFieldsArgs, WindowUDFFieldArgs,
};
use datafusion::logical_expr::{
    Accumulator, AggregateUDFImpl, PartitionEvaluator, Signature, Volatility, WindowUDFImpl,
};

pub(in crate::sql) const TWAP: &str = "twap";

pub(super) fn register(state: &mut SessionState) -> Result<()> {
    let signature = Signature::user_defined(Volatility::Immutable);
    state.register_udwf(Arc::new(ExponentialAverage(signature.clone()).into()))?;
    state.register_udaf(Arc::new(TimeWeightedAverage(signature).into())).map(drop)
}

/// Continues the average of each row's key, and returns it for each row. The arguments are the value, and either the
/// smoothing factor or, above 1, the span in rows.
pub(crate) fn exponential_averages(
    arguments: &[ArrayRef],
    keys: impl Iterator<Item = usize>,
    averages: &mut [Option<f64>],
) -> Result<ArrayRef> {
    let rows = arguments[0].as_primitive::<Float64Type>().iter().zip(arguments[1].as_primitive::<Float64Type>());
    let results = rows.zip(keys).map(|((value, smoothing), key)| {
        let factor = match smoothing {
            Some(span) if span > 1.0 => 2.0 / (span + 1.0),
            Some(factor) if factor > 0.0 => factor,
            _ => return exec_err!("ema takes a smoothing factor above 0 and up to 1, or a span of more than 1 row"),
        };
        let average = &mut averages[key];
        if let Some(value) = value {
            *average = Some(average.map_or(value, |before| before + factor * (value - before)));
        }
        Ok(*average)
    });
    Ok(Arc::new(results.collect::<Result<Float64Array>>()?))
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct ExponentialAverage(Signature);

impl WindowUDFImpl for ExponentialAverage {
    fn name(&self) -> &str {
        "ema"
    }

    fn signature(&self) -> &Signature {
        &self.0
    }

    fn coerce_types(&self, types: &[DataType]) -> Result<Vec<DataType>> {
        if types.len() != 2 || !types.iter().all(|it| it.is_numeric() || it.is_null()) {
            return plan_err!("expected a number and a smoothing factor or span");
        }
        Ok(vec![DataType::Float64; 2])
    }

    fn field(&self, call: WindowUDFFieldArgs<'_>) -> Result<FieldRef> {
        Ok(Arc::new(Field::new(call.name(), DataType::Float64, true)))
    }

    fn partition_evaluator(&self, _: PartitionEvaluatorArgs<'_>) -> Result<Box<dyn PartitionEvaluator>> {
        Ok(Box::new(PartitionAverages))
    }
}

#[derive(Debug)]
struct PartitionAverages;

impl PartitionEvaluator for PartitionAverages {
    fn evaluate_all(&mut self, arguments: &[ArrayRef], _: usize) -> Result<ArrayRef> {
        exponential_averages(arguments, std::iter::repeat(0), &mut [None])
    }
}

/// `twap(price, time)`. The planner adds up to two integers that order the rows of one time.
#[derive(Debug, PartialEq, Eq, Hash)]
struct TimeWeightedAverage(Signature);

impl AggregateUDFImpl for TimeWeightedAverage {
    fn name(&self) -> &str {
        TWAP
    }

    fn signature(&self) -> &Signature {
        &self.0
    }

    fn coerce_types(&self, types: &[DataType]) -> Result<Vec<DataType>> {
        let [price, time, tie_break @ ..] = types else { return plan_err!("expected a price and a time") };
        let is_time = time.is_integer() || matches!(time, DataType::Timestamp(..) | DataType::Date32);
        if !price.is_numeric() || !is_time || !tie_break.iter().all(|key| *key == DataType::Int64) {
            return plan_err!("expected a price and a time");
        }
        Ok([&[DataType::Float64, time.clone()], tie_break].concat())
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(DataType::Float64)
    }

    fn state_fields(&self, call: StateFieldsArgs<'_>) -> Result<Vec<FieldRef>> {
        let list =
            |(part, item)| Field::new_list(format!("{}[{part}]", call.name), Field::new_list_field(item, true), true);
        let parts = [
            ("prices", DataType::Float64),
            ("times", DataType::Int64),
            ("ties", DataType::Int64),
            ("further ties", DataType::Int64),
        ];
        Ok(parts.map(list).map(Arc::new).into())
    }

    fn accumulator(&self, _: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        Ok(Box::new(Prices(Vec::new())))
    }
}

/// The time, the keys that break its ties, and the price of each row.
#[derive(Debug)]
struct Prices(Vec<(i64, [i64; 2], f64)>);

impl Accumulator for Prices {
    fn update_batch(&mut self, arguments: &[ArrayRef]) -> Result<()> {
        let times = cast(&arguments[1], &DataType::Int64)?;
        let keys = [2, 3].map(|index| arguments.get(index).map(|keys| keys.as_primitive::<Int64Type>()));
        let rows = arguments[0].as_primitive::<Float64Type>().iter().zip(times.as_primitive::<Int64Type>());
        let ties = |row| keys.map(|keys| keys.filter(|keys| keys.is_valid(row)).map_or(0, |keys| keys.value(row)));
        self.0.extend(rows.enumerate().filter_map(|(row, (price, time))| Some((time?, ties(row), price?))));
        Ok(())
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        (0..states[0].len()).try_for_each(|row| {
            self.update_batch(&states.iter().map(|lists| lists.as_list::<i32>().value(row)).collect::<Vec<_>>())
        })
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        let parts: [ArrayRef; 4] = [
            Arc::new(Float64Array::from_iter_values(self.0.iter().map(|row| row.2))),
            Arc::new(Int64Array::from_iter_values(self.0.iter().map(|row| row.0))),
            Arc::new(Int64Array::from_iter_values(self.0.iter().map(|row| row.1[0]))),
            Arc::new(Int64Array::from_iter_values(self.0.iter().map(|row| row.1[1]))),
        ];
        Ok(parts.map(|part| SingleRowListArrayBuilder::new(part).build_list_scalar()).into())
    }

    /// Each price holds until the next row. If no time passes, the result is the last price.
    fn evaluate(&mut self) -> Result<ScalarValue> {
        self.0.sort_by_key(|(time, ties, _)| (*time, *ties));
        let Some((first, last)) = self.0.first().zip(self.0.last()) else { return Ok(ScalarValue::Float64(None)) };
        let area: f64 = self.0.array_windows().map(|[row, next]| row.2 * next.0.abs_diff(row.0) as f64).sum();
        Ok(if first.0 == last.0 { last.2 } else { area / last.0.abs_diff(first.0) as f64 }.into())
    }

    fn size(&self) -> usize {
        size_of_val(self) + self.0.capacity() * size_of::<(i64, [i64; 2], f64)>()
    }
}
