//! Applies the dialect's rules to a plan, from its leaves up, before DataFusion coerces the remaining types.

use std::sync::Arc;

use arrow::datatypes::{DataType, Fields, Metadata, Schema};
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{Column, DFSchema, ExprSchema as _, NullEquality, ScalarValue, plan_err};
use datafusion::config::ConfigOptions;
use datafusion::datasource::cte_worktable::CteWorkTable;
use datafusion::datasource::{provider_as_source, source_as_provider};
use datafusion::error::Result;
use datafusion::functions_aggregate::expr_fn::{max, min};
use datafusion::functions_nested::expr_fn::make_array;
use datafusion::functions_window::expr_fn::row_number;
use datafusion::logical_expr::expr_rewriter::{NamePreserver, coerce_plan_expr_for_schema};
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{
    Aggregate, Expr, ExprFunctionExt as _, ExprSchemable as _, Join, LogicalPlan, LogicalPlanBuilder, RecursiveQuery,
    Subquery, Union, Values, ident,
};
use datafusion::optimizer::AnalyzerRule;
use datafusion::optimizer::analyzer::type_coercion::coerce_union_schema;

use super::coercion::{Operand, Purpose, unify, unify_exprs};
use super::expressions::rewrite_expr;
use super::functions::is_json;
use super::functions::with_positive_nan;
use super::ordering::sort_by_value;
use super::temporal;

#[derive(Debug)]
pub(crate) struct DialectAnalyzer;

impl AnalyzerRule for DialectAnalyzer {
    fn name(&self) -> &str {
        "dialect"
    }

    fn analyze(&self, plan: LogicalPlan, _: &ConfigOptions) -> Result<LogicalPlan> {
        analyze(plan, &DFSchema::empty())
    }
}

/// `outer` has the columns of the enclosing queries, with their final types.
fn analyze(plan: LogicalPlan, outer: &DFSchema) -> Result<LogicalPlan> {
    if let LogicalPlan::RecursiveQuery(query) = plan {
        return analyze_recursion(query, outer);
    }
    let is_join = matches!(plan, LogicalPlan::Join(_));
    let mut lateral = None;
    let plan = plan.map_children(|input| {
        let input = analyze(input, lateral.as_ref().unwrap_or(outer))?;
        lateral = is_join.then(|| enclose(input.schema(), outer));
        Ok(Transformed::yes(input))
    })?;
    let schema = merge_schema(&plan.data.inputs());
    let plan =
        plan.data.map_subqueries(|subquery| analyze(subquery, &enclose(&schema, outer)).map(Transformed::yes))?;
    let names = NamePreserver::new(&plan.data);
    let rewrite = |expr: Expr| {
        let name = names.save(&expr);
        let expr = expr.transform_up(|expr| rewrite_node(expr, &schema, outer).map(Transformed::yes))?;
        Ok(expr.update_data(|expr| name.restore(expr)))
    };
    let plan = plan.data.map_expressions(|expr| match expr {
        Expr::GroupingSet(_) => expr.map_children(&rewrite),
        _ => rewrite(expr),
    })?;
    match plan.data {
        LogicalPlan::Union(union) => unify_union(union),
        LogicalPlan::Values(values) => unify_values(values),
        LogicalPlan::Subquery(subquery) => {
            Ok(LogicalPlan::Subquery(Subquery { outer_ref_columns: subquery.subquery.all_out_ref_exprs(), ..subquery }))
        }
        LogicalPlan::Join(mut join) => {
            for (left, right) in &mut join.on {
                let mut keys = [Operand::new(left, join.left.schema())?, Operand::new(right, join.right.schema())?];
                unify(&mut keys, Purpose::Comparison)?;
            }
            // Before optimization, only `INTERSECT` and `EXCEPT` join on nulls. Without `ALL`, their input is distinct.
            if join.null_equality == NullEquality::NullEqualsNull && !matches!(*join.left, LogicalPlan::Distinct(_)) {
                return match_duplicates(join);
            }
            LogicalPlan::Join(join).recompute_schema()
        }
        LogicalPlan::AsOfJoin(mut join) => {
            let times = (&mut join.match_condition.left, &mut join.match_condition.right);
            for (left, right) in join.on.iter_mut().map(|(left, right)| (left, right)).chain([times]) {
                if [&*left, &*right].iter().any(|operand| is_json(&(*operand).clone().unalias(), &schema)) {
                    return plan_err!(
                        "an ASOF JOIN cannot compare JSON; write entry->>'name' or (entry->'name')::bigint"
                    );
                }
                let mut keys = [Operand::new(left, join.left.schema())?, Operand::new(right, join.right.schema())?];
                unify(&mut keys, Purpose::Comparison)?;
            }
            LogicalPlan::AsOfJoin(join).recompute_schema()
        }
        LogicalPlan::Sort(mut sort) => {
            sort_by_value(&mut sort.expr, &schema)?;
            Ok(LogicalPlan::Sort(sort))
        }
        plan @ (LogicalPlan::Aggregate(_) | LogicalPlan::Window(_)) => {
            // The sum of two infinities can be a negative NaN.
            let computed = plan.expressions().iter().filter(|expr| is_aggregate(expr)).count();
            let plan = plan.recompute_schema()?;
            let mut results = columns(&plan);
            for result in results.iter_mut().rev().take(computed) {
                *result = with_positive_nan(std::mem::take(result), plan.schema())?;
            }
            project(Arc::new(plan), results).map(Arc::unwrap_or_clone)
        }
        other => other.recompute_schema(),
    }
}

fn is_aggregate(expr: &Expr) -> bool {
    expr.exists(|expr| Ok(matches!(expr, Expr::AggregateFunction(_) | Expr::WindowFunction(_)))).unwrap_or(false)
}

fn enclose(inner: &DFSchema, outer: &DFSchema) -> DFSchema {
    let mut scope = inner.clone();
    scope.merge(outer);
    scope
}

fn rewrite_node(mut expr: Expr, schema: &DFSchema, outer: &DFSchema) -> Result<Expr> {
    expr = rewrite_expr(expr, schema)?;
    match &mut expr {
        Expr::OuterReferenceColumn(field, column) => {
            if let Ok(current) = outer.field_from_column(column) {
                *field = current.clone();
            }
        }
        Expr::InSubquery(test) => unify_with_subquery(&mut test.expr, &mut test.subquery, schema)?,
        Expr::SetComparison(test) => {
            unify_with_subquery(&mut test.expr, &mut test.subquery, schema)?;
            if test.subquery.outer_ref_columns.is_empty() {
                test.subquery.subquery = Arc::new(extremes(test.subquery.subquery.clone())?);
            }
        }
        _ => {}
    }
    Ok(expr)
}

fn columns(plan: &LogicalPlan) -> Vec<Expr> {
    plan.schema().columns().into_iter().map(Expr::Column).collect()
}

/// Returns `plan` with its columns replaced by `exprs`, under their present names.
fn project(plan: Arc<LogicalPlan>, exprs: Vec<Expr>) -> Result<Arc<LogicalPlan>> {
    if exprs.iter().all(|expr| matches!(expr, Expr::Column(_))) {
        return Ok(plan);
    }
    let named = exprs.into_iter().zip(plan.schema().columns());
    // A later rule hides this column of an aggregate.
    let exprs = named.filter(|(_, column)| column.name != Aggregate::INTERNAL_GROUPING_ID).map(
        |(expr, Column { relation, name, .. })| match expr {
            Expr::Column(_) => expr,
            _ => expr.alias_qualified(relation, name),
        },
    );
    Ok(Arc::new(LogicalPlanBuilder::new_from_arc(plan).project(exprs)?.build()?))
}

fn unify_with_subquery(value: &mut Expr, subquery: &mut Subquery, schema: &DFSchema) -> Result<()> {
    let mut results = columns(&subquery.subquery);
    let values = match value {
        Expr::ScalarFunction(tuple) if results.len() > 1 => &mut tuple.args[..],
        _ => std::slice::from_mut(value),
    };
    for (value, result) in values.iter_mut().zip(&mut results) {
        let mut operands = [Operand::new(value, schema)?, Operand::new(result, subquery.subquery.schema())?];
        unify(&mut operands, Purpose::Comparison)?;
    }
    subquery.subquery = project(subquery.subquery.clone(), results)?;
    Ok(())
}

/// Reduces the subquery of `ANY` or `ALL`, with which each row is compared, to its least and greatest value and a null
/// if it has one. Only `= ANY` and `<> ALL` would depend on other values, and they have become `IN`.
fn extremes(subquery: Arc<LogicalPlan>) -> Result<LogicalPlan> {
    let value = columns(&subquery).swap_remove(0);
    let bounds = [min(value.clone()).alias("least"), max(value.clone()).alias("greatest")];
    let groups = LogicalPlanBuilder::new_from_arc(subquery).aggregate([value.is_null()], bounds)?;
    let pairs = groups.project([make_array(vec![ident("least"), ident("greatest")]).alias("extreme")])?;
    pairs.unnest_column("extreme")?.build()
}

/// Returns the columns of a branch of a union. A string literal stands for itself, since its type is still open.
fn branch_results(branch: &LogicalPlan) -> Vec<Expr> {
    let mut results = columns(branch);
    if let LogicalPlan::Projection(projection) = branch {
        for (result, expr) in results.iter_mut().zip(&projection.expr) {
            if let literal @ Expr::Literal(ScalarValue::Utf8(_), _) = expr.clone().unalias() {
                *result = literal;
            }
        }
    }
    results
}

fn unify_union(union: Union) -> Result<LogicalPlan> {
    let mut results: Vec<Vec<Expr>> = union.inputs.iter().map(|input| branch_results(input)).collect();
    for index in 0..union.schema.fields().len() {
        let operands = results.iter_mut().zip(&union.inputs);
        let operands = operands.map(|(exprs, input)| Operand::new(&mut exprs[index], input.schema()));
        unify(&mut operands.collect::<Result<Vec<_>>>()?, Purpose::Result)?;
    }
    let inputs = union.inputs.into_iter().zip(results).map(|(input, exprs)| project(input, exprs));
    let inputs = inputs.collect::<Result<Vec<_>>>()?;
    let common = coerce_union_schema(&inputs)?;
    let qualifiers = union.schema.iter().map(|(qualifier, _)| qualifier.cloned());
    let fields = common.fields().iter().zip(union.schema.fields());
    let fields = fields.map(|(field, named)| Arc::new(field.as_ref().clone().with_name(named.name())));
    let schema = DFSchema::new_with_metadata(qualifiers.zip(fields).collect(), Metadata::default())?;
    Ok(LogicalPlan::Union(Union { inputs, schema: Arc::new(schema) }))
}

/// Makes `INTERSECT ALL` and `EXCEPT ALL` match the nth copy of a row only with its nth copy on the other side.
fn match_duplicates(mut join: Join) -> Result<LogicalPlan> {
    let number_copies = |input: &mut Arc<LogicalPlan>, keys: Vec<Expr>, name: &str| -> Result<Expr> {
        let copy = row_number().partition_by(keys).build()?.alias(name);
        *input = Arc::new(LogicalPlanBuilder::new_from_arc(input.clone()).window([copy])?.build()?);
        Ok(ident(name))
    };
    let result = columns(&join.left);
    let (left_keys, right_keys) = join.on.iter().cloned().unzip();
    let left = number_copies(&mut join.left, left_keys, "left copy")?;
    let right = number_copies(&mut join.right, right_keys, "right copy")?;
    join.on.push((left, right));
    LogicalPlanBuilder::new(LogicalPlan::Join(join).recompute_schema()?).project(result)?.build()
}

fn unify_values(values: Values) -> Result<LogicalPlan> {
    let schema = DFSchema::empty();
    let mut rows = values.values;
    for index in 0..values.schema.fields().len() {
        for row in &mut rows {
            // The planner has cast the floats of a column that also has decimals to 15 or more fraction digits.
            if let Expr::Cast(cast) = &mut row[index]
                && matches!(cast.field.data_type(), DataType::Decimal128(_, 15..))
                && cast.expr.get_type(&schema)?.is_floating()
            {
                row[index] = std::mem::take(&mut *cast.expr);
            }
        }
        unify_exprs(rows.iter_mut().map(|row| &mut row[index]), &schema, Purpose::Result)?;
    }
    LogicalPlanBuilder::values(rows)?.build()
}

/// The first term determines the types with which the recursive term reads and returns its rows.
fn analyze_recursion(query: RecursiveQuery, outer: &DFSchema) -> Result<LogicalPlan> {
    let RecursiveQuery { name, static_term, recursive_term, is_distinct, .. } = query;
    let first = Arc::new(analyze(Arc::unwrap_or_clone(static_term), outer)?);
    let mut results = columns(&first);
    for result in &mut results {
        temporal::refine(&mut Operand::new(result, first.schema())?);
    }
    let first = project(first, results)?;
    let fields = first.schema().fields().iter().map(|field| field.as_ref().clone().with_nullable(true));
    let work_table = Arc::new(CteWorkTable::new(&name, Arc::new(Schema::new(fields.collect::<Fields>()))));
    let next = Arc::unwrap_or_clone(recursive_term).transform_up_with_subqueries(|node| match &node {
        LogicalPlan::TableScan(scan)
            if scan.table_name.table() == name && source_as_provider(&scan.source)?.is::<CteWorkTable>() =>
        {
            let source = provider_as_source(work_table.clone());
            LogicalPlanBuilder::scan(scan.table_name.clone(), source, None)?.build().map(Transformed::yes)
        }
        _ => Ok(Transformed::no(node)),
    })?;
    let next = analyze(next.data, outer)?;
    for (field, given) in next.schema().fields().iter().zip(first.schema().fields()) {
        let is_lossy = match (field.data_type(), given.data_type()) {
            (DataType::Timestamp(unit, _), DataType::Timestamp(given, _)) => unit > given,
            (found, given) => found.is_floating() && !given.is_floating(),
        };
        if is_lossy {
            return plan_err!("cast the column {} in the first term of {name} to {}", given.name(), field.data_type());
        }
    }
    let next = Arc::new(coerce_plan_expr_for_schema(next, first.schema())?);
    RecursiveQuery::try_new(name, first, next, is_distinct).map(LogicalPlan::RecursiveQuery)
}
