//! The JSON Schema constraints that the broker enforces (docs/reference/column-types.md#constraints).
//!
//! They are checked in a second pass over a row's canonical text, so streams without constraints do not pay for them,
//! and every stored value satisfies them. The pass takes time linear in the row's size.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use serde_json::{Number, Value};

use super::columns::{ColumnDataType, OrderedColumns};
use super::pattern::Pattern;
use super::text_format::TextFormat;
use crate::json;
use crate::json::JsonValue;
use crate::row::encode::canonical_field_value;
use crate::row::explain::SchemaViolation;
use crate::row::index::{string_end, value_end};
use crate::value::ExactDecimal;

/// Keyword of the canonical schema for the format of a plain string. The Python client cannot read a schema that has
/// such a value in `format`.
pub(super) const TEXT_FORMAT_KEYWORD: &str = "textFormat";

/// The quantity that a minimum or maximum constrains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Measure {
    Value,
    Characters,
    Items,
    Entries,
}

/// A keyword that limits a number, or the length of a string, list or map.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct LimitKeyword {
    pub(super) name: &'static str,
    measure: Measure,
    /// The results of comparing a value with the limit that satisfy the keyword.
    accepts: &'static [Ordering],
}

const AT_LEAST: &[Ordering] = &[Ordering::Equal, Ordering::Greater];
const AT_MOST: &[Ordering] = &[Ordering::Less, Ordering::Equal];

/// The limit keywords, in the order of the canonical schema.
pub(super) static LIMIT_KEYWORDS: [LimitKeyword; 10] = [
    LimitKeyword { name: "minimum", measure: Measure::Value, accepts: AT_LEAST },
    LimitKeyword { name: "exclusiveMinimum", measure: Measure::Value, accepts: &[Ordering::Greater] },
    LimitKeyword { name: "maximum", measure: Measure::Value, accepts: AT_MOST },
    LimitKeyword { name: "exclusiveMaximum", measure: Measure::Value, accepts: &[Ordering::Less] },
    LimitKeyword { name: "minLength", measure: Measure::Characters, accepts: AT_LEAST },
    LimitKeyword { name: "maxLength", measure: Measure::Characters, accepts: AT_MOST },
    LimitKeyword { name: "minItems", measure: Measure::Items, accepts: AT_LEAST },
    LimitKeyword { name: "maxItems", measure: Measure::Items, accepts: AT_MOST },
    LimitKeyword { name: "minProperties", measure: Measure::Entries, accepts: AT_LEAST },
    LimitKeyword { name: "maxProperties", measure: Measure::Entries, accepts: AT_MOST },
];

/// Returns whether a keyword of a canonical schema restricts values without affecting their type.
pub(super) fn is_constraint_keyword(keyword: &str) -> bool {
    matches!(keyword, "enum" | "multipleOf" | "pattern" | "propertyNames" | "uniqueItems" | TEXT_FORMAT_KEYWORD)
        || LIMIT_KEYWORDS.iter().any(|limit| limit.name == keyword)
}

/// The type of a value, as far as it decides which constraints apply.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum ConstrainedType {
    Scalar(ColumnDataType),
    List,
    Map,
    /// A struct, or a definition that the compiler rejects.
    Other,
}

impl ConstrainedType {
    fn is_number(&self) -> bool {
        use ColumnDataType::{Decimal, EpochTime, Float32, Float64, Int32, Int64};
        matches!(self, Self::Scalar(Int32 | Int64 | EpochTime(_) | Float32 | Float64 | Decimal { .. }))
    }

    /// Whether the canonical text is a JSON string.
    pub(super) fn is_string(&self) -> bool {
        use ColumnDataType::{Binary, Date, Decimal, String, Timestamp};
        matches!(self, Self::Scalar(String | Timestamp | Date | Decimal { .. } | Binary { .. }))
    }

    fn has(&self, measure: Measure) -> bool {
        match measure {
            Measure::Value => self.is_number(),
            Measure::Characters => self.is_string(),
            Measure::Items => *self == Self::List,
            Measure::Entries => *self == Self::Map,
        }
    }
}

/// The operand of a numeric keyword.
#[derive(Debug, Clone, PartialEq)]
struct Bound {
    /// An integer or a float, as in the canonical schema.
    value: JsonValue,
    nearest: f64,
    exact: ExactDecimal<Box<[u8]>>,
}

impl Bound {
    fn new(number: &Value) -> Option<Self> {
        let value = number.as_i64().map(JsonValue::Int).or_else(|| stable_float(number.as_number()?))?;
        let exact = ExactDecimal::parse(value.to_text().as_bytes())?.to_boxed();
        Some(Self { value, nearest: number.as_f64()?, exact })
    }

    /// Orders an integer relative to the bound.
    fn order_of_integer(&self, integer: i64) -> Option<Ordering> {
        match self.value {
            JsonValue::Int(bound) => Some(integer.cmp(&bound)),
            _ => (integer as f64).partial_cmp(&self.nearest),
        }
    }

    /// Orders the canonical text of a number, without quotes, relative to the bound. For a float column the bound is
    /// rounded like a published value.
    fn order_of(&self, kind: &ColumnDataType, number: &str) -> Option<Ordering> {
        match kind {
            ColumnDataType::Decimal { .. } => Some(ExactDecimal::parse(number.as_bytes())?.compare(&self.exact)),
            ColumnDataType::Float32 => number.parse::<f32>().ok()?.partial_cmp(&(self.nearest as f32)),
            ColumnDataType::Float64 => number.parse::<f64>().ok()?.partial_cmp(&self.nearest),
            _ => self.order_of_integer(number.parse().ok()?),
        }
    }

    /// Whether the canonical text of a number is a multiple of the bound. A float counts as its shortest decimal, so
    /// that 0.3 is a multiple of 0.1.
    fn divides(&self, kind: &ColumnDataType, number: &str) -> bool {
        let mut buffer = zmij::Buffer::new();
        let shortest = match kind {
            ColumnDataType::Float32 => number.parse::<f32>().map_or(number, |float| buffer.format_finite(float)),
            _ => number,
        };
        ExactDecimal::parse(shortest.as_bytes()).is_some_and(|number| number.is_multiple_of(&self.exact))
    }
}

/// The constraints on one value and on the values nested in it. Null satisfies all of them.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ValueConstraints {
    /// The non-null values of `enum` in declaration order; empty if there is no `enum`.
    allowed: Vec<JsonValue>,
    /// The canonical texts of `allowed`.
    allowed_texts: BTreeSet<Box<[u8]>>,
    limits: Vec<(&'static LimitKeyword, Bound)>,
    multiple_of: Option<Bound>,
    pub(super) pattern: Option<Arc<Pattern>>,
    pub(super) format: Option<&'static TextFormat>,
    pub(super) has_unique_items: bool,
    /// The constraints on the keys of a map.
    pub(super) keys: Option<Box<ValueConstraints>>,
    /// One entry per struct field, or one for the elements of a list or map; empty if none has constraints.
    children: Vec<ValueConstraints>,
}

impl ValueConstraints {
    pub(super) fn is_empty(&self) -> bool {
        self.allowed.is_empty()
            && self.limits.is_empty()
            && self.children.is_empty()
            && self.multiple_of.is_none()
            && self.pattern.is_none()
            && self.format.is_none()
            && !self.has_unique_items
            && self.keys.is_none()
    }

    /// Sets the values of `enum`. Returns `None` and changes nothing unless all are scalars of the type `of`.
    pub(super) fn allow(&mut self, of: &ConstrainedType, values: &[&Value]) -> Option<()> {
        use ColumnDataType::{Bool, Decimal, EpochTime, Float64, Int32, Int64};
        let ConstrainedType::Scalar(kind) = of else { return None };
        let stored = |value: JsonValue| json::parse(&canonical_field_value(kind, &value)?).ok();
        let convert = |value: &&Value| match (kind, value) {
            (Bool, Value::Bool(flag)) => Some(JsonValue::Bool(*flag)),
            (Int32 | Int64 | EpochTime(_), Value::Number(number)) => number.as_i64().map(JsonValue::Int),
            (Float64, Value::Number(number)) => stable_float(number),
            (Decimal { .. }, Value::Number(number)) => stored(JsonValue::String(number.to_string())),
            (_, Value::Number(number)) => stored(JsonValue::Float(number.as_f64()?)),
            (_, Value::String(text)) => stored(JsonValue::String(text.clone())),
            _ => None,
        };
        let mut values: Vec<JsonValue> = values.iter().map(convert).collect::<Option<_>>()?;
        values.retain(|value| self.allowed_texts.insert(value.to_text().into_bytes().into()));
        self.allowed = values;
        (!self.allowed.is_empty()).then_some(())
    }

    /// Adds a limit. Returns `None` if `limit` is not a number, or the keyword does not apply to the type `of`.
    pub(super) fn limit(&mut self, of: &ConstrainedType, keyword: &'static LimitKeyword, limit: &Value) -> Option<()> {
        let limit = Bound::new(limit)?;
        of.has(keyword.measure).then(|| self.limits.push((keyword, limit)))
    }

    /// Sets `multipleOf`. Returns `None` unless `divisor` is positive and the type `of` is a number.
    pub(super) fn require_multiple(&mut self, of: &ConstrainedType, divisor: &Value) -> Option<()> {
        let divisor = Bound::new(divisor)?;
        (of.is_number() && divisor.nearest > 0.0).then(|| self.multiple_of = Some(divisor))
    }

    pub(super) fn set_children(&mut self, children: Vec<ValueConstraints>) {
        if !children.iter().all(Self::is_empty) {
            self.children = children;
        }
    }

    /// Adds the constraints' keywords to the canonical definition of their value.
    pub(super) fn add_keywords(&self, definition: &mut JsonValue) {
        let JsonValue::Object(keywords) = definition else { return };
        let mut is_nullable = false;
        for (keyword, value) in keywords.iter_mut() {
            match (keyword.as_str(), value) {
                ("type", JsonValue::Array(_)) => is_nullable = true,
                ("properties", JsonValue::Object(fields)) => {
                    self.children.iter().zip(fields).for_each(|(child, (_, field))| child.add_keywords(field));
                }
                ("items" | "additionalProperties", element) => {
                    self.children.iter().take(1).for_each(|child| child.add_keywords(element));
                }
                _ => {}
            }
        }
        if !self.allowed.is_empty() {
            let values = self.allowed.iter().cloned().chain(is_nullable.then_some(JsonValue::Null));
            keywords.push(("enum".to_owned(), JsonValue::Array(values.collect())));
        }
        let mut add = |keyword: &str, value| keywords.push((keyword.to_owned(), value));
        for (keyword, limit) in &self.limits {
            add(keyword.name, limit.value.clone());
        }
        if let Some(divisor) = &self.multiple_of {
            add("multipleOf", divisor.value.clone());
        }
        if let Some(pattern) = &self.pattern {
            add("pattern", JsonValue::String(pattern.source().to_owned()));
        }
        if let Some(format) = self.format {
            add(TEXT_FORMAT_KEYWORD, JsonValue::String(format.name.to_owned()));
        }
        if self.has_unique_items {
            add("uniqueItems", JsonValue::Bool(true));
        }
        if let Some(keys) = &self.keys {
            let mut definition = JsonValue::Object(vec![("type".to_owned(), JsonValue::String("string".to_owned()))]);
            keys.add_keywords(&mut definition);
            add("propertyNames", definition);
        }
    }

    /// Checks the canonical text of a row or struct.
    pub(crate) fn check_fields(&self, fields: &OrderedColumns, text: &[u8]) -> Result<(), SchemaViolation> {
        let mut end = 0;
        for (field, constraints) in fields.as_slice().iter().zip(&self.children) {
            let start = end + field.key_prefix.len();
            end = value_end(text, start);
            let value = text.get(start..end).unwrap_or_default();
            constraints.check(&field.kind, value).map_err(|violation| violation.in_key(&field.name))?;
        }
        Ok(())
    }

    fn check(&self, kind: &ColumnDataType, text: &[u8]) -> Result<(), SchemaViolation> {
        if self.is_empty() || text == b"null" {
            return Ok(());
        }
        if !self.allowed.is_empty() && !self.allowed_texts.contains(text) {
            let found = String::from_utf8_lossy(text);
            let allowed = JsonValue::Array(self.allowed.clone()).to_text();
            return Err(SchemaViolation::new(format!("is {found}, expected one of {allowed}")));
        }
        match kind {
            ColumnDataType::Struct(fields) => self.check_fields(fields, text),
            ColumnDataType::List(element) | ColumnDataType::Map(element) => {
                let count = self.check_elements(&element.kind, matches!(kind, ColumnDataType::Map(_)), text)?;
                self.limits.iter().try_for_each(|(keyword, limit)| check_count(keyword, limit, count))
            }
            _ => self.check_scalar(kind, text),
        }
    }

    fn check_scalar(&self, kind: &ColumnDataType, text: &[u8]) -> Result<(), SchemaViolation> {
        let unquoted = text.strip_circumfix(b"\"", b"\"").unwrap_or(text);
        let number = || str::from_utf8(unquoted).unwrap_or_default();
        for (keyword, limit) in &self.limits {
            if keyword.measure == Measure::Characters {
                check_count(keyword, limit, count_characters(text))?;
            } else if !limit.order_of(kind, number()).is_some_and(|order| keyword.accepts.contains(&order)) {
                return Err(violation(keyword.name, &limit.value, number()));
            }
        }
        if let Some(divisor) = self.multiple_of.as_ref().filter(|divisor| !divisor.divides(kind, number())) {
            return Err(violation("multipleOf", &divisor.value, number()));
        }
        if self.pattern.is_none() && self.format.is_none() {
            return Ok(());
        }
        let string: Cow<'_, [u8]> = match unquoted.contains(&b'\\') {
            true => json::unescaped(unquoted).collect(),
            false => unquoted.into(),
        };
        let (keyword, operand) = match (self.format, &self.pattern) {
            (Some(format), _) if !str::from_utf8(&string).is_ok_and(format.accepts) => ("format", format.name),
            (_, Some(pattern)) if !pattern.is_match(&string) => ("pattern", pattern.source()),
            _ => return Ok(()),
        };
        Err(violation(keyword, &JsonValue::String(operand.to_owned()), String::from_utf8_lossy(text)))
    }

    /// Checks the items of a list or the entries of a map, and returns their number.
    fn check_elements(&self, kind: &ColumnDataType, is_map: bool, text: &[u8]) -> Result<i64, SchemaViolation> {
        let mut seen = self.has_unique_items.then(HashSet::new);
        let mut at = 1;
        let mut count = 0;
        while at + 1 < text.len() {
            let start = if is_map { string_end(text, at) + 1 } else { at };
            let end = value_end(text, start);
            let key = text.get(at..start - 1).unwrap_or_default();
            let value = text.get(start..end).unwrap_or_default();
            let locate = |violation: SchemaViolation| match is_map {
                true => violation.in_key(String::from_utf8_lossy(key).trim_matches('"')),
                false => violation.at_index(count),
            };
            if let Some(keys) = &self.keys {
                keys.check(&ColumnDataType::String, key).map_err(|violation| locate(violation.of_key()))?;
            }
            if let Some(constraints) = self.children.first() {
                constraints.check(kind, value).map_err(locate)?;
            }
            if let Some(seen) = &mut seen
                && !seen.insert(if value == b"-0.0" { &value[1..] } else { value })
            {
                return Err(locate(violation("uniqueItems", &JsonValue::Bool(true), "a repeated item")));
            }
            at = end + 1;
            count += 1;
        }
        Ok(count as i64)
    }
}

fn violation(keyword: &str, operand: &JsonValue, found: impl std::fmt::Display) -> SchemaViolation {
    SchemaViolation::new(format!("violates \"{keyword}\": {}, found {found}", operand.to_text()))
}

fn check_count(keyword: &LimitKeyword, limit: &Bound, count: i64) -> Result<(), SchemaViolation> {
    match limit.order_of_integer(count).is_some_and(|order| keyword.accepts.contains(&order)) {
        true => Ok(()),
        false => Err(violation(keyword.name, &limit.value, count)),
    }
}

/// Whether the canonical definition `wider` is `narrower` without some of its constraints. Both have the same type.
pub(super) fn has_fewer_constraints(wider: &Value, narrower: &Value) -> bool {
    match wider {
        Value::Object(members) => members.iter().all(|(key, member)| has_fewer_constraints(member, &narrower[key])),
        _ => wider == narrower,
    }
}

/// Converts a number to a float, unless reading the stored schema back would give another one: serde_json does not
/// round every long literal correctly, and the canonical schema must not change between starts.
fn stable_float(number: &Number) -> Option<JsonValue> {
    let float = number.as_f64()?;
    let value = JsonValue::Float(float);
    json::deserialize::<f64>(&value.to_text()).is_ok_and(|read| read == float).then_some(value)
}

/// Counts the code points of a canonical JSON string.
fn count_characters(quoted: &[u8]) -> i64 {
    let (mut at, mut count) = (1, 0);
    while at + 1 < quoted.len() {
        at += match quoted[at..] {
            [b'\\', b'u', ..] => 6,
            [b'\\', ..] => 2,
            _ => quoted[at].leading_ones().max(1) as usize,
        };
        count += 1;
    }
    count
}
