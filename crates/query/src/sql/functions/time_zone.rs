//! `AT TIME ZONE` for all years. The tables behind Arrow's zones end with 2099.
//!
//! A zone's last rule, such as "the second Sunday in March", applies forever. A later time therefore has the offset of
//! the same date in an earlier year whose dates fall on the same weekdays.

use std::sync::Arc;

use arrow::array::{Array, AsArray as _, Int64Array};
use arrow::compute::cast;
use arrow::compute::kernels::numeric::{add, sub};
use arrow::datatypes::{DataType, FieldRef, Int64Type, TimeUnit};
use chrono::{DateTime, Datelike as _, NaiveDate};
use datafusion::common::exec_err;
use datafusion::error::Result;
use datafusion::functions::datetime::timezone;
use datafusion::logical_expr::{
    ColumnarValue, Expr, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};

use super::intervals::nanos_per;

const LAST_TABLE_YEAR: i32 = 2099;

/// 2100-01-01T00:00:00, in seconds since 1970.
const TABLE_END_S: i64 = 4_102_444_800;

/// From this year on, the tables follow only the last rule of every zone.
const FIRST_REGULAR_YEAR: i32 = 2088;

/// The function `timezone(zone, time)`, for which `time AT TIME ZONE zone` stands.
pub(in crate::sql) fn at_time_zone() -> Arc<ScalarUDF> {
    Arc::new(AtTimeZone(timezone()).into())
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct AtTimeZone(Arc<ScalarUDF>);

impl ScalarUDFImpl for AtTimeZone {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn schema_name(&self, arguments: &[Expr]) -> Result<String> {
        self.0.schema_name(arguments)
    }

    fn signature(&self) -> &Signature {
        self.0.signature()
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        self.0.return_type(types)
    }

    fn return_field_from_args(&self, arguments: ReturnFieldArgs<'_>) -> Result<FieldRef> {
        self.0.return_field_from_args(arguments)
    }

    fn invoke_with_args(&self, mut call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let rows = call.number_rows;
        let times = call.args[1].to_array(rows)?;
        let DataType::Timestamp(unit, _) = times.data_type() else {
            let converted = self.0.invoke_with_args(call)?;
            if distances_to_table(&converted.to_array(rows)?, TimeUnit::Nanosecond)?.is_some() {
                return exec_err!("AT TIME ZONE cannot convert text after {LAST_TABLE_YEAR}; cast it to TIMESTAMP");
            }
            return Ok(converted);
        };
        let Some(distances) = distances_to_table(&times, *unit)? else { return self.0.invoke_with_args(call) };
        let earlier = sub(&cast(&times, &DataType::Int64)?, &distances)?;
        call.args[1] = cast(&earlier, times.data_type())?.into();
        let converted = self.0.invoke_with_args(call)?.to_array(rows)?;
        let later = add(&cast(&converted, &DataType::Int64)?, &distances)?;
        Ok(cast(&later, converted.data_type())?.into())
    }
}

/// Returns the distance in `unit` from each timestamp back to its equivalent within the range of the time zone tables,
/// or `None` if all timestamps are in that range.
fn distances_to_table(times: &dyn Array, unit: TimeUnit) -> Result<Option<Int64Array>> {
    let per_second = (nanos_per(TimeUnit::Second) / nanos_per(unit)) as i64;
    let times = cast(times, &DataType::Int64)?;
    let times = times.as_primitive::<Int64Type>();
    if arrow::compute::max(times).is_none_or(|latest| latest / per_second < TABLE_END_S) {
        return Ok(None);
    }
    Ok(Some(times.unary(|time| seconds_to_table(time / per_second).unwrap_or(0) * per_second)))
}

fn seconds_to_table(time_s: i64) -> Option<i64> {
    if time_s < TABLE_END_S {
        return None;
    }
    // Years are counted from March, so that a leap day comes last and shifts no other date.
    let date = DateTime::from_timestamp(time_s, 0)?;
    let start = NaiveDate::from_ymd_opt(date.year() - i32::from(date.month() < 3), 3, 1)?;
    let mut starts = (FIRST_REGULAR_YEAR..=LAST_TABLE_YEAR).filter_map(|year| NaiveDate::from_ymd_opt(year, 3, 1));
    let earlier = starts.find(|earlier| earlier.weekday() == start.weekday())?;
    Some((start - earlier).num_seconds())
}

/// Refuses the text of a time that names a zone, such as `2150-07-01 09:30:00 Europe/Paris`, in a year after the tables.
pub(in crate::sql) fn check_named_zone(text: &str) -> Result<()> {
    let text = text.trim();
    let is_late = text.get(..4).and_then(|year| year.parse::<i32>().ok()).is_some_and(|year| year > LAST_TABLE_YEAR);
    if is_late && text.contains(':') && text.contains(|it: char| it.is_ascii_alphabetic() && !"TZUCtz".contains(it)) {
        return exec_err!("'{text}' names a zone after {LAST_TABLE_YEAR}; give an offset, or use AT TIME ZONE");
    }
    Ok(())
}

/// Returns `text` as it is, after [`check_named_zone`].
pub(in crate::sql) fn without_late_zones(text: Expr) -> Expr {
    ScalarUDF::from(CheckNamedZones(Signature::any(1, Volatility::Immutable))).call(vec![text])
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct CheckNamedZones(Signature);

impl ScalarUDFImpl for CheckNamedZones {
    fn name(&self) -> &str {
        "check_named_zones"
    }

    fn signature(&self) -> &Signature {
        &self.0
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        Ok(types[0].clone())
    }

    fn return_field_from_args(&self, arguments: ReturnFieldArgs<'_>) -> Result<FieldRef> {
        Ok(Arc::clone(&arguments.arg_fields[0]))
    }

    fn invoke_with_args(&self, mut call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let texts = cast(&call.args[0].to_array(1)?, &DataType::Utf8View)?;
        texts.as_string_view().iter().flatten().try_for_each(check_named_zone)?;
        Ok(call.args.swap_remove(0))
    }
}
