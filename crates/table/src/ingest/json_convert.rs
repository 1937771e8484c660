//! Rewrites an NDJSON row in the form in which rows are published: `1.0` as an integer, timestamps in the column's
//! unit, and strings as numbers. Numbers are converted from their text, so no digit is lost.

use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;
use streamcast_columnar::{
    IngestOptions, Spelling, SpellingSurvey, TimeConverter, abbreviate, is_missing_word, parse_float, parse_integer,
    text_to_date,
};
use streamcast_proto::json::{self, push_i64, push_plain_string, push_string};
use streamcast_proto::{Column, ColumnDataType, Schema, write_date, write_timestamp};

use super::column_names::match_columns;

/// The members of a JSON object in their order, with unparsed values.
pub(super) struct JsonMembers<'a>(pub Vec<(String, &'a RawValue)>);

impl<'a> JsonMembers<'a> {
    /// Returns `None` unless `text` is a valid JSON object.
    pub(super) fn parse(text: &'a [u8]) -> Option<Self> {
        json::deserialize(text).ok()
    }

    /// Returns the index of each member's column.
    pub(super) fn columns(&self, schema: &Schema) -> Vec<Option<usize>> {
        match_columns(&self.0.iter().map(|(key, _)| key).collect::<Vec<_>>(), schema)
    }
}

impl<'de> Deserialize<'de> for JsonMembers<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(JsonMembers(Vec::new()))
    }
}

impl<'de> Visitor<'de> for JsonMembers<'de> {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(member) = map.next_entry()? {
            self.0.push(member);
        }
        Ok(self)
    }
}

/// Converts a row. Values that need no conversion, or have none, are copied for the publish parser to validate.
pub(super) fn convert_row(
    row: &JsonMembers<'_>,
    schema: &Schema,
    survey: &SpellingSurvey,
    options: &IngestOptions,
) -> Result<Vec<u8>, String> {
    let mut out = vec![b'{'];
    for ((key, value), index) in row.0.iter().zip(row.columns(schema)) {
        let Some(index) = index else {
            if !options.ignore_extra_columns {
                push_key(&mut out, key);
                out.extend_from_slice(value.get().as_bytes());
            }
            continue;
        };
        let key = &schema.columns()[index].name;
        push_key(&mut out, key);
        let mut converter =
            JsonValueConverter { out: &mut out, column: key, spelling: survey.spelling(index), options };
        converter
            .push(value.get(), Some(&schema.columns()[index].kind))
            .map_err(|reason| format!("column {key:?} {reason} (value: {})", abbreviate(value.get())))?;
    }
    if options.ignore_extra_columns && out.len() == 1 && !row.0.is_empty() {
        return Err("the row has none of the stream's columns".to_owned());
    }
    out.push(b'}');
    Ok(out)
}

fn push_key(out: &mut Vec<u8>, key: &str) {
    if out.last() != Some(&b'{') {
        out.push(b',');
    }
    push_string(out, key);
    out.push(b':');
}

struct JsonValueConverter<'a> {
    out: &'a mut Vec<u8>,
    column: &'a str,
    spelling: Spelling,
    options: &'a IngestOptions,
}

impl JsonValueConverter<'_> {
    /// Appends the JSON value `text`, converted to `kind`. The depth of the schema bounds the recursion.
    fn push(&mut self, text: &str, kind: Option<&ColumnDataType>) -> Result<(), String> {
        let is_number = text.starts_with(|first: char| first == '-' || first.is_ascii_digit());
        let members = || JsonMembers::parse(text.as_bytes());
        let string = if text.starts_with('"') { json::deserialize::<String>(text).ok() } else { None };
        let is_text = matches!(kind, None | Some(ColumnDataType::String | ColumnDataType::Binary { .. }));
        let is_null_word = self.options.null_words.iter().any(|word| word == string.as_deref().unwrap_or(text));
        match kind {
            _ if is_null_word || (!is_text && string.as_deref().is_some_and(is_missing_word)) => {
                self.out.extend_from_slice(b"null");
            }
            Some(
                ColumnDataType::Int32
                | ColumnDataType::Int64
                | ColumnDataType::Float32
                | ColumnDataType::Float64
                | ColumnDataType::Decimal { .. },
            ) if let Some(string) = &string => {
                let mut literal = String::new();
                self.spelling.read_number(string, &mut literal)?;
                self.push(&literal, kind)?;
            }
            Some(ColumnDataType::Int32 | ColumnDataType::Int64) if let Some(value) = parse_integer(text) => {
                push_i64(self.out, value);
            }
            Some(kind @ (ColumnDataType::Float32 | ColumnDataType::Float64)) if is_number => {
                let value = parse_float(text, *kind == ColumnDataType::Float32)?;
                self.out.extend_from_slice(format!("{value:e}").as_bytes());
            }
            Some(ColumnDataType::Decimal { .. }) if is_number => push_plain_string(self.out, text),
            Some(kind @ (ColumnDataType::Timestamp | ColumnDataType::EpochTime(_)))
                if is_number || string.is_some() =>
            {
                let time = TimeConverter::new(kind, self.column, self.spelling, self.options);
                let value = time.convert_text(string.as_deref().unwrap_or(text))?;
                if *kind == ColumnDataType::Timestamp {
                    self.out.push(b'"');
                    write_timestamp(self.out, value);
                    self.out.push(b'"');
                } else {
                    push_i64(self.out, value);
                }
            }
            Some(ColumnDataType::Date) if is_number || string.is_some() => {
                let days = text_to_date(string.as_deref().unwrap_or(text), self.spelling, self.options)?;
                self.out.push(b'"');
                write_date(self.out, days);
                self.out.push(b'"');
            }
            Some(ColumnDataType::Struct(fields)) if let Some(members) = members() => {
                let field = |key: &str| fields.as_slice().iter().find(|field| field.name == key);
                self.push_object(&members, |key| field(key).map(|Column { kind, .. }| kind))?;
            }
            Some(ColumnDataType::Map(values)) if let Some(members) = members() => {
                self.push_object(&members, |_| Some(&values.kind))?;
            }
            Some(ColumnDataType::List(items)) if let Ok(list) = json::deserialize::<Vec<&RawValue>>(text) => {
                self.out.push(b'[');
                for (index, item) in list.into_iter().enumerate() {
                    if index > 0 {
                        self.out.push(b',');
                    }
                    self.push(item.get(), Some(&items.kind))?;
                }
                self.out.push(b']');
            }
            _ => self.out.extend_from_slice(text.as_bytes()),
        }
        Ok(())
    }

    fn push_object<'k>(
        &mut self,
        members: &JsonMembers<'_>,
        kind_of: impl Fn(&str) -> Option<&'k ColumnDataType>,
    ) -> Result<(), String> {
        self.out.push(b'{');
        for (key, value) in &members.0 {
            push_key(self.out, key);
            self.push(value.get(), kind_of(key))?;
        }
        self.out.push(b'}');
        Ok(())
    }
}
