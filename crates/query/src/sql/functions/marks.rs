//! Functions that return their argument, and mark it for a later step of planning.

use std::sync::Arc;

use arrow::datatypes::DataType;
use datafusion::error::Result;
use datafusion::execution::{FunctionRegistry as _, SessionState};
use datafusion::logical_expr::{ColumnarValue, ScalarFunctionArgs, ScalarUDFImpl, Signature, Volatility};

use crate::series::{INTERPOLATE, LOCF, TOLERANCE_MARKS};

pub(super) fn register(state: &mut SessionState) -> Result<()> {
    for name in TOLERANCE_MARKS.map(|(name, _)| name).into_iter().chain([LOCF, INTERPOLATE]) {
        state.register_udf(Arc::new(Mark(name, Signature::any(1, Volatility::Immutable)).into()))?;
    }
    Ok(())
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct Mark(&'static str, Signature);

impl ScalarUDFImpl for Mark {
    fn name(&self) -> &str {
        self.0
    }

    fn signature(&self) -> &Signature {
        &self.1
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        Ok(if self.0 == INTERPOLATE { DataType::Float64 } else { types[0].clone() })
    }

    fn invoke_with_args(&self, mut call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        Ok(call.args.swap_remove(0))
    }
}
