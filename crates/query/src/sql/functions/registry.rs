//! Installs the dialect's functions and planners in a session.

use std::sync::Arc;

use datafusion::error::Result;
use datafusion::execution::{FunctionRegistry as _, SessionState};

use super::{
    aggregates, arithmetic, averages, date_bin, date_diff, date_trunc, doubles, json, marks, named_cast, quantiles,
};

pub(crate) fn register_functions(state: &mut SessionState) -> Result<()> {
    // These produce Arrow types that the dialect has no rules for.
    state.deregister_udf("arrow_cast")?;
    state.deregister_udf("arrow_try_cast")?;
    date_bin::register(state)?;
    state.register_udf(Arc::new(date_diff::DateDiff::new().into()))?;
    state.register_udf(Arc::new(date_trunc::DateTrunc::new().into()))?;
    state.register_udf(Arc::new(named_cast::NamedCast::new().into()))?;
    crate::sql::names::register(state)?;
    arithmetic::register(state)?;
    state.register_expr_planner(Arc::new(crate::sql::planner::ArgumentPlanner))?;
    doubles::register(state)?;
    json::register(state)?;
    averages::register(state)?;
    marks::register(state)?;
    quantiles::register(state)?;
    aggregates::register(state)
}
