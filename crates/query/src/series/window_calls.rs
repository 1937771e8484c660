//! The state that each function of a keyed window has for its keys.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray as _, FixedSizeListArray, Float64Array, UInt64Array, new_null_array};
use arrow::datatypes::{DataType, Field, Float64Type, UInt64Type};
use datafusion::error::Result;

use super::frames::frame_state;
use super::held_rows::{DEFAULT_ROW, HeldRows, detach};
use super::window_plan::WindowCall;
use crate::sql::functions::exponential_averages;

/// A batch in time order that has either all rows of a time or none.
pub(crate) struct KeyedRows<'a> {
    pub(crate) keys: &'a [usize],
    /// An upper bound of `keys`.
    pub(crate) key_count: usize,
    /// The ranks of the times.
    pub(crate) ranks: &'a [i64],
}

pub(crate) trait WindowState: Send + Sync {
    /// Returns the function's value for each row.
    fn compute(&mut self, rows: &KeyedRows<'_>, arguments: &[ArrayRef]) -> Result<ArrayRef>;

    fn size_bytes(&self) -> usize;

    /// Returns the state, with one value for each key. At least one batch must have been computed.
    fn save(&self) -> Result<ArrayRef>;

    /// Gives a new state the result of [`Self::save`].
    fn load(&mut self, saved: &ArrayRef) -> Result<()>;
}

pub(crate) fn window_state(call: &WindowCall, result: &DataType) -> Result<Box<dyn WindowState>> {
    Ok(match call {
        WindowCall::RowNumber => Box::new(RowNumbers(Vec::new())),
        WindowCall::First => Box::new(First(HeldRows::new(vec![new_null_array(result, 1)]))),
        WindowCall::Lag { rows, default } => {
            Box::new(Lag { distance: *rows, held: HeldRows::new(vec![default.to_array()?]), oldest: Vec::new() })
        }
        WindowCall::ExponentialAverage => Box::new(ExponentialAverages(Vec::new())),
        WindowCall::Aggregate(aggregate, frame) => frame_state(*aggregate, *frame, result),
    })
}

struct RowNumbers(Vec<u64>);

impl WindowState for RowNumbers {
    fn compute(&mut self, rows: &KeyedRows<'_>, _: &[ArrayRef]) -> Result<ArrayRef> {
        self.0.resize(rows.key_count, 0);
        let numbers = rows.keys.iter().map(|key| {
            self.0[*key] += 1;
            self.0[*key]
        });
        Ok(Arc::new(UInt64Array::from_iter_values(numbers)))
    }

    fn size_bytes(&self) -> usize {
        self.0.capacity() * size_of::<u64>()
    }

    fn save(&self) -> Result<ArrayRef> {
        Ok(Arc::new(UInt64Array::from(self.0.clone())))
    }

    fn load(&mut self, saved: &ArrayRef) -> Result<()> {
        self.0 = saved.as_primitive::<UInt64Type>().values().to_vec();
        Ok(())
    }
}

/// Makes each slot refer to the row of `values` at its own position.
fn fill_slots(held: &mut HeldRows, values: &ArrayRef) {
    let batch = held.push(std::slice::from_ref(values));
    held.slots = (0..values.len()).map(|row| (batch, row)).collect();
}

struct First(HeldRows);

impl WindowState for First {
    fn compute(&mut self, rows: &KeyedRows<'_>, arguments: &[ArrayRef]) -> Result<ArrayRef> {
        if self.0.needs_compaction() {
            self.0.compact()?;
        }
        self.0.slots.resize(rows.key_count, DEFAULT_ROW);
        let batch = self.0.push(arguments);
        let firsts = rows.keys.iter().enumerate().map(|(row, key)| {
            let slot = &mut self.0.slots[*key];
            *slot = if *slot == DEFAULT_ROW { (batch, row) } else { *slot };
            *slot
        });
        let firsts: Vec<_> = firsts.collect();
        self.0.gather_column(0, &firsts)
    }

    fn size_bytes(&self) -> usize {
        self.0.data_bytes()
    }

    fn save(&self) -> Result<ArrayRef> {
        self.0.gather_column(0, &self.0.slots).map(detach)
    }

    fn load(&mut self, saved: &ArrayRef) -> Result<()> {
        fill_slots(&mut self.0, saved);
        Ok(())
    }
}

struct Lag {
    distance: usize,
    /// A ring of `distance` slots for each key.
    held: HeldRows,
    /// The position of the oldest row in each ring.
    oldest: Vec<usize>,
}

impl WindowState for Lag {
    fn compute(&mut self, rows: &KeyedRows<'_>, arguments: &[ArrayRef]) -> Result<ArrayRef> {
        if self.held.needs_compaction() {
            self.held.compact()?;
        }
        self.held.slots.resize(rows.key_count * self.distance, DEFAULT_ROW);
        self.oldest.resize(rows.key_count, 0);
        let batch = self.held.push(arguments);
        let earlier = rows.keys.iter().enumerate().map(|(row, key)| {
            let oldest = &mut self.oldest[*key];
            let slot = &mut self.held.slots[key * self.distance + *oldest];
            *oldest = if *oldest + 1 == self.distance { 0 } else { *oldest + 1 };
            std::mem::replace(slot, (batch, row))
        });
        let earlier: Vec<_> = earlier.collect();
        Ok(self.held.gather(&earlier)?.swap_remove(0))
    }

    fn size_bytes(&self) -> usize {
        2 * self.held.data_bytes() + self.oldest.capacity() * size_of::<usize>()
    }

    fn save(&self) -> Result<ArrayRef> {
        let rings = self.held.slots.chunks(self.distance).zip(&self.oldest);
        let rows: Vec<_> =
            rings.flat_map(|(ring, oldest)| ring[*oldest..].iter().chain(&ring[..*oldest])).copied().collect();
        let values = detach(self.held.gather_column(0, &rows)?);
        let item = Arc::new(Field::new_list_field(values.data_type().clone(), true));
        Ok(Arc::new(FixedSizeListArray::try_new(item, self.distance as i32, values, None)?))
    }

    fn load(&mut self, saved: &ArrayRef) -> Result<()> {
        fill_slots(&mut self.held, saved.as_fixed_size_list().values());
        self.oldest = vec![0; saved.len()];
        Ok(())
    }
}

struct ExponentialAverages(Vec<Option<f64>>);

impl WindowState for ExponentialAverages {
    fn compute(&mut self, rows: &KeyedRows<'_>, arguments: &[ArrayRef]) -> Result<ArrayRef> {
        self.0.resize(rows.key_count, None);
        exponential_averages(arguments, rows.keys.iter().copied(), &mut self.0)
    }

    fn size_bytes(&self) -> usize {
        self.0.capacity() * size_of::<Option<f64>>()
    }

    fn save(&self) -> Result<ArrayRef> {
        Ok(Arc::new(Float64Array::from(self.0.clone())))
    }

    fn load(&mut self, saved: &ArrayRef) -> Result<()> {
        self.0 = saved.as_primitive::<Float64Type>().iter().collect();
        Ok(())
    }
}
