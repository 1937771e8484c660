//! Infers a stream's schema from all rows of a data file, such that the file then loads without loss.

use std::collections::HashMap;
use std::io::Cursor;
use std::path::Path;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, RecordBatch};
use arrow::compute::max;
use arrow::datatypes::{DataType, Field, TimeUnit, TimestampNanosecondType, UInt64Type};
use bytes::Bytes;
use serde_json::value::RawValue;
use serde_json::{Map, Value, json};
use streamcast_columnar::{
    IngestChunkError, IngestFormat, IngestOptions, InputFileError, MAX_TABLE_NESTING, NumberText, OFFSET_COLUMN,
    SourceBatches, Spelling, TIMESTAMP_COLUMN, abbreviate, cast_exact, find_nans, index_column_names,
};
use streamcast_proto::{EpochUnit, MAX_DECIMAL_PRECISION, Schema, json};

use super::error::IngestError;
use super::input::{InputFile, InputMember, TextInput};
use super::json_convert::JsonMembers;
use super::ndjson::next_object;
use super::source::{SourceRows, read_guarded, text_error};
use super::text_profile::{TextProfile, TextType, merge_digits};

/// Maximum number of distinct keys in the objects at one path. More suggest that the keys are data.
const MAX_FIELDS: usize = 10_000;

/// Infers a JSON Schema from a Parquet, Arrow, CSV or NDJSON file (docs/guides/load-files.md). Reads the whole file.
///
/// Columns are nullable unless the file declares otherwise. Column names are not validated.
///
/// ```
/// use streamcast_columnar::IngestOptions;
/// use streamcast_table::{InputFile, infer_schema};
///
/// let file = tempfile::NamedTempFile::new()?;
/// std::fs::write(&file, "at;price\n2025-03-04 05:06:07Z;1.5\n")?;
/// let schema = infer_schema(&InputFile::open(file.path())?, &IngestOptions::default())?;
/// assert_eq!(schema["properties"]["at"]["format"], "date-time");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Errors
/// If the file cannot be read, has no columns, or has a column whose values have no common type.
pub fn infer_schema(input: &InputFile, options: &IngestOptions) -> Result<Value, IngestError> {
    infer_from_members(input.name(), input.members(0, options, Arc::default())?, options)
}

/// Like [`infer_schema`], for the CSV or NDJSON text of a file called `name`. Nothing is decompressed, so the size of
/// `text` bounds the time and the memory.
///
/// # Errors
/// As for [`infer_schema`], or if `text` has another format.
pub fn infer_text_schema(name: &Path, text: Bytes, options: &IngestOptions) -> Result<Value, IngestError> {
    let member = InputMember::from_stream(name, Cursor::new(text))?;
    let format = member.detect_format(options);
    if !matches!(format, Some(IngestFormat::Csv | IngestFormat::Ndjson)) {
        let cause = InputFileError::unreadable("it is neither CSV nor NDJSON");
        return Err(IngestError::InvalidFile { path: name.to_owned(), cause });
    }
    infer_from_members(name, std::iter::once(Ok(member)), &IngestOptions { format, ..options.clone() })
}

fn infer_from_members(
    input_name: &Path,
    members: impl Iterator<Item = Result<InputMember, IngestError>>,
    options: &IngestOptions,
) -> Result<Value, IngestError> {
    let (mut columns, mut indexes) = (InferredFields::default(), Vec::new());
    for member in members {
        let member = member?;
        let name = member.name.clone();
        let rows = SourceRows::open(member, options, None)?;
        // The row numbers of errors count from the start of the member.
        read_guarded(&name, 0, || match rows {
            SourceRows::Lines(lines) => columns.add_lines(lines, options),
            SourceRows::Batches(batches) => columns.add_batches(batches, &mut indexes, options),
        })?;
    }
    let invalid = |cause| IngestError::InvalidFile { path: input_name.to_owned(), cause };
    columns.settle_spellings();
    for (name, type_name) in &options.column_types {
        let column = columns.list.iter_mut().find(|(other, _)| other == name);
        let (Some((_, column)), Some(spec)) = (column, column_type_schema(type_name)) else {
            let reason = format!("is not in the file, or {type_name:?} is no type; see --column-type");
            return Err(invalid(InputFileError::AmbiguousColumn { column: name.clone(), reason }));
        };
        *column =
            InferredType { kind: InferredKind::Declared(spec), required: column.required, ..InferredType::default() };
    }
    columns.list.retain(|(name, column)| {
        let is_reserved = [OFFSET_COLUMN, TIMESTAMP_COLUMN].contains(&name.as_str());
        if is_reserved {
            options.warnings.add(name, "is reserved and was left out; load the file with --ignore-extra-columns");
        }
        let has_row_numbers = indexes.contains(name) && column.is_integer();
        !is_reserved && !has_row_numbers
    });
    if columns.list.is_empty() {
        return Err(invalid(InputFileError::unreadable("the file has no columns")));
    }
    columns.to_schema("", options).map_err(invalid)
}

/// Returns the JSON Schema of a type in [`IngestOptions::column_types`], or `None` if there is no such type.
pub fn column_type_schema(name: &str) -> Option<Value> {
    let spec = match name {
        "string" | "boolean" | "integer" | "number" => json!({"type": name}),
        "int32" | "int64" => json!({"type": "integer", "format": name}),
        "float" | "double" => json!({"type": "number", "format": name}),
        _ if EpochUnit::from_format_name(name).is_some() => json!({"type": "integer", "format": name}),
        _ => json!({"type": "string", "format": name}),
    };
    let row = json!({"type": "object", "properties": {"column": spec}, "required": ["column"]});
    Schema::compile_new(&row, true).is_ok().then_some(spec)
}

fn decimal_for(number: NumberText) -> Option<Value> {
    number.decimal_type().map(|(precision, scale)| decimal(precision, scale))
}

fn number_schema(number: NumberText) -> Value {
    match decimal_for(number) {
        _ if number.fits_i64 => json!({"type": "integer"}),
        Some(decimal) if !number.fits_f64 => decimal,
        _ => json!({"type": "number"}),
    }
}

fn time_schema(needs_nanos: bool) -> Value {
    if needs_nanos {
        json!({"type": "integer", "format": "epoch-ns"})
    } else {
        json!({"type": "string", "format": "date-time"})
    }
}

fn decimal(precision: u8, scale: i64) -> Value {
    json!({"type": "string", "format": format!("decimal({precision},{scale})")})
}

/// The narrowest type that holds the values seen so far, other than strings.
#[derive(Debug, Default)]
enum InferredKind {
    #[default]
    Null,
    Bool,
    Number(NumberText),
    Time {
        needs_nanos: bool,
    },
    /// Values that have no column type, and load as text.
    Text,
    /// The JSON Schema of a type that the file declares.
    Declared(Value),
    Struct(InferredFields),
    List(Box<InferredType>),
    Map(Box<InferredType>),
}

impl InferredKind {
    /// Widens a scalar type to hold `other` too.
    fn merge(&mut self, other: Self) -> Result<(), String> {
        match (&mut *self, other) {
            (_, Self::Null) | (Self::Bool, Self::Bool) | (Self::Text, Self::Text) => {}
            (Self::Null, other) => *self = other,
            (Self::Number(seen), Self::Number(new)) => {
                *seen = seen.merge(new);
            }
            (Self::Time { needs_nanos }, Self::Time { needs_nanos: new }) => *needs_nanos |= new,
            (Self::Declared(seen), Self::Declared(new)) if *seen == new => {}
            _ => return Err(MIXED_TYPES.to_owned()),
        }
        Ok(())
    }
}

const MIXED_TYPES: &str = "has values of different types";

#[derive(Debug, Default)]
struct InferredType {
    kind: InferredKind,
    required: bool,
    /// The strings and CSV cells, if there are any.
    texts: Option<Box<TextProfile>>,
    /// Whether `texts` are CSV cells, whose quotes say nothing about their type.
    is_csv: bool,
}

impl InferredType {
    fn texts(&mut self, options: &IngestOptions, delimiter: Option<u8>) -> &mut TextProfile {
        self.texts.get_or_insert_with(|| Box::new(TextProfile::new(Spelling::new(options, delimiter))))
    }

    fn is_integer(&self) -> bool {
        let is_integer = |texts: &TextProfile| {
            texts.has_only_numbers() && texts.digits().is_ok_and(|digits| digits.is_none_or(|digits| digits.fits_i64))
        };
        match &self.kind {
            InferredKind::Number(number) => number.fits_i64,
            InferredKind::Declared(spec) => {
                spec["type"] == "integer" && spec["format"].as_str().is_some_and(|it| it.starts_with("int"))
            }
            InferredKind::Null => self.texts.as_deref().is_none_or(is_integer),
            _ => false,
        }
    }

    /// Fails if the strings do not load into the type of the other values.
    fn check_texts(&self) -> Result<(), String> {
        let fits = self.texts.as_ref().is_none_or(|texts| match self.kind {
            InferredKind::Null | InferredKind::Text => true,
            InferredKind::Number(_) => texts.has_only_numbers(),
            _ => texts.is_missing(),
        });
        if fits { Ok(()) } else { Err(MIXED_TYPES.to_owned()) }
    }

    /// Makes a type that has only seen nulls the nested type `empty`, and returns it.
    fn nested(&mut self, empty: fn() -> InferredKind) -> &mut InferredKind {
        if matches!(self.kind, InferredKind::Null) {
            self.kind = empty();
        }
        &mut self.kind
    }

    fn fields(&mut self) -> Result<&mut InferredFields, String> {
        match self.nested(|| InferredKind::Struct(InferredFields::default())) {
            InferredKind::Struct(fields) => Ok(fields),
            _ => Err(MIXED_TYPES.to_owned()),
        }
    }

    fn items(&mut self) -> Result<&mut Self, String> {
        match self.nested(|| InferredKind::List(Box::default())) {
            InferredKind::List(items) => Ok(items),
            _ => Err(MIXED_TYPES.to_owned()),
        }
    }

    /// Adds the JSON value `text`. After an error, `path` ends with the keys that lead to the invalid value.
    fn add_json(&mut self, text: &str, path: &mut Vec<String>, options: &IngestOptions) -> Result<(), String> {
        let with_value = |reason: String| format!("{reason} (value: {})", abbreviate(text));
        let invalid = |error: serde_json::Error| with_value(format!("is invalid: {error}"));
        let kind = match text.as_bytes().first() {
            _ if path.len() > MAX_TABLE_NESTING + 1 => {
                return Err(format!("is nested more than {MAX_TABLE_NESTING} levels deep"));
            }
            Some(b'{') => {
                let members = json::deserialize(text).map_err(invalid)?;
                return self.fields().map_err(with_value)?.add_members(members, path, options);
            }
            Some(b'[') => {
                let list: Vec<&RawValue> = json::deserialize(text).map_err(invalid)?;
                let items = self.items().map_err(with_value)?;
                path.push("[]".to_owned());
                list.iter().try_for_each(|item| items.add_json(item.get(), path, options))?;
                path.pop();
                return Ok(());
            }
            Some(b'"') => {
                let string = json::deserialize::<String>(text).map_err(invalid)?;
                let texts = self.texts(options, None);
                if !texts.is_text() && !options.null_words.contains(&string) {
                    texts.add(&string, false, options);
                }
                InferredKind::Null
            }
            Some(b't' | b'f') => InferredKind::Bool,
            Some(b'n') => InferredKind::Null,
            _ => InferredKind::Number(NumberText::parse(text).ok_or_else(|| with_value("is out of range".to_owned()))?),
        };
        self.kind.merge(kind).and_then(|()| self.check_texts()).map_err(with_value)
    }

    fn add_array(&mut self, array: &ArrayRef, options: &IngestOptions) -> Result<(), String> {
        let declared = |name: &str, format: &str| InferredKind::Declared(json!({"type": name, "format": format}));
        if array.null_count() > 0 || (array.data_type().is_floating() && find_nans(array)?.true_count() > 0) {
            self.required = false;
        }
        let kind = match array.data_type() {
            DataType::Null => InferredKind::Null,
            DataType::Boolean => InferredKind::Bool,
            DataType::Int8 | DataType::Int16 | DataType::Int32 | DataType::UInt8 | DataType::UInt16 => {
                declared("integer", "int32")
            }
            DataType::Int64 | DataType::UInt32 => declared("integer", "int64"),
            DataType::UInt64 => {
                let largest = max(array.as_primitive::<UInt64Type>()).unwrap_or(0);
                NumberText::parse(&largest.to_string()).map_or(InferredKind::Null, InferredKind::Number)
            }
            DataType::Float16 | DataType::Float32 => declared("number", "float"),
            DataType::Float64 => declared("number", "double"),
            DataType::Decimal32(precision, scale)
            | DataType::Decimal64(precision, scale)
            | DataType::Decimal128(precision, scale)
            | DataType::Decimal256(precision, scale)
                if *precision <= MAX_DECIMAL_PRECISION && *scale >= 0 =>
            {
                InferredKind::Declared(decimal(*precision, i64::from(*scale)))
            }
            DataType::Date32 | DataType::Date64 => declared("string", "date"),
            DataType::Timestamp(unit, _) => {
                let mut nanos = array.as_primitive_opt::<TimestampNanosecondType>().into_iter().flatten().flatten();
                InferredKind::Time { needs_nanos: *unit == TimeUnit::Nanosecond && nanos.any(|it| it % 1000 != 0) }
            }
            DataType::Utf8 | DataType::LargeUtf8 | DataType::Utf8View => {
                let texts = cast_exact(array, &DataType::Utf8)?;
                self.texts(options, None).add_array(texts.as_string(), false, options);
                InferredKind::Null
            }
            DataType::Binary | DataType::LargeBinary | DataType::BinaryView => {
                InferredKind::Declared(json!({"type": "string", "contentEncoding": "base64"}))
            }
            DataType::FixedSizeBinary(width) => InferredKind::Declared(
                json!({"type": "string", "contentEncoding": "base64", "format": format!("bytes{width}")}),
            ),
            DataType::Dictionary(_, values) => return self.add_array(&cast_exact(array, values)?, options),
            DataType::RunEndEncoded(_, values) => {
                return self.add_array(&cast_exact(array, values.data_type())?, options);
            }
            DataType::Struct(declared) => {
                let fields = self.fields()?;
                let mut children = declared.iter().zip(array.as_struct().columns());
                return children
                    .try_for_each(|(field, child)| fields.get(field.name(), false)?.add_array(child, options));
            }
            DataType::List(item)
            | DataType::LargeList(item)
            | DataType::FixedSizeList(item, _)
            | DataType::ListView(item)
            | DataType::LargeListView(item) => {
                let lists = cast_exact(array, &DataType::List(Field::new("", item.data_type().clone(), true).into()))?;
                return self.items()?.add_array(lists.as_list::<i32>().values(), options);
            }
            DataType::Map(..) => match self.nested(|| InferredKind::Map(Box::default())) {
                InferredKind::Map(values) => return values.add_array(array.as_map().values(), options),
                _ => return Err(MIXED_TYPES.to_owned()),
            },
            DataType::Union(..) => return Err("is a union, which no column type can hold".to_owned()),
            // Times of day and durations have no column type, and load as ISO 8601 text.
            _ => InferredKind::Text,
        };
        self.kind.merge(kind)
    }

    /// Returns the JSON Schema of a column that has nothing but text.
    fn text_schema(&self, texts: &TextProfile, path: &str, options: &IngestOptions) -> Result<Value, String> {
        Ok(match texts.choose(path, self.is_csv, options)? {
            TextType::Boolean => json!({"type": "boolean"}),
            TextType::Number(number) if self.is_csv && (number.fits_i64 || number.fits_f64) => number_schema(number),
            TextType::Number(number) if let Some(decimal) = decimal_for(number) => {
                if !self.is_csv {
                    options.warnings.add(path, "has numbers in strings, and was declared as a decimal");
                }
                decimal
            }
            TextType::Number(_) => {
                options.warnings.add(path, "has numbers that no type holds exactly, and was declared as a string");
                json!({"type": "string"})
            }
            TextType::Time { needs_nanos } => time_schema(needs_nanos),
            TextType::Date => json!({"type": "string", "format": "date"}),
            TextType::Missing | TextType::Text => json!({"type": "string"}),
        })
    }

    fn to_schema(&self, path: &str, options: &IngestOptions) -> Result<Value, InputFileError> {
        let ambiguous = |reason| InputFileError::AmbiguousColumn { column: path.to_owned(), reason };
        let string = || json!({"type": "string"});
        self.check_texts().map_err(ambiguous)?;
        let texts = self.texts.as_deref().filter(|texts| !texts.is_empty());
        let mut spec = match &self.kind {
            InferredKind::Null if let Some(texts) = texts => {
                self.text_schema(texts, path, options).map_err(ambiguous)?
            }
            InferredKind::Null => {
                options.warnings.add(path, "has no values, and was declared as a string (see --column-type)");
                string()
            }
            InferredKind::Bool => json!({"type": "boolean"}),
            InferredKind::Number(number) => {
                let quoted = texts.map_or(Ok(None), TextProfile::digits).map_err(ambiguous)?;
                number_schema(merge_digits(Some(*number), quoted).unwrap_or(*number))
            }
            InferredKind::Text => string(),
            InferredKind::Time { needs_nanos } => time_schema(*needs_nanos),
            InferredKind::Declared(spec) => spec.clone(),
            InferredKind::Struct(fields) if fields.list.is_empty() => {
                json!({"type": "object", "additionalProperties": string()})
            }
            InferredKind::Struct(fields) => fields.to_schema(&format!("{path}."), options)?,
            InferredKind::List(items) => {
                json!({"type": "array", "items": items.to_schema(&format!("{path}[]"), options)?})
            }
            InferredKind::Map(values) => {
                json!({"type": "object", "additionalProperties": values.to_schema(&format!("{path}{{}}"), options)?})
            }
        };
        // A word for a missing value becomes null in any other type than a string.
        if !self.required || (texts.is_some_and(TextProfile::has_missing_word) && spec != string()) {
            spec["type"] = json!([spec["type"], "null"]);
        }
        Ok(spec)
    }
}

/// The columns of a file or the fields of a struct, in order of first occurrence.
#[derive(Debug, Default)]
struct InferredFields {
    list: Vec<(String, InferredType)>,
    positions: HashMap<String, usize>,
}

impl InferredFields {
    /// Returns the field `name`, which is added if it is new. It stays required only while every call requires it.
    fn get(&mut self, name: &str, required: bool) -> Result<&mut InferredType, String> {
        let position = self.positions.get(name).copied().unwrap_or(self.list.len());
        if position == MAX_FIELDS {
            return Err(format!("exceeds the limit of {MAX_FIELDS} distinct keys"));
        }
        if position == self.list.len() {
            self.positions.insert(name.to_owned(), position);
            self.list.push((name.to_owned(), InferredType { required, ..InferredType::default() }));
        }
        let field = &mut self.list[position].1;
        field.required &= required;
        Ok(field)
    }

    fn add_members(
        &mut self,
        members: JsonMembers<'_>,
        path: &mut Vec<String>,
        options: &IngestOptions,
    ) -> Result<(), String> {
        for (key, value) in members.0 {
            let is_declared = path.is_empty() && options.column_types.iter().any(|(name, _)| *name == key);
            let field = self.get(&key, false);
            path.push(key);
            field?.add_json(if is_declared { "null" } else { value.get() }, path, options)?;
            path.pop();
        }
        Ok(())
    }

    fn add_lines(&mut self, mut lines: TextInput, options: &IngestOptions) -> Result<(), IngestChunkError> {
        let (mut line, mut path) = (Vec::new(), Vec::new());
        for row in 0.. {
            let invalid = |reason| IngestChunkError::InvalidRow(row, reason);
            let Some(object) = next_object(&mut lines, &mut line).map_err(|error| text_error(error, row))? else {
                break;
            };
            let members = json::deserialize(object).map_err(|error| invalid(format!("invalid JSON: {error}")))?;
            let added = self.add_members(members, &mut path, options);
            added.map_err(|reason| invalid(format!("column {:?} {reason}", path.join(".").replace(".[]", "[]"))))?;
        }
        Ok(())
    }

    /// Adds the columns of a file, and appends the names given to its unnamed index columns to `indexes`.
    fn add_batches(
        &mut self,
        source: SourceBatches,
        indexes: &mut Vec<String>,
        options: &IngestOptions,
    ) -> Result<(), IngestChunkError> {
        let (fields, is_first) = (source.schema.fields(), self.list.is_empty());
        let index_names = index_column_names(&source.schema);
        indexes.extend(index_names.iter().flatten().cloned());
        let names: Vec<_> =
            index_names.iter().zip(fields).map(|(index, field)| index.as_ref().unwrap_or(field.name())).collect();
        if let Some(at) = (1..names.len().min(MAX_FIELDS)).find(|at| names[..*at].contains(&names[*at])) {
            return Err(IngestChunkError::Unreadable(format!("duplicate column {:?}", names[at])));
        }
        for (name, column) in &mut self.list {
            column.required &= names.contains(&&*name);
        }
        // The empty batch supplies the types of a file without rows.
        let (mut rows, empty) = (0, RecordBatch::new_empty(Arc::clone(&source.schema)));
        let mut add_batch = |batch: &RecordBatch, is_declaration: bool| {
            for ((name, field), array) in names.iter().zip(fields).zip(batch.columns()) {
                let required = !field.is_nullable() && (is_first || !is_declaration);
                let added = self.get(name, required).and_then(|column| {
                    if !source.is_csv {
                        return column.add_array(array, options);
                    }
                    column.is_csv = true;
                    column.texts(options, source.delimiter).add_array(array.as_string(), true, options);
                    Ok(())
                });
                added.map_err(|reason| IngestChunkError::Unreadable(format!("column {name:?} {reason}")))?;
            }
            Ok(())
        };
        add_batch(&empty, true)?;
        for batch in source.batches {
            let batch = batch.map_err(|error| error.after_rows(rows))?;
            add_batch(&batch, false)?;
            rows += batch.num_rows() as u64;
        }
        Ok(())
    }

    /// Lets the columns of numbers settle each other's decimal mark.
    fn settle_spellings(&mut self) {
        let texts = self.list.iter_mut().filter_map(|(_, column)| column.texts.as_deref_mut());
        let mut numbers: Vec<_> = texts.filter(|texts| texts.has_only_numbers()).collect();
        let mut spellings: Vec<_> = numbers.iter().map(|texts| texts.spelling).collect();
        Spelling::settle(&mut spellings);
        numbers.iter_mut().zip(spellings).for_each(|(texts, spelling)| texts.spelling = spelling);
    }

    fn to_schema(&self, prefix: &str, options: &IngestOptions) -> Result<Value, InputFileError> {
        let mut properties = Map::new();
        let mut required = Vec::new();
        for (name, field) in &self.list {
            let spec = field.to_schema(&format!("{prefix}{name}"), options)?;
            if spec["type"].is_string() {
                required.push(name);
            }
            properties.insert(name.clone(), spec);
        }
        Ok(json!({"type": "object", "properties": properties, "required": required}))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::BulkLoadFileReader;
    use streamcast_columnar::TableLayout;

    const NUMBER: &str = r"-?(0|[1-9][0-9]{0,21})(\.[0-9]{1,21})?([eE]-?[0-9])?";
    const TIME: &str = r"20[0-9]{2}-0[1-9]-[0-3][0-9]([T ]0[0-9]:00(:[056]0(\.[0-9]{1,10})?)?(Z|\+01:?00|é)?)?";

    /// Infers the schema of `text`, and returns the number of rows that load with it.
    fn infer_and_load(text: &str) -> Result<usize, IngestError> {
        let (file, options) = (tempfile::NamedTempFile::new().expect("a file"), IngestOptions::default());
        std::fs::write(&file, text).expect("written");
        let input = InputFile::open(file.path())?;
        let schema = Schema::compile(&infer_schema(&input, &options)?, true).expect("a valid schema");
        BulkLoadFileReader::open(&input, &options, &TableLayout::new(&schema).expect("a layout"))?
            .map(|chunk| Ok(chunk?.rows))
            .sum()
    }

    fn cells(pattern: &str) -> impl Strategy<Value = Vec<String>> + use<> {
        prop::collection::vec(prop::string::string_regex(pattern).expect("a pattern"), 1..4)
    }

    #[test]
    fn keys_and_nesting_are_limited() {
        let wide: String = (0..=MAX_FIELDS).map(|key| format!("{{\"k{key}\":1}}\n")).collect();
        let deep = format!("{{\"a\":{}{}}}", "[".repeat(10_000), "]".repeat(10_000));
        for (text, reason) in [(wide, "distinct keys"), (deep, "levels deep")] {
            let error = infer_and_load(&text).expect_err(reason).to_string();
            assert!(error.contains(reason), "{error}");
        }
    }

    proptest! {
        #[test]
        fn csv_loads_with_its_inferred_schema_or_names_an_option(cells in cells(&format!("{NUMBER}|{TIME}|NaN|True|\"\"|[0-9eé.+: -]{{0,17}}"))) {
            let text: String = cells.iter().map(|cell| format!("{cell},x\n")).collect();
            match infer_and_load(&format!("a,b\n{text}")) {
                Ok(rows) => prop_assert_eq!(rows, cells.len()),
                Err(error) => prop_assert!(error.to_string().contains(" --"), "{error}"),
            }
        }

        #[test]
        fn ndjson_loads_with_its_inferred_schema_or_has_an_invalid_time(
            values in prop_oneof![cells("-?[1-9][0-9]{0,18}(\\.[0-9]{1,9})?|null"), cells(&format!("\"({NUMBER}|{TIME})\"|null"))],
        ) {
            let text: String = values.iter().map(|value| format!("{{\"a\":{value},\"b\":[{{\"c\":{value}}}]}}\n")).collect();
            match infer_and_load(&text) {
                Ok(rows) => prop_assert_eq!(rows, values.len()),
                Err(error) => prop_assert!(error.to_string().contains("has times, but also this value; pass --"), "{error}"),
            }
        }
    }
}
