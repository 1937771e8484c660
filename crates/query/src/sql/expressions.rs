//! The dialect's rules for one expression, whose operands have been rewritten already.

use std::iter::once;

use arrow::datatypes::{DECIMAL128_MAX_PRECISION, DECIMAL256_MAX_PRECISION, DataType, TimeUnit};
use datafusion::common::{DFSchema, ScalarValue, plan_err};
use datafusion::error::Result;
use datafusion::functions_aggregate::min_max::{max_udaf, min_udaf};
use datafusion::logical_expr::expr::{ScalarFunction, WindowFunction};
use datafusion::logical_expr::type_coercion::binary::type_union_coercion;
use datafusion::logical_expr::type_coercion::functions::fields_with_udf;
use datafusion::logical_expr::{
    BinaryExpr, Cast, Expr, ExprSchemable as _, Operator, TryCast, WindowFrameBound, WindowFunctionDefinition, cast,
    lit,
};

use super::coercion::{Operand, Purpose, any, contains, prefer_floats, unify, unify_exprs, widen_decimals};
use super::functions::{
    NAMED_CAST, arithmetic, at_time_zone, check_named_zone, chrono_format, exact_double, rolling_quantile,
    shorten_name, split_days, unquote_json_operands, with_positive_nan,
};
use super::ordering::order_by_value;
use super::temporal;
use crate::scan::UTC;

pub(super) fn rewrite_expr(mut expr: Expr, schema: &DFSchema) -> Result<Expr> {
    order_by_value(&mut expr, schema)?;
    expr = unquote_json_operands(expr, schema)?;
    match &mut expr {
        Expr::BinaryExpr(binary) => {
            if let Some(call) = arithmetic(binary.op, &mut binary.left, &mut binary.right, schema) {
                return Ok(call);
            }
            let is_date = |operand: &Expr| operand.get_type(schema).is_ok_and(|it| it == DataType::Date32);
            if binary.op == Operator::Minus && is_date(&binary.left) && is_date(&binary.right) {
                // Parts of DataFusion take the number of days for a duration.
                let [left, right] = [&mut binary.left, &mut binary.right].map(|date| std::mem::take(&mut **date));
                return rewrite_expr(cast(left, DataType::Int32) - cast(right, DataType::Int32), schema);
            }
            coerce_binary(binary, schema)?;
        }
        // An integer literal beyond `BIGINT`.
        Expr::Literal(ScalarValue::UInt64(Some(number)), _) if i64::try_from(*number).is_err() => {
            return Ok(lit(ScalarValue::Decimal128(Some(i128::from(*number)), 20, 0)));
        }
        // Arrow's negation of the least integer wraps.
        Expr::Negative(value) if value.get_type(schema)?.is_integer() => {
            return Ok(arithmetic(Operator::Minus, &mut lit(0_i64), value, schema).unwrap_or(expr));
        }
        Expr::Negative(_) => return with_positive_nan(expr, schema),
        Expr::Between(between) => {
            unify_exprs([&mut *between.expr, &mut between.low, &mut between.high], schema, Purpose::Comparison)?;
        }
        Expr::InList(list) => unify_exprs(once(&mut *list.expr).chain(&mut list.list), schema, Purpose::Comparison)?,
        Expr::Case(case) => {
            if let Some(value) = &mut case.expr {
                let candidates = case.when_then_expr.iter_mut().map(|(when, _)| &mut **when);
                unify_exprs(once(&mut **value).chain(candidates), schema, Purpose::Comparison)?;
            }
            let results = case.when_then_expr.iter_mut().map(|(_, then)| &mut **then);
            unify_exprs(results.chain(case.else_expr.as_deref_mut()), schema, Purpose::Result)?;
        }
        Expr::Cast(_) | Expr::TryCast(_) => return rewrite_cast(expr, schema),
        Expr::ScalarFunction(call) if call.name() == NAMED_CAST => return Ok(call.args.swap_remove(0)),
        Expr::ScalarFunction(call) => {
            shorten_name(call)?;
            translate_time_patterns(call);
            convert_late_times(call, schema)?;
            widen_integer(call, schema)?;
            coerce_arguments(call, schema)?;
            let is_number = |argument: &Expr| argument.get_type(schema).is_ok_and(|it| it.is_numeric());
            if !call.func.short_circuits() && call.args.first().is_some_and(is_number) {
                expr = with_positive_nan(expr, schema)?;
            }
            return normalize_timestamp(expr, schema);
        }
        Expr::AggregateFunction(call) => {
            if call.params.distinct && call.params.order_by.is_empty() {
                equate_zeros(&mut call.params.args, schema)?;
            }
            if let ("percentile_cont", [_, fraction]) = (call.func.name(), &mut call.params.args[..])
                && call.params.order_by.pop().is_some_and(|key| !key.asc)
                && let Some(complement) = arithmetic(Operator::Minus, &mut lit(1_i64), fraction, schema)
            {
                *fraction = complement;
            }
            coerce_quantile(call.func.name(), &mut call.params.args, schema)?;
        }
        Expr::WindowFunction(call) => coerce_window(call, schema)?,
        _ => {}
    }
    Ok(expr)
}

fn coerce_binary(binary: &mut BinaryExpr, schema: &DFSchema) -> Result<()> {
    use Operator::{Eq, Gt, GtEq, IsDistinctFrom, IsNotDistinctFrom, Lt, LtEq, Minus, NotEq, Plus};
    let is_comparison = matches!(binary.op, Eq | NotEq | Lt | LtEq | Gt | GtEq | IsDistinctFrom | IsNotDistinctFrom);
    if !is_comparison && !matches!(binary.op, Plus | Minus) {
        return Ok(());
    }
    let mut operands = [Operand::new(&mut binary.left, schema)?, Operand::new(&mut binary.right, schema)?];
    if is_comparison { unify(&mut operands, Purpose::Comparison) } else { temporal::coerce_arithmetic(&mut operands) }
}

/// A cast to `TIMESTAMP` keeps microseconds, or nanoseconds if its argument has them.
fn rewrite_cast(mut expr: Expr, schema: &DFSchema) -> Result<Expr> {
    let is_strict = matches!(expr, Expr::Cast(_));
    let (Expr::Cast(Cast { expr: value, field }) | Expr::TryCast(TryCast { expr: value, field })) = &mut expr else {
        return Ok(expr);
    };
    if matches!(field.data_type(), DataType::Interval(_)) {
        temporal::check_interval(Operand::new(value, schema)?.text())?;
    }
    let DataType::Timestamp(TimeUnit::Nanosecond, zone) = field.data_type().clone() else { return Ok(expr) };
    let mut operand = Operand::new(value, schema)?;
    operand.text().map(check_named_zone).transpose()?;
    if let Err(error) = temporal::parse_timestamp(&mut operand, zone.clone())
        && is_strict
    {
        return Err(error);
    }
    let unit = match operand.data_type {
        DataType::Timestamp(unit, _) => unit.max(TimeUnit::Microsecond),
        DataType::Date32 | DataType::Null => TimeUnit::Microsecond,
        number if number.is_numeric() => {
            return plan_err!("cannot cast {number} to a timestamp; use to_timestamp for seconds since 1970");
        }
        _ => return Ok(expr),
    };
    operand.cast(&DataType::Timestamp(unit, zone));
    Ok(std::mem::take(value))
}

fn widen_integer(call: &mut ScalarFunction, schema: &DFSchema) -> Result<()> {
    if let (name @ ("abs" | "floor" | "ceil" | "trunc"), [value, ..]) = (call.func.name(), &mut call.args[..])
        && value.get_type(schema)?.is_integer()
    {
        let integer = std::mem::take(value);
        *value = if name == "abs" { cast(integer, DataType::Int64) } else { exact_double(integer) };
    }
    Ok(())
}

/// `to_char` would return a PostgreSQL pattern such as `YYYY-MM-DD` as it is.
fn translate_time_patterns(call: &mut ScalarFunction) {
    if matches!(call.name(), "to_char" | "to_date") || call.name().starts_with("to_timestamp") {
        for pattern in call.args.iter_mut().skip(1) {
            *pattern = chrono_format(std::mem::take(pattern));
        }
    }
}

/// Makes a function that applies a zone right after the year 2099, or an error if it reads the zone from text.
fn convert_late_times(call: &mut ScalarFunction, schema: &DFSchema) -> Result<()> {
    match (call.func.name(), &mut call.args[..]) {
        ("timezone", [_, time]) => {
            let mut time = Operand::new(time, schema)?;
            if time.data_type == DataType::Date32 {
                time.cast(&DataType::Timestamp(TimeUnit::Microsecond, None));
            }
            call.func = at_time_zone();
        }
        (name, [text, ..]) if name.starts_with("to_timestamp") || name == "to_unixtime" => {
            temporal::check_zones(&mut Operand::new(text, schema)?)?;
        }
        _ => {}
    }
    Ok(())
}

/// Converts the arguments that the function's signature would convert with a loss.
pub(super) fn coerce_arguments(call: &mut ScalarFunction, schema: &DFSchema) -> Result<()> {
    let fields = call.args.iter().map(|argument| Ok(argument.to_field(schema)?.1)).collect::<Result<Vec<_>>>()?;
    let is_date_part = call.name() == "date_part";
    let is_choice = matches!(call.name(), "coalesce" | "nullif" | "least" | "greatest");
    let operands = call.args.iter_mut().zip(&fields);
    let mut operands: Vec<_> =
        operands.map(|(expr, field)| Operand { expr, data_type: field.data_type().clone() }).collect();
    let Ok(coerced) = fields_with_udf(&fields, &*call.func) else {
        if is_choice {
            return unify(&mut operands, Purpose::Result);
        }
        // The functions on lists find no common type for a decimal and another number.
        prefer_floats(&mut operands);
        widen_decimals(&mut operands);
        return Ok(());
    };
    let targets: Vec<&DataType> = coerced.iter().map(|field| field.data_type()).collect();
    if targets.len() > 1 && targets.iter().all(|target| *target == targets[0]) {
        // The function chooses among its arguments, or collects them.
        let common = targets[0];
        if (common.is_numeric() && *common != DataType::Float64)
            || common.is_temporal()
            || common.is_nested()
            || (is_choice && common.is_string())
        {
            unify(&mut operands, Purpose::Result)?;
        }
        if common.is_decimal() && any(&operands, DataType::is_string) {
            operands.iter_mut().for_each(|operand| operand.cast(&DataType::Float64));
        }
        return Ok(());
    }
    let rounds_floats = operands.iter().zip(&targets).any(|(operand, target)| {
        contains(&operand.data_type, DataType::is_floating) && contains(target, DataType::is_decimal)
    });
    if rounds_floats {
        prefer_floats(&mut operands);
    }
    for (operand, target) in operands.iter_mut().zip(targets) {
        match target {
            DataType::Float32 if operand.data_type != DataType::Float32 => operand.cast(&DataType::Float64),
            DataType::Timestamp(_, zone) if operand.data_type == DataType::Date32 => {
                operand.cast(&DataType::Timestamp(TimeUnit::Microsecond, zone.clone()));
            }
            DataType::Interval(_) => temporal::check_interval(operand.text())?,
            DataType::Duration(_) if is_date_part => *operand.expr = split_days(std::mem::take(operand.expr)),
            DataType::Timestamp(_, zone) => temporal::parse_timestamp(operand, zone.clone())?,
            _ => {}
        }
    }
    Ok(())
}

/// Keeps every timestamp either in UTC or without a zone, so that all functions agree on when its day begins.
fn normalize_timestamp(expr: Expr, schema: &DFSchema) -> Result<Expr> {
    let Expr::ScalarFunction(call) = &expr else { return Ok(expr) };
    let Ok(DataType::Timestamp(unit, Some(zone))) = expr.get_type(schema) else { return Ok(expr) };
    let in_utc = |unit| DataType::Timestamp(unit, Some(UTC.into()));
    Ok(match call.name() {
        // In nanoseconds, the present could not meet the year 9999.
        "now" => cast(expr, in_utc(TimeUnit::Microsecond)),
        _ if *zone == *UTC => expr,
        // `AT TIME ZONE` of a local time is an instant.
        "timezone" => cast(expr, in_utc(unit)),
        _ => at_time_zone().call(vec![lit(&*zone), expr]),
    })
}

/// Adds 0.0 to floats, which turns -0.0 into 0.0. Windows and `DISTINCT` aggregates compare floats by their bits.
fn equate_zeros<'a>(keys: impl IntoIterator<Item = &'a mut Expr>, schema: &DFSchema) -> Result<()> {
    for key in keys {
        let data_type = key.get_type(schema)?;
        if data_type.is_floating()
            && let Some(sum) = arithmetic(Operator::Plus, key, &mut lit(ScalarValue::new_zero(&data_type)?), schema)
        {
            *key = sum;
        }
    }
    Ok(())
}

/// DataFusion interpolates between two decimals within their scale.
fn coerce_quantile(function: &str, arguments: &mut [Expr], schema: &DFSchema) -> Result<()> {
    let ("median" | "percentile_cont", [value, ..]) = (function, arguments) else { return Ok(()) };
    let mut operand = Operand::new(value, schema)?;
    match operand.data_type {
        DataType::Decimal128(precision @ ..DECIMAL128_MAX_PRECISION, scale) if function == "median" => {
            operand.cast(&DataType::Decimal128(precision + 1, scale + 1));
        }
        DataType::Decimal128(precision, scale)
        | DataType::Decimal256(precision @ ..DECIMAL256_MAX_PRECISION, scale)
            if function == "median" =>
        {
            operand.cast(&DataType::Decimal256(precision + 1, scale + 1));
        }
        ref number if number.is_numeric() => operand.cast(&DataType::Float64),
        _ => {}
    }
    Ok(())
}

/// Refuses a `RANGE` whose distance DataFusion would misread or round.
fn check_frame(call: &WindowFunction, schema: &DFSchema) -> Result<()> {
    let frame = &call.params.window_frame;
    let Some(key) = call.params.order_by.first() else { return Ok(()) };
    for bound in [&frame.start_bound, &frame.end_bound] {
        let (WindowFrameBound::Preceding(distance) | WindowFrameBound::Following(distance)) = bound else { continue };
        let Some(Some(distance)) = distance.try_as_str() else { continue };
        let digits = distance.split_once('.').map_or(0, |(_, fraction)| fraction.trim_end_matches('0').len());
        match key.expr.get_type(schema)? {
            time if time.is_temporal() => temporal::check_interval(Some(distance))?,
            DataType::Decimal128(_, scale) | DataType::Decimal256(_, scale) if digits as i64 > scale.into() => {
                return plan_err!("the RANGE {distance} has more fraction digits than its ORDER BY; cast that");
            }
            _ => {}
        }
    }
    Ok(())
}

fn coerce_window(call: &mut WindowFunction, schema: &DFSchema) -> Result<()> {
    // A frame's interval would be truncated to the unit. This applies regardless of the frame, because the functions of
    // one window operator must have the same order.
    for sort in &mut call.params.order_by {
        temporal::refine(&mut Operand::new(&mut sort.expr, schema)?);
    }
    check_frame(call, schema)?;
    equate_zeros(&mut call.params.partition_by, schema)?;
    equate_zeros(call.params.order_by.iter_mut().map(|sort| &mut sort.expr), schema)?;
    if call.params.distinct {
        equate_zeros(&mut call.params.args, schema)?;
    }
    if let ("lag" | "lead", [value, _, default]) = (call.fun.name(), &mut call.params.args[..]) {
        let mut operands = [Operand::new(value, schema)?, Operand::new(default, schema)?];
        unify(&mut operands, Purpose::Result)?;
        // The function casts the default to the type of the value.
        let [value, default] = &mut operands;
        if default.data_type.is_decimal()
            && let Some(common) = type_union_coercion(&value.data_type, &default.data_type)
        {
            value.cast(&common);
        }
    }
    if let WindowFunctionDefinition::AggregateUDF(function) = &mut call.fun {
        *function = match (function.name(), &call.params.args[..]) {
            // Only these can drop a row from their frame.
            ("bool_and", _) => min_udaf(),
            ("bool_or", _) => max_udaf(),
            ("percentile_cont", [_, fraction]) if fraction.any_column_refs() => {
                return plan_err!("percentile_cont as a window function needs a constant fraction");
            }
            ("median" | "percentile_cont", _) => rolling_quantile(function.clone()),
            _ => function.clone(),
        };
    }
    coerce_quantile(call.fun.name(), &mut call.params.args, schema)
}
