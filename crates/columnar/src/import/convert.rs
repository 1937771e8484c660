//! Converts the columns of an input file to the stream's column types. A value is kept exactly, changed with a
//! warning, or refused.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::{
    Array as _, ArrayRef, AsArray as _, BinaryArray, BooleanArray, PrimitiveArray, StringArray, new_null_array,
};
use arrow::compute::{CastOptions, cast_with_options, nullif};
use arrow::datatypes::{
    ArrowPrimitiveType, DataType, Decimal128Type, Field, Float32Type, Float64Type, Int64Type, TimestampMicrosecondType,
};
use streamcast_proto::{BinaryTextEncoding, ColumnDataType, parse_decimal};

use super::number_text::NumberText;
use super::options::IngestOptions;
use super::time::{TimeConverter, epoch_unit, unit_name};
use crate::conform;
use crate::field_ids::field_id;
use crate::layout::TableLayout;

const NAN_WARNING: &str = "has NaN, which was loaded as null";
const ROUNDING_WARNING: &str = "has numbers that were rounded to its floating-point type";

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
    pub(crate) fn convert(&self, array: &ArrayRef, column: &Field) -> Result<ArrayRef, String> {
        let convert_scalar = |array: &ArrayRef, field: &Field| match self.kinds.get(&field_id(field)) {
            Some(kind) => self
                .convert_scalar(array.clone(), kind, field, column.name())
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
    ) -> Result<ArrayRef, String> {
        let warn = |cause| self.options.warnings.add(column, cause);
        if matches!(array.data_type(), DataType::LargeUtf8 | DataType::Utf8View) {
            array = cast_exact(&array, &DataType::Utf8)?;
        }
        if let Some(cells) = array.as_string_opt::<i32>().filter(|_| self.is_csv) {
            array = match kind {
                ColumnDataType::String if field.is_nullable() => array,
                ColumnDataType::String => {
                    Arc::new(StringArray::new(cells.offsets().clone(), cells.values().clone(), None))
                }
                ColumnDataType::Binary { encoding, .. } => decode_binary(cells, *encoding, field.is_nullable())?,
                _ => {
                    let is_nan = |cell: &str| field.is_nullable() && cell.eq_ignore_ascii_case("nan");
                    if cells.iter().flatten().any(is_nan) {
                        warn(NAN_WARNING);
                    }
                    set_null(&array, &BooleanArray::from_unary(cells, |cell| cell.is_empty() || is_nan(cell)))?
                }
            };
        }
        if array.data_type().is_floating() && field.is_nullable() {
            let is_nan = find_nans(&array)?;
            if is_nan.true_count() > 0 {
                warn(NAN_WARNING);
                array = set_null(&array, &is_nan)?;
            }
        }
        let is_number = field.data_type().is_numeric();
        match (array.data_type(), kind) {
            _ if array.null_count() == array.len() => Ok(new_null_array(field.data_type(), array.len())),
            (_, ColumnDataType::EpochTime(_)) => TimeConverter::new(kind, column, &self.options).convert_array(&array),
            (_, ColumnDataType::Timestamp) => {
                let micros = TimeConverter::new(kind, column, &self.options).convert_array(&array)?;
                let micros = micros.as_primitive::<Int64Type>().reinterpret_cast::<TimestampMicrosecondType>();
                Ok(Arc::new(micros.with_data_type(field.data_type().clone())))
            }
            (_, ColumnDataType::Date) => super::date::to_dates(&array),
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
                let values = map_texts::<Decimal128Type>(&array, |text| {
                    parse_decimal(text.as_bytes(), *precision, *scale)
                        .map_err(|error| format!("is not a decimal({precision},{scale}): {error}"))
                })?;
                Ok(Arc::new(values.with_data_type(field.data_type().clone())))
            }
            (DataType::Utf8, ColumnDataType::Int32 | ColumnDataType::Int64) => {
                let parse = |text: &str| parse_integer(text.trim()).ok_or_else(|| "is not a 64-bit integer".to_owned());
                Ok(Arc::new(map_texts::<Int64Type>(&array, parse)?))
            }
            (from, ColumnDataType::Float32 | ColumnDataType::Float64) => {
                if *from == DataType::Utf8 || from.is_decimal() {
                    let texts = cast_exact(&array, &DataType::Utf8)?;
                    // Every number of up to 15 digits survives the conversion.
                    let long = texts.as_string::<i32>().iter().flatten().filter(|text| text.len() > 15);
                    if long.filter_map(NumberText::parse).any(|number| !number.fits_f64) {
                        warn(ROUNDING_WARNING);
                    }
                    array = cast_exact(&texts, &DataType::Float64)?;
                }
                if let Some(doubles) = array.as_primitive_opt::<Float64Type>()
                    && *kind == ColumnDataType::Float32
                    && doubles.iter().flatten().any(is_rounded_as_f32)
                {
                    warn(ROUNDING_WARNING);
                }
                Ok(array)
            }
            _ => Ok(array),
        }
    }
}

/// Whether `value` is neither a 32-bit float nor the shortest decimal form of one.
fn is_rounded_as_f32(value: f64) -> bool {
    f64::from(value as f32) != value && (value as f32).to_string().parse() != Ok(value)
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
    parse: impl Fn(&str) -> Result<T::Native, String>,
) -> Result<PrimitiveArray<T>, String> {
    let texts = cast_exact(array, &DataType::Utf8)?;
    let values = texts.as_string::<i32>().iter().map(|text| text.map_or(Ok(T::Native::default()), &parse));
    Ok(PrimitiveArray::new(values.collect::<Result<Vec<_>, _>>()?.into(), texts.nulls().cloned()))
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
