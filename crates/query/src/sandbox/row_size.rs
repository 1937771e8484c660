//! Measures the bytes that a copy of each row would take.

use arrow::array::{Array, ArrayRef, AsArray as _, OffsetSizeTrait};
use arrow::datatypes::DataType;

/// Returns the size in bytes of every value of a type, or `None` if the size varies.
pub(super) fn fixed_bytes(data_type: &DataType) -> Option<usize> {
    match data_type {
        DataType::Null | DataType::Boolean => Some(1),
        other => other.primitive_width(),
    }
}

/// Returns the size of an array if no bytes were shared between its rows or with other arrays.
pub(crate) fn expanded_bytes(array: &dyn Array) -> usize {
    let view_bytes = |views: &[u128]| views.iter().map(|view| *view as u32 as usize + size_of::<u128>()).sum();
    match array.data_type() {
        DataType::Utf8View => view_bytes(array.as_string_view().views()),
        DataType::BinaryView => view_bytes(array.as_binary_view().views()),
        DataType::Struct(_) => array.as_struct().columns().iter().map(|column| expanded_bytes(column)).sum(),
        DataType::List(_) => {
            let list = array.as_list::<i32>();
            let (first, end) = (list.offsets()[0] as usize, list.offsets()[list.len()] as usize);
            expanded_bytes(&list.values().slice(first, end - first)) + list.len() * size_of::<i32>()
        }
        _ => array.to_data().get_slice_memory_size().unwrap_or_else(|_| array.get_array_memory_size()),
    }
}

/// Returns the size in bytes of each of the `rows` rows of `columns`.
pub(super) fn row_bytes(columns: &[ArrayRef], rows: usize) -> Vec<usize> {
    let mut sizes = vec![columns.iter().filter_map(|column| fixed_bytes(column.data_type())).sum(); rows];
    for column in columns.iter().filter(|column| fixed_bytes(column.data_type()).is_none()) {
        sizes.iter_mut().zip(value_bytes(column)).for_each(|(size, bytes)| *size += bytes);
    }
    sizes
}

/// Returns the size in bytes of the largest value of `array`.
pub(super) fn max_value_bytes(array: &dyn Array) -> usize {
    fixed_bytes(array.data_type()).unwrap_or_else(|| value_bytes(array).into_iter().max().unwrap_or(0))
}

/// Returns the number of values that each row has after `depth` levels of lists are unnested. An empty list counts
/// as one value.
pub(super) fn unnested_rows(array: &dyn Array, depth: usize) -> Vec<usize> {
    let items = |items: &dyn Array| unnested_rows(items, depth - 1);
    let rows = match array.data_type() {
        DataType::List(_) if depth > 0 => {
            let list = array.as_list::<i32>();
            sum_items(list.offsets(), list.values(), items)
        }
        DataType::LargeList(_) if depth > 0 => {
            let list = array.as_list::<i64>();
            sum_items(list.offsets(), list.values(), items)
        }
        _ => return vec![1; array.len()],
    };
    rows.into_iter().map(|rows| rows.max(1)).collect()
}

/// A view counts as the bytes that it refers to, because most functions copy them.
fn value_bytes(array: &dyn Array) -> Vec<usize> {
    let views = |views: &[u128]| views.iter().map(|view| *view as u32 as usize + size_of::<u128>()).collect();
    match array.data_type() {
        DataType::Utf8 => lengths(array.as_string::<i32>().offsets(), 1),
        DataType::LargeUtf8 => lengths(array.as_string::<i64>().offsets(), 1),
        DataType::Binary => lengths(array.as_binary::<i32>().offsets(), 1),
        DataType::Utf8View => views(array.as_string_view().views()),
        DataType::BinaryView => views(array.as_binary_view().views()),
        DataType::List(_) => list_bytes(array.as_list::<i32>().offsets(), array.as_list::<i32>().values()),
        DataType::LargeList(_) => list_bytes(array.as_list::<i64>().offsets(), array.as_list::<i64>().values()),
        DataType::Map(..) => list_bytes(array.as_map().offsets(), array.as_map().entries()),
        DataType::Struct(_) => row_bytes(array.as_struct().columns(), array.len()),
        DataType::Dictionary(..) => vec![max_value_bytes(array.as_any_dictionary().values()); array.len()],
        _ => (0..array.len()).map(|row| expanded_bytes(&array.slice(row, 1))).collect(),
    }
}

fn lengths<O: OffsetSizeTrait>(offsets: &[O], item_bytes: usize) -> Vec<usize> {
    offsets.windows(2).map(|pair| (pair[1] - pair[0]).as_usize() * item_bytes + size_of::<O>()).collect()
}

fn list_bytes<O: OffsetSizeTrait>(offsets: &[O], items: &dyn Array) -> Vec<usize> {
    match fixed_bytes(items.data_type()) {
        Some(item_bytes) => lengths(offsets, item_bytes),
        None => sum_items(offsets, items, value_bytes).into_iter().map(|bytes| bytes + size_of::<O>()).collect(),
    }
}

/// Returns for each list the sum of what `measure` returns for its items.
fn sum_items<O: OffsetSizeTrait>(
    offsets: &[O],
    items: &dyn Array,
    measure: impl Fn(&dyn Array) -> Vec<usize>,
) -> Vec<usize> {
    let (first, end) = (offsets[0].as_usize(), offsets[offsets.len() - 1].as_usize());
    let sizes = measure(&items.slice(first, end - first));
    offsets.windows(2).map(|pair| sizes[pair[0].as_usize() - first..pair[1].as_usize() - first].iter().sum()).collect()
}
