//! Validates loaded rows by the rules for published rows: types, nullability, finite numbers, unique map keys and
//! the schema's constraints.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray as _, RecordBatch, StringBuilder, UInt64Array, new_null_array};
use arrow::compute::take_record_batch;
use arrow::datatypes::{DataType, Field, FieldRef, Float32Type, Float64Type, Schema};
use arrow::util::display::{ArrayFormatter, FormatOptions};
use streamcast_proto::{PublishFrameFormat, PublishFrameParser};

use super::batches::{BulkLoadRowBatch, IngestChunkError, SourceBatches};
use super::convert::{ColumnConverter, cast_exact};
use super::error::{InputFileError, abbreviate};
use super::options::IngestOptions;
use super::spelling::{Spelling, SpellingSurvey};
use crate::layout::{OFFSET_COLUMN, TIMESTAMP_COLUMN, TableLayout};

/// Returns, for each column of a file that is an unnamed pandas index, the name of the stream column that stores it:
/// `index`, then `index_1` and so on, skipping names that the file uses.
pub fn index_column_names(file: &Schema) -> Vec<Option<String>> {
    let names = (0..).map(|level| if level == 0 { "index".to_owned() } else { format!("index_{level}") });
    let mut unused = names.filter(|name| file.fields().find(name).is_none());
    let is_index = |name: &str| name.is_empty() || name.starts_with("__index_level_");
    file.fields().iter().map(|field| if is_index(field.name()) { unused.next() } else { None }).collect()
}

/// Casts the record batches of an input file to a layout's declared columns and validates their values.
pub struct BatchValidator {
    /// For each column of the stream's schema, its Arrow field and its index in the input file, if it is there.
    columns: Vec<(FieldRef, Option<usize>)>,
    /// The file's unnamed index columns that are not loaded. They may only hold integers, which are row numbers.
    skipped_indexes: Vec<usize>,
    converter: ColumnConverter,
    survey: SpellingSurvey,
    layout: TableLayout,
}

impl BatchValidator {
    /// Matches the columns of `source` with those of `layout` by name.
    pub fn new(layout: &TableLayout, source: &SourceBatches, options: &IngestOptions) -> Result<Self, InputFileError> {
        let mismatch = |reason: String| Err(InputFileError::ColumnMismatch(reason));
        let (schema, mut positions, mut skipped_indexes) = (layout.schema(), HashMap::new(), Vec::new());
        for (position, (field, index_name)) in
            source.schema.fields().iter().zip(index_column_names(&source.schema)).enumerate()
        {
            let name = field.name();
            match schema.find(name).or_else(|| schema.find(index_name.as_ref()?)) {
                Some(column) if source.is_csv && schema.columns()[column].kind.is_nested() => {
                    return Err(InputFileError::NestedCsvColumn { column: name.clone() });
                }
                Some(column) => {
                    if positions.insert(column, position).is_some() {
                        return mismatch(format!("duplicate column {name:?}"));
                    }
                }
                None if options.ignore_extra_columns => {}
                None if index_name.is_some() => {
                    options.warnings.add(name, "is an unnamed integer index, and was not loaded");
                    skipped_indexes.push(position);
                }
                None if [OFFSET_COLUMN, TIMESTAMP_COLUMN].contains(&name.as_str()) => {
                    return mismatch(format!("column {name:?} is reserved"));
                }
                None if schema.is_any_object() => {
                    return Err(InputFileError::SchemalessStream { column: name.clone() });
                }
                None => return mismatch(format!("the stream has no column {name:?}")),
            }
        }
        let declared = layout.arrow().fields()[1..=schema.columns().len()].iter().enumerate();
        let columns: Vec<_> = declared.map(|(index, field)| (field.clone(), positions.get(&index).copied())).collect();
        for (field, _) in columns.iter().filter(|(_, position)| position.is_none()) {
            if !field.is_nullable() || positions.is_empty() {
                return mismatch(format!("column {:?} is missing", field.name()));
            }
            options.warnings.add(field.name(), "is absent from a file, and was loaded as null");
        }
        let converter = ColumnConverter::new(layout, options, source.is_csv);
        let survey = SpellingSurvey::new(schema, options, source.delimiter);
        Ok(Self { columns, skipped_indexes, converter, survey, layout: layout.clone() })
    }

    /// Learns from a batch how its file writes numbers and dates. Returns false while some value that was observed has
    /// two readings, which later batches may settle.
    pub fn observe(&mut self, batch: &RecordBatch) -> bool {
        for (column, (_, position)) in self.columns.iter().enumerate() {
            let Some(array) = position.map(|position| batch.column(position)) else { continue };
            let is_text = match array.data_type() {
                DataType::Dictionary(_, values) => values.is_string(),
                other => other.is_string(),
            };
            if is_text
                && self.survey.covers(column)
                && let Ok(cells) = cast_exact(array, &DataType::Utf8)
            {
                self.survey.observe_cells(column, cells.as_string());
            }
        }
        self.survey.settle()
    }

    /// Casts and validates a record batch from an input file.
    pub fn validate(&self, batch: &RecordBatch) -> Result<BulkLoadRowBatch, IngestChunkError> {
        self.convert(batch).map_err(|reason| match self.find_invalid_row(batch) {
            Some((row, reason)) => IngestChunkError::InvalidRow(row, reason),
            None => IngestChunkError::Unreadable(reason),
        })
    }

    /// Converts a batch. An error names the column and its value in the last row, which [`Self::find_invalid_row`]
    /// makes the invalid one.
    fn convert(&self, batch: &RecordBatch) -> Result<BulkLoadRowBatch, String> {
        for &position in &self.skipped_indexes {
            let (name, array) = (batch.schema_ref().field(position).name(), batch.column(position));
            let is_integer_text = *array.data_type() == DataType::Utf8 && cast_exact(array, &DataType::Int64).is_ok();
            if !array.data_type().is_integer() && !is_integer_text {
                let reason = "is an unnamed index that holds data; name it, or pass --ignore-extra-columns";
                return Err(describe_last_value(name, array, reason));
            }
        }
        let convert = |(column, (field, position)): (usize, &(FieldRef, Option<usize>))| match position {
            Some(position) => {
                let array = batch.column(*position);
                self.convert_column(array, field, self.survey.spelling(column))
                    .map_err(|reason| describe_last_value(field.name(), array, &reason))
            }
            None => Ok(new_null_array(field.data_type(), batch.num_rows())),
        };
        let columns = self.columns.iter().enumerate().map(convert).collect::<Result<_, _>>()?;
        let converted = BulkLoadRowBatch { columns, rows: batch.num_rows() };
        if self.layout.schema().has_constraints() {
            self.check_constraints(&converted).map_err(|error| error.to_string())?;
        }
        Ok(converted)
    }

    /// Checks constraints such as `enum` with the parser for published rows.
    fn check_constraints(&self, batch: &BulkLoadRowBatch) -> Result<(), Box<dyn std::error::Error>> {
        let mut parser = PublishFrameParser::new();
        batch.for_each_json(&self.layout, |row| {
            parser.parse(Some(self.layout.schema()), PublishFrameFormat::Plain, row)?;
            Ok(())
        })
    }

    fn convert_column(&self, array: &ArrayRef, field: &Field, spelling: Spelling) -> Result<ArrayRef, String> {
        let array = self.converter.convert(array, field, spelling)?;
        check_values(&array, field)?;
        if self.layout.schema().is_any_object() { canonicalize_objects(&array) } else { Ok(array) }
    }

    /// Finds the index and error of a batch's first invalid row, by binary search for the longest run of leading rows
    /// that validates.
    fn find_invalid_row(&self, batch: &RecordBatch) -> Option<(u64, String)> {
        let prefix = |rows: usize| {
            // Copy the leading rows instead of slicing the batch: a sliced Arrow list array keeps the items of all
            // rows.
            let indices = UInt64Array::from_iter_values(0..rows as u64);
            let prefix = take_record_batch(batch, &indices).map_err(|error| error.to_string())?;
            self.convert(&prefix).map(|_| ())
        };
        let (mut good, mut bad) = (0, batch.num_rows());
        while bad - good > 1 {
            let middle = good + (bad - good) / 2;
            if prefix(middle).is_ok() { good = middle } else { bad = middle }
        }
        let reason = prefix(bad).err()?;
        Some((bad as u64 - 1, reason))
    }
}

/// Formats an error about the last value of the column `name`. `reason` may already start with that name.
fn describe_last_value(name: &str, array: &ArrayRef, reason: &str) -> String {
    let column = format!("column {name:?}");
    let formatter = ArrayFormatter::try_new(array, &FormatOptions::new().with_null("null"));
    let value = formatter.and_then(|formatter| formatter.value(array.len() - 1).try_to_string());
    let value = abbreviate(&value.unwrap_or_else(|error| error.to_string()));
    match reason.strip_prefix(&column) {
        Some(_) => format!("{reason} (value: {value})"),
        None if reason.starts_with("column ") => format!("{column}: {reason} (value: {value})"),
        None => format!("{column} {reason} (value: {value})"),
    }
}

/// Canonicalizes the JSON rows of a schemaless stream, because replays send the stored text unchanged.
fn canonicalize_objects(texts: &ArrayRef) -> Result<ArrayRef, String> {
    let mut parser = PublishFrameParser::new();
    let texts = texts.as_string::<i32>();
    let mut rows = StringBuilder::with_capacity(texts.len(), texts.values().len());
    for text in texts.iter().flatten() {
        let parsed = parser
            .parse(None, PublishFrameFormat::Plain, text.as_bytes())
            .map_err(|refusal| format!("is invalid: {refusal}"))?;
        let row = parsed.rows.iter().next().filter(|_| text.trim_start().starts_with('{'));
        rows.append_value(row.and_then(|row| std::str::from_utf8(row).ok()).ok_or("is not a JSON object")?);
    }
    Ok(Arc::new(rows.finish()))
}

/// Checks the constraints that Arrow types do not express: required values, finite numbers and unique map keys.
fn check_values(array: &ArrayRef, field: &Field) -> Result<(), String> {
    if !field.is_nullable() && array.null_count() > 0 {
        return Err("is null but required".to_owned());
    }
    if is_finite(array) && has_distinct_keys(array) {
        return Ok(());
    }
    Err(if is_finite(array) { "has a duplicate map key".to_owned() } else { "is not a finite number".to_owned() })
}

/// Whether the array contains no infinity or NaN at any depth.
fn is_finite(array: &ArrayRef) -> bool {
    match array.data_type() {
        // First check all floats in the raw buffer, which is fast; null slots are usually zero. Only if that fails,
        // check again without the nulls.
        DataType::Float32 => {
            let values = array.as_primitive::<Float32Type>();
            all(values.values(), |value| value.is_finite()) || values.iter().flatten().all(f32::is_finite)
        }
        DataType::Float64 => {
            let values = array.as_primitive::<Float64Type>();
            all(values.values(), |value| value.is_finite()) || values.iter().flatten().all(f64::is_finite)
        }
        DataType::Struct(_) => array.as_struct().columns().iter().all(is_finite),
        DataType::List(_) => is_finite(array.as_list::<i32>().values()),
        DataType::Map(_, _) => is_finite(array.as_map().values()),
        _ => true,
    }
}

/// Like `Iterator::all`, but without short-circuiting inside a chunk, so that the loop vectorizes.
fn all<T: Copy>(values: &[T], predicate: impl Fn(T) -> bool) -> bool {
    values.chunks(1024).all(|chunk| chunk.iter().fold(true, |all, value| all & predicate(*value)))
}

/// Whether every map in the array, at any depth, has unique keys.
fn has_distinct_keys(array: &ArrayRef) -> bool {
    match array.data_type() {
        DataType::Struct(_) => array.as_struct().columns().iter().all(has_distinct_keys),
        DataType::List(_) => has_distinct_keys(array.as_list::<i32>().values()),
        DataType::Map(_, _) => {
            let map = array.as_map();
            let Some(keys) = map.keys().as_string_opt::<i32>() else { return true };
            let mut seen = HashSet::new();
            let distinct = map.offsets().windows(2).all(|ends| {
                seen.clear();
                (ends[0] as usize..ends[1] as usize).all(|index| seen.insert(keys.value(index)))
            });
            distinct && has_distinct_keys(map.values())
        }
        _ => true,
    }
}
