//! Follows the columns of a plan down to where they come from.

use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::error::Result;
use datafusion::logical_expr::{Expr, LogicalPlan};

use crate::series::SeriesNode;

/// Rewrites `expr`, which reads the output of `plan`, to read its input. Returns `None` unless `plan` computes each row
/// from one input row.
pub(super) fn inline(expr: Expr, plan: &LogicalPlan) -> Result<Option<(Expr, &LogicalPlan)>> {
    let input = match plan {
        LogicalPlan::Projection(_) | LogicalPlan::Filter(_) | LogicalPlan::SubqueryAlias(_) | LogicalPlan::Sort(_) => {
            plan.inputs()[0]
        }
        _ => return Ok(None),
    };
    let inlined = expr.transform_up(|expr| {
        let Expr::Column(column) = &expr else { return Ok(Transformed::no(expr)) };
        let index = plan.schema().index_of_column(column)?;
        Ok(Transformed::yes(match plan {
            LogicalPlan::Projection(projection) => projection.expr[index].clone(),
            _ => input.schema().qualified_field(index).into(),
        }))
    })?;
    Ok(Some((inlined.data.unalias_nested().data, input)))
}

/// Applies [`inline`] as often as possible.
pub(super) fn inline_all(mut expr: Expr, mut plan: &LogicalPlan) -> Result<(Expr, &LogicalPlan)> {
    while let Some(inlined) = inline(expr.clone(), plan)? {
        (expr, plan) = inlined;
    }
    Ok((expr.unalias_nested().data, plan))
}

/// If `expr` only repeats a column of a node that [`inline`] cannot pass, returns that node and the column's index.
pub(super) fn base_column<'a>(expr: &Expr, plan: &'a LogicalPlan) -> Option<(&'a LogicalPlan, usize)> {
    let (Expr::Column(column), base) = inline_all(expr.clone(), plan).ok()? else { return None };
    Some((base, base.schema().maybe_index_of_column(&column)?))
}

/// If `expr` only repeats a column of the first source of `plan`, returns the name of that column.
pub(super) fn source_column(expr: &Expr, plan: &LogicalPlan) -> Option<String> {
    let (base, index) = base_column(expr, plan)?;
    let (input, index) = match base {
        LogicalPlan::TableScan(_) => return Some(base.schema().field(index).name().clone()),
        LogicalPlan::Window(window) => (&*window.input, index),
        LogicalPlan::Unnest(unnest) => {
            let index = unnest.dependency_indices[index];
            let is_unnested = unnest.list_type_columns.iter().any(|(list, _)| *list == index)
                || unnest.struct_type_columns.contains(&index);
            (!is_unnested).then_some((&*unnest.input, index))?
        }
        _ => (&SeriesNode::of(base)?.inputs[0].plan, index),
    };
    let column = input.schema().columns().into_iter().nth(index)?;
    source_column(&Expr::Column(column), input)
}
