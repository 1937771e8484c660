//! `date_trunc` for all years. DataFusion's converts a timestamp to nanoseconds for a week or more, and so ends in 2262.

use std::sync::Arc;

use arrow::datatypes::{DataType, FieldRef};
use datafusion::common::ScalarValue;
use datafusion::error::Result;
use datafusion::functions::datetime::date_trunc;
use datafusion::logical_expr::preimage::PreimageResult;
use datafusion::logical_expr::simplify::SimplifyContext;
use datafusion::logical_expr::sort_properties::{ExprProperties, SortProperties};
use datafusion::logical_expr::{
    ColumnarValue, Expr, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature,
};

/// 1970-01-05T00:00:00, in nanoseconds.
const FIRST_MONDAY_NS: i64 = 4 * 86_400_000_000_000;

#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct DateTrunc(Arc<ScalarUDF>);

impl DateTrunc {
    pub(super) fn new() -> Self {
        Self(date_trunc())
    }
}

impl ScalarUDFImpl for DateTrunc {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn aliases(&self) -> &[String] {
        self.0.aliases()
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

    fn preimage(&self, arguments: &[Expr], constant: &Expr, context: &SimplifyContext) -> Result<PreimageResult> {
        self.0.preimage(arguments, constant, context)
    }

    fn output_ordering(&self, inputs: &[ExprProperties]) -> Result<SortProperties> {
        self.0.output_ordering(inputs)
    }

    /// Every timestamp is in UTC or has no zone, so a calendar unit is a bin.
    fn invoke_with_args(&self, mut call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let unit = match (&call.args[0], call.args[1].data_type()) {
            (ColumnarValue::Scalar(unit), DataType::Timestamp(..)) => unit.try_as_str().flatten(),
            _ => None,
        };
        let (months, days, seconds, origin_ns) = match unit.map(str::to_ascii_lowercase).as_deref() {
            Some("second") => (0, 0, 1, 0),
            Some("minute") => (0, 0, 60, 0),
            Some("hour") => (0, 0, 3_600, 0),
            Some("day") => (0, 1, 0, 0),
            Some("week") => (0, 7, 0, FIRST_MONDAY_NS),
            Some("month") => (1, 0, 0, 0),
            Some("quarter") => (3, 0, 0, 0),
            Some("year") => (12, 0, 0, 0),
            _ => return self.0.invoke_with_args(call),
        };
        call.args[0] = ScalarValue::new_interval_mdn(months, days, seconds * 1_000_000_000).into();
        call.args.push(ScalarValue::TimestampNanosecond(Some(origin_ns), None).into());
        super::date_bin::bin(call)
    }
}
