//! Rewrites the syntax that DataFusion's planner would misread.

use std::ops::ControlFlow;

use datafusion::execution::SessionState;
use datafusion::sql::sqlparser::ast::{
    BinaryOperator, CastKind, DataType, ExactNumberInfo, Expr, Function, FunctionArguments, GroupByExpr, Ident,
    JoinOperator, NamedWindowExpr, OrderBy, OrderByExpr, OrderByKind, Query, Select, SelectItem, SetExpr, Statement,
    TableAlias, TableFactor, TableWithJoins, Value, VisitMut as _, VisitorMut,
};

use super::as_of_syntax::normalize_match;
use super::functions::{NAMED_CAST, TWAP};
use super::names::{call, needs_merging, reads_hidden_column, resolve_names, table_name, unsupported};
use super::statement::parse_query;
use super::synonyms::{read_frame_bounds, replace_synonym};
use crate::error::QueryError;

/// A literal with an exponent is exact if it has at most this many digits when it is written out.
const MAX_EXPANDED_DIGITS: usize = 38;

pub(super) fn rewrite_syntax(statement: &mut Statement, state: &SessionState) -> Result<(), QueryError> {
    statement.visit(&mut SyntaxRewriter { state, unnamed_tables: 0 }).break_value().map_or(Ok(()), Err)
}

struct SyntaxRewriter<'a> {
    state: &'a SessionState,
    unnamed_tables: usize,
}

impl SyntaxRewriter<'_> {
    /// Refuses the parts of a call that the planner would ignore for its kind of function.
    fn check_clauses(&self, call: &Function) -> Result<(), QueryError> {
        let name = call.name.to_string().to_ascii_lowercase();
        let is_aggregate = self.state.aggregate_functions().contains_key(&name);
        let is_window = self.state.window_functions().contains_key(&name);
        let has_aggregate_clause = call.filter.is_some()
            || !call.within_group.is_empty()
            || matches!(&call.args, FunctionArguments::List(list) if list.duplicate_treatment.is_some());
        let problem = if is_window && call.over.is_some() && has_aggregate_clause {
            "takes neither FILTER nor DISTINCT as a window function"
        } else if name == TWAP && call.over.is_some() {
            "is not a window function; group by a time_bucket"
        } else if is_window && !is_aggregate && call.over.is_none() {
            "needs an OVER clause"
        } else if self.state.scalar_functions().contains_key(&name) && (has_aggregate_clause || call.over.is_some()) {
            "is neither an aggregate nor a window function"
        } else {
            return Ok(());
        };
        Err(QueryError::Invalid(format!("{name} {problem}")))
    }

    fn resolve_names(&self, body: &mut SetExpr, order_by: &mut [OrderByExpr]) -> Result<(), QueryError> {
        match body {
            SetExpr::Select(select) => {
                for definition in &mut select.named_window {
                    if let NamedWindowExpr::WindowSpec(window) = &mut definition.1 {
                        read_frame_bounds(window);
                    }
                }
                resolve_names(select, order_by, &|name| self.state.aggregate_functions().contains_key(name))?;
                select.from.iter_mut().try_for_each(normalize_as_of_joins)
            }
            SetExpr::SetOperation { left, right, .. } => {
                self.resolve_names(left, &mut [])?;
                self.resolve_names(right, &mut [])
            }
            _ => Ok(()),
        }
    }
}

impl VisitorMut for SyntaxRewriter<'_> {
    type Break = QueryError;

    fn post_visit_query(&mut self, query: &mut Query) -> ControlFlow<QueryError> {
        // The later passes need to see through every common table expression.
        for cte in query.with.iter_mut().flat_map(|with| &mut with.cte_tables) {
            cte.materialized = None;
        }
        let order_by = match &mut query.order_by {
            Some(OrderBy { kind: OrderByKind::Expressions(keys), .. }) => &mut keys[..],
            _ => &mut [],
        };
        let resolved = self.resolve_names(&mut query.body, order_by).and_then(|()| select_sort_keys(query));
        resolved.map_or_else(ControlFlow::Break, ControlFlow::Continue)
    }

    /// Refuses the clauses that the planner would ignore.
    fn pre_visit_select(&mut self, select: &mut Select) -> ControlFlow<QueryError> {
        let (GroupByExpr::All(modifiers) | GroupByExpr::Expressions(_, modifiers)) = &select.group_by;
        let refused = if let Some(modifier) = modifiers.first() {
            modifier.to_string()
        } else if select.prewhere.is_some() {
            "PREWHERE".to_owned()
        } else if !select.connect_by.is_empty() {
            "CONNECT BY".to_owned()
        } else {
            return ControlFlow::Continue(());
        };
        ControlFlow::Break(unsupported(&refused))
    }

    fn pre_visit_table_factor(&mut self, table: &mut TableFactor) -> ControlFlow<QueryError> {
        let refused = match table {
            TableFactor::Table { sample: Some(_), .. } | TableFactor::Derived { sample: Some(_), .. } => "TABLESAMPLE",
            TableFactor::Table { with_ordinality: true, .. } => "WITH ORDINALITY",
            TableFactor::Table { partitions, .. } if !partitions.is_empty() => "PARTITION after a table",
            TableFactor::NestedJoin { table_with_joins, .. } => match needs_merging(table_with_joins) {
                true => "this join with USING in parentheses; make it a subquery",
                false => {
                    return normalize_as_of_joins(table_with_joins)
                        .map_or_else(ControlFlow::Break, ControlFlow::Continue);
                }
            },
            // Without a table name, a subquery's columns could not be distinguished from the aliases of the outer query.
            TableFactor::Derived { alias: alias @ None, .. } => {
                self.unnamed_tables += 1;
                let name = Ident::with_quote('"', format!("subquery {}", self.unnamed_tables));
                *alias = Some(TableAlias { explicit: true, name, columns: Vec::new(), at: None });
                return ControlFlow::Continue(());
            }
            _ => return ControlFlow::Continue(()),
        };
        ControlFlow::Break(unsupported(refused))
    }

    fn post_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<QueryError> {
        match expr {
            Expr::BinaryOp { op: op @ BinaryOperator::BitwiseXor, .. } => *op = BinaryOperator::PGExp,
            Expr::Function(function) => {
                if let Err(error) = self.check_clauses(function) {
                    return ControlFlow::Break(error);
                }
            }
            Expr::Cast { expr: value, .. } if !matches!(**value, Expr::Value(_)) => {
                *expr = call(NAMED_CAST, [std::mem::replace(expr, Expr::value(Value::Null))]);
            }
            Expr::Value(value) => {
                if let Value::Number(text, _) = &mut value.value {
                    text.retain(|character| character != '_');
                    match exact_number(text) {
                        Some(exact) => *text = exact,
                        None => *expr = double(text),
                    }
                }
            }
            _ => {}
        }
        replace_synonym(expr, self.state);
        ControlFlow::Continue(())
    }
}

fn normalize_as_of_joins(table: &mut TableWithJoins) -> Result<(), QueryError> {
    for join in &mut table.joins {
        if let JoinOperator::AsOf { match_condition, constraint } = &mut join.join_operator {
            normalize_match(match_condition, constraint, table_name(&join.relation).ok().as_ref())?;
        }
    }
    Ok(())
}

/// Moves the sort keys that read a hidden input column into the select list, and drops them in an outer query.
fn select_sort_keys(query: &mut Query) -> Result<(), QueryError> {
    let (SetExpr::Select(select), Some(OrderBy { kind: OrderByKind::Expressions(keys), .. })) =
        (&mut *query.body, &mut query.order_by)
    else {
        return Ok(());
    };
    if select.distinct.is_some() || matches!(select.group_by, GroupByExpr::All(_)) {
        return Ok(());
    }
    let mut added = Vec::new();
    for key in keys {
        if reads_hidden_column(&key.expr, select) {
            let alias = Ident::with_quote('"', format!("sort key {}", added.len()));
            added.push(alias.to_string());
            let expr = std::mem::replace(&mut key.expr, Expr::Identifier(alias.clone()));
            select.projection.push(SelectItem::ExprWithAlias { expr, alias });
        }
    }
    if added.is_empty() {
        return Ok(());
    }
    let template = format!("SELECT * EXCLUDE ({}) FROM (SELECT 1) AS sorted", added.join(", "));
    let inner = std::mem::replace(query, *parse_query(&template)?);
    if let SetExpr::Select(select) = &mut *query.body
        && let TableFactor::Derived { subquery, .. } = &mut select.from[0].relation
    {
        **subquery = inner;
    }
    Ok(())
}

/// Writes out the exponent of a numeric literal. Returns `None` if the result has too many digits.
pub(super) fn exact_number(text: &str) -> Option<String> {
    let Some((mantissa, exponent)) = text.split_once(['e', 'E']) else { return Some(text.to_owned()) };
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = format!("{whole}{fraction}");
    let scale = fraction.len() as i64 - i64::from(exponent.parse::<i32>().ok()?);
    let zeros = scale.unsigned_abs() as usize;
    match scale {
        ..=0 if digits.len() + zeros <= MAX_EXPANDED_DIGITS => Some(format!("{digits}{}.", "0".repeat(zeros))),
        1.. if digits.len().max(zeros) <= MAX_EXPANDED_DIGITS => {
            let padded = format!("{digits:0>zeros$}");
            let (whole, fraction) = padded.split_at(padded.len() - zeros);
            Some(format!("0{whole}.{fraction}"))
        }
        _ => None,
    }
}

fn double(text: &str) -> Expr {
    Expr::Cast {
        kind: CastKind::Cast,
        expr: Box::new(Expr::value(Value::SingleQuotedString(text.to_owned()))),
        data_type: DataType::Double(ExactNumberInfo::None),
        format: None,
    }
}
