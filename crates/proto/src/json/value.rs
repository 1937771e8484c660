//! Lossless JSON tree that preserves key order, the distinction between `1` and `1.0`, and every digit of a number.

use std::collections::HashMap;

use super::encode::{push_f64, push_i64, push_string};

/// A parsed JSON value. Object keys are unique: a duplicate key keeps its first position and its last value.
#[derive(Debug, Clone, PartialEq)]
pub enum JsonValue {
    /// JSON `null`.
    Null,
    /// JSON `true` or `false`.
    Bool(bool),
    /// An integer literal that fits in an `i64`.
    Int(i64),
    /// An integer literal outside the `i64` range, as decimal digits with an optional `-`.
    BigInt(String),
    /// A number literal with a fraction or an exponent; always finite.
    Float(f64),
    /// A number literal with a fraction or an exponent, and with digits that a double would lose.
    LongFloat {
        /// The nearest double, which a float column stores.
        nearest: f64,
        /// The canonical text of the exact value.
        text: Box<str>,
    },
    /// A JSON string with its escapes decoded.
    String(String),
    /// A JSON array.
    Array(Vec<JsonValue>),
    /// A JSON object, with members in order of first occurrence.
    Object(Vec<(String, JsonValue)>),
}

impl JsonValue {
    /// Converts to a [`serde_json::Value`], preserving key order. Long floats, and integers outside the `i64` range,
    /// become doubles and lose precision.
    #[must_use]
    pub fn to_value(&self) -> serde_json::Value {
        use serde_json::Value;
        match self {
            Self::Null => Value::Null,
            Self::Bool(flag) => Value::Bool(*flag),
            Self::Int(number) => Value::from(*number),
            Self::BigInt(digits) => Value::from(digits.parse::<f64>().unwrap_or(f64::MAX)),
            Self::Float(number) | Self::LongFloat { nearest: number, .. } => Value::from(*number),
            Self::String(text) => Value::from(text.as_str()),
            Self::Array(items) => Value::Array(items.iter().map(Self::to_value).collect()),
            Self::Object(members) => {
                Value::Object(members.iter().map(|(key, value)| (key.clone(), value.to_value())).collect())
            }
        }
    }

    /// Appends the value's canonical JSON to `out` (docs/reference/column-types.md#canonical-encoding).
    pub(crate) fn push_text(&self, out: &mut Vec<u8>) {
        match self {
            JsonValue::Null => out.extend_from_slice(b"null"),
            JsonValue::Bool(true) => out.extend_from_slice(b"true"),
            JsonValue::Bool(false) => out.extend_from_slice(b"false"),
            JsonValue::Int(value) => push_i64(out, *value),
            JsonValue::BigInt(digits) => out.extend_from_slice(digits.as_bytes()),
            JsonValue::Float(value) => push_f64(out, *value),
            JsonValue::LongFloat { text, .. } => out.extend_from_slice(text.as_bytes()),
            JsonValue::String(text) => push_string(out, text),
            JsonValue::Array(items) => {
                out.push(b'[');
                for (index, item) in items.iter().enumerate() {
                    if index > 0 {
                        out.push(b',');
                    }
                    item.push_text(out);
                }
                out.push(b']');
            }
            JsonValue::Object(entries) => {
                out.push(b'{');
                for (index, (key, value)) in entries.iter().enumerate() {
                    if index > 0 {
                        out.push(b',');
                    }
                    push_string(out, key);
                    out.push(b':');
                    value.push_text(out);
                }
                out.push(b'}');
            }
        }
    }

    /// Returns the value's canonical JSON text.
    #[must_use]
    pub fn to_text(&self) -> String {
        let mut out = Vec::new();
        self.push_text(&mut out);
        // The UTF-8 conversion cannot fail, because the JSON text was built only from `str` contents and ASCII
        // literals.
        String::from_utf8(out).unwrap_or_default()
    }

    /// Returns the nesting depth of arrays and objects: 0 for a scalar, 1 for a flat array or object.
    #[must_use]
    pub fn depth(&self) -> usize {
        match self {
            JsonValue::Array(items) => 1 + items.iter().map(Self::depth).max().unwrap_or(0),
            JsonValue::Object(members) => 1 + members.iter().map(|(_, value)| value.depth()).max().unwrap_or(0),
            _ => 0,
        }
    }

    /// Describes the JSON type for error messages, such as "an integer".
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            JsonValue::Null => "null",
            JsonValue::Bool(_) => "a boolean",
            JsonValue::Int(_) | JsonValue::BigInt(_) => "an integer",
            JsonValue::Float(_) | JsonValue::LongFloat { .. } => "a number with a fraction or exponent",
            JsonValue::String(_) => "a string",
            JsonValue::Array(_) => "an array",
            JsonValue::Object(_) => "an object",
        }
    }
}

/// Objects with at least this many keys use a hash map to find duplicate keys.
const HASH_KEYS_THRESHOLD: usize = 16;

/// Builder for a JSON object. A duplicate key keeps its first position and takes the last value.
#[derive(Debug, Default)]
pub struct JsonObjectBuilder {
    list: Vec<(String, JsonValue)>,
    positions: Option<HashMap<String, usize>>,
}

impl JsonObjectBuilder {
    /// Inserts a member or replaces the value of an existing key. Returns whether the key was new.
    pub(crate) fn insert(&mut self, key: String, value: JsonValue) -> bool {
        match self.find(&key) {
            Some(position) => {
                self.list[position].1 = value;
                false
            }
            None => {
                if let Some(positions) = &mut self.positions {
                    positions.insert(key.clone(), self.list.len());
                }
                self.list.push((key, value));
                true
            }
        }
    }

    fn find(&mut self, key: &str) -> Option<usize> {
        if self.list.len() < HASH_KEYS_THRESHOLD {
            return self.list.iter().position(|(existing, _)| existing == key);
        }
        let positions = self.positions.get_or_insert_with(|| {
            self.list.iter().enumerate().map(|(position, (existing, _))| (existing.clone(), position)).collect()
        });
        positions.get(key).copied()
    }

    /// Returns the members in insertion order.
    #[must_use]
    pub(crate) fn into_vec(self) -> Vec<(String, JsonValue)> {
        self.list
    }
}
