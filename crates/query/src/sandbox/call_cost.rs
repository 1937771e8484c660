//! The worst case of one row of a call, in bytes of its result or steps of its work, from its arguments alone.
//!
//! It is the size of the arguments times the largest factor by which a function can multiply them:
//!
//! - a constant, as in `encode` or `to_char`;
//! - the number of arguments, as in `concat_ws`;
//! - the size of a second argument, as in `replace` or `levenshtein`, or of a regular expression;
//! - the value of a number, as in `repeat` or `lpad`. Most numbers are not sizes, so this is found out by trial;
//! - the length of a series.

use arrow::array::{Array as _, ArrayRef, AsArray as _};
use arrow::compute::{cast, max, min};
use arrow::datatypes::{DataType, Int64Type, IntervalMonthDayNano};
use datafusion::common::ScalarValue;
use datafusion::error::Result;
use datafusion::logical_expr::{ColumnarValue, ScalarFunctionArgs, ScalarUDF};

use super::control::QueryControl;
use super::functions::with_arguments;
use super::patterns::regex_size;
use super::row_size::{expanded_bytes, fixed_bytes, max_value_bytes, row_bytes};

/// No function makes its arguments more than this many times as large, unless another argument says so.
const MAX_EXPANSION: usize = 16;

/// Each trial multiplies a number by this, which bounds the result of the trial that reveals it as a size.
const TRIAL_STEP: usize = 16;

/// A result may exceed twice its arguments by this much without being taken as a sign of a size.
const TRIAL_SLACK_BYTES: usize = 1 << 10;

pub(super) struct CallCost {
    /// A function of any number of arguments joins or chooses among them, and does not multiply them.
    is_variadic: bool,
    /// Indices of the numbers that may determine the size of the result.
    sizes: Vec<usize>,
    regex_size: usize,
    is_series: bool,
}

impl CallCost {
    pub(super) fn new(
        function: &ScalarUDF,
        is_variadic: bool,
        call: &ScalarFunctionArgs,
        control: &QueryControl,
    ) -> Result<Self> {
        let is_series = matches!(function.name(), "generate_series" | "range") && call.args.len() > 1;
        let mut cost = Self { is_variadic, sizes: Vec::new(), regex_size: regex_size(function, call)?, is_series };
        if is_variadic || is_series || fixed_bytes(call.return_type()).is_some() {
            return Ok(cost);
        }
        let numbers: Vec<usize> = (0..call.args.len()).filter(|it| is_number(&call.args[*it].data_type())).collect();
        if numbers.is_empty() {
            return Ok(cost);
        }
        // Trials are needed only if the call would not fit with every number as a size.
        let limit = control.heap.call_limit_bytes;
        let row_bytes = cost.row_bytes(&call.args)?;
        cost.sizes = numbers;
        if row_bytes <= limit / TRIAL_STEP && cost.row_bytes(&call.args)?.saturating_mul(call.number_rows) > limit {
            let sample = call.args.iter().map(sample_value).collect::<Result<Vec<_>>>()?;
            for index in std::mem::take(&mut cost.sizes) {
                control.checkpoint()?;
                if is_size(function, call, &sample, index)? {
                    cost.sizes.push(index);
                }
            }
        }
        Ok(cost)
    }

    /// Returns the worst case of any one row of `arguments`.
    pub(super) fn row_bytes(&self, arguments: &[ColumnarValue]) -> Result<usize> {
        let mut bytes = Vec::new();
        for argument in arguments {
            bytes.push(max_value_bytes(&values(argument)?));
        }
        bytes.sort_unstable_by(|left, right| right.cmp(left));
        let mut factor = MAX_EXPANSION.max(arguments.len()).max(self.regex_size);
        if !self.is_variadic {
            factor = factor.max(bytes.get(1).copied().unwrap_or(0));
        }
        for index in &self.sizes {
            factor = factor.max(magnitude(&arguments[*index])?);
        }
        if self.is_series {
            factor = factor.max(series_length(arguments)?);
        }
        Ok(bytes.iter().sum::<usize>().saturating_mul(factor))
    }
}

/// Returns an upper bound of the length of any row's series, from its start, its end and its step.
fn series_length(arguments: &[ColumnarValue]) -> Result<usize> {
    const NANOS_PER_DAY: i128 = 86_400_000_000_000;
    let arrays = ColumnarValue::values_to_arrays(arguments)?;
    let position = |array: &ArrayRef, row| {
        let mut value = ScalarValue::try_from_array(array, row)?;
        if let ScalarValue::Date32(days) = value {
            return Ok(i128::from(days.unwrap_or(0)) * NANOS_PER_DAY);
        }
        if let ScalarValue::IntervalMonthDayNano(step) = value {
            let step = step.unwrap_or(IntervalMonthDayNano::MAX);
            let days = [i128::from(step.months) * 28, i128::from(step.days)].map(|days| days * NANOS_PER_DAY);
            let parts = [days[0], days[1], step.nanoseconds.into()];
            // Parts with different signs can cancel each other.
            let is_mixed = parts.iter().any(|part| *part < 0) && parts.iter().any(|part| *part > 0);
            return Ok(if is_mixed { 1 } else { parts.iter().sum() });
        }
        value = value.cast_to(&DataType::Int64)?;
        i64::try_from(value).map(i128::from)
    };
    let mut longest = 0;
    for row in (0..arrays[0].len())
        .filter(|row| arrays.iter().all(|array| array.logical_nulls().is_none_or(|nulls| nulls.is_valid(*row))))
    {
        let step = arrays.get(2).map_or(Ok(1), |steps| position(steps, row))?;
        let distance = position(&arrays[1], row)? - position(&arrays[0], row)?;
        longest = longest.max(distance.checked_div(step).unwrap_or(0));
    }
    Ok(usize::try_from(longest).unwrap_or(usize::MAX))
}

fn values(argument: &ColumnarValue) -> Result<ArrayRef> {
    match argument {
        ColumnarValue::Array(array) => Ok(array.clone()),
        ColumnarValue::Scalar(value) => value.to_array(),
    }
}

fn is_number(data_type: &DataType) -> bool {
    data_type.is_integer() || matches!(data_type, DataType::Date32 | DataType::Date64 | DataType::Timestamp(..))
}

/// Returns the largest absolute value of a number. One that does not fit counts as the largest possible.
fn magnitude(argument: &ColumnarValue) -> Result<usize> {
    let given = values(argument)?;
    let numbers = cast(&given, &DataType::Int64)?;
    if numbers.null_count() > given.null_count() {
        return Ok(usize::MAX);
    }
    let numbers = numbers.as_primitive::<Int64Type>();
    let extremes = [min(numbers), max(numbers)];
    Ok(extremes.into_iter().flatten().map(|number| number.unsigned_abs() as usize).max().unwrap_or(0))
}

/// Returns the value of an argument with which a result grows fastest: the largest string or list.
fn sample_value(argument: &ColumnarValue) -> Result<ScalarValue> {
    let array = values(argument)?;
    if is_number(array.data_type()) {
        return ScalarValue::Int64(Some(1)).cast_to(array.data_type());
    }
    let sizes = row_bytes(std::slice::from_ref(&array), array.len());
    let row = (0..array.len()).max_by_key(|row| (array.is_valid(*row), sizes[*row])).unwrap_or(0);
    ScalarValue::try_from_array(&array, row)
}

/// Whether the result outgrows the arguments while the number at `index` rises to its real magnitude.
fn is_size(function: &ScalarUDF, call: &ScalarFunctionArgs, sample: &[ScalarValue], index: usize) -> Result<bool> {
    let mut sample_bytes = 0;
    for value in sample {
        sample_bytes += expanded_bytes(&value.to_array()?);
    }
    let largest = magnitude(&call.args[index])?.min(i64::MAX as usize);
    let mut trial = 1_usize;
    while trial < largest {
        trial = trial.saturating_mul(TRIAL_STEP).min(largest);
        for number in [trial as i64, -(trial as i64)] {
            let result = ScalarValue::from(number).cast_to(&sample[index].data_type()).and_then(|number| {
                let mut arguments: Vec<_> = sample.iter().cloned().map(ColumnarValue::Scalar).collect();
                arguments[index] = ColumnarValue::Scalar(number);
                function.invoke_with_args(with_arguments(call, arguments, 1))?.into_array(1)
            });
            match result {
                Ok(result) if expanded_bytes(&result) > 2 * sample_bytes + TRIAL_SLACK_BYTES => return Ok(true),
                // An error with small numbers is about the other arguments.
                Err(error) if number > 0 && trial <= TRIAL_STEP => return Err(error),
                // Another trial that fails proves nothing. Many functions refuse negative numbers, though.
                Err(_) if number > 0 => return Ok(true),
                _ => {}
            }
        }
    }
    Ok(false)
}
