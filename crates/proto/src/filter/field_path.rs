//! Field paths: names such as `data.symbol` that select a column, a struct field or a map value in a canonical JSON row
//! (docs/reference/protocol.md#paths).

use crate::json::push_string;
use crate::row::index::{self, RawJsonKeyValue, RowFieldIndex};
use crate::schema::{Column, ColumnDataType, OrderedColumns, Schema};

/// A column name or a dotted path, resolved against a stream's schema.
///
/// Names may themselves contain dots. At each level the longest matching name wins, so a column called `data.symbol`
/// takes precedence over the field `symbol` of a struct `data`. Without a schema, this rule is applied to each row.
///
/// ```
/// use streamcast_proto::FieldPath;
///
/// let path = FieldPath::resolve("data.symbol", None).ok_or("no such column")?;
/// assert_eq!(path.find(br#"{"data":{"symbol":"AA"}}"#), Some(&br#""AA""#[..]));
/// assert_eq!(path.find(br#"{"data":{"symbol":"AA"},"data.symbol":1}"#), Some(&b"1"[..]));
/// assert_eq!(path.find(br#"{"data":null}"#), None);
/// # Ok::<(), &str>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct FieldPath {
    name: Box<str>,
    /// Key of the top-level column as a canonical JSON string; the whole name for [`NestedLookup::Undeclared`].
    column: Box<[u8]>,
    /// Position of the top-level column in the schema, if there is a schema.
    position: Option<usize>,
    nested: NestedLookup,
}

/// The part of a lookup below the top-level column.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum NestedLookup {
    None,
    /// Keys to follow, as canonical JSON strings.
    Declared(Box<[Box<[u8]>]>),
    /// A dotted name on a stream without a schema. Each row's keys determine where it is split.
    Undeclared,
}

/// The declaration that a [`FieldPath`] refers to.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DeclaredField<'s> {
    pub(crate) kind: &'s ColumnDataType,
    /// Whether the field or any object that contains it may be null or absent.
    pub(crate) nullable: bool,
}

impl FieldPath {
    /// Resolves `name` against a stream's schema. Returns `None` if the schema has no such column or field. A stream
    /// without a schema accepts any name.
    #[must_use]
    pub fn resolve(name: &str, schema: Option<&Schema>) -> Option<Self> {
        Self::resolve_field(name, schema).map(|(path, _)| path)
    }

    /// Like [`FieldPath::resolve`], and also returns the field's declaration if there is a schema.
    pub(crate) fn resolve_field<'s>(
        name: &str,
        schema: Option<&'s Schema>,
    ) -> Option<(Self, Option<DeclaredField<'s>>)> {
        let Some(schema) = schema else {
            let nested = if name.contains('.') { NestedLookup::Undeclared } else { NestedLookup::None };
            return Some((Self { name: name.into(), column: quoted(name), position: None, nested }, None));
        };
        let (position, mut rest) = longest_column(&schema.columns, name)?;
        let column = &schema.columns()[position];
        let (mut field, mut keys) = (DeclaredField { kind: &column.kind, nullable: column.nullable }, Vec::new());
        while let Some(remaining) = rest {
            let key;
            (key, rest, field) = match field.kind {
                ColumnDataType::Struct(fields) => {
                    let (position, rest) = longest_column(fields, remaining)?;
                    let Column { name, kind, nullable, .. } = &fields.as_slice()[position];
                    (name.as_str(), rest, DeclaredField { kind, nullable: field.nullable || *nullable })
                }
                ColumnDataType::Map(values) => {
                    let split = remaining.split_once('.').filter(|_| is_object(&values.kind));
                    let (key, rest) = split.map_or((remaining, None), |(key, rest)| (key, Some(rest)));
                    (key, rest, DeclaredField { kind: &values.kind, nullable: true })
                }
                _ => return None,
            };
            keys.push(quoted(key));
        }
        let nested = if keys.is_empty() { NestedLookup::None } else { NestedLookup::Declared(keys.into()) };
        Some((Self { name: name.into(), column: quoted(&column.name), position: Some(position), nested }, Some(field)))
    }

    /// Adapts a path to the rows of a pre-migration log, whose names may differ in case. Returns the field's type in
    /// that log, if it is declared there.
    pub(crate) fn adapt_to_earlier_log<'s>(&mut self, old_schema: &'s Schema) -> Option<&'s ColumnDataType> {
        let is_declared = self.position.take().is_some();
        if old_schema.is_any_object() {
            return None;
        }
        if !is_declared {
            return Some(Self::resolve_field(&self.name, Some(old_schema))?.1?.kind);
        }
        let (position, mut kind) = adapt_key(&mut self.column, old_schema.columns())?;
        self.position = Some(position);
        if let NestedLookup::Declared(keys) = &mut self.nested {
            for key in keys {
                kind = match kind {
                    ColumnDataType::Struct(fields) => adapt_key(key, fields.as_slice())?.1,
                    ColumnDataType::Map(values) => &values.kind,
                    _ => return None,
                };
            }
        }
        Some(kind)
    }

    /// Returns the name from which the path was resolved.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the column's name as a canonical JSON string, if the path always selects a top-level column.
    #[inline]
    pub(crate) fn top_level_key(&self) -> Option<&[u8]> {
        matches!(self.nested, NestedLookup::None).then_some(&self.column)
    }

    /// Estimates the heap memory in bytes that the keys below the top level use.
    pub(crate) fn nested_memory_bytes(&self) -> usize {
        match &self.nested {
            NestedLookup::Declared(keys) => keys.iter().map(|key| key.len() + 2 * size_of_val(key)).sum(),
            NestedLookup::None | NestedLookup::Undeclared => 0,
        }
    }

    /// Returns the JSON text of the field in a canonical row, or `None` if it is absent.
    #[must_use]
    pub fn find<'r>(&self, row: &'r [u8]) -> Option<&'r [u8]> {
        match &self.nested {
            NestedLookup::None => member(row, &self.column),
            NestedLookup::Declared(keys) => follow(member(row, &self.column)?, keys),
            NestedLookup::Undeclared => find_undeclared(index::members(row), &self.column),
        }
    }

    /// Like [`FieldPath::find`], using an `index` that was scanned from `row`.
    #[inline]
    #[must_use]
    pub fn find_indexed<'r>(&self, row: &'r [u8], index: &RowFieldIndex) -> Option<&'r [u8]> {
        match &self.nested {
            NestedLookup::None => index.value(row, self.position, &self.column),
            NestedLookup::Declared(keys) => follow(index.value(row, self.position, &self.column)?, keys),
            NestedLookup::Undeclared => match index.members(row) {
                Some(members) => find_undeclared(members, &self.column),
                None => self.find(row),
            },
        }
    }
}

/// Encodes `text` as a canonical JSON string.
pub(super) fn quoted(text: &str) -> Box<[u8]> {
    let mut quoted = Vec::new();
    push_string(&mut quoted, text);
    quoted.into()
}

/// Returns the text between the quotes of a JSON string, or `None` for any other value.
#[inline]
pub(super) fn unquoted(text: &[u8]) -> Option<&[u8]> {
    text.strip_prefix(b"\"")?.strip_suffix(b"\"")
}

fn is_object(kind: &ColumnDataType) -> bool {
    matches!(kind, ColumnDataType::Struct(_) | ColumnDataType::Map(_))
}

/// Finds the column called `name`, or else the struct or map with the longest name that is followed by a dot in `name`.
/// Returns its position and the text after that dot.
fn longest_column<'n>(columns: &OrderedColumns, name: &'n str) -> Option<(usize, Option<&'n str>)> {
    if let Some(position) = columns.find(name) {
        return Some((position, None));
    }
    let objects = columns.as_slice().iter().enumerate().filter(|(_, column)| is_object(&column.kind));
    let prefixes = objects.filter_map(|(at, column)| Some((at, name.strip_prefix(&column.name)?.strip_prefix('.')?)));
    prefixes.min_by_key(|(_, rest)| rest.len()).map(|(position, rest)| (position, Some(rest)))
}

/// Replaces the quoted `key` with its spelling in `columns`, and returns the position and type of that column.
fn adapt_key<'s>(key: &mut Box<[u8]>, columns: &'s [Column]) -> Option<(usize, &'s ColumnDataType)> {
    let keys = || columns.iter().map(|column| quoted(&column.name));
    let position =
        keys().position(|old| old == *key).or_else(|| keys().position(|old| old.eq_ignore_ascii_case(key)))?;
    *key = quoted(&columns[position].name);
    Some((position, &columns[position].kind))
}

/// Returns the value of the quoted `key` in `object`; `None` if it is absent or `object` is another kind of value.
fn member<'r>(object: &'r [u8], key: &[u8]) -> Option<&'r [u8]> {
    let found = object.starts_with(b"{").then(|| index::members(object).find(|(found, _)| *found == key));
    found.flatten().map(|(_, value)| value)
}

fn follow<'r>(value: &'r [u8], keys: &[Box<[u8]>]) -> Option<&'r [u8]> {
    keys.iter().try_fold(value, |object, key| member(object, key))
}

/// Looks up a quoted dotted `name`, starting at a row's `members`. JSON never escapes a dot, so the escaped texts can
/// be compared directly.
fn find_undeclared<'r>(members: impl Iterator<Item = RawJsonKeyValue<'r>>, name: &[u8]) -> Option<&'r [u8]> {
    let (mut value, mut rest) = longest_member(members, unquoted(name)?)?;
    while let Some(name) = rest {
        (value, rest) = longest_member(index::members(value), name)?;
    }
    Some(value)
}

/// The equivalent of [`longest_column`] for the members of an object. Returns the member's value.
fn longest_member<'r, 'n>(
    members: impl Iterator<Item = RawJsonKeyValue<'r>>,
    name: &'n [u8],
) -> Option<(&'r [u8], Option<&'n [u8]>)> {
    let mut longest: Option<(&[u8], &[u8])> = None;
    for (key, value) in members {
        match unquoted(key).and_then(|key| name.strip_prefix(key)) {
            Some([]) => return Some((value, None)),
            Some([b'.', rest @ ..])
                if value.starts_with(b"{") && longest.is_none_or(|(_, known)| rest.len() < known.len()) =>
            {
                longest = Some((value, rest));
            }
            _ => {}
        }
    }
    longest.map(|(value, rest)| (value, Some(rest)))
}
