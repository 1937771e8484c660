//! The order in which a scan can return its rows without a full sort.

use arrow::array::{Array, ArrayRef, AsArray as _, Int64Array};
use arrow::compute::cast;
use arrow::datatypes::{DataType, Int64Type};
use arrow::error::ArrowError;

/// Ascending or descending by one column with nulls last, and then by offset in the same direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ScanOrder {
    /// Index of a column of the table whose type [is a time](is_time).
    pub(crate) column: usize,
    pub(crate) is_descending: bool,
}

/// Whether the values of a type are 64-bit integers in the same order.
pub(crate) fn is_time(data_type: &DataType) -> bool {
    matches!(data_type, DataType::Timestamp(..) | DataType::Int64)
}

/// Maps a time to an integer that ascends in the given direction.
pub(super) fn rank(time: i64, is_descending: bool) -> i64 {
    if is_descending { !time } else { time }
}

/// Returns the [`rank`] of each time.
pub(crate) fn ranks(times: &dyn Array, is_descending: bool) -> Result<Int64Array, ArrowError> {
    let integers: ArrayRef = cast(times, &DataType::Int64)?;
    let integers = integers.as_primitive::<Int64Type>();
    Ok(if is_descending { integers.unary(|time| !time) } else { integers.clone() })
}
