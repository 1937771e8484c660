//! `date_bin` and `time_bucket`, in microseconds unless their argument is finer.
//!
//! DataFusion's `date_bin` converts every timestamp to nanoseconds, and divides for each row.

use std::sync::Arc;

use arrow::array::{Array as _, AsArray as _, Int64Array};
use arrow::compute::cast;
use arrow::datatypes::{DataType, Field, Int64Type, IntervalMonthDayNano, IntervalUnit, TimeUnit};
use chrono::{DateTime, Datelike as _, NaiveDate};
use datafusion::common::{ScalarValue, exec_datafusion_err, exec_err, plan_err};
use datafusion::error::Result;
use datafusion::execution::{FunctionRegistry as _, SessionState};
use datafusion::functions::datetime::date_bin;
use datafusion::logical_expr::sort_properties::{ExprProperties, SortProperties};
use datafusion::logical_expr::{ColumnarValue, ScalarFunctionArgs, ScalarUDFImpl, Signature, Volatility};

use super::intervals::nanos_per;
use crate::scan::UTC;
use crate::series::GAP_FILL_BUCKET;

const NANOS_PER_DAY: i128 = 86_400_000_000_000;

/// The origins of `time_bucket`, as in TimescaleDB and DuckDB: 2000-01-01 for months, and else Monday, 2000-01-03.
const MONTH_ORIGIN_NS: i128 = 10_957 * NANOS_PER_DAY;
const WEEK_ORIGIN_NS: i128 = 10_959 * NANOS_PER_DAY;

pub(super) fn register(state: &mut SessionState) -> Result<()> {
    for name in ["date_bin", "time_bucket", GAP_FILL_BUCKET] {
        state.register_udf(Arc::new(
            DateBin { name, signature: Signature::user_defined(Volatility::Immutable) }.into(),
        ))?;
    }
    Ok(())
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct DateBin {
    name: &'static str,
    signature: Signature,
}

impl ScalarUDFImpl for DateBin {
    fn name(&self) -> &str {
        self.name
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn coerce_types(&self, types: &[DataType]) -> Result<Vec<DataType>> {
        let in_utc = |unit| DataType::Timestamp(unit, Some(UTC.into()));
        let has_bounds = self.name == GAP_FILL_BUCKET;
        let time = match types.get(1).filter(|_| types.len() == 2 || types.len() == 3 + usize::from(has_bounds)) {
            Some(DataType::Timestamp(unit, zone)) => {
                DataType::Timestamp(TimeUnit::Microsecond.max(*unit), zone.clone())
            }
            Some(DataType::Date32) => DataType::Timestamp(TimeUnit::Microsecond, None),
            Some(time) if !time.is_numeric() => in_utc(TimeUnit::Microsecond),
            _ => return plan_err!("expected an interval, a timestamp and optionally an origin"),
        };
        let width = DataType::Interval(IntervalUnit::MonthDayNano);
        Ok([width, time].into_iter().chain(std::iter::repeat(in_utc(TimeUnit::Nanosecond))).take(types.len()).collect())
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        Ok(types[1].clone())
    }

    fn output_ordering(&self, inputs: &[ExprProperties]) -> Result<SortProperties> {
        date_bin().output_ordering(inputs)
    }

    fn invoke_with_args(&self, mut call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        call.args.truncate(if self.name == GAP_FILL_BUCKET { 2 } else { 3 });
        if call.args.len() == 2 {
            let origin = match &call.args[0] {
                _ if self.name == "date_bin" => 0,
                ColumnarValue::Scalar(ScalarValue::IntervalMonthDayNano(Some(width))) => default_origin(*width),
                _ => 0,
            };
            call.args.push(ScalarValue::TimestampNanosecond(Some(origin as i64), Some(UTC.into())).into());
        }
        bin(call)
    }
}

/// Evaluates `date_bin` with its three arguments.
pub(super) fn bin(mut call: ScalarFunctionArgs) -> Result<ColumnarValue> {
    if let [
        ColumnarValue::Scalar(ScalarValue::IntervalMonthDayNano(Some(width @ IntervalMonthDayNano { months: 0, .. }))),
        ColumnarValue::Array(times),
        ColumnarValue::Scalar(ScalarValue::TimestampNanosecond(Some(origin), _)),
    ] = &call.args[..]
        && let DataType::Timestamp(unit, _) = times.data_type()
        && let Some((width, origin)) = in_unit(fixed_width(*width), *unit).zip(in_unit(i128::from(*origin), *unit))
        && width > 0
        && let Some(bins) = fixed_bins(cast(times, &DataType::Int64)?.as_primitive::<Int64Type>(), width, origin)
    {
        return Ok(cast(&bins, times.data_type())?.into());
    }
    call.arg_fields = call.args.iter().map(|it| Arc::new(Field::new("", it.data_type(), true))).collect();
    date_bin().invoke_with_args(call)
}

fn default_origin(width: IntervalMonthDayNano) -> i128 {
    if width.months == 0 { WEEK_ORIGIN_NS } else { MONTH_ORIGIN_NS }
}

fn fixed_width(width: IntervalMonthDayNano) -> i128 {
    i128::from(width.days) * NANOS_PER_DAY + i128::from(width.nanoseconds)
}

fn in_unit(nanos: i128, unit: TimeUnit) -> Option<i64> {
    (nanos % nanos_per(unit) == 0).then(|| i64::try_from(nanos / nanos_per(unit)).ok())?
}

/// Returns `None` if a bin is out of range.
fn fixed_bins(times: &Int64Array, width: i64, origin: i64) -> Option<Int64Array> {
    let origin = origin.rem_euclid(width);
    let mut bins = Vec::with_capacity(times.len());
    let mut current = origin;
    for time in times.values() {
        // Most rows are in the bin of the row before them, which needs no division.
        if *time < current || time.abs_diff(current) >= width.unsigned_abs() {
            current = time.checked_sub(time.checked_sub(origin)?.rem_euclid(width))?;
        }
        bins.push(current);
    }
    Some(Int64Array::new(bins.into(), times.nulls().cloned()))
}

/// Returns the `time_bucket` of a time in nanoseconds, in `unit`.
pub(crate) fn bucket_of(nanos: i128, width: IntervalMonthDayNano, unit: TimeUnit) -> Result<i64> {
    let start = match (width.months, fixed_width(width)) {
        (0, fixed @ 1..) if in_unit(fixed, unit).is_some() => Some(nanos - (nanos - WEEK_ORIGIN_NS).rem_euclid(fixed)),
        (months @ 1.., 0) => month_bucket(nanos, months),
        _ => {
            return exec_err!(
                "the width of a bucket must be positive, and either months or a multiple of the time's unit"
            );
        }
    };
    start.and_then(|start| in_unit(start, unit)).ok_or_else(|| exec_datafusion_err!("a bucket is out of range"))
}

fn month_bucket(nanos: i128, width: i32) -> Option<i128> {
    let date = DateTime::from_timestamp(i64::try_from(nanos.div_euclid(nanos_per(TimeUnit::Second))).ok()?, 0)?;
    let month = (date.year() - 2000) * 12 + date.month0().cast_signed();
    let first = month - month.rem_euclid(width);
    let start = NaiveDate::from_ymd_opt(2000 + first.div_euclid(12), first.rem_euclid(12).cast_unsigned() + 1, 1)?;
    Some(i128::from(start.to_epoch_days()) * NANOS_PER_DAY)
}
