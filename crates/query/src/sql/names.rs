//! Decides what a bare name means where DataFusion's planner picks the wrong column.
//!
//! - The column of `USING` in an outer join has the value of whichever side has the row.
//! - A name that is both an input column and an alias is the alias in a plain `ORDER BY name`, and for the groups of a
//!   grouped query. Elsewhere it is the input column.
//!
//! The syntax tree does not know the columns of a table, so a name becomes a call that is resolved during planning.

use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use arrow::datatypes::DataType;
use datafusion::common::{Column, DFSchema, internal_err, plan_err};
use datafusion::error::Result;
use datafusion::execution::{FunctionRegistry as _, SessionState};
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawScalarExpr};
use datafusion::logical_expr::{self as logical, Volatility, create_udf};
use datafusion::sql::sqlparser::ast::{
    BinaryOperator, Distinct, ExcludeSelectItem, Expr, Function, FunctionArg, FunctionArgumentList, FunctionArguments,
    GroupByExpr, Ident, JoinConstraint, JoinOperator, ObjectName, OrderByExpr, Query, ReplaceSelectElement,
    ReplaceSelectItem, Select, SelectItem, SelectItemQualifiedWildcardKind, TableFactor, TableWithJoins, Value,
    VisitMut, VisitorMut, WildcardAdditionalOptions, visit_expressions,
};

use crate::error::QueryError;

/// `INPUT_COLUMN('name', name, 'table', …)` is the column of that name in one of the tables. Without tables it is the
/// input column of that name if there is one, and otherwise whatever the name means.
const INPUT_COLUMN: &str = "input column";

pub(super) fn register(state: &mut SessionState) -> Result<()> {
    let unplanned = Arc::new(|_: &[_]| internal_err!("a column name was not resolved"));
    state.register_udf(Arc::new(create_udf(INPUT_COLUMN, vec![], DataType::Null, Volatility::Immutable, unplanned)))?;
    state.register_expr_planner(Arc::new(InputColumnPlanner))
}

#[derive(Debug)]
struct InputColumnPlanner;

impl ExprPlanner for InputColumnPlanner {
    fn plan_scalar(&self, call: RawScalarExpr, schema: &DFSchema) -> Result<PlannerResult<RawScalarExpr>> {
        fn text(expr: &logical::Expr) -> Option<&str> {
            expr.as_literal()?.try_as_str()?
        }
        let (INPUT_COLUMN, [name, fallback, tables @ ..]) = (call.func.name(), &call.args[..]) else {
            return Ok(PlannerResult::Original(call));
        };
        let name = text(name).unwrap_or_default();
        let mut columns = schema.columns_with_unqualified_name(name);
        columns.retain(|Column { relation, .. }| {
            relation
                .as_ref()
                .is_some_and(|it| tables.is_empty() || tables.iter().any(|to| text(to) == Some(it.table())))
        });
        match &columns[..] {
            [column] => Ok(PlannerResult::Planned(column.clone().into())),
            _ if tables.is_empty() => Ok(PlannerResult::Planned(fallback.clone())),
            _ => plan_err!("the column {name} of USING must occur exactly once on each side of the join"),
        }
    }
}

pub(crate) fn call(name: &str, arguments: impl IntoIterator<Item = Expr>) -> Expr {
    let args = arguments.into_iter().map(|argument| FunctionArg::Unnamed(argument.into())).collect();
    Expr::Function(Function {
        name: ObjectName::from(vec![Ident::with_quote('"', name)]),
        uses_odbc_syntax: false,
        parameters: FunctionArguments::None,
        args: FunctionArguments::List(FunctionArgumentList { duplicate_treatment: None, args, clauses: Vec::new() }),
        within_group: Vec::new(),
        filter: None,
        null_treatment: None,
        over: None,
    })
}

fn input_column(name: &Ident, tables: &[Ident]) -> Expr {
    let text = |ident: &Ident| Expr::value(Value::SingleQuotedString(ident.value.clone()));
    call(
        INPUT_COLUMN,
        [text(name), Expr::Identifier(Ident::with_quote('"', &name.value))].into_iter().chain(tables.iter().map(text)),
    )
}

/// Rewrites the names of one `SELECT` and its `ORDER BY`, but not those of its subqueries.
pub(super) fn resolve_names(
    select: &mut Select,
    order_by: &mut [OrderByExpr],
    is_aggregate: &dyn Fn(&str) -> bool,
) -> Result<(), QueryError> {
    let mut merged = MergedColumns::default();
    // In an inner join, the planner finds the name ambiguous in `WHERE`, and for `*` it keeps the column of the table
    // whose name sorts first.
    let has_wildcard = select.projection.iter().any(|item| matches!(item, SelectItem::Wildcard(_)));
    let can_merge = matches!(&select.from[..], [only] if only.joins.len() == 1 || !has_wildcard);
    for table in &mut select.from {
        if needs_merging(table) || (can_merge && is_named_using_join(table)) {
            merged.rewrite_joins(table)?;
        }
    }
    merged.expand_select_list(select)?;
    let aliases: Vec<Ident> = select.projection.iter().filter_map(alias).cloned().collect();
    // The planner cannot return both `k` and `t.k`, so the latter gets the name that a repeated column gets in a result.
    let mut repeats = 0;
    for item in &mut select.projection {
        if let SelectItem::UnnamedExpr(Expr::CompoundIdentifier(parts)) = item
            && let Some(name) = parts.last().filter(|name| aliases.iter().any(|alias| alias.value == name.value))
        {
            repeats += 1;
            let alias = Ident::with_quote('"', format!("{}_{repeats}", name.value));
            *item = SelectItem::ExprWithAlias { expr: Expr::CompoundIdentifier(parts.clone()), alias };
        }
    }
    let is_alias =
        |expr: &Expr| matches!(expr, Expr::Identifier(name) if aliases.iter().any(|it| it.value == name.value));

    let mut scope = NameScope { merged: &merged, is_aggregate, shadowed: Vec::new(), depth: Depth::default() };
    scope.rewrite(&mut select.projection);
    scope.rewrite(&mut select.selection);
    let mut is_grouped = select.having.is_some();
    let mut group_keys = Vec::new();
    match &mut select.group_by {
        GroupByExpr::All(_) => is_grouped = true,
        GroupByExpr::Expressions(keys, _) => {
            is_grouped |= !keys.is_empty();
            group_keys.clone_from(keys);
        }
    }
    is_grouped |= scope.depth.has_seen_aggregate;
    let shadow =
        |name: &Ident| (name.value.clone(), !is_grouped || group_keys.contains(&Expr::Identifier(name.clone())));
    scope.shadowed = aliases.iter().map(|name| (name.value.clone(), true)).collect();
    scope.rewrite(&mut select.group_by);
    scope.rewrite(&mut select.named_window);
    scope.shadowed = aliases.iter().map(shadow).collect();
    scope.rewrite(&mut select.having);
    scope.rewrite(&mut select.qualify);
    for key in order_by.iter_mut().filter(|key| !is_alias(&key.expr)) {
        scope.rewrite(key);
    }
    if let Some(Distinct::On(keys)) = &mut select.distinct {
        keys.iter_mut().filter(|key| !is_alias(key)).for_each(|key| scope.rewrite(key));
    }
    Ok(())
}

/// Whether `key`, of an `ORDER BY`, certainly reads an input column that an alias of the same name hides. The planner
/// cannot have both columns in one result.
pub(super) fn reads_hidden_column(key: &Expr, select: &Select) -> bool {
    let mentions = |expr: &Expr, is_name: &dyn Fn(&Expr) -> bool| {
        visit_expressions(expr, |it| if is_name(it) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
            .is_break()
    };
    select.projection.iter().any(|item| {
        let SelectItem::ExprWithAlias { expr, alias } = item else { return false };
        let resolved = input_column(alias, &[]);
        let is_bare = |it: &Expr| matches!(it, Expr::Identifier(name) if name.value == alias.value);
        let is_qualified = |it: &Expr| {
            matches!(it, Expr::CompoundIdentifier(parts) if parts.last().is_some_and(|name| name.value == alias.value))
        };
        mentions(key, &is_qualified)
            || (mentions(key, &|it| *it == resolved) && (mentions(expr, &is_bare) || mentions(expr, &is_qualified)))
    })
}

fn alias(item: &SelectItem) -> Option<&Ident> {
    match item {
        SelectItem::ExprWithAlias { alias, .. } => Some(alias),
        _ => None,
    }
}

/// The columns that `USING` merges, if the joins [need that](needs_merging).
#[derive(Default)]
struct MergedColumns {
    /// In the order of their first occurrence.
    names: Vec<Ident>,
    values: HashMap<String, Expr>,
    tables: Vec<Ident>,
    /// Number of tables whose column went into each merged one.
    sources: HashMap<String, usize>,
}

pub(super) fn unsupported(what: &str) -> QueryError {
    QueryError::Invalid(format!("not supported: {what}"))
}

/// Returns a join's condition, and whether its left and its right side may lack a row.
fn constraint(operator: &mut JoinOperator) -> Option<(&mut JoinConstraint, bool, bool)> {
    match operator {
        JoinOperator::Join(on) | JoinOperator::Inner(on) => Some((on, false, false)),
        JoinOperator::Left(on) | JoinOperator::LeftOuter(on) | JoinOperator::AsOf { constraint: on, .. } => {
            Some((on, false, true))
        }
        JoinOperator::Right(on) | JoinOperator::RightOuter(on) => Some((on, true, false)),
        JoinOperator::FullOuter(on) => Some((on, true, true)),
        _ => None,
    }
}

/// Whether the planner would misread the merged columns of `table`: those of an outer join, or of several joins.
pub(super) fn needs_merging(table: &mut TableWithJoins) -> bool {
    let mut seen = HashSet::new();
    table.joins.iter_mut().filter_map(|join| constraint(&mut join.join_operator)).any(|(on, left, right)| match on {
        JoinConstraint::Using(names) => left || right || names.iter().any(|name| !seen.insert(name.to_string())),
        JoinConstraint::Natural => left || right,
        _ => false,
    })
}

fn is_named_using_join(table: &mut TableWithJoins) -> bool {
    let mut constraints = table.joins.iter_mut().filter_map(|join| constraint(&mut join.join_operator));
    let has_natural = constraints.any(|(on, ..)| *on == JoinConstraint::Natural);
    !has_natural
        && table
            .joins
            .iter_mut()
            .any(|join| matches!(constraint(&mut join.join_operator), Some((JoinConstraint::Using(_), ..))))
        && table_name(&table.relation).is_ok()
        && table.joins.iter().all(|join| table_name(&join.relation).is_ok())
}

pub(super) fn table_name(table: &TableFactor) -> Result<Ident, QueryError> {
    let name = match table {
        TableFactor::Table { alias: Some(alias), .. }
        | TableFactor::Derived { alias: Some(alias), .. }
        | TableFactor::UNNEST { alias: Some(alias), .. }
        | TableFactor::NestedJoin { alias: Some(alias), .. } => Some(&alias.name),
        TableFactor::Table { name, args: None, .. } => name.0.last().and_then(|part| part.as_ident()),
        _ => None,
    };
    name.cloned().ok_or_else(|| QueryError::Invalid(format!("give {table} an alias to use it in a join with USING")))
}

impl MergedColumns {
    /// Replaces each `USING` with an `ON`.
    fn rewrite_joins(&mut self, table: &mut TableWithJoins) -> Result<(), QueryError> {
        if !self.tables.is_empty() {
            return Err(unsupported("outer joins with USING on both sides of a comma"));
        }
        self.tables.push(table_name(&table.relation)?);
        for join in &mut table.joins {
            let right_table = table_name(&join.relation)?;
            match constraint(&mut join.join_operator) {
                Some((JoinConstraint::Natural, ..)) => {
                    return Err(unsupported("NATURAL with an outer join; use USING"));
                }
                Some((on @ JoinConstraint::On(_), ..)) => {
                    NameScope { merged: self, is_aggregate: &|_| false, shadowed: Vec::new(), depth: Depth::default() }
                        .rewrite(on);
                }
                Some((on, may_lack_left, may_lack_right)) => {
                    if let JoinConstraint::Using(names) = on {
                        let names = names.iter().filter_map(|name| name.0.last()?.as_ident());
                        let conditions =
                            names.map(|name| self.merge(name, &right_table, may_lack_left, may_lack_right));
                        let condition = conditions.reduce(|left, right| binary(left, BinaryOperator::And, right));
                        *on = condition.map_or(JoinConstraint::None, JoinConstraint::On);
                    }
                }
                None => {}
            }
            self.tables.push(right_table);
        }
        Ok(())
    }

    /// Merges the column `name` of the table `right` with that of the tables before it, and returns their comparison.
    fn merge(&mut self, name: &Ident, right: &Ident, may_lack_left: bool, may_lack_right: bool) -> Expr {
        let left = self.values.remove(&name.value).unwrap_or_else(|| {
            self.names.push(name.clone());
            input_column(name, &self.tables)
        });
        let right = input_column(name, std::slice::from_ref(right));
        let value = match (may_lack_left, may_lack_right) {
            (false, _) => left.clone(),
            (true, false) => right.clone(),
            (true, true) => call("coalesce", [left.clone(), right.clone()]),
        };
        self.values.insert(name.value.clone(), value);
        *self.sources.entry(name.value.clone()).or_insert(1) += 1;
        binary(left, BinaryOperator::Eq, right)
    }

    /// Names the selected merged columns, and makes `*` list them once, among the first table's columns.
    fn expand_select_list(&self, select: &mut Select) -> Result<(), QueryError> {
        let replacement = |name: &Ident| ReplaceSelectElement {
            expr: Expr::Identifier(name.clone()),
            column_name: name.clone(),
            as_keyword: true,
        };
        for item in std::mem::take(&mut select.projection) {
            match item {
                SelectItem::UnnamedExpr(Expr::Identifier(name)) if self.values.contains_key(&name.value) => {
                    let expr = Expr::Identifier(name.clone());
                    select.projection.push(SelectItem::ExprWithAlias { expr, alias: name });
                }
                SelectItem::Wildcard(mut options) if !self.names.is_empty() => {
                    if select.from.len() > 1 || self.sources.values().any(|count| *count != self.tables.len()) {
                        return Err(unsupported("* unless all joins have the same USING; list the columns"));
                    }
                    let mut excluded = match options.opt_exclude.take() {
                        Some(ExcludeSelectItem::Single(name)) => vec![name],
                        Some(ExcludeSelectItem::Multiple(names)) => names,
                        None => Vec::new(),
                    };
                    let columns = self.names.iter().map(|name| (name, ObjectName::from(vec![name.clone()])));
                    let columns: Vec<_> = columns.filter(|(_, column)| !excluded.contains(column)).collect();
                    for (index, table) in self.tables.iter().enumerate() {
                        if index == 1 {
                            excluded.extend(columns.iter().map(|(_, column)| column.clone()));
                        }
                        let items = columns.iter().map(|(name, _)| Box::new(replacement(name))).collect();
                        let options = WildcardAdditionalOptions {
                            opt_replace: (index == 0).then_some(ReplaceSelectItem { items }),
                            opt_exclude: (!excluded.is_empty()).then(|| ExcludeSelectItem::Multiple(excluded.clone())),
                            ..options.clone()
                        };
                        let table = SelectItemQualifiedWildcardKind::ObjectName(vec![table.clone()].into());
                        select.projection.push(SelectItem::QualifiedWildcard(table, options));
                    }
                }
                other => select.projection.push(other),
            }
        }
        Ok(())
    }
}

pub(super) fn binary(left: Expr, op: BinaryOperator, right: Expr) -> Expr {
    Expr::BinaryOp { left: Box::new(left), op, right: Box::new(right) }
}

/// The visitor's position in a clause.
#[derive(Default)]
struct Depth {
    subqueries: usize,
    aggregates: usize,
    has_seen_aggregate: bool,
}

/// Replaces the bare names in the clauses of one `SELECT`.
struct NameScope<'a> {
    merged: &'a MergedColumns,
    is_aggregate: &'a dyn Fn(&str) -> bool,
    /// The aliases that the clause can see, and whether an input column takes precedence outside of aggregates too.
    shadowed: Vec<(String, bool)>,
    depth: Depth,
}

impl NameScope<'_> {
    fn rewrite(&mut self, clause: &mut impl VisitMut) {
        let ControlFlow::Continue(()) = clause.visit(self);
    }

    fn is_own_aggregate(&self, expr: &Expr) -> bool {
        let Expr::Function(Function { name, over: None, .. }) = expr else { return false };
        self.depth.subqueries == 0 && (self.is_aggregate)(&name.to_string().to_ascii_lowercase())
    }
}

impl VisitorMut for NameScope<'_> {
    type Break = std::convert::Infallible;

    fn pre_visit_query(&mut self, _: &mut Query) -> ControlFlow<Self::Break> {
        self.depth.subqueries += 1;
        ControlFlow::Continue(())
    }

    fn post_visit_query(&mut self, _: &mut Query) -> ControlFlow<Self::Break> {
        self.depth.subqueries -= 1;
        ControlFlow::Continue(())
    }

    fn pre_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<Self::Break> {
        if self.is_own_aggregate(expr) {
            self.depth.aggregates += 1;
            self.depth.has_seen_aggregate = true;
        }
        ControlFlow::Continue(())
    }

    fn post_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<Self::Break> {
        self.depth.aggregates -= usize::from(self.is_own_aggregate(expr));
        if let (0, Expr::Identifier(name)) = (self.depth.subqueries, &*expr) {
            let is_input =
                |(alias, always): &(String, bool)| *alias == name.value && (*always || self.depth.aggregates > 0);
            if let Some(value) = self.merged.values.get(&name.value) {
                *expr = value.clone();
            } else if self.shadowed.iter().any(is_input) {
                *expr = input_column(name, &[]);
            }
        }
        ControlFlow::Continue(())
    }
}
