//! Binds values to the placeholders `$1`, `$2` and so on.
//!
//! A value becomes a literal of the syntax tree, so it is never parsed as SQL, and it is converted like any other literal.

use std::collections::HashMap;
use std::ops::ControlFlow;

use arrow::datatypes::{DECIMAL128_MAX_PRECISION, DataType};
use datafusion::common::DFSchema;
use datafusion::common::tree_node::{TreeNode as _, TreeNodeRecursion};
use datafusion::error::Result as DataFusionResult;
use datafusion::logical_expr::type_coercion::functions::fields_with_udf;
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{self as logical, ExprSchemable as _, LogicalPlan};
use datafusion::sql::sqlparser::ast::{
    Array, Expr, Statement, UnaryOperator, Value, visit_expressions, visit_expressions_mut,
};
use serde_json::Value as Json;

use super::macros::placeholder_number;
use super::statement::parse_expr;
use super::synonyms::is_interval;
use crate::error::QueryError;
use crate::postgres::{PgScalar, PgType};

/// The highest number of a placeholder.
const MAX_PARAMETERS: usize = 10_000;

/// The limit on the total size of the values, with each counted as often as its placeholder occurs.
const MAX_BOUND_BYTES: usize = 1 << 20;

/// Returns the highest number of a placeholder.
pub(crate) fn count_parameters(statement: &Statement) -> Result<usize, QueryError> {
    let mut count = 0;
    let found = visit_expressions(statement, |expr| {
        match (expr, placeholder_number(expr)) {
            (_, Some(number @ 1..=MAX_PARAMETERS)) => count = count.max(number),
            (Expr::Value(literal), _) if matches!(literal.value, Value::Placeholder(_)) => {
                let reason = format!("{:.40} is not a placeholder; write $1 to ${MAX_PARAMETERS}", literal.to_string());
                return ControlFlow::Break(QueryError::Invalid(reason));
            }
            _ => {}
        }
        ControlFlow::Continue(())
    });
    found.break_value().map_or(Ok(count), Err)
}

/// Whether a value has no type of its own, and takes the one that its place suggests.
pub(crate) fn is_untyped(value: &Json) -> bool {
    matches!(value, Json::String(_) | Json::Null)
}

/// Replaces the placeholders whose values have a type. The others are replaced too if there are `inferred` types.
pub(super) fn bind(
    statement: &mut Statement,
    values: &[Json],
    inferred: Option<&HashMap<usize, PgType>>,
) -> Result<(), QueryError> {
    let mut bytes = 0;
    let bound = visit_expressions_mut(statement, |expr| {
        let Some(number) = placeholder_number(expr) else { return ControlFlow::Continue(()) };
        let value = values.get(number - 1).unwrap_or(&Json::Null);
        bytes += value.to_string().len();
        if bytes > MAX_BOUND_BYTES {
            return ControlFlow::Break(format!("the parameters have more than {MAX_BOUND_BYTES} bytes"));
        }
        let bound = match inferred {
            _ if !is_untyped(value) => literal(value, None),
            Some(inferred) => literal(value, inferred.get(&number).copied()),
            None => return ControlFlow::Continue(()),
        };
        match bound {
            Ok(bound) => *expr = bound,
            Err(reason) => return ControlFlow::Break(format!("parameter ${number}: {reason}")),
        }
        ControlFlow::Continue(())
    });
    bound.break_value().map_or(Ok(()), |reason| Err(QueryError::Invalid(reason)))
}

/// Returns the type of a value of the form `{"type": …, "value": …}`.
pub(crate) fn declared_type(value: &Json) -> Option<PgType> {
    PgType::from_name(value.get("type")?.as_str()?)
}

fn literal(value: &Json, data_type: Option<PgType>) -> Result<Expr, String> {
    let scalar = data_type.map(|it| it.scalar);
    match value {
        Json::Object(members) => match (declared_type(value), members.get("value")) {
            (Some(declared), Some(value)) if members.len() == 2 && !value.is_object() => literal(value, Some(declared)),
            _ => Err(r#"an object must be like {"type": "timestamptz", "value": "2025-03-04T09:30:00Z"}"#.to_owned()),
        },
        Json::Array(items) => {
            let item_type = scalar.map(PgType::from);
            let elem = items.iter().map(|item| literal(item, item_type)).collect::<Result<_, _>>()?;
            Ok(Expr::Array(Array { elem, named: true }))
        }
        Json::Null => data_type.map_or(Ok(Expr::value(Value::Null)), |it| cast(Expr::value(Value::Null), it)),
        Json::Bool(boolean) => Ok(Expr::value(Value::Boolean(*boolean))),
        Json::Number(number) => from_text(&number.to_string(), scalar.unwrap_or(PgScalar::Int8)),
        Json::String(_) if data_type.is_some_and(|it| it.is_array) => Err("expected an array".to_owned()),
        Json::String(text) => from_text(text, scalar.unwrap_or(PgScalar::Text)),
    }
}

fn from_text(text: &str, scalar: PgScalar) -> Result<Expr, String> {
    let string = Expr::value(Value::SingleQuotedString(text.to_owned()));
    match scalar {
        PgScalar::Text | PgScalar::Jsonb => Ok(string),
        // A zone or a span has a place in which the planner expects a time.
        PgScalar::Timestamp | PgScalar::Timestamptz if text.starts_with(char::is_alphabetic) || is_interval(text) => {
            Ok(string)
        }
        PgScalar::Int2 | PgScalar::Int4 | PgScalar::Int8 | PgScalar::Numeric => {
            let text = text.trim();
            let digits = text.strip_prefix(['-', '+']).unwrap_or(text);
            if digits.parse::<f64>().is_err() || digits.starts_with(['-', '+']) {
                return Err(format!("{text:.40?} is not a number"));
            }
            if digits.starts_with(char::is_alphabetic) {
                return cast(string, PgScalar::Float8.into());
            }
            // With a point, a whole number is a decimal too.
            let is_whole = digits.bytes().all(|byte| byte.is_ascii_digit());
            let point = if is_whole && scalar == PgScalar::Numeric { "." } else { "" };
            let number = Expr::value(Value::Number(format!("{digits}{point}"), false));
            Ok(match text.starts_with('-') {
                true => Expr::UnaryOp { op: UnaryOperator::Minus, expr: Box::new(number) },
                false => number,
            })
        }
        PgScalar::Bytea => {
            let digits = text.strip_prefix("\\x").ok_or("a bytea is written as \\x and hexadecimal digits")?;
            Ok(Expr::value(Value::HexStringLiteral(digits.to_owned())))
        }
        _ => cast(string, scalar.into()),
    }
}

fn cast(value: Expr, data_type: PgType) -> Result<Expr, String> {
    let mut cast =
        parse_expr(&format!("CAST(NULL AS {})", data_type.cast_name())).map_err(|error| error.to_string())?;
    if let Expr::Cast { expr, .. } = &mut cast {
        **expr = value;
    }
    Ok(cast)
}

/// Returns the types that the places of the placeholders in a plan suggest, by their numbers.
pub(crate) fn infer_types(plan: &LogicalPlan) -> DataFusionResult<HashMap<usize, PgType>> {
    let mut types: HashMap<String, DataType> = HashMap::new();
    // DataFusion knows those of comparisons and of `LIMIT`.
    let known = plan.get_parameter_types().unwrap_or_default();
    types.extend(known.into_iter().filter_map(|(name, data_type)| Some((name, data_type?))));
    plan.apply_with_subqueries(|node| {
        let schema = merge_schema(&node.inputs());
        node.apply_expressions(|expr| {
            expr.apply(|expr| {
                for (operand, data_type) in expected_types(expr, &schema) {
                    if let logical::Expr::Placeholder(placeholder) = operand
                        && !data_type.is_null()
                    {
                        types.entry(placeholder.id.clone()).or_insert(data_type);
                    }
                }
                Ok(TreeNodeRecursion::Continue)
            })
        })
    })?;
    Ok(types.iter().filter_map(|(name, data_type)| Some((name[1..].parse().ok()?, PgType::of(data_type)))).collect())
}

/// Returns operands of `expr` with the types to which it converts them.
fn expected_types<'a>(expr: &'a logical::Expr, schema: &DFSchema) -> Vec<(&'a logical::Expr, DataType)> {
    let expected = || match expr {
        logical::Expr::Cast(cast) => Some(vec![(&*cast.expr, cast.field.data_type().clone())]),
        logical::Expr::ScalarFunction(call) if call.name() == "array_has" => {
            Some(vec![(call.args.first()?, DataType::new_list(call.args.get(1)?.get_type(schema).ok()?, true))])
        }
        logical::Expr::ScalarFunction(call) => {
            let fields = call.args.iter().map(|argument| Some(argument.to_field(schema).ok()?.1));
            let coerced = fields_with_udf(&fields.collect::<Option<Vec<_>>>()?, &*call.func).ok()?;
            Some(call.args.iter().zip(coerced.iter().map(|field| field.data_type().clone())).collect())
        }
        logical::Expr::AggregateFunction(call)
            if ["percentile", "quantile"].iter().any(|it| call.func.name().contains(it)) =>
        {
            Some(vec![(call.params.args.last()?, DataType::Decimal128(DECIMAL128_MAX_PRECISION, 0))])
        }
        logical::Expr::WindowFunction(call) if matches!(call.fun.name(), "ema" | "lag" | "lead" | "ntile") => {
            let data_type = if call.fun.name() == "ema" { DataType::Float64 } else { DataType::Int64 };
            Some(vec![(call.params.args.iter().take(2).next_back()?, data_type)])
        }
        _ => None,
    };
    expected().unwrap_or_default()
}
