//! Matching rows against a filter (wire.md section 6.2), on their canonical text.
//!
//! A canonical value has one text per meaning, apart from numbers: 1 may be written `1`, `1.0` or `true`. So a
//! filter's value becomes the few texts that are equal to it, and matching is comparing bytes. Numbers stay
//! mathematically exact: a text is only added for a double that equals the filter's number without rounding.

use std::collections::{BTreeSet, HashMap};

use super::binary::Encoding;
use super::columns::{Column, ColumnKind, Schema};
use super::filter::{Filter, FilterError};
use super::index::{self, Member, RowIndex};
use super::json::{Json, push_f64, push_string};

/// Terms of a filter: more than fit the 8 KiB that the Python server takes for a target.
const MAX_TERMS: usize = 2_048;

/// Up to so many terms are each searched for among the keys of a row. Of more, each key of the row is looked up among the terms:
/// `null` holds for every key that a row does not have, so that the work would otherwise grow with the filter and not with the row.
const FEW_TERMS: usize = 8;

/// Doubles from here on do not fit 128 bits. Writing out all digits of one takes up to 45 µs, so a filter may have only some.
const HUGE: f64 = 1e38;
const MAX_HUGE_NUMBERS: usize = 64;

/// About what one text of a filter takes besides its bytes, which are there five times: in its term, in a [`Dispatch`](super::Dispatch)
/// with a list of its own, in two keys, and as it was requested.
const TEXT_BYTES: usize = 160;

/// A compiled filter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Predicate {
    terms: Vec<Term>,
    /// The places of the terms by their names, if they are more than [`FEW_TERMS`].
    by_name: HashMap<Box<[u8]>, usize>,
    /// How many of the terms fail for a row without their column.
    required: usize,
    key: String,
}

/// What a filter asks of one column.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Term {
    /// The column's name as canonical JSON.
    pub(super) name: Box<[u8]>,
    /// Its place in the schema.
    pub(super) place: Option<usize>,
    /// The canonical texts that match, sorted.
    pub(super) texts: Vec<Box<[u8]>>,
    /// Whether null, and with it an absent column, matches.
    pub(super) null: bool,
}

impl Term {
    /// Has a term that was compiled without a schema match bytes as a log with the schema `then` has them: digits are small there.
    fn spell_as_stored(&mut self, then: &Schema) {
        let is_it = |column: &&Column| quoted(&column.name) == self.name;
        if let Some(&Column { kind: ColumnKind::Binary { encoding, .. }, .. }) = then.columns().iter().find(is_it) {
            self.texts = self.texts.iter().filter_map(|text| rewritten(text, encoding, encoding)).collect();
            self.texts.sort_unstable();
        }
    }
}

/// A string as a canonical row has it.
fn quoted(text: &str) -> Box<[u8]> {
    let mut quoted = Vec::new();
    push_string(&mut quoted, text);
    quoted.into()
}

impl Predicate {
    /// One that takes up to so much [memory](Predicate::memory_bytes) is never refused for that: a connection may have as much for other things.
    pub const SMALL_BYTES: usize = 48 << 10;

    /// Compiles a filter for a stream.
    ///
    /// # Errors
    /// [`FilterError::TooMany`], then [`FilterError::Column`] in the order of wire.md section 6.1.
    pub fn compile(filter: &Filter, schema: Option<&Schema>) -> Result<Predicate, FilterError> {
        let values = filter.terms.iter().flat_map(|(_, value)| members(value));
        if values.filter(|value| is_huge(value)).count() > MAX_HUGE_NUMBERS {
            return Err(FilterError::TooMany(MAX_HUGE_NUMBERS, "numbers of over 38 digits"));
        }
        if filter.terms.len() > MAX_TERMS {
            return Err(FilterError::TooMany(MAX_TERMS, "columns"));
        }
        for (column, value) in &filter.terms {
            check_shape(value, schema.is_none_or(|schema| schema.find(column).is_some()))
                .map_err(|why| FilterError::Column { column: column.clone(), why })?;
        }
        let mut terms = Vec::with_capacity(filter.terms.len());
        for (column, value) in &filter.terms {
            let place = schema.and_then(|schema| schema.find(column));
            let kind = schema.zip(place).map(|(schema, place)| &schema.columns()[place].kind);
            let term = Term::compile(column, place, kind, value)
                .map_err(|why| FilterError::Column { column: column.clone(), why })?;
            terms.push(term);
        }
        Ok(Predicate::of(terms))
    }

    fn of(terms: Vec<Term>) -> Predicate {
        let named = if terms.len() > FEW_TERMS { terms.as_slice() } else { &[] };
        Predicate {
            by_name: named.iter().enumerate().map(|(at, term)| (term.name.clone(), at)).collect(),
            required: terms.iter().filter(|term| !term.null).count(),
            key: key(&terms),
            terms,
        }
    }

    /// What every row matches.
    #[must_use]
    pub fn everything() -> Predicate {
        Predicate::of(Vec::new())
    }

    /// The same filter for the rows of a log from before a migration, with the schema `then`; it was compiled with `now`. A
    /// column keeps its type, but its bytes may have been written in another way, and its name in another case.
    #[must_use]
    pub fn for_earlier_log(&self, now: &Schema, then: &Schema) -> Predicate {
        let mut terms = self.terms.clone();
        for term in &mut terms {
            let Some(column) = term.place.map(|place| &now.columns()[place]) else {
                term.spell_as_stored(then);
                continue;
            };
            let is_it = |before: &Column| before.name.eq_ignore_ascii_case(&column.name);
            term.place = then.columns().iter().position(is_it).filter(|_| !then.is_any_object());
            if let Some(place) = term.place {
                term.name = quoted(&then.columns()[place].name);
            }
            let ColumnKind::Binary { encoding, .. } = column.kind else { continue };
            match term.place.map(|place| &then.columns()[place].kind) {
                Some(ColumnKind::Binary { encoding: before, .. }) => {
                    term.texts = term.texts.iter().filter_map(|text| rewritten(text, encoding, *before)).collect();
                }
                // Without a schema digits stayed as they were sent.
                None if encoding == Encoding::Base16 => {
                    let capitals = term.texts.iter().filter(|text| text.starts_with(b"\""));
                    let capitals: Vec<Box<[u8]>> = capitals.map(|text| text.to_ascii_uppercase().into()).collect();
                    term.texts.extend(capitals);
                }
                _ => {}
            }
            term.texts.sort_unstable();
        }
        Predicate::of(terms)
    }

    /// A text that two filters of one stream share exactly if they match the same rows by construction; it is
    /// the same for reordered terms and members and for other forms of a number.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.key
    }

    /// About the memory that a subscriber with this filter takes for it, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let names = self.by_name.keys().map(|name| name.len() + size_of::<(Box<[u8]>, usize)>());
        let texts = self.terms.iter().map(|term| (term.texts.len() + 1) * TEXT_BYTES);
        names.chain(texts).sum::<usize>() + 5 * self.key.len()
    }

    pub(super) fn terms(&self) -> &[Term] {
        &self.terms
    }

    /// Whether a canonical row matches. It is read only as far as it takes to know.
    #[must_use]
    pub fn matches(&self, row: &[u8]) -> bool {
        self.matches_members(index::members(row))
    }

    /// Whether the canonical row that `index` was scanned from matches; `index` must have been scanned with the
    /// schema the predicate was compiled with.
    #[inline]
    #[must_use]
    pub fn matches_indexed(&self, row: &[u8], index: &RowIndex) -> bool {
        if self.terms.len() > FEW_TERMS
            && let Some(members) = index.members(row)
        {
            return self.matches_members(members);
        }
        self.terms.iter().all(|term| term.matches(index.value(row, term.place, &term.name)))
    }

    /// Goes by the keys of a row, which has none of them twice.
    fn matches_members<'r>(&self, mut members: impl Iterator<Item = Member<'r>>) -> bool {
        let (mut unseen, mut required) = (self.terms.len(), self.required);
        while unseen > 0
            && let Some((name, value)) = members.next()
        {
            let Some(term) = self.term(name) else { continue };
            if !term.matches(Some(value)) {
                return false;
            }
            unseen -= 1;
            required = required.saturating_sub(usize::from(!term.null));
        }
        required == 0
    }

    #[inline]
    fn term(&self, name: &[u8]) -> Option<&Term> {
        if self.terms.len() > FEW_TERMS {
            self.by_name.get(name).map(|at| &self.terms[*at])
        } else {
            self.terms.iter().find(|term| *term.name == *name)
        }
    }
}

/// The canonical text of bytes.
fn quoted_bytes(bytes: &[u8], encoding: Encoding) -> Box<[u8]> {
    let mut quoted = vec![b'"'];
    encoding.encode(bytes, &mut quoted);
    quoted.push(b'"');
    quoted.into()
}

/// The canonical text of the same bytes in another encoding; `None` for a text that is not one of bytes.
fn rewritten(text: &[u8], from: Encoding, to: Encoding) -> Option<Box<[u8]>> {
    let mut bytes = Vec::new();
    from.decode(str::from_utf8(text.strip_prefix(b"\"")?.strip_suffix(b"\"")?).ok()?, &mut bytes)?;
    Some(quoted_bytes(&bytes, to))
}

/// The values that a term compares with.
fn members(value: &Json) -> &[Json] {
    if let Json::Array(items) = value { items } else { std::slice::from_ref(value) }
}

fn is_huge(value: &Json) -> bool {
    match value {
        Json::Float(value) => value.abs() >= HUGE,
        Json::Wide(digits) => digits.parse::<i128>().is_err(),
        _ => false,
    }
}

fn check_shape(value: &Json, declared: bool) -> Result<(), &'static str> {
    if !declared {
        return Err("the stream has no such column");
    }
    match value {
        Json::Object(_) => Err("takes a scalar or an array of them, no object"),
        Json::Array(items) if items.is_empty() => Err("an empty array matches nothing; name at least one value"),
        Json::Array(items) if items.iter().any(|item| matches!(item, Json::Array(_) | Json::Object(_))) => {
            Err("an array may hold only null, booleans, numbers and strings")
        }
        _ => Ok(()),
    }
}

impl Term {
    fn compile(
        column: &str,
        place: Option<usize>,
        kind: Option<&ColumnKind>,
        value: &Json,
    ) -> Result<Term, &'static str> {
        if kind.is_some_and(ColumnKind::is_nested) {
            return Err("structs, lists and maps cannot be compared");
        }
        let mut texts = BTreeSet::new();
        let mut null = false;
        for value in members(value) {
            match (kind, value) {
                (_, Json::Null) => null = true,
                (Some(ColumnKind::Binary { encoding, .. }), Json::String(text)) => {
                    let mut bytes = Vec::new();
                    encoding.decode(text, &mut bytes).ok_or("the text does not decode as the column's bytes")?;
                    texts.insert(quoted_bytes(&bytes, *encoding));
                }
                (_, Json::String(text)) => {
                    texts.insert(quoted(text));
                }
                (_, value) => texts.extend(number_texts(value)),
            }
        }
        Ok(Term { name: quoted(column), place, texts: texts.into_iter().collect(), null })
    }

    #[inline]
    fn matches(&self, value: Option<&[u8]>) -> bool {
        match value {
            None | Some(b"null") => self.null,
            Some(value) if self.texts.len() <= 8 => self.texts.iter().any(|text| **text == *value),
            Some(value) => self.texts.binary_search_by(|text| (**text).cmp(value)).is_ok(),
        }
    }
}

/// Every canonical text of a value that equals a number or boolean; none for anything else.
fn number_texts(value: &Json) -> Vec<Box<[u8]>> {
    let (integer, double) = match value {
        Json::Bool(value) => (Some(i64::from(*value).to_string()), Some(f64::from(*value))),
        Json::Int(value) => (Some(value.to_string()), exact_double(&value.to_string())),
        Json::Wide(digits) => (Some(digits.clone()), exact_double(digits)),
        Json::Float(value) if value.fract() == 0.0 => (Some(all_digits(*value)), Some(*value)),
        Json::Float(value) => (None, Some(*value)),
        _ => return Vec::new(),
    };
    let mut texts = Vec::new();
    match integer.as_deref() {
        Some("0" | "-0") => {
            return ["0", "0.0", "-0.0", "false"].map(|text| text.as_bytes().into()).to_vec();
        }
        Some("1") => texts.push("true".as_bytes().into()),
        _ => {}
    }
    texts.extend(integer.map(|digits| digits.into_bytes().into_boxed_slice()));
    if let Some(double) = double {
        let mut text = Vec::new();
        push_f64(&mut text, double);
        texts.push(text.into());
    }
    texts
}

/// The integer that an integral double is, never rounded.
fn all_digits(double: f64) -> String {
    if double.abs() < HUGE { (double as i128).to_string() } else { format!("{double:.0}") }
}

/// The double that equals an integer exactly, if there is one.
fn exact_double(digits: &str) -> Option<f64> {
    let double = digits.parse::<f64>().ok().filter(|double| double.is_finite())?;
    if all_digits(double) == digits { Some(double) } else { None }
}

/// The canonical text of a compiled filter.
fn key(terms: &[Term]) -> String {
    let mut terms: Vec<&Term> = terms.iter().collect();
    terms.sort_by(|one, other| one.name.cmp(&other.name));
    let mut key = String::from("{");
    for term in terms {
        key.push_str(&String::from_utf8_lossy(&term.name));
        key.push('=');
        if term.null {
            key.push_str("null,");
        }
        for text in &term.texts {
            key.push_str(&String::from_utf8_lossy(text));
            key.push(',');
        }
        key.push(';');
    }
    key.push('}');
    key
}
