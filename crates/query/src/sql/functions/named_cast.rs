//! Gives a cast a name of its own during planning.
//!
//! DataFusion identifies an expression by a name that omits casts, so it takes `min(time::date)` for `min(time)`. The
//! analyzer removes the wrapper again, once the names are fixed.

use arrow::datatypes::{DataType, FieldRef};
use datafusion::error::Result;
use datafusion::logical_expr::{
    Cast, ColumnarValue, Expr, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDFImpl, Signature, TryCast, Volatility,
};

pub(in crate::sql) const NAMED_CAST: &str = "named cast";

#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct NamedCast(Signature);

impl NamedCast {
    pub(super) fn new() -> Self {
        Self(Signature::any(1, Volatility::Immutable))
    }
}

impl ScalarUDFImpl for NamedCast {
    fn name(&self) -> &str {
        NAMED_CAST
    }

    fn schema_name(&self, arguments: &[Expr]) -> Result<String> {
        Ok(match &arguments[0] {
            Expr::Cast(Cast { expr, field }) => format!("CAST({} AS {})", expr.schema_name(), field.data_type()),
            Expr::TryCast(TryCast { expr, field }) => {
                format!("TRY_CAST({} AS {})", expr.schema_name(), field.data_type())
            }
            other => other.schema_name().to_string(),
        })
    }

    fn signature(&self) -> &Signature {
        &self.0
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        Ok(types[0].clone())
    }

    fn return_field_from_args(&self, call: ReturnFieldArgs<'_>) -> Result<FieldRef> {
        Ok(call.arg_fields[0].clone())
    }

    fn invoke_with_args(&self, mut call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        Ok(call.args.swap_remove(0))
    }
}
