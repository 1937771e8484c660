//! One row for each key, which is the form of all state that a view keeps.

use arrow::array::{ArrayRef, new_null_array};
use datafusion::common::internal_datafusion_err;
use datafusion::error::Result;

use crate::series::{DEFAULT_ROW, HeldRows, KeyIds, RowPosition, detach};

/// The first columns of a row are its key.
pub(super) struct KeyTable {
    key_count: usize,
    ids: KeyIds,
    /// `None` before the first rows, which determine the types.
    held: Option<HeldRows>,
}

impl KeyTable {
    pub(super) fn new(key_count: usize) -> Self {
        Self { key_count, ids: KeyIds::default(), held: None }
    }

    /// Returns the number of each row's key. Every new key must then get a row.
    pub(super) fn intern(&mut self, keys: &[ArrayRef], rows: usize) -> Result<Vec<usize>> {
        self.ids.intern(keys, rows)
    }

    /// An upper bound of the numbers of the keys.
    pub(super) fn capacity(&self) -> usize {
        self.ids.count()
    }

    pub(super) fn position(&self, id: usize) -> RowPosition {
        self.held.as_ref().and_then(|held| held.slots.get(id).copied()).unwrap_or(DEFAULT_ROW)
    }

    pub(super) fn contains(&self, id: usize) -> bool {
        self.position(id) != DEFAULT_ROW
    }

    /// The numbers of the keys that have a row, ascending.
    pub(super) fn all(&self) -> Vec<usize> {
        (0..self.capacity()).filter(|id| self.contains(*id)).collect()
    }

    /// Adds rows that no key refers to yet, and returns the first part of their positions. This invalidates the
    /// positions that were returned earlier.
    pub(super) fn hold(&mut self, columns: &[ArrayRef]) -> Result<usize> {
        let nulls = || columns.iter().map(|column| new_null_array(column.data_type(), 1)).collect();
        let held = self.held.get_or_insert_with(|| HeldRows::new(nulls()));
        if held.needs_compaction() {
            held.compact()?;
        }
        held.slots.resize(self.ids.count(), DEFAULT_ROW);
        Ok(held.push(columns))
    }

    pub(super) fn assign(&mut self, id: usize, position: RowPosition) {
        self.held.iter_mut().for_each(|held| held.slots[id] = position);
    }

    /// Makes each row of `columns` that of the key at the same position in `ids`.
    pub(super) fn put(&mut self, ids: &[usize], columns: &[ArrayRef]) -> Result<()> {
        let batch = self.hold(&columns.iter().cloned().map(detach).collect::<Vec<_>>())?;
        ids.iter().enumerate().for_each(|(row, id)| self.assign(*id, (batch, row)));
        Ok(())
    }

    /// Returns no columns before the first rows.
    pub(super) fn gather(&self, positions: &[RowPosition]) -> Result<Vec<ArrayRef>> {
        self.held.as_ref().map_or(Ok(Vec::new()), |held| held.gather(positions))
    }

    pub(super) fn get(&self, ids: &[usize]) -> Result<Vec<ArrayRef>> {
        self.gather(&ids.iter().map(|id| self.position(*id)).collect::<Vec<_>>())
    }

    pub(super) fn get_column(&self, column: usize, ids: &[usize]) -> Result<ArrayRef> {
        let held = self.held.as_ref().ok_or_else(|| internal_datafusion_err!("a table has no rows"))?;
        held.gather_column(column, &ids.iter().map(|id| held.slots[*id]).collect::<Vec<_>>())
    }

    /// Replaces the contents with `columns`, and returns the number of each row's key.
    pub(super) fn load(&mut self, columns: &[ArrayRef], rows: usize) -> Result<Vec<usize>> {
        *self = Self::new(self.key_count);
        if rows == 0 {
            return Ok(Vec::new());
        }
        let ids = self.intern(&columns[..self.key_count], rows)?;
        self.put(&ids, columns)?;
        Ok(ids)
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.ids.size_bytes() + self.held.as_ref().map_or(0, HeldRows::data_bytes)
    }

    pub(super) fn save(&self) -> Result<SavedRows> {
        let ids = self.all();
        Ok((self.get(&ids)?.into_iter().map(detach).collect(), ids.len()))
    }
}

/// The saved state of one operator: its columns, and the number of its keys.
pub(super) type SavedRows = (Vec<ArrayRef>, usize);
