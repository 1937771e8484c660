//! The JSON Schema constraints that the broker enforces: `enum`, numeric bounds and lengths
//! (docs/reference/column-types.md#constraints).
//!
//! They are checked in a second pass over a row's canonical text, so streams without constraints do not pay for them.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use serde_json::{Number, Value};

use super::columns::{ColumnDataType, OrderedColumns};
use crate::json;
use crate::json::JsonValue;
use crate::row::explain::SchemaViolation;
use crate::row::index::{string_end, value_end};

/// A keyword that limits a number, or the length of a string or list.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct LimitKeyword {
    pub(super) name: &'static str,
    /// The JSON types to which the keyword applies.
    pub(super) types: &'static [&'static str],
    /// The results of comparing a value with the limit that satisfy the keyword.
    accepts: &'static [Ordering],
}

const NUMBERS: &[&str] = &["integer", "number"];
const AT_LEAST: &[Ordering] = &[Ordering::Equal, Ordering::Greater];
const AT_MOST: &[Ordering] = &[Ordering::Less, Ordering::Equal];

/// The limit keywords, in the order of the canonical schema.
pub(super) static LIMIT_KEYWORDS: [LimitKeyword; 8] = [
    LimitKeyword { name: "minimum", types: NUMBERS, accepts: AT_LEAST },
    LimitKeyword { name: "exclusiveMinimum", types: NUMBERS, accepts: &[Ordering::Greater] },
    LimitKeyword { name: "maximum", types: NUMBERS, accepts: AT_MOST },
    LimitKeyword { name: "exclusiveMaximum", types: NUMBERS, accepts: &[Ordering::Less] },
    LimitKeyword { name: "minLength", types: &["string"], accepts: AT_LEAST },
    LimitKeyword { name: "maxLength", types: &["string"], accepts: AT_MOST },
    LimitKeyword { name: "minItems", types: &["array"], accepts: AT_LEAST },
    LimitKeyword { name: "maxItems", types: &["array"], accepts: AT_MOST },
];

/// Returns whether a keyword of a canonical schema restricts values without affecting their type.
#[must_use]
pub fn is_constraint_keyword(keyword: &str) -> bool {
    keyword == "enum" || LIMIT_KEYWORDS.iter().any(|limit| limit.name == keyword)
}

/// The constraints on one value and on the values nested in it. Null satisfies all of them.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ValueConstraints {
    /// The non-null values of `enum` in declaration order; empty if there is no `enum`.
    allowed: Vec<JsonValue>,
    /// The canonical texts of `allowed`.
    allowed_texts: BTreeSet<Box<[u8]>>,
    limits: Vec<(&'static LimitKeyword, JsonValue)>,
    /// One entry per struct field, or one for the elements of a list or map; empty if none has constraints.
    children: Vec<ValueConstraints>,
}

impl ValueConstraints {
    pub(super) fn is_empty(&self) -> bool {
        self.allowed.is_empty() && self.limits.is_empty() && self.children.is_empty()
    }

    /// Sets the values of `enum`. Returns `None` and changes nothing unless all have the JSON type `type_name`.
    pub(super) fn allow(&mut self, type_name: &str, values: &[&Value]) -> Option<()> {
        let convert = |value: &&Value| match (type_name, value) {
            ("string", Value::String(text)) => Some(JsonValue::String(text.clone())),
            ("boolean", Value::Bool(flag)) => Some(JsonValue::Bool(*flag)),
            ("integer", Value::Number(number)) => number.as_i64().map(JsonValue::Int),
            ("number", Value::Number(number)) => stable_float(number),
            _ => None,
        };
        let mut values: Vec<JsonValue> = values.iter().map(convert).collect::<Option<_>>()?;
        values.retain(|value| self.allowed_texts.insert(value.to_text().into_bytes().into()));
        self.allowed = values;
        (!self.allowed.is_empty()).then_some(())
    }

    /// Adds a limit. Returns `None` if `limit` is not a number.
    pub(super) fn limit(&mut self, keyword: &'static LimitKeyword, limit: &Value) -> Option<()> {
        let limit = limit.as_i64().map(JsonValue::Int).or_else(|| stable_float(limit.as_number()?))?;
        self.limits.push((keyword, limit));
        Some(())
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
        keywords.extend(self.limits.iter().map(|(keyword, limit)| (keyword.name.to_owned(), limit.clone())));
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
        let found = || String::from_utf8_lossy(text);
        if !self.allowed.is_empty() && !self.allowed_texts.contains(text) {
            let allowed = JsonValue::Array(self.allowed.clone()).to_text();
            return Err(SchemaViolation::new(format!("is {}, expected one of {allowed}", found())));
        }
        let measure = match kind {
            ColumnDataType::Struct(fields) => return self.check_fields(fields, text),
            ColumnDataType::List(element) | ColumnDataType::Map(element) => {
                let is_map = matches!(kind, ColumnDataType::Map(_));
                JsonValue::Int(self.check_elements(&element.kind, is_map, text)?)
            }
            _ if self.limits.is_empty() => return Ok(()),
            ColumnDataType::String => JsonValue::Int(count_characters(text)),
            ColumnDataType::Float64 => found().parse().map_or(JsonValue::Null, JsonValue::Float),
            _ => found().parse().map_or(JsonValue::Null, JsonValue::Int),
        };
        let is_violated = |(keyword, limit): &&(&LimitKeyword, JsonValue)| {
            !compare(&measure, limit).is_some_and(|order| keyword.accepts.contains(&order))
        };
        match self.limits.iter().find(is_violated) {
            None => Ok(()),
            Some((keyword, limit)) => Err(SchemaViolation::new(format!(
                "violates \"{}\": {}, found {}",
                keyword.name,
                limit.to_text(),
                measure.to_text()
            ))),
        }
    }

    /// Checks the items of a list or the values of a map, and returns their number.
    fn check_elements(&self, kind: &ColumnDataType, is_map: bool, text: &[u8]) -> Result<i64, SchemaViolation> {
        let (mut at, mut count) = (1, 0);
        while at + 1 < text.len() {
            let start = if is_map { string_end(text, at) + 1 } else { at };
            let end = value_end(text, start);
            if let (Some(constraints), Some(value)) = (self.children.first(), text.get(start..end)) {
                constraints.check(kind, value).map_err(|violation| match is_map {
                    true => violation.in_key(String::from_utf8_lossy(&text[at..start - 1]).trim_matches('"')),
                    false => violation.at_index(count),
                })?;
            }
            (at, count) = (end + 1, count + 1);
        }
        Ok(count as i64)
    }
}

/// Converts a number to a float, unless reading the stored schema back would give another one: serde_json does not
/// round every long literal correctly, and the canonical schema must not change between starts.
fn stable_float(number: &Number) -> Option<JsonValue> {
    let float = number.as_f64()?;
    let value = JsonValue::Float(float);
    json::deserialize::<f64>(&value.to_text()).is_ok_and(|read| read == float).then_some(value)
}

/// Compares two integers exactly, and other numbers as doubles.
fn compare(value: &JsonValue, limit: &JsonValue) -> Option<Ordering> {
    let float = |number: &JsonValue| match number {
        JsonValue::Int(integer) => Some(*integer as f64),
        JsonValue::Float(float) => Some(*float),
        _ => None,
    };
    match (value, limit) {
        (JsonValue::Int(value), JsonValue::Int(limit)) => Some(value.cmp(limit)),
        _ => float(value)?.partial_cmp(&float(limit)?),
    }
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
