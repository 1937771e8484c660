//! Common interface over simd-json's tape and the strict parser's tree, so that one encoder serves both parsers.

use simd_json::StaticNode;

use crate::json::{JsonObjectBuilder, JsonValue};

/// A JSON integer outside the `i64` range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BigInteger<'a> {
    /// An integer above `i64::MAX` that fits in a `u64`.
    Unsigned(u64),
    /// An integer as canonical decimal digits, with an optional `-`.
    Digits(&'a str),
}

/// Borrowed view of one parsed JSON value, independent of the parser.
#[derive(Debug)]
pub enum JsonValueView<'a, N: JsonNode<'a>> {
    /// JSON `null`.
    Null,
    /// JSON `true` or `false`.
    Bool(bool),
    /// An integer that fits in an `i64`.
    Int(i64),
    /// An integer outside the `i64` range.
    BigInt(BigInteger<'a>),
    /// A finite 64-bit float.
    Float(f64),
    /// A JSON string with its escapes decoded.
    String(&'a str),
    /// A JSON array, as an iterator over its items.
    Array(N::Items),
    /// A JSON object, as an iterator over its entries. Keys may repeat; the last value wins, at the key's first
    /// position.
    Object(N::Entries),
}

impl<'a, N: JsonNode<'a>> JsonValueView<'a, N> {
    /// Copies the value into an owned JSON tree.
    #[must_use]
    pub(crate) fn into_json(self) -> JsonValue {
        match self {
            JsonValueView::Null => JsonValue::Null,
            JsonValueView::Bool(value) => JsonValue::Bool(value),
            JsonValueView::Int(value) => JsonValue::Int(value),
            JsonValueView::BigInt(BigInteger::Unsigned(value)) => JsonValue::BigInt(value.to_string()),
            JsonValueView::BigInt(BigInteger::Digits(digits)) => JsonValue::BigInt(digits.to_owned()),
            JsonValueView::Float(value) => JsonValue::Float(value),
            JsonValueView::String(text) => JsonValue::String(text.to_owned()),
            JsonValueView::Array(items) => JsonValue::Array(items.map(|item| item.view().into_json()).collect()),
            JsonValueView::Object(entries) => JsonValue::Object(collect_members::<N>(entries)),
        }
    }
}

/// Collects the entries of a JSON object into owned members with unique keys.
pub(crate) fn collect_members<'a, N: JsonNode<'a>>(entries: N::Entries) -> Vec<(String, JsonValue)> {
    let mut members = JsonObjectBuilder::default();
    for (key, value) in entries {
        members.insert(key.to_owned(), value.view().into_json());
    }
    members.into_vec()
}

/// Handle to a value in a parsed JSON document.
pub trait JsonNode<'a>: Copy + Sized {
    /// Iterator over the items of an array.
    type Items: Iterator<Item = Self> + Clone;
    /// Iterator over the key-value pairs of an object.
    type Entries: ExactSizeIterator<Item = (&'a str, Self)> + Clone;

    /// Returns the value's type and contents.
    fn view(self) -> JsonValueView<'a, Self>;

    /// Returns the canonical text of a number that [`Self::view`] rounds, if the parser has kept it.
    #[inline]
    fn long_float_text(self) -> Option<&'a str> {
        None
    }
}

impl<'a> JsonNode<'a> for &'a JsonValue {
    type Items = std::slice::Iter<'a, JsonValue>;
    type Entries = JsonObjectIter<'a>;

    fn view(self) -> JsonValueView<'a, Self> {
        match self {
            JsonValue::Null => JsonValueView::Null,
            JsonValue::Bool(value) => JsonValueView::Bool(*value),
            JsonValue::Int(value) => JsonValueView::Int(*value),
            JsonValue::BigInt(digits) => JsonValueView::BigInt(BigInteger::Digits(digits)),
            JsonValue::Float(value) | JsonValue::LongFloat { nearest: value, .. } => JsonValueView::Float(*value),
            JsonValue::String(text) => JsonValueView::String(text),
            JsonValue::Array(items) => JsonValueView::Array(items.iter()),
            JsonValue::Object(entries) => JsonValueView::Object(JsonObjectIter(entries.iter())),
        }
    }

    fn long_float_text(self) -> Option<&'a str> {
        if let JsonValue::LongFloat { text, .. } = self { Some(text) } else { None }
    }
}

/// Iterator over the entries of an object in the strict parser's tree.
#[derive(Debug, Clone)]
pub struct JsonObjectIter<'a>(std::slice::Iter<'a, (String, JsonValue)>);

impl<'a> Iterator for JsonObjectIter<'a> {
    type Item = (&'a str, &'a JsonValue);

    fn next(&mut self) -> Option<Self::Item> {
        self.0.next().map(|(key, value)| (key.as_str(), value))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.0.size_hint()
    }
}

impl ExactSizeIterator for JsonObjectIter<'_> {}

/// A value on a simd-json tape. Tape nodes are in document order, with each container before its contents.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SimdJsonNode<'a> {
    /// The rest of the simd-json tape (its flat array of parsed nodes), starting at this value's first node.
    rest: &'a [simd_json::Node<'a>],
}

impl<'a> SimdJsonNode<'a> {
    /// Returns the document's root value, or `None` if the tape is empty.
    #[must_use]
    pub(crate) fn root(tape: &'a simd_json::Tape<'a>) -> Option<Self> {
        if tape.0.is_empty() { None } else { Some(SimdJsonNode { rest: &tape.0 }) }
    }

    /// Returns the number of tape nodes that the value occupies.
    #[inline]
    fn node_count(self) -> usize {
        match self.rest[0] {
            simd_json::Node::Object { count, .. } | simd_json::Node::Array { count, .. } => 1 + count,
            simd_json::Node::String(_) | simd_json::Node::Static(_) => 1,
        }
    }
}

impl<'a> JsonNode<'a> for SimdJsonNode<'a> {
    type Items = SimdJsonArrayIter<'a>;
    type Entries = SimdJsonObjectIter<'a>;

    #[inline]
    fn view(self) -> JsonValueView<'a, Self> {
        match self.rest[0] {
            simd_json::Node::Static(StaticNode::Null) => JsonValueView::Null,
            simd_json::Node::Static(StaticNode::Bool(value)) => JsonValueView::Bool(value),
            simd_json::Node::Static(StaticNode::I64(value)) => JsonValueView::Int(value),
            simd_json::Node::Static(StaticNode::U64(value)) => match i64::try_from(value) {
                Ok(value) => JsonValueView::Int(value),
                Err(_) => JsonValueView::BigInt(BigInteger::Unsigned(value)),
            },
            simd_json::Node::Static(StaticNode::F64(value)) => JsonValueView::Float(value),
            simd_json::Node::String(text) => JsonValueView::String(text),
            simd_json::Node::Array { len, .. } => {
                JsonValueView::Array(SimdJsonArrayIter { rest: &self.rest[1..], remaining: len })
            }
            simd_json::Node::Object { len, .. } => {
                JsonValueView::Object(SimdJsonObjectIter { rest: &self.rest[1..], remaining: len })
            }
        }
    }
}

/// Iterator over the items of an array on a simd-json tape.
#[derive(Debug, Clone)]
pub(crate) struct SimdJsonArrayIter<'a> {
    rest: &'a [simd_json::Node<'a>],
    remaining: usize,
}

impl<'a> Iterator for SimdJsonArrayIter<'a> {
    type Item = SimdJsonNode<'a>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        self.remaining = self.remaining.checked_sub(1)?;
        let item = SimdJsonNode { rest: self.rest };
        self.rest = &self.rest[item.node_count()..];
        Some(item)
    }
}

/// Iterator over the entries of an object on a simd-json tape.
#[derive(Debug, Clone)]
pub(crate) struct SimdJsonObjectIter<'a> {
    rest: &'a [simd_json::Node<'a>],
    remaining: usize,
}

impl<'a> Iterator for SimdJsonObjectIter<'a> {
    type Item = (&'a str, SimdJsonNode<'a>);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        self.remaining = self.remaining.checked_sub(1)?;
        let simd_json::Node::String(key) = self.rest[0] else { return None };
        let value = SimdJsonNode { rest: &self.rest[1..] };
        self.rest = &self.rest[1 + value.node_count()..];
        Some((key, value))
    }

    #[inline]
    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.remaining, Some(self.remaining))
    }
}

impl ExactSizeIterator for SimdJsonObjectIter<'_> {}
