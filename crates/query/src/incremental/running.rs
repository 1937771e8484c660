//! Window functions over the rows of each key, in the order of their acceptance.

use std::sync::Arc;

use arrow::array::{ArrayRef, BooleanArray, RecordBatch, UInt32Array};
use arrow::compute::{filter, take_arrays};
use arrow::datatypes::{DataType, SchemaRef};
use datafusion::common::tree_node::TreeNode as _;
use datafusion::common::{exec_err, internal_err};
use datafusion::error::Result;
use datafusion::logical_expr::expr::WindowFunction;
use datafusion::logical_expr::{Expr, ExprSchemable as _, LogicalPlan, Window, WindowFrameBound, WindowFrameUnits};
use datafusion::physical_plan::PhysicalExpr;
use streamcast_columnar::{OFFSET_COLUMN, TIMESTAMP_COLUMN};

use super::bins::{NULL_WINDOW, is_period, micros};
use super::columns::source_column;
use super::key_table::{KeyTable, SavedRows};
use super::shape::{refusal, refuse};
use super::steps::{batch_of, evaluate_all, physical_all, relaxed};
use crate::series::{Frame, KeyedRows, WindowCall, WindowState, plan_call, window_state};

const ORDER_ADVICE: &str = "a window function of a view follows the order of acceptance, because a late row would change \
    all later results; write OVER (PARTITION BY … ORDER BY litelink_offset ROWS UNBOUNDED PRECEDING), or ROWS 9 \
    PRECEDING. For the latest row of each key, use GROUP BY with last()";

const SUPPORTED: &str = "It has row_number, lag, ema, first from the start, count, sum, avg, min, max, vwap, variances, corr \
    and covariances, without DISTINCT, FILTER or IGNORE NULLS. Write CASE for a filter, and compute the rest in a query \
    of the view";

struct Call {
    kind: WindowCall,
    result: DataType,
    arguments: Vec<Arc<dyn PhysicalExpr>>,
    state: Box<dyn WindowState>,
}

pub(super) struct Running {
    keys: Vec<Arc<dyn PhysicalExpr>>,
    /// Position of the key that is a day or another period, if there is one.
    period: Option<usize>,
    /// The partitions of the periods before this one have been dropped.
    pub(super) first_period: i64,
    /// Holds only the keys.
    table: KeyTable,
    calls: Vec<Call>,
    schema: SchemaRef,
}

pub(super) fn window_calls(window: &Window) -> impl Iterator<Item = WindowFunction> {
    window.window_expr.iter().filter_map(|expr| match expr.clone().unalias_nested().data {
        Expr::WindowFunction(call) => Some(*call),
        _ => None,
    })
}

/// Returns a call as it is computed in the order of acceptance, and the arguments that it reads.
fn accepted_call<'a>(call: &'a WindowFunction, input: &LogicalPlan) -> Result<(WindowCall, &'a [Expr])> {
    let (params, name) = (&call.params, call.fun.name());
    let mut keys = params.order_by.iter().filter(|key| key.expr.any_column_refs());
    let columns: Vec<_> = keys.clone().map(|key| source_column(&key.expr, input)).collect();
    let is_system = |column: &Option<String>| matches!(column.as_deref(), Some(OFFSET_COLUMN | TIMESTAMP_COLUMN));
    let frame = &params.window_frame;
    let is_unbounded = frame.start_bound.is_unbounded() && frame.end_bound == WindowFrameBound::CurrentRow;
    let has_no_peers = columns.iter().flatten().any(|column| column == OFFSET_COLUMN)
        && !input.exists(|node| Ok(matches!(node, LogicalPlan::Unnest(_))))?;
    let counts_rows = matches!(name, "row_number" | "lag" | "ema")
        || (frame.units == WindowFrameUnits::Rows && frame.end_bound == WindowFrameBound::CurrentRow)
        || (is_unbounded && has_no_peers);
    let is_first = name == "first_value" && frame.start_bound.is_unbounded() && params.null_treatment.is_none();
    if !keys.all(|key| key.asc) || !columns.iter().all(is_system) || !(counts_rows || is_first) {
        return refuse(ORDER_ADVICE);
    }
    if is_first && params.filter.is_none() {
        return Ok((WindowCall::First, &params.args));
    }
    let unsupported = || refusal(format!("a view cannot compute this use of {name} as a window function. {SUPPORTED}"));
    Ok(match plan_call(call, false, &DataType::Int64, input.schema()).ok_or_else(unsupported)? {
        (WindowCall::Aggregate(aggregate, frame), arguments) => {
            (WindowCall::Aggregate(aggregate, Frame { is_range: false, ..frame }), arguments)
        }
        other => other,
    })
}

impl Running {
    pub(super) fn new(window: &Window) -> Result<Self> {
        let input = window.input.schema();
        let functions: Vec<WindowFunction> = window_calls(window).collect();
        let Some(keys) = functions.first().map(|call| &call.params.partition_by) else {
            return internal_err!("a window has no functions");
        };
        let mut calls = Vec::new();
        for (function, field) in functions.iter().zip(&window.schema.fields()[input.fields().len()..]) {
            let own = &function.params.partition_by;
            if !own.iter().all(|key| keys.contains(key)) || !keys.iter().all(|key| own.contains(key)) {
                return refuse("compute window functions with different partitions in separate subqueries");
            }
            let (kind, arguments) = accepted_call(function, &window.input)?;
            let (result, arguments) = (field.data_type().clone(), physical_all(arguments, input)?);
            calls.push(Call { state: window_state(&kind, &result)?, kind, result, arguments });
        }
        Ok(Self {
            period: keys.iter().position(|key| key.get_type(input).is_ok_and(|it| is_period(&it))),
            first_period: NULL_WINDOW,
            table: KeyTable::new(keys.len()),
            keys: physical_all(keys, input)?,
            calls,
            schema: relaxed(&window.schema),
        })
    }

    pub(super) fn push(&mut self, batch: &RecordBatch) -> Result<RecordBatch> {
        if batch.num_rows() == 0 {
            return Ok(RecordBatch::new_empty(self.schema.clone()));
        }
        let keys = evaluate_all(&self.keys, batch)?;
        if let Some(period) = self.period.filter(|_| self.first_period > NULL_WINDOW)
            && micros(&keys[period])?.iter().any(|period| (NULL_WINDOW + 1..self.first_period).contains(period))
        {
            return exec_err!("the state of the row's period was dropped to stay within the view's memory limit");
        }
        let ids = self.table.intern(&keys, batch.num_rows())?;
        let new = (0_u32..).zip(&ids).filter(|(_, id)| !self.table.contains(**id));
        let (rows, new): (Vec<u32>, Vec<usize>) = new.map(|(row, id)| (row, *id)).unzip();
        if !new.is_empty() {
            self.table.put(&new, &take_arrays(&keys, &UInt32Array::from(rows), None)?)?;
        }
        let rows = KeyedRows { keys: &ids, key_count: self.table.capacity(), ranks: &vec![0; ids.len()] };
        let mut columns = batch.columns().to_vec();
        for call in &mut self.calls {
            columns.push(call.state.compute(&rows, &evaluate_all(&call.arguments, batch)?)?);
        }
        batch_of(&self.schema, columns, batch.num_rows())
    }

    pub(super) fn save(&self) -> Result<SavedRows> {
        let (mut columns, rows) = self.table.save()?;
        for call in self.calls.iter().filter(|_| rows > 0) {
            columns.push(call.state.save()?);
        }
        Ok((columns, rows))
    }

    pub(super) fn load(&mut self, (columns, rows): &SavedRows) -> Result<()> {
        let (keys, states) = columns.split_at(self.keys.len().min(columns.len()));
        let mut rows_by_id = vec![0_u32; *rows];
        (0..).zip(self.table.load(keys, *rows)?).for_each(|(row, id)| rows_by_id[id] = row);
        let states = take_arrays(states, &UInt32Array::from(rows_by_id), None)?;
        for (index, call) in self.calls.iter_mut().enumerate() {
            call.state = window_state(&call.kind, &call.result)?;
            states.get(index).map_or(Ok(()), |state| call.state.load(state))?;
        }
        Ok(())
    }

    /// Drops the partitions of the older half of the periods, if the partitions have periods.
    pub(super) fn drop_old_periods(&mut self) -> Result<()> {
        let ids = self.table.all();
        let Some(period) = self.period.filter(|_| !ids.is_empty()) else { return Ok(()) };
        let periods = micros(&self.table.get_column(period, &ids)?)?;
        let mut distinct = periods.to_vec();
        distinct.sort_unstable();
        distinct.dedup();
        // The newest period may be that of a wrong time, so the one before it stays too.
        if distinct.len() < 4 {
            return Ok(());
        }
        self.first_period = distinct[distinct.len() / 2];
        let is_kept = periods.iter().map(|it| *it >= self.first_period || *it == NULL_WINDOW);
        let is_kept = BooleanArray::new(is_kept.collect(), None);
        let (columns, _) = self.save()?;
        let columns = columns.iter().map(|column| filter(column, &is_kept)).collect::<Result<Vec<ArrayRef>, _>>()?;
        self.load(&(columns, is_kept.true_count()))
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.table.size_bytes() + self.calls.iter().map(|call| call.state.size_bytes()).sum::<usize>()
    }
}
