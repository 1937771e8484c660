//! A list of rows in offset order that is cheap to clone, because clones share its chunks until one changes.

use std::sync::Arc;

use super::snapshot::LatestRow;

/// Maximum number of rows in a chunk. A change copies at most two chunks, and a clone copies one pointer per chunk.
const MAX_CHUNK_ROWS: usize = 512;

/// A row with its offset, which searches read without following the pointer.
type Slot = (i64, Arc<LatestRow>);

/// Rows with distinct offsets, in offset order.
#[derive(Debug, Clone, Default)]
pub(super) struct OrderedRows {
    /// No chunk is empty.
    chunks: Vec<Arc<Vec<Slot>>>,
    len: usize,
}

impl OrderedRows {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns the index of the chunk in which `offset` belongs, and its position there.
    fn locate(&self, offset: i64) -> (usize, usize) {
        let index = self.chunks.partition_point(|chunk| chunk[0].0 <= offset).saturating_sub(1);
        (index, self.chunks.get(index).map_or(0, |chunk| chunk.partition_point(|slot| slot.0 < offset)))
    }

    /// Returns the rows at or above `offset`.
    pub(super) fn iter_from(&self, offset: i64) -> impl Iterator<Item = &Arc<LatestRow>> {
        let (index, position) = self.locate(offset);
        self.chunks[index..].iter().flat_map(|chunk| chunk.iter()).skip(position).map(|slot| &slot.1)
    }

    /// Adds a row whose offset is not in the list.
    pub(super) fn insert(&mut self, row: Arc<LatestRow>) {
        let (index, position) = self.locate(row.offset);
        if self.chunks.is_empty() {
            self.chunks.push(Arc::default());
        }
        let chunk = Arc::make_mut(&mut self.chunks[index]);
        chunk.insert(position, (row.offset, row));
        self.len += 1;
        if chunk.len() >= MAX_CHUNK_ROWS {
            let upper = chunk.split_off(MAX_CHUNK_ROWS / 2);
            chunk.shrink_to_fit();
            self.chunks.insert(index + 1, Arc::new(upper));
        }
    }

    /// Removes the row at `offset`, which must be in the list.
    pub(super) fn remove(&mut self, offset: i64) {
        let (index, position) = self.locate(offset);
        let chunk = Arc::make_mut(&mut self.chunks[index]);
        chunk.remove(position);
        self.len -= 1;
        let remaining = chunk.len();
        if remaining == 0 {
            self.chunks.remove(index);
        } else if index > 0 && self.chunks[index - 1].len() + remaining <= MAX_CHUNK_ROWS / 2 {
            let rest = Arc::unwrap_or_clone(self.chunks.remove(index));
            Arc::make_mut(&mut self.chunks[index - 1]).extend(rest);
        } else if remaining < MAX_CHUNK_ROWS / 8 {
            Arc::make_mut(&mut self.chunks[index]).shrink_to(2 * remaining);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::super::snapshot::MemoryCharge;
    use super::*;

    fn offsets(rows: &OrderedRows, from: i64) -> Vec<i64> {
        rows.iter_from(from).map(|row| row.offset).collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]
        #[test]
        fn the_list_matches_a_set_and_clones_do_not_change(
            toggled in prop::collection::vec(0_i64..3_000, 0..6_000),
            from in 0_i64..3_000,
        ) {
            let mut rows = OrderedRows::default();
            let mut model = BTreeSet::new();
            for offset in toggled {
                if model.remove(&offset) {
                    rows.remove(offset);
                } else {
                    model.insert(offset);
                    let charge = MemoryCharge::new(&Arc::default(), 0);
                    rows.insert(Arc::new(LatestRow { offset, ts_us: 0, json: Box::default(), charge }));
                }
            }
            let clone = rows.clone();
            model.iter().filter(|offset| *offset % 50 != 0).for_each(|offset| rows.remove(*offset));
            prop_assert_eq!(offsets(&rows, 0), Vec::from_iter(model.iter().copied().filter(|offset| offset % 50 == 0)));
            prop_assert_eq!(offsets(&clone, from), Vec::from_iter(model.range(from..).copied()));
            prop_assert_eq!(clone.len(), model.len());
        }
    }
}
