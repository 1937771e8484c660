//! Finds the key of a `GROUP BY` that assigns rows to time windows.
//!
//! A window is identified by its start in microseconds, or by [`NULL_WINDOW`].

use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch, TimestampMicrosecondArray};
use arrow::buffer::ScalarBuffer;
use arrow::compute::cast;
use arrow::datatypes::{DataType, Field, Schema, TimeUnit};
use datafusion::common::tree_node::{Transformed, TreeNode as _, TreeNodeRecursion};
use datafusion::common::{DFSchema, ScalarValue};
use datafusion::error::Result;
use datafusion::logical_expr::{Aggregate, Expr, ExprSchemable as _, LogicalPlan, ident, lit};
use datafusion::physical_plan::PhysicalExpr;

use super::columns::inline;
use super::steps::{evaluate, physical};
use crate::scan::ranks;

/// The window of the rows whose time is null.
pub(super) const NULL_WINDOW: i64 = i64::MIN;

const TIME_COLUMN: &str = "time";

/// The key of an aggregation that is a bin of a time.
pub(super) struct WindowKey<'a> {
    /// Position among the keys.
    pub(super) index: usize,
    /// The time, and the node whose output it reads.
    pub(super) time: (Expr, &'a LogicalPlan),
    pub(super) bin: BinFunction,
}

/// Maps a time to its window.
#[derive(Clone)]
pub(super) struct BinFunction {
    expr: Arc<dyn PhysicalExpr>,
    schema: Arc<Schema>,
}

impl BinFunction {
    pub(super) fn window_at(&self, time_us: i64) -> Result<i64> {
        let data_type = self.schema.field(0).data_type();
        let time = TimestampMicrosecondArray::from(vec![time_us]).with_data_type(micros_type(data_type));
        let batch = RecordBatch::try_new(self.schema.clone(), vec![cast(&time, data_type)?])?;
        Ok(micros(&evaluate(&self.expr, &batch)?)?[0])
    }
}

fn micros_type(data_type: &DataType) -> DataType {
    let zone = if let DataType::Timestamp(_, zone) = data_type { zone.clone() } else { None };
    DataType::Timestamp(TimeUnit::Microsecond, zone)
}

/// Returns timestamps or dates in microseconds, with [`NULL_WINDOW`] for null.
pub(super) fn micros(times: &ArrayRef) -> Result<ScalarBuffer<i64>> {
    let times = ranks(&cast(times, &micros_type(times.data_type()))?, false)?;
    Ok(match arrow::array::Array::null_count(&times) {
        0 => times.into_parts().1,
        _ => times.iter().map(|time| time.unwrap_or(NULL_WINDOW)).collect(),
    })
}

/// Returns the condition that `window` is in one of the inclusive `ranges`.
pub(super) fn is_in_windows(window: &Expr, schema: &DFSchema, ranges: &[(i64, i64)]) -> Result<Expr> {
    let data_type = micros_type(&window.get_type(schema)?);
    let start = window.clone().cast_to(&data_type, schema)?;
    let DataType::Timestamp(_, zone) = data_type else { return Ok(lit(false)) };
    let time = |time_us| lit(ScalarValue::TimestampMicrosecond(Some(time_us), zone.clone()));
    let conditions = ranges.iter().map(|&(first, last)| {
        let is_between = start.clone().gt_eq(time(first)).and(start.clone().lt_eq(time(last)));
        if first == NULL_WINDOW { is_between.or(window.clone().is_null()) } else { is_between }
    });
    Ok(conditions.reduce(Expr::or).unwrap_or(lit(false)))
}

pub(super) fn is_period(data_type: &DataType) -> bool {
    matches!(data_type, DataType::Timestamp(..) | DataType::Date32)
}

impl<'a> WindowKey<'a> {
    /// Of several keys that are bins, returns the finest.
    pub(super) fn find(aggregate: &'a Aggregate) -> Result<Option<Self>> {
        /// The last microsecond of 2023, whose bins begin the later the finer they are.
        const PROBE_US: i64 = 1_704_067_199_999_999;
        let mut found = Vec::new();
        for (index, key) in aggregate.group_expr.iter().enumerate() {
            let mut level = Some((key.clone().unalias_nested().data, &*aggregate.input));
            while let Some((key, plan)) = level.filter(|_| is_period(aggregate.schema.field(index).data_type())) {
                if let Some(time) = binned_time(&key, plan.schema())? {
                    let bin = bin_function(key, &time, plan.schema())?;
                    found.extend(bin.map(|bin| Self { index, time: (time, plan), bin }));
                    break;
                }
                level = inline(key, plan)?;
            }
        }
        Ok(found.into_iter().max_by_key(|key| key.bin.window_at(PROBE_US).ok()))
    }
}

/// Returns the instant from which the first bin in `key` is computed.
fn binned_time(key: &Expr, schema: &DFSchema) -> Result<Option<Expr>> {
    let is_timestamp = |expr: &Expr| matches!(expr.get_type(schema), Ok(DataType::Timestamp(..)));
    let mut time = None;
    key.apply(|expr| {
        time = match expr {
            Expr::ScalarFunction(call) if matches!(call.name(), "date_bin" | "time_bucket" | "date_trunc") => {
                call.args.get(1)
            }
            Expr::Cast(cast) if *cast.field.data_type() == DataType::Date32 => Some(&*cast.expr),
            _ => None,
        }
        .filter(|time| is_timestamp(time) && time.any_column_refs());
        Ok(if time.is_some() { TreeNodeRecursion::Stop } else { TreeNodeRecursion::Continue })
    })?;
    let Some(mut time) = time.cloned() else { return Ok(None) };
    // Zones, shifts and casts belong to the bin, so that the time can be compared with the clock.
    loop {
        let mut operands = Vec::new();
        time.apply_children(|operand| {
            operands.extend(operand.any_column_refs().then(|| operand.clone()));
            Ok(TreeNodeRecursion::Continue)
        })?;
        match operands.pop() {
            Some(only) if operands.is_empty() && is_timestamp(&only) => time = only,
            _ => return Ok(Some(time)),
        }
    }
}

/// Returns `key` as a function of `time`, or `None` if it also depends on something else.
fn bin_function(key: Expr, time: &Expr, schema: &DFSchema) -> Result<Option<BinFunction>> {
    let mut has_other_columns = false;
    let key = key.transform_down(|expr| {
        if expr == *time {
            return Ok(Transformed::new(ident(TIME_COLUMN), true, TreeNodeRecursion::Jump));
        }
        has_other_columns |= matches!(expr, Expr::Column(_));
        Ok(Transformed::no(expr))
    })?;
    if has_other_columns {
        return Ok(None);
    }
    let schema = Arc::new(Schema::new(vec![Field::new(TIME_COLUMN, time.get_type(schema)?, true)]));
    Ok(Some(BinFunction { expr: physical(&key.data, &DFSchema::try_from(schema.clone())?)?, schema }))
}
