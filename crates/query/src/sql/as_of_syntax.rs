//! Brings the `MATCH_CONDITION` of an as-of join into the form that DataFusion plans.

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{BinaryOperator, Expr, Ident, JoinConstraint, visit_expressions};

use super::names::{binary, call};
use crate::error::QueryError;
use crate::series::TOLERANCE_MARKS;

pub(super) const AS_OF_EXAMPLE: &str =
    "trades t ASOF JOIN quotes q MATCH_CONDITION (t.time >= q.time) ON t.symbol = q.symbol";

/// `left operator right`, where only `right` reads the right table.
struct Comparison {
    left: Expr,
    operator: BinaryOperator,
    right: Expr,
}

/// Puts the left table's operand first, and moves a tolerance to the keys. `table` is the name of the right table.
pub(super) fn normalize_match(
    condition: &mut Expr,
    keys: &mut JoinConstraint,
    table: Option<&Ident>,
) -> Result<(), QueryError> {
    let invalid = || {
        QueryError::Invalid(
            "MATCH_CONDITION takes a comparison and optionally a tolerance, as in \
             (t.time >= q.time AND t.time - q.time <= INTERVAL '1 second'); filter other columns in a subquery"
                .to_owned(),
        )
    };
    let (main, tolerance) = match unnest(condition) {
        Expr::BinaryOp { left, op: BinaryOperator::And, right } => (&**left, Some(&**right)),
        other => (other, None),
    };
    let mut main = Comparison::of(main).ok_or_else(invalid)?;
    if table.is_some_and(|table| reads(&main.left, table)) {
        main = main.swapped();
    }
    if let Some(tolerance) = tolerance {
        let Comparison { left, operator, right } =
            Comparison::of(tolerance).and_then(|tolerance| main.as_bound(tolerance)).ok_or_else(invalid)?;
        let mark = TOLERANCE_MARKS.iter().find(|(_, known)| known.to_string() == operator.to_string());
        let key = binary(call(mark.ok_or_else(invalid)?.0, [left]), BinaryOperator::Eq, right);
        *keys = match std::mem::replace(keys, JoinConstraint::None) {
            JoinConstraint::On(others) => JoinConstraint::On(binary(others, BinaryOperator::And, key)),
            JoinConstraint::None => JoinConstraint::On(key),
            _ => return Err(QueryError::Invalid("an ASOF JOIN with a tolerance needs ON for its keys".to_owned())),
        };
    }
    *condition = binary(main.left, main.operator, main.right);
    Ok(())
}

pub(super) fn unnest(expr: &Expr) -> &Expr {
    if let Expr::Nested(inner) = expr { unnest(inner) } else { expr }
}

fn reads(expr: &Expr, table: &Ident) -> bool {
    let found = visit_expressions(expr, |expr| match expr {
        Expr::CompoundIdentifier(parts) if parts[0].value == table.value => ControlFlow::Break(()),
        _ => ControlFlow::Continue(()),
    });
    found.is_break()
}

impl Comparison {
    fn of(expr: &Expr) -> Option<Self> {
        use BinaryOperator::{Gt, GtEq, Lt, LtEq};
        let Expr::BinaryOp { left, op: operator @ (Lt | LtEq | Gt | GtEq), right } = unnest(expr) else { return None };
        Some(Self { left: unnest(left).clone(), operator: operator.clone(), right: unnest(right).clone() })
    }

    fn is_greater(&self) -> bool {
        matches!(self.operator, BinaryOperator::Gt | BinaryOperator::GtEq)
    }

    fn swapped(self) -> Self {
        let operator = match self.operator {
            BinaryOperator::Lt => BinaryOperator::Gt,
            BinaryOperator::LtEq => BinaryOperator::GtEq,
            BinaryOperator::Gt => BinaryOperator::Lt,
            _ => BinaryOperator::LtEq,
        };
        Self { left: self.right, operator, right: self.left }
    }

    /// Solves `tolerance` for the right operand of this match. It must bound that operand from the other side, since
    /// only then does a row beyond the nearest one fail it as well.
    fn as_bound(&self, tolerance: Self) -> Option<Self> {
        use BinaryOperator::{Minus, Plus};
        let has_right = |expr: &Expr| {
            visit_expressions(
                expr,
                |it| if *it == self.right { ControlFlow::Break(()) } else { ControlFlow::Continue(()) },
            )
            .is_break()
        };
        let Self { left: other, operator, right: term } =
            if has_right(&tolerance.left) { tolerance.swapped() } else { tolerance };
        let bound = |left| Self { left, operator: operator.clone(), right: self.right.clone() };
        let is_right = |expr: &Expr| *unnest(expr) == self.right;
        let solved = match term {
            _ if term == self.right => bound(other),
            Expr::BinaryOp { left, op: Plus, right } if is_right(&left) => bound(binary(other, Minus, *right)),
            Expr::BinaryOp { left, op: Minus, right } if is_right(&left) => bound(binary(*right, Plus, other)),
            // `c >= t - q` is `t - c <= q`.
            Expr::BinaryOp { left, op: Minus, right } if is_right(&right) => {
                let Self { left: right, operator, right: left } = bound(binary(*left, Minus, other)).swapped();
                Self { left, operator, right }
            }
            _ => return None,
        };
        (solved.is_greater() != self.is_greater()).then_some(solved)
    }
}
