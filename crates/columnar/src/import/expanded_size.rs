//! Estimates the size of Arrow rows after they are cast to plain column types.
//!
//! Dictionaries, run-end encoding and views store a repeated value once, so a small batch can expand to any size.

use std::ops::Range;

use arrow::array::{Array, AsArray as _, GenericListViewArray, OffsetSizeTrait, RecordBatch, RunArray};
use arrow::datatypes::{DataType, Int16Type, Int32Type, Int64Type, RunEndIndexType};

/// Per-value overhead in bytes that the Arrow memory estimate adds for variable-length types such as strings and lists.
const SLOT_BYTES: usize = 4;

/// Number of dictionary keys that are widened to `usize` at a time.
const KEYS_PER_STEP: usize = 4096;

/// Returns the expanded size in bytes of the first `rows` rows of `batch`, or `None` as soon as it exceeds `limit`.
pub fn expanded_bytes(batch: &RecordBatch, rows: usize, limit: u64) -> Option<u64> {
    let mut budget = ByteBudget { remaining: limit };
    batch.columns().iter().try_for_each(|column| budget.charge_values(column, 0..rows))?;
    Some(limit - budget.remaining)
}

/// Remaining bytes under a memory limit while the decoded size of Arrow arrays is added up. Every method returns `None`
/// once the limit is exceeded.
struct ByteBudget {
    remaining: u64,
}

impl ByteBudget {
    fn charge(&mut self, bytes: usize) -> Option<()> {
        self.remaining = self.remaining.checked_sub(bytes as u64)?;
        Some(())
    }

    /// Subtracts the decoded size of an Arrow array's values in `range` from the memory budget. Every value has a cost,
    /// so the budget also bounds the running time.
    fn charge_values(&mut self, array: &dyn Array, mut range: Range<usize>) -> Option<()> {
        self.charge(range.len().checked_mul(array.data_type().primitive_width().unwrap_or(SLOT_BYTES))?)?;
        match array.data_type() {
            DataType::Utf8 => self.charge(span(array.as_string::<i32>().offsets(), range).len()),
            DataType::LargeUtf8 => self.charge(span(array.as_string::<i64>().offsets(), range).len()),
            DataType::Binary => self.charge(span(array.as_binary::<i32>().offsets(), range).len()),
            DataType::LargeBinary => self.charge(span(array.as_binary::<i64>().offsets(), range).len()),
            DataType::FixedSizeBinary(width) => self.charge(range.len().checked_mul(*width as usize)?),
            DataType::Utf8View => self.charge_views(&array.as_string_view().views()[range]),
            DataType::BinaryView => self.charge_views(&array.as_binary_view().views()[range]),
            DataType::List(_) => {
                let lists = array.as_list::<i32>();
                self.charge_values(lists.values(), span(lists.offsets(), range))
            }
            DataType::LargeList(_) => {
                let lists = array.as_list::<i64>();
                self.charge_values(lists.values(), span(lists.offsets(), range))
            }
            DataType::FixedSizeList(_, length) => {
                let items = range.start * *length as usize..range.end * *length as usize;
                self.charge_values(array.as_fixed_size_list().values(), items)
            }
            DataType::ListView(_) => self.charge_list_views(array.as_list_view::<i32>(), range),
            DataType::LargeListView(_) => self.charge_list_views(array.as_list_view::<i64>(), range),
            DataType::Map(..) => self.charge_values(array.as_map().entries(), span(array.as_map().offsets(), range)),
            DataType::Struct(_) => {
                array.as_struct().columns().iter().try_for_each(|column| self.charge_values(column, range.clone()))
            }
            DataType::Union(..) => {
                let union = array.as_union();
                range.try_for_each(|row| self.charge_value(union.child(union.type_id(row)), union.value_offset(row)))
            }
            // Count the dictionary value that each Arrow key refers to; a null key counts as an arbitrary value. Skip
            // an empty dictionary, whose keys are all null and cannot be looked up.
            DataType::Dictionary(..) if !array.as_any_dictionary().values().is_empty() => {
                range.clone().step_by(KEYS_PER_STEP).try_for_each(|start| {
                    let slice = array.slice(start, KEYS_PER_STEP.min(range.end - start));
                    let dictionary = slice.as_any_dictionary();
                    let values = dictionary.values().as_ref();
                    dictionary.normalized_keys().into_iter().try_for_each(|key| self.charge_value(values, key))
                })
            }
            DataType::RunEndEncoded(run_ends, _) => match run_ends.data_type() {
                DataType::Int16 => self.charge_runs(array.as_run::<Int16Type>(), range),
                DataType::Int32 => self.charge_runs(array.as_run::<Int32Type>(), range),
                _ => self.charge_runs(array.as_run::<Int64Type>(), range),
            },
            _ => Some(()),
        }
    }

    fn charge_value(&mut self, array: &dyn Array, index: usize) -> Option<()> {
        self.charge_values(array, index..index + 1)
    }

    fn charge_views(&mut self, views: &[u128]) -> Option<()> {
        // Count each value's length, which an Arrow string or binary view stores in its low 32 bits.
        views.iter().try_for_each(|view| self.charge(*view as u32 as usize))
    }

    fn charge_list_views<O: OffsetSizeTrait>(
        &mut self,
        lists: &GenericListViewArray<O>,
        mut range: Range<usize>,
    ) -> Option<()> {
        range.try_for_each(|row| {
            let start = lists.value_offset(row).as_usize();
            self.charge_values(lists.values(), start..start + lists.value_size(row).as_usize())
        })
    }

    fn charge_runs<R: RunEndIndexType>(&mut self, runs: &RunArray<R>, mut range: Range<usize>) -> Option<()> {
        range.try_for_each(|row| self.charge_value(runs.values(), runs.get_physical_index(row)))
    }
}

/// Looks up in an Arrow offset buffer the range of bytes or list items that belongs to `rows`.
fn span<O: OffsetSizeTrait>(offsets: &[O], rows: Range<usize>) -> Range<usize> {
    offsets[rows.start].as_usize()..offsets[rows.end].as_usize()
}
