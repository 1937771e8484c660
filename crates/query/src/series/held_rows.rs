//! Keeps a few rows of each key, without copying every row that passes.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray as _};
use arrow::compute::interleave;
use datafusion::error::Result;

use crate::sandbox::expanded_bytes;

/// The batches are replaced by a copy of the rows in the slots once they exceed twice its size by this much.
const SLACK_BYTES: usize = 2 << 20;

/// The index of a batch and of a row in it.
pub(crate) type RowPosition = (usize, usize);

/// The position of the row that stands for a missing one.
pub(crate) const DEFAULT_ROW: RowPosition = (0, 0);

/// Recent batches, and slots that refer to rows in them.
pub(crate) struct HeldRows {
    /// The arrays of each column.
    columns: Vec<Vec<ArrayRef>>,
    batches: usize,
    pub(crate) slots: Vec<RowPosition>,
    bytes: usize,
    /// The part of `bytes` that small batches count without using it.
    padding_bytes: usize,
    compacted_bytes: usize,
}

impl HeldRows {
    /// `default` has one row, for [`DEFAULT_ROW`].
    pub(crate) fn new(default: Vec<ArrayRef>) -> Self {
        let columns = default.into_iter().map(|column| vec![column]).collect();
        Self { columns, batches: 1, slots: Vec::new(), bytes: 0, padding_bytes: 0, compacted_bytes: 0 }
    }

    /// Adds a batch and returns its index.
    pub(crate) fn push(&mut self, batch: &[ArrayRef]) -> usize {
        for (arrays, array) in self.columns.iter_mut().zip(batch) {
            // Many tiny batches would slow down each gather.
            let bytes = expanded_bytes(array);
            self.padding_bytes += (SLACK_BYTES / 64).saturating_sub(bytes);
            self.bytes += bytes.max(SLACK_BYTES / 64);
            arrays.push(array.clone());
        }
        self.batches += 1;
        self.batches - 1
    }

    pub(crate) fn gather(&self, rows: &[RowPosition]) -> Result<Vec<ArrayRef>> {
        (0..self.columns.len()).map(|column| self.gather_column(column, rows)).collect()
    }

    pub(crate) fn gather_column(&self, column: usize, rows: &[RowPosition]) -> Result<ArrayRef> {
        Ok(interleave(&self.columns[column].iter().map(AsRef::as_ref).collect::<Vec<&dyn Array>>(), rows)?)
    }

    pub(crate) fn needs_compaction(&self) -> bool {
        self.bytes > 2 * self.compacted_bytes + SLACK_BYTES
    }

    /// Frees the rows that are in no slot. Positions outside the slots become invalid.
    pub(crate) fn compact(&mut self) -> Result<()> {
        let kept: Vec<ArrayRef> = self.gather(&self.slots)?.into_iter().map(detach).collect();
        self.columns.iter_mut().for_each(|arrays| arrays.truncate(1));
        self.batches = 1;
        (self.bytes, self.padding_bytes) = (0, 0);
        let batch = self.push(&kept);
        self.compacted_bytes = self.bytes;
        for (row, slot) in self.slots.iter_mut().enumerate().filter(|(_, slot)| **slot != DEFAULT_ROW) {
            *slot = (batch, row);
        }
        Ok(())
    }

    /// Like [`Self::size_bytes`], without the minimum size of a batch.
    pub(crate) fn data_bytes(&self) -> usize {
        self.size_bytes() - self.padding_bytes
    }

    pub(crate) fn size_bytes(&self) -> usize {
        self.bytes + self.slots.capacity() * size_of::<RowPosition>()
    }
}

/// Returns `array` without references to the text of other rows.
pub(crate) fn detach(array: ArrayRef) -> ArrayRef {
    match array.as_string_view_opt() {
        Some(views) => Arc::new(views.gc()),
        None => array,
    }
}
