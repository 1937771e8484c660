//! Conversions between intervals and durations. As in PostgreSQL, a day has 24 hours and a month 30 days.

use std::sync::Arc;

use arrow::array::{AsArray as _, Int64Array};
use arrow::compute::cast;
use arrow::datatypes::{DataType, Int64Type, IntervalMonthDayNano, IntervalMonthDayNanoType, IntervalUnit, TimeUnit};
use datafusion::common::{exec_datafusion_err, internal_err};
use datafusion::error::Result;
use datafusion::logical_expr::{
    ColumnarValue, Expr, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};

const NANOS_PER_DAY: i128 = 86_400_000_000_000;

/// Returns `interval` as a duration in `unit`, by which it can be compared.
pub(in crate::sql) fn interval_length(interval: Expr, unit: TimeUnit) -> Expr {
    let signature = Signature::exact(vec![DataType::Interval(IntervalUnit::MonthDayNano)], Volatility::Immutable);
    ScalarUDF::from(IntervalLength { unit, signature }).call(vec![interval])
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct IntervalLength {
    unit: TimeUnit,
    signature: Signature,
}

impl ScalarUDFImpl for IntervalLength {
    fn name(&self) -> &str {
        "interval_length"
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(DataType::Duration(self.unit))
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let intervals = call.args[0].to_array(call.number_rows)?;
        let lengths: Int64Array = intervals.as_primitive::<IntervalMonthDayNanoType>().try_unary(|interval| {
            let days = i128::from(interval.months) * 30 + i128::from(interval.days);
            let length = (days * NANOS_PER_DAY + i128::from(interval.nanoseconds)) / nanos_per(self.unit);
            i64::try_from(length).map_err(|_| exec_datafusion_err!("an interval of {days} days is out of range"))
        })?;
        Ok(ColumnarValue::Array(cast(&lengths, call.return_type())?))
    }
}

/// Returns a duration as an interval of days and a remainder, so that `extract` gives its parts and not its total.
pub(in crate::sql) fn split_days(duration: Expr) -> Expr {
    ScalarUDF::from(SplitDays(Signature::any(1, Volatility::Immutable))).call(vec![duration])
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct SplitDays(Signature);

impl ScalarUDFImpl for SplitDays {
    fn name(&self) -> &str {
        "split_days"
    }

    fn signature(&self) -> &Signature {
        &self.0
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(DataType::Interval(IntervalUnit::MonthDayNano))
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let durations = call.args[0].to_array(call.number_rows)?;
        let DataType::Duration(unit) = durations.data_type() else { return internal_err!("expected a duration") };
        let lengths = cast(&durations, &DataType::Int64)?;
        let intervals = lengths.as_primitive::<Int64Type>().unary::<_, IntervalMonthDayNanoType>(|length| {
            let nanos = i128::from(length) * nanos_per(*unit);
            IntervalMonthDayNano::new(0, (nanos / NANOS_PER_DAY) as i32, (nanos % NANOS_PER_DAY) as i64)
        });
        Ok(ColumnarValue::Array(Arc::new(intervals)))
    }
}

pub(crate) fn nanos_per(unit: TimeUnit) -> i128 {
    match unit {
        TimeUnit::Second => 1_000_000_000,
        TimeUnit::Millisecond => 1_000_000,
        TimeUnit::Microsecond => 1_000,
        TimeUnit::Nanosecond => 1,
    }
}
