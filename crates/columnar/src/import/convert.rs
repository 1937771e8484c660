//! Converts the columns of an input file to the stream's column types. A value is kept exactly or refused.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::{
    Array as _, ArrayRef, AsArray as _, BinaryArray, BooleanArray, PrimitiveArray, StringArray, new_null_array,
};
use arrow::buffer::BooleanBuffer;
use arrow::compute::{CastOptions, cast_with_options, nullif};
use arrow::datatypes::{
    ArrowPrimitiveType, DataType, Decimal128Type, Field, Float32Type, Float64Type, Int64Type, TimestampMicrosecondType,
};
use streamcast_proto::{BinaryTextEncoding, ColumnDataType, parse_decimal};

use super::date::to_dates;
use super::number_cell::PlainNumber;
use super::number_text::{DOUBLE_DIGITS, check_f32, parse_float};
use super::options::IngestOptions;
use super::spelling::{Spelling, is_missing_word};
use super::time::{TimeConverter, epoch_unit, unit_name};
use crate::conform;
use crate::field_ids::field_id;
use crate::layout::TableLayout;

/// Powers of ten that a double holds exactly, for each scale of a [`PlainNumber`].
const POWERS_OF_TEN: [f64; 19] =
    [1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12, 1e13, 1e14, 1e15, 1e16, 1e17, 1e18];

/// Converts arrays to the declared columns of one layout.
pub(super) struct ColumnConverter {
    /// The declared type of every scalar field at any depth, by field id. Arrow types alone lack the epoch unit.
    kinds: HashMap<Option<i32>, ColumnDataType>,
    options: IngestOptions,
    is_csv: bool,
}

impl ColumnConverter {
    pub(crate) fn new(layout: &TableLayout, options: &IngestOptions, is_csv: bool) -> Self {
        let mut converter = Self { kinds: HashMap::new(), options: options.clone(), is_csv };
        for (column, field) in layout.schema().columns().iter().zip(&layout.arrow().fields()[1..]) {
            converter.add_kinds(&column.kind, field);
        }
        converter
    }

    fn add_kinds(&mut self, kind: &ColumnDataType, field: &Field) {
        match (kind, field.data_type()) {
            (ColumnDataType::Struct(columns), DataType::Struct(fields)) => {
                columns.as_slice().iter().zip(fields).for_each(|(column, field)| self.add_kinds(&column.kind, field));
            }
            (ColumnDataType::List(items), DataType::List(item)) => self.add_kinds(&items.kind, item),
            (ColumnDataType::Map(_), DataType::Map(entries, _)) => self.add_kinds(kind, entries),
            (ColumnDataType::Map(values), DataType::Struct(parts)) => self.add_kinds(&values.kind, &parts[1]),
            _ => drop(self.kinds.insert(field_id(field), kind.clone())),
        }
    }

    /// Converts `array` to the top-level column `column`.
    pub(crate) fn convert(&self, array: &ArrayRef, column: &Field, spelling: Spelling) -> Result<ArrayRef, String> {
        let convert_scalar = |array: &ArrayRef, field: &Field| match self.kinds.get(&field_id(field)) {
            Some(kind) => self
                .convert_scalar(array.clone(), kind, field, column.name(), spelling)
                .map_err(|reason| format!("column {:?} {reason}", field.name())),
            None => Ok(array.clone()),
        };
        conform::array_with(array, column, Some(&convert_scalar))
    }

    /// Applies the conversions that differ from those of [`conform::array`], which casts the result.
    fn convert_scalar(
        &self,
        mut array: ArrayRef,
        kind: &ColumnDataType,
        field: &Field,
        column: &str,
        spelling: Spelling,
    ) -> Result<ArrayRef, String> {
        if matches!(array.data_type(), DataType::LargeUtf8 | DataType::Utf8View) {
            array = cast_exact(&array, &DataType::Utf8)?;
        }
        if let Some(cells) = array.as_string_opt::<i32>() {
            array = match kind {
                ColumnDataType::String if self.is_csv && !field.is_nullable() => empty_for_null(cells),
                ColumnDataType::Binary { encoding, .. } if self.is_csv => {
                    decode_binary(cells, *encoding, field.is_nullable())?
                }
                ColumnDataType::String | ColumnDataType::Binary { .. } => array,
                _ => set_null(&array, &BooleanArray::from_unary(cells, is_missing_word))?,
            };
        }
        // NaN is the missing value of pandas and NumPy, and no column can hold it.
        if array.data_type().is_floating() && field.is_nullable() {
            array = set_null(&array, &find_nans(&array)?)?;
        }
        let times = TimeConverter::new(kind, column, spelling, &self.options);
        let is_number = field.data_type().is_numeric();
        match (array.data_type(), kind) {
            _ if array.null_count() == array.len() => Ok(new_null_array(field.data_type(), array.len())),
            (_, ColumnDataType::EpochTime(_)) => times.convert_array(&array),
            (_, ColumnDataType::Timestamp) => {
                let micros = times.convert_array(&array)?;
                let micros = micros.as_primitive::<Int64Type>().reinterpret_cast::<TimestampMicrosecondType>();
                Ok(Arc::new(micros.with_data_type(field.data_type().clone())))
            }
            (_, ColumnDataType::Date) => to_dates(&array, spelling, &self.options),
            (DataType::Timestamp(unit, _), _) if is_number => Err(format!(
                "has no time unit, but the file has timestamps in {}; declare it as {:?} or \"date-time\"",
                unit_name(epoch_unit(*unit)),
                epoch_unit(*unit).format_name()
            )),
            (DataType::Duration(unit) | DataType::Time32(unit) | DataType::Time64(unit), _) if is_number => {
                Err(format!(
                    "has no time unit, but the file has times in {}; write them as plain numbers",
                    unit_name(epoch_unit(*unit))
                ))
            }
            (DataType::Date32 | DataType::Date64, _) if is_number => {
                Err("has no time unit, but the file has dates; declare it as \"date\"".to_owned())
            }
            (from, ColumnDataType::Decimal { precision, scale }) => {
                let is_valid =
                    |values: &PrimitiveArray<Decimal128Type>| values.validate_decimal_precision(*precision).is_ok();
                if from == field.data_type() && is_valid(array.as_primitive()) {
                    return Ok(array);
                }
                let limit = 10_i128.pow((*precision).into());
                let of_plain = |number: PlainNumber| {
                    let factor = 10_i64.checked_pow(scale.checked_sub(number.scale)?.into())?;
                    Some(i128::from(signed_digits(number)?) * i128::from(factor)).filter(|value| value.abs() < limit)
                };
                let values = map_numbers::<Decimal128Type>(&array, spelling, of_plain, |literal| {
                    parse_decimal(literal.as_bytes(), *precision, *scale)
                        .map_err(|error| format!("is not a decimal({precision},{scale}): {error}"))
                })?;
                Ok(Arc::new(values.with_data_type(field.data_type().clone())))
            }
            // Arrow's cast knows more words, but allocates for each value.
            (DataType::Utf8, ColumnDataType::Bool) => {
                let cells = array.as_string::<i32>();
                let is_true = |cell: &str| cell.eq_ignore_ascii_case("true");
                let is_usual = cells.iter().flatten().all(|cell| is_true(cell) || cell.eq_ignore_ascii_case("false"));
                Ok(if is_usual { Arc::new(BooleanArray::from_unary(cells, is_true)) } else { array })
            }
            (DataType::Utf8, ColumnDataType::Int32 | ColumnDataType::Int64) => {
                let of_plain = |number: PlainNumber| if number.scale == 0 { signed_digits(number) } else { None };
                let parse = |literal: &str| parse_integer(literal).ok_or_else(|| "is not a 64-bit integer".to_owned());
                Ok(Arc::new(map_numbers::<Int64Type>(&array, spelling, of_plain, parse)?))
            }
            (from, ColumnDataType::Float32 | ColumnDataType::Float64) => {
                if *from == DataType::Utf8 || from.is_decimal() {
                    let parse = |literal: &str| parse_float(literal, false);
                    array = Arc::new(map_numbers::<Float64Type>(&array, spelling, plain_double, parse)?);
                }
                if let Some(doubles) = array.as_primitive_opt::<Float64Type>()
                    && *kind == ColumnDataType::Float32
                {
                    doubles.iter().flatten().try_for_each(check_f32)?;
                }
                Ok(array)
            }
            _ => Ok(array),
        }
    }
}

/// Returns the digits of `number` with its sign, if they fit.
pub(super) fn signed_digits(number: PlainNumber) -> Option<i64> {
    let magnitude = i64::try_from(number.magnitude).ok()?;
    Some(if number.is_negative { -magnitude } else { magnitude })
}

/// Converts a number that is short enough for a double. Both operands are exact, so the quotient is the nearest double.
fn plain_double(number: PlainNumber) -> Option<f64> {
    let magnitude = number.magnitude as f64 / POWERS_OF_TEN[usize::from(number.scale)];
    let is_short = number.whole_digits + number.scale <= DOUBLE_DIGITS;
    is_short.then_some(if number.is_negative { -magnitude } else { magnitude })
}

/// Converts the text form of each value with `of_plain`, or else from its JSON literal with `parse`.
fn map_numbers<T: ArrowPrimitiveType>(
    array: &ArrayRef,
    spelling: Spelling,
    of_plain: impl Fn(PlainNumber) -> Option<T::Native>,
    parse: impl Fn(&str) -> Result<T::Native, String>,
) -> Result<PrimitiveArray<T>, String> {
    let spelling = if *array.data_type() == DataType::Utf8 { spelling } else { Spelling::default() };
    let mut literal = String::new();
    map_texts(array, |text| match spelling.read_plain(text).and_then(&of_plain) {
        Some(value) => Ok(value),
        None => spelling.read_number(text, &mut literal).and_then(|()| parse(&literal)),
    })
}

/// Makes the empty cells of a CSV column empty strings. Words for a missing value stay null.
fn empty_for_null(cells: &StringArray) -> ArrayRef {
    let is_valid = |row| cells.is_valid(row) || cells.value_length(row) == 0;
    match cells.nulls() {
        None => Arc::new(cells.clone()),
        Some(_) => {
            let nulls = BooleanBuffer::collect_bool(cells.len(), is_valid).into();
            Arc::new(StringArray::new(cells.offsets().clone(), cells.values().clone(), Some(nulls)))
        }
    }
}

/// Marks the NaNs of a floating-point array.
pub fn find_nans(array: &ArrayRef) -> Result<BooleanArray, String> {
    Ok(match array.as_primitive_opt::<Float32Type>() {
        Some(floats) => BooleanArray::from_unary(floats, f32::is_nan),
        None => {
            BooleanArray::from_unary(cast_exact(array, &DataType::Float64)?.as_primitive::<Float64Type>(), f64::is_nan)
        }
    })
}

fn set_null(array: &ArrayRef, mask: &BooleanArray) -> Result<ArrayRef, String> {
    if mask.true_count() == 0 { Ok(array.clone()) } else { nullif(array, mask).map_err(|error| error.to_string()) }
}

/// Parses an integer, which may have a zero fraction: pandas writes `1.0` in an integer column that has nulls.
pub fn parse_integer(text: &str) -> Option<i64> {
    text.parse().ok().or_else(|| parse_decimal(text.as_bytes(), 19, 0).ok()?.try_into().ok())
}

/// Casts an array, and fails instead of producing a null.
pub fn cast_exact(array: &ArrayRef, to: &DataType) -> Result<ArrayRef, String> {
    let cast = match to {
        DataType::Utf8 => conform::cast(array, to),
        _ => cast_with_options(array, to, &CastOptions { safe: false, ..CastOptions::default() }),
    };
    cast.map_err(|error| format!("cannot be converted: {error}"))
}

/// Parses the text form of each value. That of a float is the shortest that identifies it.
pub(super) fn map_texts<T: ArrowPrimitiveType>(
    array: &ArrayRef,
    mut parse: impl FnMut(&str) -> Result<T::Native, String>,
) -> Result<PrimitiveArray<T>, String> {
    let texts = cast_exact(array, &DataType::Utf8)?;
    let mut values = Vec::with_capacity(texts.len());
    for text in texts.as_string::<i32>() {
        values.push(text.map_or(Ok(T::Native::default()), &mut parse)?);
    }
    Ok(PrimitiveArray::new(values.into(), texts.nulls().cloned()))
}

/// Decodes base16 or base64 cells. An empty cell is null if the column is nullable.
fn decode_binary(cells: &StringArray, encoding: BinaryTextEncoding, nullable: bool) -> Result<ArrayRef, String> {
    let decode = |cell: Option<&str>| {
        let (cell, mut bytes) = (cell.unwrap_or_default(), Vec::new());
        encoding.decode(cell, &mut bytes).ok_or_else(|| format!("is not {}", encoding.name()))?;
        Ok((!nullable || !cell.is_empty()).then_some(bytes))
    };
    Ok(Arc::new(cells.iter().map(decode).collect::<Result<BinaryArray, String>>()?))
}
