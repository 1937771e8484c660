//! `date_bin` in microseconds, unless its argument is finer. DataFusion's converts every timestamp to nanoseconds first.

use std::sync::Arc;

use arrow::datatypes::{DataType, IntervalUnit, TimeUnit};
use datafusion::common::plan_err;
use datafusion::error::Result;
use datafusion::functions::datetime::date_bin;
use datafusion::logical_expr::{ColumnarValue, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility};

use crate::scan::UTC;

#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct DateBin {
    inner: Arc<ScalarUDF>,
    signature: Signature,
}

impl DateBin {
    pub(crate) fn new() -> Self {
        Self { inner: date_bin(), signature: Signature::user_defined(Volatility::Immutable) }
    }
}

impl ScalarUDFImpl for DateBin {
    fn name(&self) -> &str {
        self.inner.name()
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn coerce_types(&self, types: &[DataType]) -> Result<Vec<DataType>> {
        let in_utc = |unit| DataType::Timestamp(unit, Some(UTC.into()));
        let time = match types {
            [_, DataType::Timestamp(unit, zone)] | [_, DataType::Timestamp(unit, zone), _] => {
                DataType::Timestamp(TimeUnit::Microsecond.max(*unit), zone.clone())
            }
            [_, DataType::Date32] | [_, DataType::Date32, _] => DataType::Timestamp(TimeUnit::Microsecond, None),
            [_, time] | [_, time, _] if !time.is_numeric() => in_utc(TimeUnit::Microsecond),
            _ => return plan_err!("expected an interval, a timestamp and optionally an origin"),
        };
        let all = [DataType::Interval(IntervalUnit::MonthDayNano), time, in_utc(TimeUnit::Nanosecond)];
        Ok(all.into_iter().take(types.len()).collect())
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        self.inner.return_type(types)
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        self.inner.invoke_with_args(call)
    }
}
