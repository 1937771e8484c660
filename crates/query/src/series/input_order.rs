//! Finds the plans whose rows a scan can put in time order, and uses that order in place of a sort.

use std::sync::Arc;

use arrow::datatypes::DataType;
use datafusion::common::tree_node::{Transformed, TreeNodeRecursion};
use datafusion::common::{DFSchema, ScalarValue};
use datafusion::datasource::{provider_as_source, source_as_provider};
use datafusion::error::Result;
use datafusion::logical_expr::{Expr, ExprSchemable as _, LogicalPlan, Operator, Sort, SortExpr, TableScan};

use super::aggregate_plan::keyed_aggregate;
use super::operator::{SeriesKind, SeriesNode};
use super::window_plan::keyed_window;
use crate::scan::{OFFSET_INDEX, ScanOrder, StreamTable, is_time};

/// A requested order, with nulls last.
#[derive(Clone)]
pub(super) struct Ordering {
    /// A time, and optionally the offset of its row. The offset breaks ties in either case.
    pub(super) keys: Vec<Expr>,
    pub(super) is_descending: bool,
    /// Whether windows on the way may become keyed ones, which fail if their state exceeds the memory limit.
    pub(super) through_windows: bool,
}

impl Ordering {
    /// Returns `None` unless all keys have one direction, and the nulls of the first come last.
    pub(super) fn of(keys: &[SortExpr], schema: &DFSchema) -> Option<Self> {
        let first = keys.first()?;
        let has_nulls_last = !first.nulls_first || first.expr.nullable(schema).is_ok_and(|is_nullable| !is_nullable);
        (has_nulls_last && keys.iter().all(|key| key.asc == first.asc)).then(|| Self {
            keys: keys.iter().map(|key| key.expr.clone()).collect(),
            is_descending: !first.asc,
            through_windows: false,
        })
    }
}

/// Replaces the sorts, windows and aggregations by time of an optimized plan with faster equivalents.
pub(crate) fn use_time_order(plan: LogicalPlan, threads: usize) -> Result<LogicalPlan> {
    let rewritten = plan.transform_down_with_subqueries(|node| {
        let keyed = match &node {
            LogicalPlan::Window(window) => keyed_window(window, None)?,
            LogicalPlan::Aggregate(aggregate) => keyed_aggregate(aggregate, threads)?,
            LogicalPlan::Sort(Sort { expr, input, fetch: None }) if expr.len() <= 2 => {
                let ordered = Ordering::of(expr, input.schema()).map(|ordering| in_order(input, ordering));
                return Ok(ordered.transpose()?.flatten().map_or(Transformed::no(node), Transformed::yes));
            }
            _ => None,
        };
        // The fallback inside a keyed operator must stay as it is.
        Ok(keyed.map_or(Transformed::no(node), |keyed| Transformed::new(keyed, true, TreeNodeRecursion::Jump)))
    })?;
    Ok(rewritten.data)
}

/// Whether the plan relies on the order of a scan, which DataFusion must then not repartition.
pub(crate) fn has_ordered_scan(plan: &LogicalPlan) -> Result<bool> {
    let mut is_found = false;
    plan.apply_with_subqueries(|node| {
        if let LogicalPlan::TableScan(scan) = node {
            is_found |= stream_table(scan).is_some_and(|table| table.order().is_some());
        }
        Ok(TreeNodeRecursion::Continue)
    })?;
    Ok(is_found)
}

fn stream_table(scan: &TableScan) -> Option<StreamTable> {
    source_as_provider(&scan.source).ok()?.downcast_ref::<StreamTable>().cloned()
}

/// Returns a plan with the rows of `plan` in the given order, if that needs no sort.
pub(super) fn in_order(plan: &LogicalPlan, mut ordering: Ordering) -> Result<Option<LogicalPlan>> {
    let schema = plan.schema();
    let columns: Option<Vec<usize>> = ordering.keys.iter().map(|key| monotone_column(key, schema)).collect();
    let Some(columns) = columns else { return Ok(None) };
    let mut node = plan.clone();
    let input = match &mut node {
        LogicalPlan::TableScan(scan) => return Ok(order_scan(scan, &columns, ordering.is_descending).then_some(node)),
        LogicalPlan::Projection(projection) => {
            ordering.keys = columns.iter().map(|column| projection.expr[*column].clone()).collect();
            return Ok(in_order(&projection.input, ordering)?.map(|input| {
                let mut ordered = projection.clone();
                ordered.input = Arc::new(input);
                LogicalPlan::Projection(ordered)
            }));
        }
        LogicalPlan::Filter(filter) => &mut filter.input,
        LogicalPlan::SubqueryAlias(alias) => &mut alias.input,
        LogicalPlan::Window(window) if ordering.through_windows => {
            let Some(keys) = columns_at(window.input.schema(), &columns) else { return Ok(None) };
            return keyed_window(window, Some(Ordering { keys, ..ordering }));
        }
        _ => {
            // An as-of join keeps the order of its left input. So does a window that has no fallback.
            let operator = SeriesNode::of(plan).filter(|node| match node.kind {
                SeriesKind::AsOfJoin(_) => true,
                SeriesKind::KeyedWindow(_) => node.inputs.len() == 1,
                SeriesKind::KeyedAggregate(_) | SeriesKind::GapFill(_) => false,
            });
            let Some(left) = operator.map(|node| &node.inputs[0]).filter(|left| left.sort_by.is_empty()) else {
                return Ok(None);
            };
            let Some(keys) = columns_at(left.plan.schema(), &columns) else { return Ok(None) };
            return Ok(in_order(&left.plan, Ordering { keys, ..ordering })?.map(|_| plan.clone()));
        }
    };
    let Some(keys) = columns_at(input.schema(), &columns) else { return Ok(None) };
    let Some(ordered) = in_order(input, Ordering { keys, ..ordering })? else { return Ok(None) };
    *input = Arc::new(ordered);
    Ok(Some(node))
}

fn columns_at(schema: &DFSchema, indices: &[usize]) -> Option<Vec<Expr>> {
    let column = |index: &usize| (*index < schema.fields().len()).then(|| Expr::from(schema.qualified_field(*index)));
    indices.iter().map(column).collect()
}

/// Returns the column of which `expr` is a strictly increasing function.
fn monotone_column(expr: &Expr, schema: &DFSchema) -> Option<usize> {
    let is_fixed_span = |span: &Expr| match span.as_literal() {
        Some(ScalarValue::IntervalMonthDayNano(Some(span))) => span.months == 0,
        Some(span) => !span.is_null() && matches!(span.data_type(), DataType::Duration(_) | DataType::Int64),
        None => false,
    };
    let operand = match expr {
        Expr::Column(column) => return schema.maybe_index_of_column(column),
        Expr::Alias(alias) => &*alias.expr,
        Expr::Cast(cast) => match (cast.expr.get_type(schema).ok()?, cast.field.data_type()) {
            (DataType::Timestamp(from, _), DataType::Timestamp(to, _)) if from <= *to => &*cast.expr,
            _ => return None,
        },
        Expr::BinaryExpr(sum) if matches!(sum.op, Operator::Plus | Operator::Minus) && is_fixed_span(&sum.right) => {
            &*sum.left
        }
        Expr::ScalarFunction(call) if matches!(call.name(), "add" | "subtract") && is_fixed_span(&call.args[1]) => {
            &call.args[0]
        }
        _ => return None,
    };
    monotone_column(operand, schema)
}

/// Makes the scan return its rows in the order of `columns`, which are indices into its output. Returns whether it can.
fn order_scan(scan: &mut TableScan, columns: &[usize], is_descending: bool) -> bool {
    let Some(table) = stream_table(scan) else { return false };
    let in_table = |column: &usize| scan.projection.as_ref().map_or(*column, |projection| projection[*column]);
    let column = match columns.iter().map(in_table).collect::<Vec<_>>()[..] {
        [time] | [time, OFFSET_INDEX] => time,
        _ => return false,
    };
    let order = ScanOrder { column, is_descending };
    if !is_time(scan.source.schema().field(column).data_type()) || table.order().is_some_and(|known| known != order) {
        return false;
    }
    scan.source = provider_as_source(Arc::new(table.with_order(order)));
    true
}
