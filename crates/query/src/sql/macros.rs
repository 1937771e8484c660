//! Functions that stand for other SQL.

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    BinaryOperator, Expr, Function, FunctionArg, FunctionArgExpr, FunctionArguments, Ident, Statement, Value,
    visit_expressions_mut,
};

use super::names::binary;
use super::statement::parse_expr;
use crate::error::QueryError;

/// The limit on the text of an argument that a macro repeats, since nested calls would grow exponentially.
const MAX_REPEATED_BYTES: usize = 4096;

/// The names of a macro, the number of its arguments, and its body.
pub(crate) type Macro = (&'static [&'static str], usize, &'static str);

/// The aggregates in these bodies get the `FILTER` of the call, and its `OVER` if they have no order.
const MARKET_MACROS: &[Macro] = &[
    (&["first"], 2, "first_value($1 ORDER BY $2)"),
    (&["last"], 2, "last_value($1 ORDER BY $2 NULLS FIRST)"),
    (
        &["arg_min", "argmin", "min_by"],
        2,
        "first_value($1 ORDER BY $2) FILTER (WHERE $1 IS NOT NULL AND $2 IS NOT NULL)",
    ),
    (
        &["arg_max", "argmax", "max_by"],
        2,
        "last_value($1 ORDER BY $2) FILTER (WHERE $1 IS NOT NULL AND $2 IS NOT NULL)",
    ),
    (&["vwap"], 2, "CAST(sum($1 * $2) AS DOUBLE) / nullif(sum(CASE WHEN $1 IS NOT NULL THEN $2 END), 0)"),
];

/// A local time can occur twice. The bucket therefore keeps the row's distance from UTC, unless that changes inside it.
const BUCKET_IN_ZONE: &str = "CASE
    WHEN ($2 - (($2 AT TIME ZONE $3) - time_bucket($1, $2 AT TIME ZONE $3))) AT TIME ZONE $3 = time_bucket($1, $2 AT TIME ZONE $3)
    THEN $2 - (($2 AT TIME ZONE $3) - time_bucket($1, $2 AT TIME ZONE $3))
    ELSE time_bucket($1, $2 AT TIME ZONE $3) AT TIME ZONE $3 END";
const SHIFTED_BUCKET: &str = "time_bucket($1, $2 - $3) + $3";

pub(super) fn expand_macros(statement: &mut Statement) -> Result<(), QueryError> {
    let expanded = visit_expressions_mut(statement, |expr| {
        let Expr::Function(call) = expr else { return ControlFlow::Continue(()) };
        let name = function_name(call);
        let body = match (name.as_str(), &arguments(call)[..]) {
            ("first" | "last", [_]) => {
                call.name = Ident::new(format!("{name}_value")).into();
                None
            }
            ("time_bucket", [_, _, Expr::Interval(_)]) => Some(SHIFTED_BUCKET),
            ("time_bucket", [_, _, zone]) if text(zone).is_some_and(|it| it.starts_with(char::is_alphabetic)) => {
                Some(BUCKET_IN_ZONE)
            }
            _ => find_macro(MARKET_MACROS, call),
        };
        match body.map(|body| expand(body, call)) {
            Some(Ok(expansion)) => *expr = expansion,
            Some(Err(error)) => return ControlFlow::Break(error),
            None => {}
        }
        ControlFlow::Continue(())
    });
    expanded.break_value().map_or(Ok(()), Err)
}

/// Returns the last part of the name, in lower case.
pub(crate) fn function_name(call: &Function) -> String {
    call.name.0.last().and_then(|part| part.as_ident()).map(|name| name.value.to_ascii_lowercase()).unwrap_or_default()
}

/// Returns the positional arguments of a call.
pub(crate) fn arguments(call: &Function) -> Vec<&Expr> {
    let FunctionArguments::List(list) = &call.args else { return Vec::new() };
    let arguments = list.args.iter().filter_map(|argument| match argument {
        FunctionArg::Unnamed(FunctionArgExpr::Expr(expr)) => Some(expr),
        _ => None,
    });
    arguments.collect()
}

/// Returns the content of a string literal.
pub(crate) fn text(expr: &Expr) -> Option<&str> {
    let Expr::Value(literal) = expr else { return None };
    if let Value::SingleQuotedString(text) = &literal.value { Some(text) } else { None }
}

/// Returns the number of a placeholder such as `$1`.
pub(super) fn placeholder_number(expr: &Expr) -> Option<usize> {
    let Expr::Value(literal) = expr else { return None };
    let Value::Placeholder(name) = &literal.value else { return None };
    name.strip_prefix('$')?.parse().ok()
}

pub(crate) fn find_macro(macros: &[Macro], call: &Function) -> Option<&'static str> {
    let (name, count) = (function_name(call), arguments(call).len());
    macros.iter().find(|(names, arity, _)| *arity == count && names.contains(&name.as_str())).map(|(_, _, body)| *body)
}

/// Returns `body` with the arguments and the clauses of `call`.
pub(crate) fn expand(body: &str, call: &Function) -> Result<Expr, QueryError> {
    let name = function_name(call);
    let arguments = arguments(call);
    let has_modifiers = matches!(&call.args, FunctionArguments::List(list) if list.duplicate_treatment.is_some() || !list.clauses.is_empty());
    if has_modifiers || !call.within_group.is_empty() || call.null_treatment.is_some() {
        return Err(QueryError::Invalid(format!("{name} takes neither DISTINCT, ORDER BY nor IGNORE NULLS here")));
    }
    if call.over.is_some() && body.contains("ORDER BY") {
        return Err(QueryError::Invalid(format!(
            "{name} of two arguments is not a window function; write first(x) or last(x) with an ORDER BY in OVER"
        )));
    }
    if body.matches('$').count() > arguments.len() && call.to_string().len() > MAX_REPEATED_BYTES {
        return Err(QueryError::Invalid(format!(
            "a call of {name} has more than {MAX_REPEATED_BYTES} bytes; use a subquery"
        )));
    }
    let mut expansion = parse_expr(body)?;
    // Operands are visited before their parents, so the text that is inserted is not visited again.
    let _: ControlFlow<()> = visit_expressions_mut(&mut expansion, |expr| {
        if let Some(argument) = placeholder_number(expr).and_then(|number| arguments.get(number - 1)) {
            *expr = (*argument).clone();
        } else if let Expr::Function(inner) = expr
            && matches!(function_name(inner).as_str(), "sum" | "first_value" | "last_value")
        {
            inner.over.clone_from(&call.over);
            let filters = inner.filter.take().into_iter().chain(call.filter.clone());
            inner.filter = filters.reduce(|left, right| Box::new(binary(*left, BinaryOperator::And, *right)));
        }
        ControlFlow::Continue(())
    });
    Ok(expansion)
}
