//! The functions that the dialect adds to DataFusion's, or replaces.

mod aggregates;
mod arithmetic;
mod date_bin;
mod date_trunc;
mod doubles;
mod intervals;
mod json;
mod moments;
mod named_cast;
mod sum;

use std::sync::Arc;

use datafusion::error::Result;
use datafusion::execution::{FunctionRegistry as _, SessionState};

pub(crate) use arithmetic::MAX_NARROW_SCALE;
pub(super) use arithmetic::arithmetic;
pub(super) use intervals::{interval_length, split_days};
pub(super) use json::unquote_json_operands;
pub(super) use named_cast::NAMED_CAST;

pub(crate) fn register_functions(state: &mut SessionState) -> Result<()> {
    // These produce Arrow types that the dialect has no rules for.
    state.deregister_udf("arrow_cast")?;
    state.deregister_udf("arrow_try_cast")?;
    state.register_udf(Arc::new(date_bin::DateBin::new().into()))?;
    state.register_udf(Arc::new(date_trunc::DateTrunc::new().into()))?;
    state.register_udf(Arc::new(named_cast::NamedCast::new().into()))?;
    super::names::register(state)?;
    state.register_expr_planner(Arc::new(arithmetic::ArithmeticPlanner))?;
    state.register_expr_planner(Arc::new(super::planner::ArgumentPlanner))?;
    doubles::register(state)?;
    json::register(state)?;
    aggregates::register(state)
}
