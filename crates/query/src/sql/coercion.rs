//! Finds the common type of values that are compared or that share a column.
//!
//! An implicit conversion loses nothing, unless one of the values is a float already. DataFusion would round a float to
//! a decimal, and text to the scale of the number beside it. The cases in which it is right are left to it.

use std::sync::Arc;

use arrow::datatypes::{DECIMAL128_MAX_PRECISION, DECIMAL256_MAX_PRECISION, DataType, FieldRef};
use datafusion::common::{DFSchema, ScalarValue};
use datafusion::error::Result;
use datafusion::logical_expr::{Expr, ExprSchemable as _, cast, lit};

use super::{syntax, temporal};

/// The type as which text is compared with an integer or a decimal.
const ANY_EXACT_NUMBER: DataType = DataType::Decimal256(DECIMAL256_MAX_PRECISION, 38);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The values are only compared with each other.
    Comparison,
    /// One of the values becomes a result, as in `CASE`, `coalesce` and `UNION`.
    Result,
}

/// An expression and its current type.
pub(super) struct Operand<'a> {
    pub(super) expr: &'a mut Expr,
    pub(super) data_type: DataType,
}

impl<'a> Operand<'a> {
    pub(super) fn new(expr: &'a mut Expr, schema: &DFSchema) -> Result<Self> {
        Ok(Self { data_type: expr.get_type(schema)?, expr })
    }

    pub(super) fn cast(&mut self, target: &DataType) {
        if self.data_type != *target {
            *self.expr = cast(std::mem::take(self.expr), target.clone());
            self.data_type = target.clone();
        }
    }

    pub(super) fn replace(&mut self, value: ScalarValue) {
        self.data_type = value.data_type();
        *self.expr = lit(value);
    }

    /// Returns the value of a literal, or of a cast of one such as `DATE '2025-03-04'`.
    pub(super) fn literal(&self) -> Option<ScalarValue> {
        match &*self.expr {
            Expr::Literal(value, _) => Some(value.clone()),
            Expr::Cast(cast) => cast.expr.as_literal()?.cast_to(cast.field.data_type()).ok(),
            _ => None,
        }
    }

    /// Returns the text of a string literal.
    pub(super) fn text(&self) -> Option<&str> {
        self.expr.as_literal()?.try_as_str()?
    }
}

/// Converts expressions over one schema to their common type.
pub(super) fn unify_exprs<'a>(
    exprs: impl IntoIterator<Item = &'a mut Expr>,
    schema: &DFSchema,
    purpose: Purpose,
) -> Result<()> {
    let operands = exprs.into_iter().map(|expr| Operand::new(expr, schema));
    unify(&mut operands.collect::<Result<Vec<_>>>()?, purpose)
}

/// Converts `operands` to their common type.
pub(super) fn unify(operands: &mut [Operand<'_>], purpose: Purpose) -> Result<()> {
    if any(operands, DataType::is_temporal) {
        return temporal::unify(operands, purpose);
    }
    if any(operands, DataType::is_nested) {
        prefer_floats(operands);
    } else if any(operands, DataType::is_numeric) {
        unify_numbers(operands, purpose);
    }
    Ok(())
}

pub(super) fn any(operands: &[Operand<'_>], test: impl Fn(&DataType) -> bool) -> bool {
    operands.iter().any(|operand| test(&operand.data_type))
}

fn unify_numbers(operands: &mut [Operand<'_>], purpose: Purpose) {
    let is_number = |it: &Operand<'_>| !it.data_type.is_string() || it.text().and_then(parse_number).is_some();
    if purpose == Purpose::Comparison || operands.iter().all(is_number) {
        for operand in operands.iter_mut() {
            if let Some(number) = operand.text().and_then(parse_number) {
                operand.replace(number);
            }
        }
    }
    let has_text = any(operands, DataType::is_string);
    if has_text && purpose == Purpose::Result {
        return;
    }
    let is_float_or_constant =
        |operand: &Operand<'_>| operand.data_type == DataType::Float32 || !is_variable(operand.expr);
    let target = if any(operands, DataType::is_floating) {
        // A constant is rounded as the values of a `FLOAT` column were, so that `f = 0.1` finds its row.
        let is_single = !any(operands, |it| *it == DataType::Float64) && operands.iter().all(is_float_or_constant);
        if is_single { DataType::Float32 } else { DataType::Float64 }
    } else if has_text {
        ANY_EXACT_NUMBER
    } else if any(operands, DataType::is_decimal) {
        let Some(wide) = wide_decimal(operands) else { return };
        wide
    } else if purpose == Purpose::Result && any(operands, DataType::is_signed_integer) {
        if !any(operands, |it| *it == DataType::UInt64) {
            return;
        }
        DataType::Int64
    } else {
        return;
    };
    for operand in operands {
        if operand.data_type.is_numeric() || operand.data_type.is_string() {
            operand.cast(&target);
        }
    }
}

fn is_variable(expr: &Expr) -> bool {
    match expr {
        Expr::Literal(..) => false,
        Expr::Negative(inner) => is_variable(inner),
        _ => true,
    }
}

/// Reads text as the numeric literal that it spells.
fn parse_number(text: &str) -> Option<ScalarValue> {
    let (sign, magnitude) = text.trim().split_at(usize::from(text.trim().starts_with(['-', '+'])));
    if let Ok(integer) = text.trim().parse::<i64>() {
        return Some(integer.into());
    }
    magnitude.parse::<f64>().ok()?;
    let exact = syntax::exact_number(magnitude)?;
    let (whole, fraction) = exact.split_once('.').unwrap_or((&exact, ""));
    let precision = u8::try_from(whole.len() + fraction.len()).ok().filter(|it| *it <= DECIMAL128_MAX_PRECISION)?;
    let unscaled = format!("{sign}{whole}{fraction}").parse().ok()?;
    Some(ScalarValue::Decimal128(Some(unscaled), precision, fraction.len() as i8))
}

/// Returns the number of digits before and after the point that the values of an exact type can have.
pub(super) fn digits(data_type: &DataType) -> Option<(i16, i16)> {
    match data_type {
        DataType::Decimal128(precision, scale) | DataType::Decimal256(precision, scale) => {
            Some((i16::from(*precision) - i16::from(*scale), i16::from(*scale)))
        }
        DataType::UInt64 => Some((20, 0)),
        integer if integer.is_integer() => Some((19, 0)),
        _ => None,
    }
}

/// Returns the common type of exact numbers if it needs 256 bits.
fn wide_decimal(operands: &[Operand<'_>]) -> Option<DataType> {
    let all = operands.iter().filter_map(|operand| digits(&operand.data_type));
    let (whole, scale) = all.reduce(|left, right| (left.0.max(right.0), left.1.max(right.1)))?;
    let is_wide = whole + scale > DECIMAL128_MAX_PRECISION.into() && scale > super::MAX_NARROW_SCALE.into();
    let precision = (whole + scale).min(DECIMAL256_MAX_PRECISION.into());
    (is_wide || any(operands, |it| matches!(it, DataType::Decimal256(..))))
        .then_some(DataType::Decimal256(precision as u8, scale as i8))
}

/// Converts decimals to doubles, also inside lists and structs, if any operand has floats.
pub(super) fn prefer_floats(operands: &mut [Operand<'_>]) {
    if any(operands, |data_type| contains(data_type, DataType::is_floating)) {
        for operand in operands {
            operand.cast(&with_decimals_as(&operand.data_type, &DataType::Float64));
        }
    }
}

/// Converts all decimals, also inside lists, to one type.
pub(super) fn widen_decimals(operands: &mut [Operand<'_>]) {
    let all = operands.iter().filter_map(|operand| match &operand.data_type {
        DataType::List(item) => digits(item.data_type()),
        other => digits(other),
    });
    let Some((whole, scale)) = all.reduce(|left, right| (left.0.max(right.0), left.1.max(right.1))) else { return };
    let is_wide = whole + scale > DECIMAL128_MAX_PRECISION.into();
    let decimal = if is_wide { DataType::Decimal256 } else { DataType::Decimal128 };
    let common = decimal((whole + scale).min(DECIMAL256_MAX_PRECISION.into()) as u8, scale as i8);
    let has_list = any(operands, |it| matches!(it, DataType::List(_)));
    for operand in operands.iter_mut().filter(|_| has_list) {
        if operand.data_type.is_decimal()
            || matches!(&operand.data_type, DataType::List(it) if it.data_type().is_decimal())
        {
            operand.cast(&with_decimals_as(&operand.data_type, &common));
        }
    }
}

/// Whether a type, or the type of any value inside it, passes `test`.
pub(super) fn contains(data_type: &DataType, test: fn(&DataType) -> bool) -> bool {
    match data_type {
        DataType::List(item) | DataType::Map(item, _) => contains(item.data_type(), test),
        DataType::Struct(fields) => fields.iter().any(|field| contains(field.data_type(), test)),
        other => test(other),
    }
}

fn with_decimals_as(data_type: &DataType, target: &DataType) -> DataType {
    let child =
        |field: &FieldRef| Arc::new(field.as_ref().clone().with_data_type(with_decimals_as(field.data_type(), target)));
    match data_type {
        DataType::List(item) => DataType::List(child(item)),
        DataType::Map(entries, is_sorted) => DataType::Map(child(entries), *is_sorted),
        DataType::Struct(fields) => DataType::Struct(fields.iter().map(child).collect()),
        decimal if decimal.is_decimal() => target.clone(),
        other => other.clone(),
    }
}
