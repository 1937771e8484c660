//! Derives the columns and the keys of a view from its plan.

use std::sync::Arc;

use arrow::datatypes::{DataType, Fields, TimeUnit};
use datafusion::common::tree_node::TreeNode as _;
use datafusion::datasource::source_as_provider;
use datafusion::error::Result;
use datafusion::logical_expr::{Expr, ExprSchemable as _, LogicalPlan, TableScan};
use streamcast_columnar::{OFFSET_COLUMN, TIMESTAMP_COLUMN};
use streamcast_proto::{ViewDescription, ViewKind, ViewSource};

use super::bins::is_period;
use super::columns::{base_column, source_column};
use super::result::object_schema;
use super::running::window_calls;
use super::shape::{Shape, refusal, refuse};
use crate::scan::StreamTable;
use crate::sql::ParsedStatement;

fn is_system(column: &str) -> bool {
    [OFFSET_COLUMN, TIMESTAMP_COLUMN].contains(&column)
}

pub(super) fn stream_of(scan: &TableScan) -> Result<StreamTable> {
    let table = source_as_provider(&scan.source)?.downcast_ref::<StreamTable>().cloned();
    table.ok_or_else(|| refusal(format!("{} is not a stream", scan.table_name)))
}

/// Returns the description, and the positions of the view's columns in the result of `plan`.
pub(super) fn describe(
    plan: &LogicalPlan,
    shape: &Shape<'_>,
    statement: &ParsedStatement,
    has_unordered_pick: bool,
) -> Result<(ViewDescription, Vec<usize>)> {
    let all = plan.schema().fields();
    // A view has its own offset and stamp, so a wildcard leaves out those of the source.
    let visible: Vec<usize> = (0..all.len()).filter(|index| !is_system(all[*index].name())).collect();
    if let Some(field) = all.iter().find(|field| is_system(field.name()) && !statement.has_wildcard()) {
        return refuse(format!("the view has its own column {}; give this one another name with AS", field.name()));
    }
    let name = |index: &usize| all[*index].name().clone();
    let column = |index: &usize| Expr::from(plan.schema().qualified_field(*index));
    let copied = visible.iter().filter_map(|index| Some((source_column(&column(index), plan)?, name(index))));
    let copied_columns: Vec<(String, String)> = copied.collect();

    let mut sources = Vec::new();
    let mut keeps_nanos = statement.mentions(&["to_timestamp_nanos"]);
    for (scan, _) in &shape.inputs {
        let is_nanos = |data_type: &DataType| matches!(data_type, DataType::Timestamp(TimeUnit::Nanosecond, _));
        keeps_nanos |= scan.projected_schema.fields().iter().any(|field| is_nanos(field.data_type()));
        let schema = scan.source.schema();
        let names = schema.fields().iter().map(|field| field.name().clone());
        let columns = names.filter(|name| !is_system(name) && statement.mentions(&[name])).collect();
        let columns = (!statement.has_wildcard()).then_some(columns);
        sources.push(ViewSource { name: stream_of(scan)?.name().to_owned(), stream_id: String::new(), columns });
    }
    let is_schemaless = stream_of(shape.inputs[0].0)?.stream_schema().is_any_object()
        && visible.len() == 1
        && copied_columns.first().is_some_and(|(from, to)| from == to);
    let fields: Fields = visible.iter().map(|index| Arc::clone(&all[*index])).collect();
    let schema = if is_schemaless { None } else { Some(object_schema(&fields, keeps_nanos)?) };

    let (mut window_column, mut group_key) = (None, Vec::new());
    if let Some((aggregate, _)) = shape.aggregations.last() {
        for (key, expr) in aggregate.group_expr.iter().enumerate() {
            let repeats_key = |index: &&usize| {
                base_column(&column(index), plan)
                    .is_some_and(|(base, at)| matches!(base, LogicalPlan::Aggregate(_)) && at == key)
            };
            let is_window = shape.window.as_ref().is_some_and(|window| window.index == key);
            match visible.iter().find(repeats_key).map(name) {
                Some(name) if is_window => window_column = Some(name),
                Some(name) => group_key.push(name),
                None if is_window => return refuse("select the start of the window as it stands in GROUP BY"),
                None if shape.kind() == ViewKind::Aggregates && expr.any_column_refs() => {
                    return refuse(
                        "select every key of GROUP BY, so that a new row can replace the one before it. Instead of \
                         DISTINCT ON, write GROUP BY with last()",
                    );
                }
                None => {}
            }
        }
    }
    let (kind, partition_key) = (shape.kind(), partition_key(shape));
    let follows_offsets = has_unordered_pick || kind == ViewKind::Running;
    let description = ViewDescription {
        kind,
        sources,
        schema,
        window_column,
        group_key,
        partition_key,
        follows_offsets,
        copied_columns,
    };
    Ok((description, visible))
}

/// The source columns, other than times, by which the first window function is partitioned.
fn partition_key(shape: &Shape<'_>) -> Vec<String> {
    let window = shape.rows.iter().find_map(|node| if let LogicalPlan::Window(it) = node { Some(it) } else { None });
    let Some((window, call)) = window.and_then(|window| Some((window, window_calls(window).next()?))) else {
        return Vec::new();
    };
    let is_plain = |key: &&Expr| key.get_type(window.input.schema()).is_ok_and(|it| !is_period(&it));
    call.params.partition_by.iter().filter(is_plain).filter_map(|key| source_column(key, &window.input)).collect()
}

/// Whether an aggregate depends on the order of its rows, and names none or that of acceptance.
pub(super) fn has_unordered_pick(plan: &LogicalPlan) -> Result<bool> {
    plan.exists(|node| {
        let LogicalPlan::Aggregate(aggregate) = node else { return Ok(false) };
        Ok(aggregate.aggr_expr.iter().any(|expr| {
            let Expr::AggregateFunction(call) = expr.clone().unalias_nested().data else { return false };
            let column = call.params.order_by.first().map(|key| source_column(&key.expr, &aggregate.input));
            ["first_value", "last_value", "nth_value", "array_agg", "string_agg"].contains(&call.func.name())
                && column.is_none_or(|column| column.is_some_and(|column| is_system(&column)))
        }))
    })
}
