//! The rows of one publish frame in canonical form.

/// Canonical rows, each followed by a line feed: the body that the journal stores.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct RowBatch {
    /// The rows' JSON, one a line.
    pub body: Vec<u8>,
    /// For each row the index in `body` behind its line feed, ascending.
    pub ends: Vec<u32>,
}

impl RowBatch {
    /// An empty one with room for what the rows of a frame of so many bytes usually take.
    pub(super) fn for_frame(bytes: usize) -> Self {
        Self { body: Vec::with_capacity(bytes + bytes / 8 + 32), ends: Vec::new() }
    }

    /// Ends the row that was appended to the body, which stays below 4 GiB.
    #[inline]
    pub(super) fn end_row(&mut self) {
        self.body.push(b'\n');
        self.ends.push(self.body.len() as u32);
    }

    /// Without much room to spare: rows that wait count by their length, and a frame may be mostly space.
    pub(super) fn fitted(mut self) -> Self {
        if self.body.capacity() > 4 * self.body.len() + 256 {
            self.body.shrink_to_fit();
            self.ends.shrink_to_fit();
        }
        self
    }

    /// Appends the rows of `other` after its first `skip`. The body stays below 4 GiB.
    pub fn append(&mut self, other: &RowBatch, skip: usize) {
        let start = if skip == 0 { 0 } else { other.ends[skip - 1] };
        let base = self.body.len() as u32;
        self.body.extend_from_slice(&other.body[start as usize..]);
        self.ends.extend(other.ends[skip..].iter().map(|end| end - start + base));
    }

    /// How many rows the batch has.
    #[must_use]
    pub fn count(&self) -> usize {
        self.ends.len()
    }

    /// The JSON of row `index`, without its line feed.
    ///
    /// # Panics
    /// If there is no such row.
    #[must_use]
    pub fn row(&self, index: usize) -> &[u8] {
        let start = if index == 0 { 0 } else { self.ends[index - 1] as usize };
        &self.body[start..self.ends[index] as usize - 1]
    }

    /// The rows in order, each without its line feed.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        (0..self.count()).map(|index| self.row(index))
    }
}
