//! Validates loaded rows by the rules for published rows: types, nullability, finite numbers and unique map keys.

use std::collections::HashSet;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray as _, RecordBatch, StringBuilder, UInt64Array};
use arrow::compute::take_record_batch;
use arrow::datatypes::{DataType, Field, FieldRef, Float32Type, Float64Type};
use streamcast_proto::{PublishFrameFormat, PublishFrameParser};

use super::error::InputFileError;
use super::source::{IngestChunkError, check_column_names};
use crate::codec::conform;
use crate::codec::layout::TableLayout;

/// Casts the record batches of an input file to a layout's declared columns and validates their values.
#[derive(Debug, Clone)]
pub(super) struct BatchValidator {
    /// For each column of the stream's schema, its Arrow field and its column index in the input file.
    columns: Vec<(FieldRef, usize)>,
    /// Whether the stream is schemaless, so that its single column holds each row's JSON text.
    is_any_object: bool,
}

impl BatchValidator {
    /// Creates a validator for an input file with the given column names.
    pub(crate) fn new(layout: &TableLayout, names: &[String]) -> Result<Self, InputFileError> {
        check_column_names(layout, names)?;
        let fields = layout.arrow().fields();
        let declared = &fields[1..fields.len() - 1];
        let columns = declared
            .iter()
            .filter_map(|field| Some((field.clone(), names.iter().position(|name| name == field.name())?)));
        Ok(Self { columns: columns.collect(), is_any_object: layout.schema().is_any_object() })
    }

    /// Casts and validates a record batch from an input file, and returns its columns in the order of the stream's
    /// schema.
    pub(crate) fn columns(&self, batch: &RecordBatch) -> Result<Vec<ArrayRef>, IngestChunkError> {
        self.convert(batch).map_err(|reason| match self.find_invalid_row(batch) {
            Some((row, reason)) => IngestChunkError::InvalidRow(row, reason),
            None => IngestChunkError::Unreadable(reason),
        })
    }

    fn convert(&self, batch: &RecordBatch) -> Result<Vec<ArrayRef>, String> {
        let convert = |(field, index): &(FieldRef, usize)| {
            let array = conform::array(batch.column(*index), field)?;
            check_values(&array, field).map_err(|reason| format!("column {:?} {reason}", field.name()))?;
            if self.is_any_object { canonicalize_objects(&array) } else { Ok(array) }
        };
        self.columns.iter().map(convert).collect()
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

/// Canonicalizes the JSON rows of a schemaless stream, because replays send the stored text unchanged.
fn canonicalize_objects(texts: &ArrayRef) -> Result<ArrayRef, String> {
    let mut parser = PublishFrameParser::new();
    let texts = texts.as_string::<i32>();
    let mut rows = StringBuilder::with_capacity(texts.len(), texts.values().len());
    for text in texts.iter().flatten() {
        let parsed =
            parser.parse(None, PublishFrameFormat::Plain, text.as_bytes()).map_err(|refusal| refusal.to_string())?;
        let row = parsed.rows.iter().next().filter(|_| text.trim_start().starts_with('{'));
        rows.append_value(row.and_then(|row| std::str::from_utf8(row).ok()).ok_or("not a JSON object")?);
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
