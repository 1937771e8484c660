//! Plans `ASOF JOIN` as a merge of two inputs in time order. A forward join reads both in descending order.

use std::sync::Arc;

use datafusion::common::ScalarValue;
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::error::Result;
use datafusion::logical_expr::{AsOfJoin, AsOfMatch, Expr, ExprSchemable as _, LogicalPlan, Operator, lit};

use super::input_order::{Ordering, in_order};
use super::operator::{SeriesInput, SeriesKind, SeriesNode};
use crate::sql::OffsetColumns;

/// DataFusion's join has room for only one comparison. A tolerance therefore travels among its keys, with its left
/// operand in a call of one of these identity functions.
pub(crate) const TOLERANCE_MARKS: [(&str, Operator); 4] = [
    ("tolerance <", Operator::Lt),
    ("tolerance <=", Operator::LtEq),
    ("tolerance >", Operator::Gt),
    ("tolerance >=", Operator::GtEq),
];

/// The expressions of each input are its time, then its operand of the tolerance if there is one, then its keys.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct AsOfSpec {
    /// Compares the left time with the right one.
    pub(crate) condition: Operator,
    /// A further comparison, which the nearest row must satisfy.
    pub(crate) tolerance: Option<Operator>,
}

pub(crate) fn lower_as_of_joins(
    plan: LogicalPlan,
    offsets: &mut OffsetColumns,
    is_optimized: bool,
) -> Result<LogicalPlan> {
    let lowered = plan.transform_up_with_subqueries(|node| match node {
        LogicalPlan::AsOfJoin(join) => lower(join, offsets, is_optimized).map(Transformed::yes),
        other => Ok(Transformed::no(other)),
    })?;
    Ok(lowered.data)
}

fn tolerance_of(key: &Expr) -> Option<Operator> {
    let is_marked =
        |mark: &str| key.exists(|expr| Ok(matches!(expr, Expr::ScalarFunction(call) if call.name() == mark)));
    TOLERANCE_MARKS.iter().find(|(mark, _)| is_marked(mark).unwrap_or(false)).map(|(_, operator)| *operator)
}

fn lower(join: AsOfJoin, offsets: &mut OffsetColumns, is_optimized: bool) -> Result<LogicalPlan> {
    let AsOfJoin { left, right, mut on, match_condition, schema, .. } = join;
    let AsOfMatch { left: left_time, op: condition, right: right_time } = *match_condition;
    on.sort_by_key(|(key, _)| tolerance_of(key).is_none());
    let spec = AsOfSpec { condition, tolerance: on.first().and_then(|(key, _)| tolerance_of(key)) };
    on.insert(0, (left_time, right_time));
    let (left_exprs, right_exprs) = on.into_iter().unzip();
    let is_descending = matches!(condition, Operator::Lt | Operator::LtEq);

    let mut ordered = |mut plan: Arc<LogicalPlan>, exprs: Vec<Expr>, has_ties: bool| -> Result<SeriesInput> {
        let exprs: Vec<Expr> = exprs.into_iter().map(Expr::unalias).collect();
        let mut sort_by = vec![exprs[0].clone().sort(!is_descending, false)];
        let ordering = Ordering { keys: vec![exprs[0].clone()], is_descending, through_windows: false };
        match if is_optimized { in_order(&plan, ordering)? } else { None } {
            Some(ordered) => {
                plan = Arc::new(ordered);
                sort_by.clear();
            }
            None if has_ties => offsets.complete_order(&mut plan, &mut sort_by)?,
            None => {}
        }
        // Floats are compared by their bits, and adding 0.0 turns -0.0 into 0.0.
        let equate_zeros = |expr: Expr| match expr.get_type(plan.schema())? {
            float if float.is_floating() => Ok(expr + lit(ScalarValue::new_zero(&float)?)),
            _ => Ok(expr),
        };
        let exprs = exprs.into_iter().map(equate_zeros).collect::<Result<Vec<_>>>()?;
        if let Some(time) = sort_by.first_mut() {
            time.expr = exprs[0].clone();
        }
        Ok(SeriesInput { plan: Arc::unwrap_or_clone(plan), exprs, sort_by })
    };
    let inputs = vec![ordered(left, left_exprs, false)?, ordered(right, right_exprs, true)?];
    Ok(SeriesNode { kind: SeriesKind::AsOfJoin(spec), inputs, schema }.into_plan())
}
