//! Keeps a few rows of each key, without copying every row that passes.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray as _};
use arrow::compute::interleave;
use datafusion::error::Result;

use crate::sandbox::expanded_bytes;

/// The batches are replaced by a copy of the rows in the slots once they exceed twice its size by this much.
const SLACK_BYTES: usize = 2 << 20;

/// The index of a batch and of a row in it.
pub(super) type RowPosition = (usize, usize);

/// The position of the row that stands for a missing one.
pub(super) const DEFAULT_ROW: RowPosition = (0, 0);

/// Recent batches, and slots that refer to rows in them.
pub(super) struct HeldRows {
    /// The arrays of each column.
    columns: Vec<Vec<ArrayRef>>,
    batches: usize,
    pub(super) slots: Vec<RowPosition>,
    bytes: usize,
    compacted_bytes: usize,
}

impl HeldRows {
    /// `default` has one row, for [`DEFAULT_ROW`].
    pub(super) fn new(default: Vec<ArrayRef>) -> Self {
        let columns = default.into_iter().map(|column| vec![column]).collect();
        Self { columns, batches: 1, slots: Vec::new(), bytes: 0, compacted_bytes: 0 }
    }

    /// Adds a batch and returns its index.
    pub(super) fn push(&mut self, batch: &[ArrayRef]) -> usize {
        for (arrays, array) in self.columns.iter_mut().zip(batch) {
            // Many tiny batches would slow down each gather.
            self.bytes += expanded_bytes(array).max(SLACK_BYTES / 64);
            arrays.push(array.clone());
        }
        self.batches += 1;
        self.batches - 1
    }

    pub(super) fn gather(&self, rows: &[RowPosition]) -> Result<Vec<ArrayRef>> {
        let gather =
            |arrays: &Vec<ArrayRef>| interleave(&arrays.iter().map(AsRef::as_ref).collect::<Vec<&dyn Array>>(), rows);
        Ok(self.columns.iter().map(gather).collect::<Result<_, _>>()?)
    }

    pub(super) fn needs_compaction(&self) -> bool {
        self.bytes > 2 * self.compacted_bytes + SLACK_BYTES
    }

    /// Frees the rows that are in no slot. Positions outside the slots become invalid.
    pub(super) fn compact(&mut self) -> Result<()> {
        let kept: Vec<ArrayRef> = self.gather(&self.slots)?.into_iter().map(detach).collect();
        self.columns.iter_mut().for_each(|arrays| arrays.truncate(1));
        self.batches = 1;
        self.bytes = 0;
        let batch = self.push(&kept);
        self.compacted_bytes = self.bytes;
        for (row, slot) in self.slots.iter_mut().enumerate() {
            *slot = (batch, row);
        }
        Ok(())
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.bytes + self.slots.capacity() * size_of::<RowPosition>()
    }
}

/// Returns `array` without references to the text of other rows.
pub(super) fn detach(array: ArrayRef) -> ArrayRef {
    match array.as_string_view_opt() {
        Some(views) => Arc::new(views.gc()),
        None => array,
    }
}
