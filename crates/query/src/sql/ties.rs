//! Lets offsets decide where an order has ties, or where a function that depends on order is given none.
//!
//! The offset becomes the last sort key, in the direction of the key before it, so a descending order is the exact
//! reverse of the ascending one. The pass runs on the optimized plan and carries the offsets up from the scans.

use std::iter::{once, repeat};
use std::sync::Arc;

use arrow::datatypes::{DataType, Field, Metadata};
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{Column, DFSchema, ScalarValue};
use datafusion::datasource::source_as_provider;
use datafusion::error::Result;
use datafusion::functions_aggregate::first_last::first_value;
use datafusion::functions_window::row_number::row_number_udwf;
use datafusion::logical_expr::expr::{Sort as SortKey, WindowFunction};
use datafusion::logical_expr::{
    Aggregate, Expr, JoinType, LogicalPlan, LogicalPlanBuilder, Projection, Sort, TableScan, Union, Window,
    WindowFrame, WindowFrameUnits, WindowFunctionDefinition, lit,
};

use super::functions::TWAP;
use crate::scan::{OFFSET_INDEX, StreamTable};

/// Aggregates whose result depends on the order of their rows.
const ORDERED_AGGREGATES: &[&str] = &["array_agg", "first_value", "last_value", "nth_value"];

pub(crate) fn break_ties(plan: LogicalPlan, offsets: &mut OffsetColumns) -> Result<LogicalPlan> {
    let plan = plan.transform_up_with_subqueries(|node| {
        Ok(Transformed::yes(match node {
            LogicalPlan::Aggregate(aggregate) => order_aggregate(aggregate, offsets)?,
            LogicalPlan::Window(window) => order_window(window, offsets)?,
            LogicalPlan::Sort(sort) => order_sort(sort, offsets)?,
            other => other,
        }))
    })?;
    Ok(plan.data)
}

/// Appends the keys of `tie_break` that `order` lacks.
fn extend_order(order: &mut Vec<SortKey>, tie_break: &[SortKey]) {
    let is_descending = order.last().is_some_and(|key| !key.asc);
    for key in tie_break {
        if order.iter().all(|known| known.expr != key.expr) {
            order.push(if is_descending { key.reverse() } else { key.clone() });
        }
    }
}

/// Returns `plan` with only the columns of `schema`.
fn restore_columns(plan: LogicalPlan, schema: &DFSchema) -> Result<LogicalPlan> {
    if plan.schema().columns() == schema.columns() {
        return Ok(plan);
    }
    let columns = schema.columns().into_iter().map(Expr::Column).collect();
    Projection::try_new(columns, Arc::new(plan)).map(LogicalPlan::Projection)
}

fn order_sort(mut sort: Sort, offsets: &mut OffsetColumns) -> Result<LogicalPlan> {
    let schema = sort.input.schema().clone();
    offsets.complete_order(&mut sort.input, &mut sort.expr)?;
    restore_columns(LogicalPlan::Sort(sort), &schema)
}

fn order_aggregate(mut aggregate: Aggregate, offsets: &mut OffsetColumns) -> Result<LogicalPlan> {
    for expr in &mut aggregate.aggr_expr {
        let Expr::AggregateFunction(mut call) = expr.clone().unalias_nested().data else { continue };
        if ORDERED_AGGREGATES.contains(&call.func.name()) && !call.params.distinct {
            offsets.complete_order(&mut aggregate.input, &mut call.params.order_by)?;
        } else if let (TWAP, [_, time]) = (call.func.name(), &call.params.args[..]) {
            let tie_break = offsets.tie_break(&mut aggregate.input, &[time.clone().sort(true, false)])?;
            call.params.args.extend(tie_break.into_iter().take(2).map(|key| key.expr));
        } else {
            continue;
        }
        let (qualifier, name) = expr.qualified_name();
        *expr = Expr::AggregateFunction(call).alias_qualified(qualifier, name);
    }
    LogicalPlan::Aggregate(aggregate).recompute_schema()
}

/// The way in which a window function depends on the order among the rows that tie.
#[derive(PartialEq)]
enum TieDependence {
    None,
    /// It counts rows, so the offset can be part of its order.
    Rows,
    /// Its frame includes all rows that tie, and it picks one of them by position.
    Peers,
}

fn tie_dependence(call: &WindowFunction) -> TieDependence {
    let frame = &call.params.window_frame;
    let is_whole_partition = frame.start_bound.is_unbounded() && frame.end_bound.is_unbounded();
    let counts_rows = frame.units == WindowFrameUnits::Rows;
    match call.fun.name() {
        "row_number" | "lag" | "lead" | "ntile" | "ema" => TieDependence::Rows,
        "first_value" | "last_value" | "nth_value" if counts_rows => TieDependence::Rows,
        "first_value" | "last_value" | "nth_value" => TieDependence::Peers,
        _ if counts_rows && !is_whole_partition && matches!(call.fun, WindowFunctionDefinition::AggregateUDF(_)) => {
            TieDependence::Rows
        }
        _ => TieDependence::None,
    }
}

/// Splits a window operator in two. The lower one sorts by offset too, and the upper one receives its rows in that order.
fn order_window(window: Window, offsets: &mut OffsetColumns) -> Result<LogicalPlan> {
    let calls = window.window_expr.iter().filter_map(|expr| match expr.clone().unalias_nested().data {
        Expr::WindowFunction(call) => Some((*call, expr.qualified_name())),
        _ => None,
    });
    let calls: Vec<_> = calls.collect();
    let Some((first, _)) = calls.iter().find(|(call, _)| tie_dependence(call) != TieDependence::None) else {
        return Ok(LogicalPlan::Window(window));
    };
    let mut input = window.input.clone();
    let tie_break = offsets.tie_break(&mut input, &first.params.order_by)?;
    let mut total = first.params.clone();
    extend_order(&mut total.order_by, &tie_break);
    if total.order_by == first.params.order_by {
        return Ok(LogicalPlan::Window(window));
    }
    let mut lower = Vec::new();
    let mut upper = Vec::new();
    for (mut call, (qualifier, name)) in calls {
        let mut operator = &mut upper;
        if tie_dependence(&call) == TieDependence::Rows {
            call.params.order_by.clone_from(&total.order_by);
            if call.params.window_frame.units != WindowFrameUnits::Rows {
                call.params.window_frame = WindowFrame::new(Some(true));
            }
            operator = &mut lower;
        }
        operator.push(Expr::from(call).alias_qualified(qualifier, name));
    }
    if lower.is_empty() {
        let mut only_sorts = WindowFunction::new(row_number_udwf(), Vec::new());
        only_sorts.params.partition_by = total.partition_by;
        only_sorts.params.order_by = total.order_by;
        only_sorts.params.window_frame = WindowFrame::new(Some(true));
        lower.push(Expr::from(only_sorts).alias(offsets.next_name()));
    }
    let mut plan = LogicalPlan::Window(Window::try_new(lower, input)?);
    if !upper.is_empty() {
        plan = LogicalPlan::Window(Window::try_new(upper, Arc::new(plan))?);
    }
    restore_columns(plan, &window.schema)
}

/// The order that ties are broken for.
#[derive(Clone, Copy)]
enum GivenOrder {
    /// There is none, so an `ORDER BY` of a subquery applies.
    Missing,
    /// It has the index of the column that its last key reads, if any. In a join, that column's stream decides first.
    By(Option<usize>),
}

impl GivenOrder {
    fn map(self, to_input: impl FnOnce(usize) -> Option<usize>) -> Self {
        match self {
            Self::By(index) => Self::By(index.and_then(to_input)),
            Self::Missing => Self::Missing,
        }
    }
}

fn first_column_index(expr: &Expr, schema: &DFSchema) -> Option<usize> {
    expr.column_refs().into_iter().filter_map(|column| schema.maybe_index_of_column(column)).min()
}

/// Adds the columns that order a plan's rows to its output.
#[derive(Default)]
pub(crate) struct OffsetColumns {
    added: usize,
}

impl OffsetColumns {
    fn next_name(&mut self) -> String {
        self.added += 1;
        format!("tie break #{}", self.added)
    }

    /// Appends the keys that break the ties of `order`, and adds their columns to `plan`.
    pub(crate) fn complete_order(&mut self, plan: &mut Arc<LogicalPlan>, order: &mut Vec<SortKey>) -> Result<()> {
        let tie_break = self.tie_break(plan, order)?;
        extend_order(order, &tie_break);
        Ok(())
    }

    /// Returns the keys that decide among the rows of `plan` that tie in `order`. Rows of no stream have none.
    fn tie_break(&mut self, plan: &mut Arc<LogicalPlan>, order: &[SortKey]) -> Result<Vec<SortKey>> {
        // A `RANGE` frame without an order has a constant as its key.
        let given = match order.iter().rfind(|key| key.expr.any_column_refs()) {
            Some(key) => GivenOrder::By(first_column_index(&key.expr, plan.schema())),
            None => GivenOrder::Missing,
        };
        self.expose(plan, given)
    }

    /// Changes `plan` only if it returns keys.
    fn expose(&mut self, plan: &mut Arc<LogicalPlan>, given: GivenOrder) -> Result<Vec<SortKey>> {
        let mut node = LogicalPlan::clone(plan);
        let mut keys = match &mut node {
            LogicalPlan::TableScan(scan) => return self.expose_scan(scan, plan),
            LogicalPlan::Union(union) => return self.expose_union(union, plan),
            LogicalPlan::Projection(projection) => self.expose_projection(projection, given)?,
            LogicalPlan::Aggregate(aggregate) => self.expose_distinct(aggregate, given)?,
            LogicalPlan::Sort(sort) if matches!(given, GivenOrder::Missing) => return Ok(sort.expr.clone()),
            LogicalPlan::Sort(sort) => self.expose(&mut sort.input, given)?,
            LogicalPlan::Filter(filter) => self.expose(&mut filter.input, given)?,
            LogicalPlan::Limit(limit) => self.expose(&mut limit.input, given)?,
            LogicalPlan::SubqueryAlias(alias) => self.expose(&mut alias.input, given)?,
            LogicalPlan::Unnest(unnest) => self.expose(&mut unnest.input, given.map(|_| None))?,
            LogicalPlan::Window(window) => {
                let width = window.input.schema().fields().len();
                self.expose(&mut window.input, given.map(|index| (index < width).then_some(index)))?
            }
            LogicalPlan::AsOfJoin(join) => {
                let width = join.left.schema().fields().len();
                self.expose(&mut join.left, given.map(|index| (index < width).then_some(index)))?
            }
            LogicalPlan::Join(join) => match join.join_type {
                JoinType::LeftSemi | JoinType::LeftAnti | JoinType::LeftMark => self.expose(&mut join.left, given)?,
                JoinType::RightSemi | JoinType::RightAnti | JoinType::RightMark => {
                    self.expose(&mut join.right, given)?
                }
                JoinType::Inner | JoinType::Left | JoinType::Right | JoinType::Full => {
                    let width = join.left.schema().fields().len();
                    let left = self.expose(&mut join.left, given.map(|index| (index < width).then_some(index)))?;
                    let right = self.expose(&mut join.right, given.map(|index| index.checked_sub(width)))?;
                    let is_by_right = matches!(given, GivenOrder::By(Some(index)) if index >= width);
                    if is_by_right { [right, left] } else { [left, right] }.concat()
                }
            },
            _ => Vec::new(),
        };
        if keys.is_empty() {
            return Ok(keys);
        }
        node = node.recompute_schema()?;
        if let LogicalPlan::SubqueryAlias(alias) = &node {
            for key in &mut keys {
                key.expr = requalify(std::mem::take(&mut key.expr), alias.input.schema(), &alias.schema)?;
            }
        }
        *plan = Arc::new(node);
        Ok(keys)
    }

    fn expose_scan(&mut self, scan: &mut TableScan, plan: &mut Arc<LogicalPlan>) -> Result<Vec<SortKey>> {
        if !source_as_provider(&scan.source).is_ok_and(|table| table.is::<StreamTable>()) {
            return Ok(Vec::new());
        }
        let table = scan.source.schema();
        let offset = Expr::Column(Column::new(Some(scan.table_name.clone()), table.field(OFFSET_INDEX).name()));
        let Some(projection) = scan.projection.as_mut().filter(|columns| !columns.contains(&OFFSET_INDEX)) else {
            return Ok(vec![offset.sort(true, false)]);
        };
        projection.push(OFFSET_INDEX);
        let schema = DFSchema::try_from_qualified_schema(scan.table_name.clone(), &table.project(projection)?)?;
        let visible = std::mem::replace(&mut scan.projected_schema, Arc::new(schema));
        // Under its own name, the offset could collide with that of another stream.
        let name = self.next_name();
        let columns = visible.columns().into_iter().map(Expr::Column).chain([offset.alias(&name)]).collect();
        let scan = Arc::new(LogicalPlan::TableScan(scan.clone()));
        *plan = Arc::new(LogicalPlan::Projection(Projection::try_new(columns, scan)?));
        Ok(vec![Expr::Column(Column::from_name(name)).sort(true, false)])
    }

    fn expose_projection(&mut self, projection: &mut Projection, given: GivenOrder) -> Result<Vec<SortKey>> {
        let given = given.map(|index| first_column_index(projection.expr.get(index)?, projection.input.schema()));
        let mut keys = self.expose(&mut projection.input, given)?;
        for key in &mut keys {
            let is_key = |expr: &Expr| expr.clone().unalias() == key.expr;
            let column = match projection.expr.iter().position(is_key) {
                Some(index) => {
                    let (qualifier, name) = projection.expr[index].qualified_name();
                    Column::new(qualifier, name)
                }
                None => {
                    let name = self.next_name();
                    projection.expr.push(key.expr.clone().alias(&name));
                    Column::from_name(name)
                }
            };
            key.expr = Expr::Column(column);
        }
        Ok(keys)
    }

    /// A row of `DISTINCT` has the offset of its first copy, and one of `DISTINCT ON` that of the row that was picked.
    fn expose_distinct(&mut self, aggregate: &mut Aggregate, given: GivenOrder) -> Result<Vec<SortKey>> {
        let orders = aggregate.aggr_expr.iter().map(|expr| match expr.clone().unalias_nested().data {
            Expr::AggregateFunction(call) if call.func.name() == "first_value" => Some(call.params.order_by),
            _ => None,
        });
        let Some(mut orders) = orders.collect::<Option<Vec<_>>>() else { return Ok(Vec::new()) };
        let has_ties = match &aggregate.group_expr[..] {
            [] | [Expr::GroupingSet(_), ..] => false,
            [_] => !matches!(given, GivenOrder::By(Some(0))),
            _ => true,
        };
        if !has_ties {
            return Ok(Vec::new());
        }
        let mut keys = self.expose(&mut aggregate.input, given.map(|_| None))?;
        let order = orders.pop().filter(|order| !order.is_empty()).unwrap_or_else(|| keys.clone());
        for key in &mut keys {
            let name = self.next_name();
            aggregate.aggr_expr.push(first_value(key.expr.clone(), order.clone()).alias(&name));
            key.expr = Expr::Column(Column::from_name(name));
        }
        Ok(keys)
    }

    /// The rows of an earlier branch come first.
    fn expose_union(&mut self, union: &Union, plan: &mut Arc<LogicalPlan>) -> Result<Vec<SortKey>> {
        let mut branches = union.inputs.clone();
        let keys = branches.iter_mut().map(|branch| self.expose(branch, GivenOrder::By(None)));
        let keys = keys.collect::<Result<Vec<_>>>()?;
        let Some(width @ 1..) = keys.iter().map(Vec::len).max() else { return Ok(Vec::new()) };
        let names: Vec<String> = (0..=width).map(|_| self.next_name()).collect();
        let mut inputs = Vec::new();
        for (index, (branch, keys)) in branches.into_iter().zip(keys).enumerate() {
            let keys = keys.into_iter().map(|key| key.expr).chain(repeat(lit(ScalarValue::Int64(None))));
            let added = once(lit(index as i64)).chain(keys).zip(&names).map(|(key, name)| key.alias(name));
            let columns = union.inputs[index].schema().columns().into_iter().map(Expr::Column).chain(added);
            inputs.push(Arc::new(LogicalPlanBuilder::new_from_arc(branch).project(columns)?.build()?));
        }
        let added = names.iter().map(|name| Field::new(name, DataType::Int64, true));
        let schema = union.schema.join(&DFSchema::from_unqualified_fields(added.collect(), Metadata::default())?)?;
        *plan = Arc::new(LogicalPlan::Union(Union { inputs, schema: Arc::new(schema) }));
        Ok(names.into_iter().map(|name| Expr::Column(Column::from_name(name)).sort(true, false)).collect())
    }
}

/// Replaces each column of `from` with the column of `to` at the same position.
fn requalify(expr: Expr, from: &DFSchema, to: &DFSchema) -> Result<Expr> {
    let renamed = expr.transform_up(|expr| match expr {
        Expr::Column(column) => Ok(Transformed::yes(to.qualified_field(from.index_of_column(&column)?).into())),
        other => Ok(Transformed::no(other)),
    })?;
    Ok(renamed.data)
}
