//! Decides whether a window can be computed from rows in time order, without sorting them by partition.

use arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::{DFSchema, ScalarValue};
use datafusion::error::Result;
use datafusion::logical_expr::expr::{NullTreatment, WindowFunction};
use datafusion::logical_expr::{Expr, ExprSchemable as _, LogicalPlan, Window, WindowFrameBound, WindowFrameUnits};

use super::input_order::{Ordering, in_order};
use super::operator::{SeriesInput, SeriesKind, SeriesNode};
use crate::scan::is_time;
use crate::sql::functions::{STATISTICS, can_widen, nanos_per};

/// `lag` keeps this many rows of each key at most.
const MAX_LAG_ROWS: i64 = 1024;

/// The expressions of the first input are the time, the partition keys, and the arguments of each call.
///
/// A second input, if there is one, is the [fallback](super::fallback).
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct WindowSpec {
    pub(super) is_descending: bool,
    pub(super) key_count: usize,
    /// Each call, and the number of its arguments.
    pub(super) calls: Vec<(WindowCall, usize)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum WindowCall {
    RowNumber,
    /// The value in the first row of the partition. Only views use this.
    First,
    Lag {
        rows: usize,
        default: ScalarValue,
    },
    ExponentialAverage,
    Aggregate(FrameAggregate, Frame),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum FrameAggregate {
    Count,
    /// The sum of integers or decimals.
    ExactSum,
    Min,
    Max,
    /// An index into [`STATISTICS`].
    Statistic(usize),
}

/// A frame that ends with the current row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Frame {
    /// Whether the extent is a distance in time, so that the frame also has the later rows of the same time.
    pub(crate) is_range: bool,
    /// `None` for `UNBOUNDED PRECEDING`.
    pub(crate) extent: Option<i64>,
}

/// Returns the keyed form of `window`, if it has one. `consumer` is the order that a keyed window above it needs.
pub(super) fn keyed_window(window: &Window, consumer: Option<Ordering>) -> Result<Option<LogicalPlan>> {
    let schema = window.input.schema();
    let calls = window.window_expr.iter().map(|expr| match expr.clone().unalias_nested().data {
        Expr::WindowFunction(call) => Some(*call),
        _ => None,
    });
    let Some(calls) = calls.collect::<Option<Vec<_>>>() else { return Ok(None) };
    let Some(first) = calls.first().map(|call| &call.params) else { return Ok(None) };
    let is_shared = |call: &WindowFunction| {
        call.params.partition_by == first.partition_by && call.params.order_by == first.order_by
    };
    // `lead` is `lag` in the opposite order.
    let is_reversed = calls.iter().all(|call| call.fun.name() == "lead");
    let order_by: Vec<_> =
        first.order_by.iter().map(|key| if is_reversed { key.reverse() } else { key.clone() }).collect();
    let Some(ordering) = Ordering::of(&order_by, schema).filter(|_| calls.iter().all(is_shared)) else {
        return Ok(None);
    };
    let time = ordering.keys[0].clone();
    let time_type = time.get_type(schema)?;
    // A null time is ranked like the greatest integer.
    if !is_time(&time_type) || (time_type == DataType::Int64 && time.nullable(schema)?) {
        return Ok(None);
    }

    let mut exprs = [std::slice::from_ref(&time), &first.partition_by].concat();
    let mut spec = WindowSpec { is_descending: ordering.is_descending, key_count: exprs.len() - 1, calls: Vec::new() };
    for call in &calls {
        let Some((kind, arguments)) = plan_call(call, is_reversed, &time_type, schema) else { return Ok(None) };
        spec.calls.push((kind, arguments.len()));
        exprs.extend_from_slice(arguments);
    }
    let Some(plan) = in_order(&window.input, Ordering { through_windows: true, ..ordering })? else { return Ok(None) };
    let mut inputs = vec![SeriesInput { plan, exprs, sort_by: Vec::new() }];
    match consumer {
        Some(consumer) if in_order(&inputs[0].plan, consumer.clone())?.is_none() => return Ok(None),
        Some(_) => {}
        None => inputs.push(SeriesInput {
            plan: LogicalPlan::Window(window.clone()),
            exprs: vec![time],
            sort_by: Vec::new(),
        }),
    }
    Ok(Some(SeriesNode { kind: SeriesKind::KeyedWindow(spec), inputs, schema: window.schema.clone() }.into_plan()))
}

/// Returns a call and the arguments that it reads, or `None` if only DataFusion can compute it.
pub(crate) fn plan_call<'a>(
    call: &'a WindowFunction,
    is_reversed: bool,
    time_type: &DataType,
    schema: &DFSchema,
) -> Option<(WindowCall, &'a [Expr])> {
    let params = &call.params;
    if params.distinct || params.filter.is_some() || params.null_treatment == Some(NullTreatment::IgnoreNulls) {
        return None;
    }
    let arguments = &params.args[..];
    let value_type = arguments.first().and_then(|value| value.get_type(schema).ok()).unwrap_or(DataType::Null);
    let aggregate = match (call.fun.name(), &value_type) {
        ("row_number", _) => return Some((WindowCall::RowNumber, &[])),
        ("ema", _) => return Some((WindowCall::ExponentialAverage, arguments)),
        (name @ ("lag" | "lead"), _) if (name == "lead") == is_reversed && !value_type.is_null() => {
            let rows = match arguments.get(1) {
                Some(rows) => i64::try_from(rows.as_literal()?.clone()).ok()?,
                None => 1,
            };
            let default =
                arguments.get(2).map_or(Some(&ScalarValue::Null), Expr::as_literal)?.cast_to(&value_type).ok()?;
            let lag = WindowCall::Lag { rows: rows as usize, default };
            return (1..=MAX_LAG_ROWS).contains(&rows).then_some((lag, &arguments[..1]));
        }
        ("count", _) if arguments.len() == 1 => FrameAggregate::Count,
        ("sum", DataType::Int64 | DataType::Decimal128(..)) => FrameAggregate::ExactSum,
        ("min", value) if can_widen(value) => FrameAggregate::Min,
        ("max", value) if can_widen(value) => FrameAggregate::Max,
        (name, DataType::Float64) => {
            FrameAggregate::Statistic(STATISTICS.iter().position(|(known, _)| *known == name)?)
        }
        _ => return None,
    };
    let frame = &params.window_frame;
    let is_range = frame.units == WindowFrameUnits::Range;
    if frame.units == WindowFrameUnits::Groups
        || frame.end_bound != WindowFrameBound::CurrentRow
        || (is_range && params.order_by.len() > 1)
    {
        return None;
    }
    let extent = match &frame.start_bound {
        WindowFrameBound::CurrentRow => Some(0),
        WindowFrameBound::Preceding(distance) if distance.is_null() => None,
        WindowFrameBound::Preceding(distance) => Some(extent(distance, time_type).filter(|extent| *extent >= 0)?),
        WindowFrameBound::Following(_) => return None,
    };
    Some((WindowCall::Aggregate(aggregate, Frame { is_range, extent }), arguments))
}

/// Returns a distance in rows, or in the unit of the time.
fn extent(distance: &ScalarValue, time_type: &DataType) -> Option<i64> {
    match (distance, time_type) {
        (ScalarValue::IntervalMonthDayNano(Some(span)), DataType::Timestamp(unit, _)) if span.months == 0 => {
            let nanos = i128::from(span.days) * 86_400 * nanos_per(TimeUnit::Second) + i128::from(span.nanoseconds);
            (nanos % nanos_per(*unit) == 0).then(|| i64::try_from(nanos / nanos_per(*unit)).ok())?
        }
        (ScalarValue::UInt64(Some(rows)), _) => i64::try_from(*rows).ok(),
        (ScalarValue::Int64(distance), _) => *distance,
        _ => None,
    }
}
