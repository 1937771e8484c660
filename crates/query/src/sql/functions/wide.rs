//! Represents numbers and times as 128-bit integers in the same order, so that one loop serves all their types.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray as _, Decimal128Array, Float64Array, Int32Array, Int64Array};
use arrow::buffer::ScalarBuffer;
use arrow::compute::cast;
use arrow::datatypes::{DataType, Decimal128Type, Float64Type, Int64Type};
use datafusion::error::Result;

pub(crate) fn can_widen(data_type: &DataType) -> bool {
    use DataType::{Date32, Decimal128, Duration, Float64, Int32, Int64, Timestamp};
    matches!(data_type, Int32 | Int64 | Float64 | Decimal128(..) | Date32 | Timestamp(..) | Duration(_))
}

/// Maps the bits of a double to an integer in the same order, and back.
pub(super) fn flip(bits: i64) -> i64 {
    if bits < 0 { bits ^ i64::MAX } else { bits }
}

/// Returns the values of an array whose type [`can_widen`]. The value of a null is arbitrary.
pub(crate) fn widen(array: &ArrayRef) -> Result<ScalarBuffer<i128>> {
    Ok(match array.data_type() {
        DataType::Decimal128(..) => array.as_primitive::<Decimal128Type>().values().clone(),
        DataType::Float64 => {
            let doubles = array.as_primitive::<Float64Type>().values().iter();
            doubles.map(|value| i128::from(flip(value.to_bits().cast_signed()))).collect()
        }
        _ => cast(array, &DataType::Int64)?
            .as_primitive::<Int64Type>()
            .values()
            .iter()
            .map(|it| i128::from(*it))
            .collect(),
    })
}

/// The inverse of [`widen`].
pub(crate) fn narrow(values: impl Iterator<Item = Option<i128>>, data_type: &DataType) -> Result<ArrayRef> {
    Ok(match data_type {
        DataType::Decimal128(..) => Arc::new(values.collect::<Decimal128Array>().with_data_type(data_type.clone())),
        DataType::Float64 => {
            let double = |value: i128| f64::from_bits(flip(value as i64).cast_unsigned());
            Arc::new(values.map(|value| value.map(double)).collect::<Float64Array>())
        }
        DataType::Int32 | DataType::Date32 => {
            cast(&values.map(|value| value.map(|it| it as i32)).collect::<Int32Array>(), data_type)?
        }
        _ => cast(&values.map(|value| value.map(|it| it as i64)).collect::<Int64Array>(), data_type)?,
    })
}
