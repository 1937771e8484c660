//! Selects the conditions that the least and the greatest value of a column can rule out.
//!
//! DataFusion applies any cast to the two bounds. That is wrong for a cast that does not preserve order, such as the
//! time of day of a file that spans midnight.

use std::sync::Arc;

use arrow::datatypes::{DataType, Schema};
use datafusion::logical_expr::Operator;
use datafusion::physical_expr::expressions::{
    BinaryExpr, CastExpr, Column, InListExpr, IsNotNullExpr, IsNullExpr, LikeExpr, Literal, NotExpr, lit,
};
use datafusion::physical_plan::PhysicalExpr;

/// Returns a condition that holds for every row for which `filter` holds.
pub(super) fn prunable_part(filter: &Arc<dyn PhysicalExpr>, schema: &Schema) -> Arc<dyn PhysicalExpr> {
    match filter.downcast_ref::<BinaryExpr>() {
        Some(both) if matches!(both.op(), Operator::And | Operator::Or) => {
            let left = prunable_part(both.left(), schema);
            Arc::new(BinaryExpr::new(left, *both.op(), prunable_part(both.right(), schema)))
        }
        _ if is_prunable(filter, schema) => filter.clone(),
        _ => lit(true),
    }
}

fn is_prunable(expr: &Arc<dyn PhysicalExpr>, schema: &Schema) -> bool {
    let is_known = if let Some(cast) = expr.downcast_ref::<CastExpr>() {
        cast.expr().data_type(schema).is_ok_and(|source| preserves_order(&source, cast.cast_type()))
    } else if let Some(binary) = expr.downcast_ref::<BinaryExpr>() {
        !binary.op().is_numerical_operators()
    } else {
        expr.is::<Column>()
            || expr.is::<Literal>()
            || expr.is::<InListExpr>()
            || expr.is::<LikeExpr>()
            || expr.is::<NotExpr>()
            || expr.is::<IsNullExpr>()
            || expr.is::<IsNotNullExpr>()
    };
    is_known && expr.children().into_iter().all(|child| is_prunable(child, schema))
}

fn preserves_order(source: &DataType, target: &DataType) -> bool {
    match source {
        DataType::Timestamp(..) | DataType::Date32 => matches!(target, DataType::Timestamp(..) | DataType::Date32),
        _ => (source.is_numeric() && target.is_numeric()) || (source.is_string() && target.is_string()),
    }
}
