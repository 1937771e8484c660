//! Removes the parts of a statement that read only empty relations of the catalog.
//!
//! Clients ask for indexes, constraints and the like with many features that only PostgreSQL has. The answer does not
//! depend on them: there are no rows.

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    Expr, FunctionArguments, GroupByExpr, Ident, JoinOperator, Query, Select, SelectItem, SetExpr, SetOperator,
    TableFactor, Value, visit_expressions, visit_expressions_mut,
};

use crate::error::QueryError;
use crate::sql::{function_name, parse_query};

/// Whether a query is known to have no rows.
fn is_empty(body: &SetExpr) -> bool {
    match body {
        SetExpr::Select(select) => {
            select.from.is_empty() && select.selection == Some(Expr::value(Value::Boolean(false)))
        }
        SetExpr::Query(query) => is_empty(&query.body),
        SetExpr::SetOperation { left, op: SetOperator::Union, right, .. } => is_empty(left) && is_empty(right),
        _ => false,
    }
}

fn is_empty_table(table: &TableFactor) -> bool {
    matches!(table, TableFactor::Derived { subquery, .. } if is_empty(&subquery.body))
}

/// Whether an empty relation makes the whole `FROM` clause empty.
fn has_no_input(select: &Select) -> bool {
    select.from.iter().any(|table| {
        table.joins.iter().fold(is_empty_table(&table.relation), |is_empty, join| match join.join_operator {
            JoinOperator::Join(_) | JoinOperator::Inner(_) | JoinOperator::CrossJoin(_) => {
                is_empty || is_empty_table(&join.relation)
            }
            JoinOperator::Left(_) | JoinOperator::LeftOuter(_) => is_empty,
            _ => false,
        })
    })
}

/// Whether a `SELECT` aggregates without groups, so that it has a row even without input.
pub(super) fn has_one_row(select: &Select, is_aggregate: &dyn Fn(&str) -> bool) -> bool {
    let mut projection = select.projection.clone();
    let _: ControlFlow<()> = visit_expressions_mut(&mut projection, |expr| {
        if matches!(expr, Expr::Subquery(_)) {
            *expr = Expr::value(Value::Null);
        }
        ControlFlow::Continue(())
    });
    let found = visit_expressions(&projection, |expr| match expr {
        Expr::Function(call) if call.over.is_none() && is_aggregate(&function_name(call)) => ControlFlow::Break(()),
        _ => ControlFlow::Continue(()),
    });
    found.is_break() && matches!(&select.group_by, GroupByExpr::Expressions(keys, _) if keys.is_empty())
}

/// Replaces each `SELECT` of `query` that has no input with one that has only the names of its columns.
pub(super) fn remove_empty_selects(query: &mut Query, is_aggregate: &dyn Fn(&str) -> bool) -> Result<(), QueryError> {
    remove_from(&mut query.body, is_aggregate)?;
    if is_empty(&query.body) {
        query.order_by = None;
    }
    Ok(())
}

fn remove_from(body: &mut SetExpr, is_aggregate: &dyn Fn(&str) -> bool) -> Result<(), QueryError> {
    let select = match body {
        SetExpr::SetOperation { left, right, .. } => {
            return remove_from(left, is_aggregate).and_then(|()| remove_from(right, is_aggregate));
        }
        SetExpr::Select(select) if has_no_input(select) && !has_one_row(select, is_aggregate) => select,
        _ => return Ok(()),
    };
    let mut names: Vec<Ident> = Vec::new();
    for item in &select.projection {
        match item {
            SelectItem::ExprWithAlias { alias: name, .. } | SelectItem::UnnamedExpr(Expr::Identifier(name)) => {
                names.push(name.clone());
            }
            SelectItem::UnnamedExpr(Expr::CompoundIdentifier(parts)) => names.extend(parts.last().cloned()),
            SelectItem::UnnamedExpr(_) => names.push(Ident::new("column")),
            // The planner can expand a wildcard.
            _ => return Ok(()),
        }
    }
    let mut replacement = parse_query("SELECT 1 WHERE false")?;
    if let SetExpr::Select(empty) = &mut *replacement.body {
        let columns = names.iter().enumerate().map(|(index, name)| {
            let is_repeated = names[..index].iter().any(|earlier| earlier.value == name.value);
            let alias =
                if is_repeated { Ident::with_quote('"', format!("{}_{index}", name.value)) } else { name.clone() };
            SelectItem::ExprWithAlias { expr: Expr::value(Value::Null), alias }
        });
        empty.projection = columns.collect();
    }
    *body = *replacement.body;
    Ok(())
}

/// Returns the constant value of a subquery that has no input, or of a test of one.
pub(super) fn value_of_empty(expr: &Expr) -> Option<Value> {
    match expr {
        Expr::Exists { subquery, negated } | Expr::InSubquery { subquery, negated, .. } if is_empty(&subquery.body) => {
            Some(Value::Boolean(*negated))
        }
        Expr::Subquery(subquery) if is_empty(&subquery.body) => Some(Value::Null),
        // Of no rows, every aggregate but `count` is null.
        Expr::Subquery(subquery) => {
            let SetExpr::Select(select) = &*subquery.body else { return None };
            let [
                SelectItem::UnnamedExpr(Expr::Function(call))
                | SelectItem::ExprWithAlias { expr: Expr::Function(call), .. },
            ] = &select.projection[..]
            else {
                return None;
            };
            (has_no_input(select) && matches!(function_name(call).as_str(), "array_agg" | "string_agg"))
                .then_some(Value::Null)
        }
        // `ARRAY(SELECT …)`.
        Expr::Function(call) => matches!(&call.args, FunctionArguments::Subquery(subquery) if is_empty(&subquery.body))
            .then_some(Value::Null),
        _ => None,
    }
}
