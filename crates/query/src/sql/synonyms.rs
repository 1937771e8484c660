//! Replaces an expression with a synonym, where DataFusion refuses or mishandles only one of the two.

use arrow::compute::kernels::cast_utils::parse_interval_month_day_nano;
use datafusion::execution::SessionState;
use datafusion::sql::sqlparser::ast::helpers::attached_token::AttachedToken;
use datafusion::sql::sqlparser::ast::{
    AccessExpr, BinaryOperator, CaseWhen, DataType, Expr, Function, FunctionArg, FunctionArgExpr, FunctionArguments,
    Ident, Interval, NullTreatment, Subscript, UnaryOperator, Value, WindowFrameBound, WindowFrameUnits, WindowSpec,
    WindowType,
};

use super::as_of_syntax::unnest;
use super::functions::NEGATE;
use super::macros::text;
use super::names::call;

fn take(expr: &mut Expr) -> Expr {
    std::mem::replace(expr, Expr::value(Value::Null))
}

/// Turns a word such as `-1:30` or `0:00:01.5` of an interval into numbers with units.
fn spell_out_clock(word: &str) -> String {
    if !(1..=2).contains(&word.matches(':').count()) {
        return word.to_owned();
    }
    let sign = if word.starts_with('-') { "-" } else { "" };
    let parts = word.trim_start_matches(['-', '+']).split(':').zip(["hours", "minutes", "seconds"]);
    parts.map(|(number, unit)| format!("{sign}{number} {unit}")).collect::<Vec<_>>().join(" ")
}

/// Whether `text` is a span with a unit, such as `5 seconds`.
pub(super) fn is_interval(text: &str) -> bool {
    text.contains(char::is_alphabetic) && parse_interval_month_day_nano(text).is_ok()
}

fn read_as_interval(operand: &mut Expr) {
    if text(operand).is_some_and(is_interval) {
        *operand = Expr::Interval(Interval {
            value: Box::new(take(operand)),
            leading_field: None,
            leading_precision: None,
            last_field: None,
            fractional_seconds_precision: None,
        });
    }
}

/// The planner takes only numbers and intervals as the bounds of a frame, whereas a parameter may be text or a cast of it.
pub(super) fn read_frame_bounds(window: &mut WindowSpec) {
    let Some(frame) = &mut window.window_frame else { return };
    for bound in [Some(&mut frame.start_bound), frame.end_bound.as_mut()].into_iter().flatten() {
        let (WindowFrameBound::Preceding(Some(extent)) | WindowFrameBound::Following(Some(extent))) = bound else {
            continue;
        };
        while let Expr::Cast { expr: value, data_type: DataType::Interval { .. }, .. } = &mut **extent
            && text(value).is_none_or(is_interval)
        {
            **extent = take(value);
        }
        match text(extent).map(str::parse::<u64>) {
            Some(Ok(number)) if frame.units != WindowFrameUnits::Range => {
                **extent = Expr::value(Value::Number(number.to_string(), false));
            }
            _ => read_as_interval(extent),
        }
    }
}

pub(super) fn replace_synonym(expr: &mut Expr, state: &SessionState) {
    match expr {
        Expr::Function(function) => {
            if let Some(WindowType::WindowSpec(window)) = &mut function.over {
                read_frame_bounds(window);
            }
            if let Some(replacement) = replace_function(function, state) {
                *expr = replacement;
            }
        }
        // The planner would skip the conversion of the arguments.
        Expr::AnyOp { left, compare_op: BinaryOperator::Eq, right, .. } if !matches!(**right, Expr::Subquery(_)) => {
            *expr = call("array_has", [take(right), take(left)]);
        }
        // Only `IN` becomes a hash join.
        Expr::AnyOp { left, compare_op: op @ BinaryOperator::Eq, right, .. }
        | Expr::AllOp { left, compare_op: op @ BinaryOperator::NotEq, right } => {
            if let Expr::Subquery(subquery) = &**right {
                let negated = *op == BinaryOperator::NotEq;
                *expr = Expr::InSubquery { expr: Box::new(take(left)), subquery: subquery.clone(), negated };
            }
        }
        // The planner does not negate the unsigned result of `rank`.
        Expr::UnaryOp { op: UnaryOperator::Minus, expr: value }
            if !matches!(**value, Expr::Value(_) | Expr::Interval(_)) =>
        {
            *expr = call(NEGATE, [take(value)]);
        }
        // In a frame, the planner takes `INTERVAL '5' MINUTE` but not `INTERVAL 5 MINUTE`.
        Expr::Interval(Interval { value, leading_field: Some(_), .. }) => {
            if let Expr::Value(literal) = &mut **value
                && let Value::Number(number, _) = &literal.value
            {
                literal.value = Value::SingleQuotedString(number.clone());
            }
        }
        Expr::Interval(Interval { value, .. })
        | Expr::Cast { expr: value, data_type: DataType::Interval { .. }, .. } => {
            if let Some(span) = text(value).filter(|span| span.contains(':')) {
                let words: Vec<String> = span.split(' ').map(spell_out_clock).collect();
                **value = Expr::value(Value::SingleQuotedString(words.join(" ")));
            }
        }
        // Text that is added, subtracted or compared with a difference cannot be meant as text.
        Expr::BinaryOp { left, op, right } => {
            use BinaryOperator::{Gt, GtEq, Lt, LtEq, Minus, Plus};
            let is_difference = |operand: &Expr| matches!(unnest(operand), Expr::BinaryOp { op: Minus, .. });
            if matches!(op, Plus | Minus)
                || (matches!(op, Lt | LtEq | Gt | GtEq) && (is_difference(left) || is_difference(right)))
            {
                read_as_interval(left);
                read_as_interval(right);
            }
        }
        Expr::AtTimeZone { time_zone, .. } => {
            if let Expr::Value(literal) = &mut **time_zone
                && let Value::SingleQuotedString(zone) = &mut literal.value
                && zone.eq_ignore_ascii_case("utc")
            {
                zone.make_ascii_uppercase();
            }
        }
        // `levels[1].price` is `levels[1]['price']`.
        Expr::CompoundFieldAccess { access_chain, .. } => {
            for access in access_chain.iter_mut().skip_while(|access| matches!(access, AccessExpr::Dot(_))) {
                if let AccessExpr::Dot(Expr::Identifier(name)) = access {
                    let index = Expr::value(Value::SingleQuotedString(name.value.clone()));
                    *access = AccessExpr::Subscript(Subscript::Index { index });
                }
            }
        }
        _ => {}
    }
}

fn replace_function(function: &mut Function, state: &SessionState) -> Option<Expr> {
    let name = function.name.to_string().trim_matches('"').to_ascii_lowercase();
    let FunctionArguments::List(list) = &mut function.args else { return None };
    let arguments = list.args.iter_mut().map(|argument| match argument {
        FunctionArg::Unnamed(FunctionArgExpr::Expr(expr)) => Some(expr),
        _ => None,
    });
    let mut arguments = arguments.collect::<Option<Vec<_>>>().unwrap_or_default();
    let name = match (name.as_str(), &mut arguments[..]) {
        ("ifnull" | "nvl", [_, _]) => "coalesce",
        ("nvl2", [value, present, absent]) => {
            return Some(Expr::Case {
                case_token: AttachedToken::empty(),
                end_token: AttachedToken::empty(),
                operand: None,
                conditions: vec![CaseWhen { condition: Expr::IsNotNull(Box::new(take(value))), result: take(present) }],
                else_result: Some(Box::new(take(absent))),
            });
        }
        // All calls of `string_agg` in one query would have to share their order.
        ("string_agg", [_, separator]) if function.over.is_none() => {
            let separator = take(separator);
            list.args.pop();
            function.name = Ident::new("array_agg").into();
            function.null_treatment = Some(NullTreatment::IgnoreNulls);
            return Some(call("array_to_string", [Expr::Function(function.clone()), separator]));
        }
        ("sign", _) => "signum",
        // The planner labels a call by an alias with its text, which doubles with each level of nesting.
        _ => state.scalar_functions().get(&name)?.name(),
    };
    function.name = Ident::with_quote('"', name).into();
    None
}
