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
    IngestChunkError, IngestFormat, IngestOptions, IngestWarnings, InputFileError, MAX_TABLE_NESTING, NumberText,
    OFFSET_COLUMN, SourceBatches, TIMESTAMP_COLUMN, abbreviate, cast_exact, find_nans, has_time_of_day,
    index_column_names, parse_time,
};
use streamcast_proto::{MAX_DECIMAL_PRECISION, json};

use super::error::IngestError;
use super::input::{InputFile, InputMember, TextInput};
use super::json_convert::JsonMembers;
use super::ndjson::next_object;
use super::source::{SourceRows, read_guarded};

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
    infer_from_members(input.name(), input.members(Arc::default())?, options)
}

/// Like [`infer_schema`], for the CSV or NDJSON text of a file called `name`. Nothing is decompressed, so the size of
/// `text` bounds the time and the memory.
///
/// # Errors
/// As for [`infer_schema`], or if `text` has another format.
pub fn infer_text_schema(name: &Path, text: Bytes, options: &IngestOptions) -> Result<Value, IngestError> {
    let member = InputMember::from_stream(name, Cursor::new(text))?;
    let format = member.detect_format();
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
            SourceRows::Lines(lines) => columns.add_lines(lines),
            SourceRows::Batches(batches) => columns.add_batches(batches, &mut indexes),
        })?;
    }
    columns.list.retain(|(name, column)| {
        let is_reserved = [OFFSET_COLUMN, TIMESTAMP_COLUMN].contains(&name.as_str());
        if is_reserved {
            options.warnings.add(name, "is reserved and was left out; load the file with --ignore-extra-columns");
        }
        let has_row_numbers = indexes.contains(name) && column.kind.is_integer();
        !is_reserved && !has_row_numbers
    });
    if columns.list.is_empty() {
        let cause = InputFileError::unreadable("the file has no columns");
        return Err(IngestError::InvalidFile { path: input_name.to_owned(), cause });
    }
    Ok(columns.to_schema("", &options.warnings))
}

/// Whether a CSV cell is a number, a date or a timestamp.
pub(super) fn is_number_or_time(cell: &str) -> bool {
    NumberText::parse(cell).is_some() || parse_time(cell, None).is_some()
}

/// Returns a decimal type of the highest precision, which leaves room for larger values in later rows.
fn widest_decimal(number: NumberText) -> Option<Value> {
    number.decimal_scale().map(|scale| decimal(MAX_DECIMAL_PRECISION, scale))
}

fn decimal(precision: u8, scale: i64) -> Value {
    json!({"type": "string", "format": format!("decimal({precision},{scale})")})
}

/// The narrowest type that holds the values seen so far.
#[derive(Debug, Default)]
enum InferredKind {
    #[default]
    Null,
    Bool,
    Number(NumberText),
    /// Numbers in strings.
    QuotedNumber(NumberText),
    Time {
        needs_nanos: bool,
    },
    Text,
    /// The JSON Schema of a type that the file declares.
    Declared(Value),
    Struct(InferredFields),
    List(Box<InferredType>),
    Map(Box<InferredType>),
}

impl InferredKind {
    fn of_string(text: &str) -> Self {
        if let Some(number) = NumberText::parse(text) {
            return Self::QuotedNumber(number);
        }
        let time = parse_time(text, None).filter(|_| has_time_of_day(text));
        time.map_or(Self::Text, |(nanos, _)| Self::Time { needs_nanos: nanos % 1000 != 0 })
    }

    fn of_cell(cell: &str) -> Self {
        let is_one_of = |words: [&str; 2]| words.iter().any(|word| cell.eq_ignore_ascii_case(word));
        match Self::of_string(cell) {
            Self::QuotedNumber(number) => Self::Number(number),
            _ if is_one_of(["", "nan"]) => Self::Null,
            _ if is_one_of(["true", "false"]) => Self::Bool,
            other => other,
        }
    }

    fn is_integer(&self) -> bool {
        match self {
            Self::Number(number) => number.fits_i64,
            Self::Declared(spec) => spec["type"] == "integer",
            other => matches!(other, Self::Null),
        }
    }

    /// Widens a scalar type to hold `other` too.
    fn merge(&mut self, other: Self) -> Result<(), String> {
        let is_string = |kind: &Self| matches!(kind, Self::Text | Self::QuotedNumber(_) | Self::Time { .. });
        match (&mut *self, other) {
            (_, Self::Null) | (Self::Bool, Self::Bool) => {}
            (Self::Null, other) => *self = other,
            (Self::Number(seen), Self::Number(new)) | (Self::QuotedNumber(seen), Self::QuotedNumber(new)) => {
                *seen = seen.merge(new);
            }
            (Self::Time { needs_nanos }, Self::Time { needs_nanos: new }) => *needs_nanos |= new,
            (Self::Declared(seen), Self::Declared(new)) if *seen == new => {}
            (seen, other) if is_string(seen) && is_string(&other) => *self = Self::Text,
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
    /// Whether the values are CSV cells, all of which a string column accepts.
    is_csv: bool,
}

impl InferredType {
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
    fn add_json(&mut self, text: &str, path: &mut Vec<String>) -> Result<(), String> {
        let with_value = |reason: String| format!("{reason} (value: {})", abbreviate(text));
        let invalid = |error: serde_json::Error| with_value(format!("is invalid: {error}"));
        let kind = match text.as_bytes().first() {
            _ if path.len() > MAX_TABLE_NESTING + 1 => {
                return Err(format!("is nested more than {MAX_TABLE_NESTING} levels deep"));
            }
            Some(b'{') => {
                let members = json::deserialize(text).map_err(invalid)?;
                return self.fields().map_err(with_value)?.add_members(members, path);
            }
            Some(b'[') => {
                let list: Vec<&RawValue> = json::deserialize(text).map_err(invalid)?;
                let items = self.items().map_err(with_value)?;
                path.push("[]".to_owned());
                list.iter().try_for_each(|item| items.add_json(item.get(), path))?;
                path.pop();
                return Ok(());
            }
            Some(b'"') if matches!(self.kind, InferredKind::Text) => return Ok(()),
            Some(b'"') => InferredKind::of_string(&json::deserialize::<String>(text).map_err(invalid)?),
            Some(b't' | b'f') => InferredKind::Bool,
            Some(b'n') => InferredKind::Null,
            _ => InferredKind::Number(NumberText::parse(text).ok_or_else(|| with_value("is out of range".to_owned()))?),
        };
        self.kind.merge(kind).map_err(with_value)
    }

    fn add_cells(&mut self, cells: &ArrayRef) {
        self.is_csv = true;
        for cell in cells.as_string::<i32>().iter().flatten() {
            if matches!(self.kind, InferredKind::Text) || self.kind.merge(InferredKind::of_cell(cell)).is_err() {
                self.kind = InferredKind::Text;
                break;
            }
        }
    }

    fn add_array(&mut self, array: &ArrayRef) -> Result<(), String> {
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
            DataType::Timestamp(unit, _) => {
                let mut nanos = array.as_primitive_opt::<TimestampNanosecondType>().into_iter().flatten().flatten();
                InferredKind::Time { needs_nanos: *unit == TimeUnit::Nanosecond && nanos.any(|it| it % 1000 != 0) }
            }
            DataType::Utf8 | DataType::LargeUtf8 | DataType::Utf8View if !matches!(self.kind, InferredKind::Text) => {
                let texts = cast_exact(array, &DataType::Utf8)?;
                let mut texts = texts.as_string::<i32>().iter().flatten();
                return texts.try_for_each(|text| self.kind.merge(InferredKind::of_string(text)));
            }
            DataType::Binary | DataType::LargeBinary | DataType::BinaryView => {
                InferredKind::Declared(json!({"type": "string", "contentEncoding": "base64"}))
            }
            DataType::FixedSizeBinary(width) => InferredKind::Declared(
                json!({"type": "string", "contentEncoding": "base64", "format": format!("bytes{width}")}),
            ),
            DataType::Dictionary(_, values) => return self.add_array(&cast_exact(array, values)?),
            DataType::RunEndEncoded(_, values) => return self.add_array(&cast_exact(array, values.data_type())?),
            DataType::Struct(declared) => {
                let fields = self.fields()?;
                let mut children = declared.iter().zip(array.as_struct().columns());
                return children.try_for_each(|(field, child)| fields.get(field.name(), false)?.add_array(child));
            }
            DataType::List(item)
            | DataType::LargeList(item)
            | DataType::FixedSizeList(item, _)
            | DataType::ListView(item)
            | DataType::LargeListView(item) => {
                let lists = cast_exact(array, &DataType::List(Field::new("", item.data_type().clone(), true).into()))?;
                return self.items()?.add_array(lists.as_list::<i32>().values());
            }
            DataType::Map(..) => match self.nested(|| InferredKind::Map(Box::default())) {
                InferredKind::Map(values) => return values.add_array(array.as_map().values()),
                _ => return Err(MIXED_TYPES.to_owned()),
            },
            DataType::Union(..) => return Err("is a union, which no column type can hold".to_owned()),
            // Dates, times of day and durations have no column type, and load as ISO 8601 text.
            _ => InferredKind::Text,
        };
        self.kind.merge(kind)
    }

    fn to_schema(&self, path: &str, warnings: &IngestWarnings) -> Value {
        let string = || json!({"type": "string"});
        let mut spec = match &self.kind {
            InferredKind::Null => {
                warnings.add(path, "has no values, and was declared as a string");
                string()
            }
            InferredKind::Bool => json!({"type": "boolean"}),
            InferredKind::Number(number) if number.fits_i64 => json!({"type": "integer"}),
            InferredKind::Number(number) => match widest_decimal(*number) {
                Some(decimal) if !number.fits_f64 => decimal,
                None if !number.fits_f64 && self.is_csv => string(),
                _ => json!({"type": "number"}),
            },
            // Integers in strings are usually identifiers.
            InferredKind::QuotedNumber(number)
                if let Some(decimal) = widest_decimal(*number).filter(|_| !number.is_integer) =>
            {
                warnings.add(path, "has numbers in strings, and was declared as a decimal");
                decimal
            }
            InferredKind::QuotedNumber(_) | InferredKind::Text => string(),
            InferredKind::Time { needs_nanos: false } => json!({"type": "string", "format": "date-time"}),
            InferredKind::Time { needs_nanos: true } => json!({"type": "integer", "format": "epoch-ns"}),
            InferredKind::Declared(spec) => spec.clone(),
            InferredKind::Struct(fields) if fields.list.is_empty() => {
                json!({"type": "object", "additionalProperties": string()})
            }
            InferredKind::Struct(fields) => fields.to_schema(&format!("{path}."), warnings),
            InferredKind::List(items) => {
                json!({"type": "array", "items": items.to_schema(&format!("{path}[]"), warnings)})
            }
            InferredKind::Map(values) => {
                json!({"type": "object", "additionalProperties": values.to_schema(&format!("{path}{{}}"), warnings)})
            }
        };
        if !self.required {
            spec["type"] = json!([spec["type"], "null"]);
        }
        spec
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

    fn add_members(&mut self, members: JsonMembers<'_>, path: &mut Vec<String>) -> Result<(), String> {
        for (key, value) in members.0 {
            let field = self.get(&key, false);
            path.push(key);
            field?.add_json(value.get(), path)?;
            path.pop();
        }
        Ok(())
    }

    fn add_lines(&mut self, mut lines: TextInput) -> Result<(), IngestChunkError> {
        let (mut line, mut path) = (Vec::new(), Vec::new());
        for row in 0.. {
            let invalid = |reason| IngestChunkError::InvalidRow(row, reason);
            let Some(object) = next_object(&mut lines, &mut line).map_err(invalid)? else { break };
            let members = json::deserialize(object).map_err(|error| invalid(format!("invalid JSON: {error}")))?;
            let added = self.add_members(members, &mut path);
            added.map_err(|reason| invalid(format!("column {:?} {reason}", path.join(".").replace(".[]", "[]"))))?;
        }
        Ok(())
    }

    /// Adds the columns of a file, and appends the names given to its unnamed index columns to `indexes`.
    fn add_batches(&mut self, source: SourceBatches, indexes: &mut Vec<String>) -> Result<(), IngestChunkError> {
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
                    if source.is_csv {
                        column.add_cells(array)
                    } else {
                        column.add_array(array)?
                    }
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

    fn to_schema(&self, prefix: &str, warnings: &IngestWarnings) -> Value {
        let spec = |(name, field): &(String, InferredType)| {
            (name.clone(), field.to_schema(&format!("{prefix}{name}"), warnings))
        };
        let required: Vec<_> = self.list.iter().filter(|(_, field)| field.required).map(|(name, _)| name).collect();
        json!({"type": "object", "properties": self.list.iter().map(spec).collect::<Map<_, _>>(), "required": required})
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use streamcast_proto::Schema;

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
        fn csv_loads_with_its_inferred_schema(cells in cells(&format!("{NUMBER}|{TIME}|NaN|True|\"\"|[0-9eé.+: -]{{0,17}}"))) {
            let text: String = cells.iter().map(|cell| format!("{cell},x\n")).collect();
            prop_assert_eq!(infer_and_load(&format!("a,b\n{text}"))?, cells.len());
        }

        #[test]
        fn ndjson_loads_with_its_inferred_schema(
            values in prop_oneof![cells("-?[1-9][0-9]{0,18}(\\.[0-9]{1,9})?|null"), cells(&format!("\"({NUMBER}|{TIME})\"|null"))],
        ) {
            let text: String = values.iter().map(|value| format!("{{\"a\":{value},\"b\":[{{\"c\":{value}}}]}}\n")).collect();
            prop_assert_eq!(infer_and_load(&text)?, values.len());
        }
    }
}
