//! Accepts rows for the most common validators without building CEL values.
//!
//! It covers comparisons of columns and literals, joined by `&&`, `||` and `!`. It never refuses a row: whatever it does
//! not accept goes to the interpreter, which also words the reason.

use std::cmp::Ordering;

use cel::IdedExpr;
use cel::common::ast::{Expr, LiteralValue, operators};
use streamcast_proto::json::push_string;
use streamcast_proto::{ColumnDataType, Schema, find_member};

use super::VARIABLE;

/// Largest row that the shortcut takes. No expression that it covers reaches a cost limit on such a row.
const MAX_ROW_BYTES: usize = 16 << 10;

/// Largest integer that is compared with a double, because the conversion is exact up to here.
const MAX_EXACT_INTEGER: u64 = 1 << 53;

#[derive(Debug)]
pub(super) enum Condition {
    And(Box<[Condition; 2]>),
    Or(Box<[Condition; 2]>),
    Not(Box<Condition>),
    /// Holds whether an order of the operands satisfies the comparison.
    Order(fn(Ordering) -> bool, Operand, Operand),
    /// The first operand equals one of the others.
    OneOf(Operand, Vec<Operand>),
}

#[derive(Debug)]
pub(super) enum Operand {
    /// A column's name, as text and as JSON.
    Column(String, Vec<u8>),
    Text(String),
    Constant(Scalar<'static>),
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Scalar<'a> {
    Null,
    Bool(bool),
    Int(i64),
    Double(f64),
    Text(&'a [u8]),
}

impl Condition {
    /// Returns `None` for an expression that only the interpreter evaluates.
    pub(super) fn compile(expression: &IdedExpr) -> Option<Self> {
        let Expr::Call(call) = &expression.expr else { return None };
        let both = |left, right| Some(Box::new([Self::compile(left)?, Self::compile(right)?]));
        let order = |holds, left, right| Some(Self::Order(holds, Operand::compile(left)?, Operand::compile(right)?));
        let equals = |left, right| Some(Self::OneOf(Operand::compile(left)?, vec![Operand::compile(right)?]));
        match (call.func_name.as_str(), &call.args[..]) {
            (operators::LOGICAL_AND, [left, right]) => both(left, right).map(Self::And),
            (operators::LOGICAL_OR, [left, right]) => both(left, right).map(Self::Or),
            (operators::LOGICAL_NOT, [inner]) => Some(Self::Not(Box::new(Self::compile(inner)?))),
            (operators::LESS, [left, right]) => order(Ordering::is_lt, left, right),
            (operators::LESS_EQUALS, [left, right]) => order(Ordering::is_le, left, right),
            (operators::GREATER, [left, right]) => order(Ordering::is_gt, left, right),
            (operators::GREATER_EQUALS, [left, right]) => order(Ordering::is_ge, left, right),
            (operators::EQUALS, [left, right]) => equals(left, right),
            (operators::NOT_EQUALS, [left, right]) => Some(Self::Not(Box::new(equals(left, right)?))),
            (operators::IN, [left, IdedExpr { expr: Expr::List(list), .. }]) if list.optional_indices.is_empty() => {
                let literal = |item| Operand::compile(item).filter(|it| !matches!(it, Operand::Column(..)));
                Some(Self::OneOf(Operand::compile(left)?, list.elements.iter().map(literal).collect::<Option<_>>()?))
            }
            _ => None,
        }
    }

    /// Returns whether the interpreter is certain to accept the canonical `row`.
    pub(super) fn accepts(&self, row: &[u8], schema: Option<&Schema>) -> bool {
        row.len() <= MAX_ROW_BYTES && self.evaluate(row, schema) == Some(true)
    }

    fn evaluate(&self, row: &[u8], schema: Option<&Schema>) -> Option<bool> {
        match self {
            Self::And(both) => Some(both[0].evaluate(row, schema)? && both[1].evaluate(row, schema)?),
            Self::Or(both) => Some(both[0].evaluate(row, schema)? || both[1].evaluate(row, schema)?),
            Self::Not(inner) => Some(!inner.evaluate(row, schema)?),
            Self::Order(holds, left, right) => left.value(row, schema)?.compare(right.value(row, schema)?).map(holds),
            Self::OneOf(left, items) => {
                let left = left.value(row, schema)?;
                for item in items {
                    if left.equals(item.value(row, schema)?)? {
                        return Some(true);
                    }
                }
                Some(false)
            }
        }
    }
}

impl Operand {
    fn compile(expression: &IdedExpr) -> Option<Self> {
        match &expression.expr {
            Expr::Select(select)
                if !select.test && matches!(&select.operand.expr, Expr::Ident(it) if it == VARIABLE) =>
            {
                let mut key = Vec::new();
                push_string(&mut key, &select.field);
                Some(Self::Column(select.field.clone(), key))
            }
            Expr::Literal(LiteralValue::String(text)) => Some(Self::Text(text.inner().to_owned())),
            Expr::Literal(LiteralValue::Null) => Some(Self::Constant(Scalar::Null)),
            Expr::Literal(LiteralValue::Boolean(value)) => Some(Self::Constant(Scalar::Bool(*value.inner()))),
            Expr::Literal(LiteralValue::Int(value)) => Some(Self::Constant(Scalar::Int(*value.inner()))),
            Expr::Literal(LiteralValue::Double(value)) => Some(Self::Constant(Scalar::Double(*value.inner()))),
            _ => None,
        }
    }

    fn value<'a>(&'a self, row: &'a [u8], schema: Option<&Schema>) -> Option<Scalar<'a>> {
        let (name, json) = match self {
            Self::Constant(value) => return Some(*value),
            Self::Text(text) => return Some(Scalar::Text(text.as_bytes())),
            Self::Column(name, key) => (name, find_member(row, key)?),
        };
        let double = |text| str::from_utf8(text).ok()?.parse().ok().map(Scalar::Double);
        let is_decimal = |schema: &Schema| {
            schema.find(name).is_some_and(|at| matches!(schema.columns()[at].kind, ColumnDataType::Decimal { .. }))
        };
        match json {
            b"null" => Some(Scalar::Null),
            b"true" | b"false" => Some(Scalar::Bool(json == b"true")),
            [b'"', text @ .., b'"'] if schema.is_some_and(is_decimal) => double(text),
            [b'"', text @ .., b'"'] => (!text.contains(&b'\\')).then_some(Scalar::Text(text)),
            _ if json.iter().all(|byte| byte.is_ascii_digit() || *byte == b'-') => {
                str::from_utf8(json).ok()?.parse().ok().map(Scalar::Int)
            }
            _ => double(json),
        }
    }
}

impl Scalar<'_> {
    fn compare(self, other: Self) -> Option<Ordering> {
        let exact = |value: i64| (value.unsigned_abs() <= MAX_EXACT_INTEGER).then_some(value as f64);
        match (self, other) {
            (Self::Int(left), Self::Int(right)) => Some(left.cmp(&right)),
            (Self::Double(left), Self::Double(right)) => left.partial_cmp(&right),
            (Self::Int(left), Self::Double(right)) => exact(left)?.partial_cmp(&right),
            (Self::Double(left), Self::Int(right)) => left.partial_cmp(&exact(right)?),
            (Self::Text(left), Self::Text(right)) => Some(left.cmp(right)),
            _ => None,
        }
    }

    fn equals(self, other: Self) -> Option<bool> {
        match (self, other) {
            (Self::Null, Self::Null) => Some(true),
            (Self::Null, _) | (_, Self::Null) => Some(false),
            (Self::Bool(left), Self::Bool(right)) => Some(left == right),
            _ => self.compare(other).map(Ordering::is_eq),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use cel::Context;
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::super::{CelValidator, ENVIRONMENT};
    use super::*;

    const OPERANDS: [&str; 14] = [
        "entry.a",
        "entry.a",
        "entry.b",
        "entry.b",
        "entry.c",
        "0",
        "-1",
        "1.0",
        "-0.0",
        "9007199254740993",
        "'x'",
        "'é'",
        "null",
        "true",
    ];
    const VALUES: [&str; 17] = [
        "0",
        "1",
        "-1",
        "1.0",
        "-0.0",
        "1e-7",
        "9007199254740992.0",
        "9007199254740993",
        "18446744073709551615",
        "\"x\"",
        "\"é\"",
        "\"1\"",
        "\"\\n\"",
        "null",
        "true",
        "[1]",
        "{\"a\":1}",
    ];

    fn expressions() -> impl Strategy<Value = String> {
        let (operand, operator) = (|| select(&OPERANDS[..]), select(&["<", "<=", ">", ">=", "==", "!="][..]));
        let comparison = prop_oneof![
            4 => (operand(), operator, operand()).prop_map(|(left, operator, right)| format!("{left} {operator} {right}")),
            1 => (operand(), operand(), operand()).prop_map(|(left, first, second)| format!("{left} in [{first}, {second}]")),
        ];
        comparison.prop_recursive(2, 4, 2, |inner| {
            prop_oneof![
                (inner.clone(), select(&["&&", "||"][..]), inner.clone())
                    .prop_map(|(a, and, b)| format!("({a}) {and} ({b})")),
                inner.prop_map(|inner| format!("!({inner})")),
            ]
        })
    }

    proptest! {
        #[test]
        fn a_verdict_is_that_of_the_interpreter(
            source in expressions(),
            rows in prop::collection::vec((select(&VALUES[..]), select(&VALUES[..])), 40),
        ) {
            let validator = CelValidator::compile_stored(&source, &Arc::default()).unwrap();
            let context = Context::with_env(Arc::clone(&ENVIRONMENT));
            for (a, b) in rows {
                let row = format!(r#"{{"a":{a},"b":{b}}}"#);
                let Some(verdict) = validator.shortcut.as_ref().and_then(|it| it.evaluate(row.as_bytes(), None)) else { continue };
                let expected = if verdict { Ok(()) } else { Err("the validator returned false".to_owned()) };
                prop_assert_eq!(validator.check_row(&context, row.as_bytes(), None).unwrap(), expected, "{}", row);
            }
        }
    }

    #[test]
    fn a_decimal_column_is_a_number() {
        let properties = serde_json::json!({"p": {"type": "string", "format": "decimal", "precision": 9, "scale": 2}});
        let schema = Schema::compile(&serde_json::json!({"properties": properties, "required": ["p"]}), true).unwrap();
        let accepts = |source: &str| {
            let validator = CelValidator::compile_stored(source, &Arc::default()).unwrap();
            validator.shortcut.unwrap().accepts(br#"{"p":"10.50"}"#, Some(&schema))
        };
        assert_eq!(["entry.p > 9", "entry.p < 9.5", "entry.p < '9'"].map(accepts), [true, false, false]);
    }
}
