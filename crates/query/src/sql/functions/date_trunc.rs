//! `date_trunc` for all years. DataFusion's converts a timestamp to nanoseconds for a week or more, and so ends in 2262.

use std::sync::Arc;

use arrow::datatypes::{DataType, Field, FieldRef};
use datafusion::common::ScalarValue;
use datafusion::error::Result;
use datafusion::functions::datetime::{date_bin, date_trunc};
use datafusion::logical_expr::preimage::PreimageResult;
use datafusion::logical_expr::simplify::SimplifyContext;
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

    /// Every timestamp is in UTC or has no zone, so a calendar unit is a bin.
    fn invoke_with_args(&self, mut call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let unit = match (&call.args[0], call.args[1].data_type()) {
            (ColumnarValue::Scalar(unit), DataType::Timestamp(..)) => unit.try_as_str().flatten(),
            _ => None,
        };
        let (months, days, origin_ns) = match unit.map(str::to_ascii_lowercase).as_deref() {
            Some("day") => (0, 1, 0),
            Some("week") => (0, 7, FIRST_MONDAY_NS),
            Some("month") => (1, 0, 0),
            Some("quarter") => (3, 0, 0),
            Some("year") => (12, 0, 0),
            _ => return self.0.invoke_with_args(call),
        };
        call.args[0] = ScalarValue::new_interval_mdn(months, days, 0).into();
        call.args.push(ScalarValue::TimestampNanosecond(Some(origin_ns), None).into());
        call.arg_fields = call.args.iter().map(|it| Arc::new(Field::new("", it.data_type(), true))).collect();
        date_bin().invoke_with_args(call)
    }
}
