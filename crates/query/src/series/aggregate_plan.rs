//! Decides whether an aggregation can be computed by key, one time bin after the other.

use std::sync::Arc;

use arrow::datatypes::{DataType, IntervalMonthDayNano};
use datafusion::common::ScalarValue;
use datafusion::error::Result;
use datafusion::logical_expr::expr::{AggregateFunction, NullTreatment};
use datafusion::logical_expr::{Aggregate, AggregateUDF, Expr, LogicalPlan};

use super::input_order::{Ordering, has_ordered_scan, in_order, use_time_order};
use super::operator::{SeriesInput, SeriesKind, SeriesNode};

/// Bins up to this width make so many groups that it pays to finish them one after the other, on one thread.
const MAX_ORDERED_BIN_NS: i64 = 60_000_000_000;

/// The expressions of the first input are the group keys, and then the arguments and the filter of each call. The second
/// input is the [fallback](super::fallback).
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct AggregateSpec {
    pub(super) group_count: usize,
    /// The position of the time bin among the group keys. With one, the groups are sorted by it and then by the others.
    pub(super) bin: Option<usize>,
    pub(super) calls: Vec<AggregateCall>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct AggregateCall {
    pub(super) function: Arc<AggregateUDF>,
    pub(super) argument_count: usize,
    pub(super) has_filter: bool,
    pub(super) ignores_nulls: bool,
}

impl AggregateSpec {
    /// The positions of the group keys other than the bin.
    pub(super) fn other_keys(&self) -> impl Iterator<Item = usize> {
        (0..self.group_count).filter(|key| Some(*key) != self.bin)
    }

    /// The columns by which the result is sorted.
    pub(super) fn sort_columns(&self) -> Vec<usize> {
        self.bin.map(|bin| [bin].into_iter().chain(self.other_keys()).collect()).unwrap_or_default()
    }
}

/// Returns the keyed form of `aggregate`, if that is faster: for narrow time bins, and for one text key on one thread.
pub(super) fn keyed_aggregate(aggregate: &Aggregate, threads: usize) -> Result<Option<LogicalPlan>> {
    let Aggregate { input, group_expr: keys, aggr_expr: calls, schema, .. } = aggregate;
    let mut types = schema.fields().iter().take(keys.len()).map(|field| field.data_type());
    if calls.is_empty() || keys.iter().any(|key| matches!(key, Expr::GroupingSet(_))) || types.any(DataType::is_nested)
    {
        return Ok(None);
    }
    let mut spec = AggregateSpec { group_count: keys.len(), bin: None, calls: Vec::new() };
    let mut exprs: Vec<Expr> = keys.iter().map(|key| key.clone().unalias_nested().data).collect();
    for call in calls {
        let Expr::AggregateFunction(AggregateFunction { func, params }) = call.clone().unalias_nested().data else {
            return Ok(None);
        };
        // Other arguments could fail on the rows that the filter removes.
        let is_plain = params.args.iter().all(|argument| matches!(argument, Expr::Column(_) | Expr::Literal(..)));
        if params.distinct || !params.order_by.is_empty() || (params.filter.is_some() && !is_plain) {
            return Ok(None);
        }
        spec.calls.push(AggregateCall {
            function: func,
            argument_count: params.args.len(),
            has_filter: params.filter.is_some(),
            ignores_nulls: params.null_treatment == Some(NullTreatment::IgnoreNulls),
        });
        exprs.extend(params.args.into_iter().chain(params.filter.map(|filter| *filter)));
    }

    let mut ordered = None;
    if let Some((bin, time)) = (0..keys.len()).find_map(|key| Some((key, narrowly_binned_time(&exprs[key])?))) {
        ordered = in_order(input, Ordering { keys: vec![time], is_descending: false, through_windows: false })?;
        spec.bin = ordered.as_ref().map(|_| bin);
    }
    let has_text_key = keys.len() == 1 && *schema.field(0).data_type() == DataType::Utf8View;
    if ordered.is_none() && !has_text_key {
        return Ok(None);
    }
    let plan = use_time_order(ordered.unwrap_or_else(|| (**input).clone()), threads)?;
    if threads > 1 && !has_ordered_scan(&plan)? {
        // The input has been rewritten already. A second pass would double the work at each level.
        let mut parallel = aggregate.clone();
        parallel.input = Arc::new(plan);
        return Ok(Some(LogicalPlan::Aggregate(parallel)));
    }
    let sort_keys = spec.sort_columns().into_iter().map(|column| Expr::from(schema.qualified_field(column)));
    let sort_keys: Vec<Expr> = sort_keys.collect();
    let fallback = SeriesInput {
        plan: LogicalPlan::Aggregate(aggregate.clone()),
        exprs: sort_keys.iter().take(1).cloned().collect(),
        sort_by: sort_keys.into_iter().map(|key| key.sort(true, false)).collect(),
    };
    let inputs = vec![SeriesInput { plan, exprs, sort_by: Vec::new() }, fallback];
    Ok(Some(SeriesNode { kind: SeriesKind::KeyedAggregate(spec), inputs, schema: schema.clone() }.into_plan()))
}

/// Returns the time of a key that is a narrow bin of it, and that therefore never falls as the time rises.
fn narrowly_binned_time(key: &Expr) -> Option<Expr> {
    let Expr::ScalarFunction(call) = key else { return None };
    let [width, time, others @ ..] = &call.args[..] else { return None };
    let is_narrow = match (call.name(), width.as_literal()?) {
        ("date_trunc", unit) => matches!(unit.try_as_str()??, "second" | "minute"),
        (
            "date_bin" | "time_bucket" | super::GAP_FILL_BUCKET,
            ScalarValue::IntervalMonthDayNano(Some(IntervalMonthDayNano { months: 0, days: 0, nanoseconds })),
        ) => *nanoseconds <= MAX_ORDERED_BIN_NS,
        _ => false,
    };
    (is_narrow && others.iter().all(|other| other.as_literal().is_some())).then(|| time.clone())
}
