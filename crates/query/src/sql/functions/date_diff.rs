//! `date_diff(unit, start, end)`, which counts the boundaries of a unit between two times, as in DuckDB.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, Int64Array};
use arrow::compute::cast;
use arrow::datatypes::{DataType, Int64Type, TimeUnit};
use chrono::{DateTime, Datelike as _};
use datafusion::common::{exec_datafusion_err, exec_err, plan_err};
use datafusion::error::Result;
use datafusion::logical_expr::{ColumnarValue, ScalarFunctionArgs, ScalarUDFImpl, Signature, Volatility};

use super::intervals::nanos_per;
use crate::scan::UTC;

const NANOS_PER_SECOND: i128 = 1_000_000_000;

#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct DateDiff(Signature, [String; 1]);

impl DateDiff {
    pub(super) fn new() -> Self {
        Self(Signature::user_defined(Volatility::Immutable), ["datediff".to_owned()])
    }
}

#[derive(Clone, Copy)]
enum Unit {
    Nanos(i128),
    /// Seven days, whichever day they begin on.
    Week,
    Months(i128),
}

impl Unit {
    fn parse(name: &str) -> Option<Self> {
        let name = name.to_ascii_lowercase();
        let singular = name.strip_suffix('s').filter(|rest| rest.len() > 1).unwrap_or(&name);
        Some(match singular {
            "nanosecond" | "ns" => Self::Nanos(1),
            "microsecond" | "us" => Self::Nanos(1_000),
            "millisecond" | "ms" => Self::Nanos(1_000_000),
            "second" | "sec" | "s" => Self::Nanos(NANOS_PER_SECOND),
            "minute" | "min" | "m" => Self::Nanos(60 * NANOS_PER_SECOND),
            "hour" | "h" => Self::Nanos(3_600 * NANOS_PER_SECOND),
            "day" | "d" => Self::Nanos(86_400 * NANOS_PER_SECOND),
            "week" | "w" => Self::Week,
            "month" | "mon" => Self::Months(1),
            "quarter" => Self::Months(3),
            "year" | "y" => Self::Months(12),
            _ => return None,
        })
    }

    /// Returns the number of the period that has the time `nanos`. For weeks, it is the number of the day.
    fn period(self, nanos: i128) -> Option<i128> {
        match self {
            Self::Nanos(length) => Some(nanos.div_euclid(length)),
            Self::Week => Some(nanos.div_euclid(86_400 * NANOS_PER_SECOND)),
            Self::Months(length) => {
                let date = DateTime::from_timestamp(i64::try_from(nanos.div_euclid(NANOS_PER_SECOND)).ok()?, 0)?;
                Some((i128::from(date.year()) * 12 + i128::from(date.month0())).div_euclid(length))
            }
        }
    }

    fn between(self, start: i128, end: i128) -> Option<i64> {
        let periods = self.period(end)? - self.period(start)?;
        i64::try_from(if matches!(self, Self::Week) { periods / 7 } else { periods }).ok()
    }
}

fn nanoseconds(times: &ArrayRef) -> Result<Vec<Option<i128>>> {
    let scale = if let DataType::Timestamp(unit, _) = times.data_type() { nanos_per(*unit) } else { 1 };
    let times = cast(times, &DataType::Int64)?;
    Ok(times.as_primitive::<Int64Type>().iter().map(|time| time.map(|time| i128::from(time) * scale)).collect())
}

impl ScalarUDFImpl for DateDiff {
    fn name(&self) -> &str {
        "date_diff"
    }

    fn aliases(&self) -> &[String] {
        &self.1
    }

    fn signature(&self) -> &Signature {
        &self.0
    }

    fn coerce_types(&self, types: &[DataType]) -> Result<Vec<DataType>> {
        let time = |data_type: &DataType| match data_type {
            DataType::Timestamp(..) => Ok(data_type.clone()),
            other if other.is_string() || matches!(other, DataType::Date32 | DataType::Null) => {
                Ok(DataType::Timestamp(TimeUnit::Microsecond, Some(UTC.into())))
            }
            _ => plan_err!("expected a timestamp"),
        };
        let [_, start, end] = types else { return plan_err!("expected a unit, a start and an end") };
        Ok(vec![DataType::Utf8, time(start)?, time(end)?])
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(DataType::Int64)
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let unit = match &call.args[0] {
            ColumnarValue::Scalar(name) => name.try_as_str().flatten().and_then(Unit::parse),
            ColumnarValue::Array(_) => None,
        };
        let Some(unit) = unit else {
            return exec_err!("date_diff takes a constant unit from 'nanosecond' to 'year', such as 'second'");
        };
        let starts = nanoseconds(&call.args[1].to_array(call.number_rows)?)?;
        let ends = nanoseconds(&call.args[2].to_array(call.number_rows)?)?;
        let difference =
            |(start, end)| unit.between(start, end).ok_or_else(|| exec_datafusion_err!("overflow in date_diff"));
        let differences = starts.into_iter().zip(ends).map(|(start, end)| start.zip(end).map(difference).transpose());
        Ok(ColumnarValue::Array(Arc::new(differences.collect::<Result<Int64Array>>()?)))
    }
}
