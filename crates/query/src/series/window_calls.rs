//! The state that each function of a keyed window has for its keys.

use std::sync::Arc;

use arrow::array::{ArrayRef, UInt64Array};
use arrow::datatypes::DataType;
use datafusion::error::Result;

use super::frames::frame_state;
use super::held_rows::{DEFAULT_ROW, HeldRows};
use super::window_plan::WindowCall;
use crate::sql::functions::exponential_averages;

/// A batch in time order that has either all rows of a time or none.
pub(super) struct KeyedRows<'a> {
    pub(super) keys: &'a [usize],
    /// An upper bound of `keys`.
    pub(super) key_count: usize,
    /// The ranks of the times.
    pub(super) ranks: &'a [i64],
}

pub(super) trait WindowState: Send + Sync {
    /// Returns the function's value for each row.
    fn compute(&mut self, rows: &KeyedRows<'_>, arguments: &[ArrayRef]) -> Result<ArrayRef>;

    fn size_bytes(&self) -> usize;
}

pub(super) fn window_state(call: &WindowCall, result: &DataType) -> Result<Box<dyn WindowState>> {
    Ok(match call {
        WindowCall::RowNumber => Box::new(RowNumbers(Vec::new())),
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
        2 * self.held.size_bytes() + self.oldest.capacity() * size_of::<usize>()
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
}
