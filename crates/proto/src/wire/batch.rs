//! The canonical JSON rows of one publish frame.

/// Newline-terminated canonical JSON rows, in the format that the journal stores.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct RowBatch {
    /// Canonical JSON of the rows, one per line.
    pub body: Vec<u8>,
    /// For each row, the position in `body` just past its newline, ascending.
    pub ends: Vec<u32>,
}

impl RowBatch {
    /// Creates an empty batch with enough capacity for the rows of a typical frame of `bytes` bytes.
    pub(crate) fn for_frame(bytes: usize) -> Self {
        Self { body: Vec::with_capacity(bytes + bytes / 8 + 32), ends: Vec::new() }
    }

    /// Terminates the row just appended to `body`. The body must stay below 4 GiB.
    #[inline]
    pub(crate) fn finish_row(&mut self) {
        self.body.push(b'\n');
        self.ends.push(self.body.len() as u32);
    }

    /// Shrinks the row buffer if it is mostly unused, as after a publish frame that was mostly whitespace. Queue memory
    /// limits count a batch's length, not its capacity.
    pub(crate) fn shrink_if_sparse(mut self) -> Self {
        if self.body.capacity() > 4 * self.body.len() + 256 {
            self.body.shrink_to_fit();
            self.ends.shrink_to_fit();
        }
        self
    }

    /// Appends one canonical row. The body must stay below 4 GiB.
    #[inline]
    pub fn push(&mut self, row: &[u8]) {
        self.body.extend_from_slice(row);
        self.body.push(b'\n');
        self.ends.push(self.body.len() as u32);
    }

    /// Appends the rows of `other`, except its first `skip` rows. The body must stay below 4 GiB.
    #[inline]
    pub fn append(&mut self, other: &RowBatch, skip: usize) {
        let start = if skip == 0 { 0 } else { other.ends[skip - 1] };
        let base = self.body.len() as u32;
        self.body.extend_from_slice(&other.body[start as usize..]);
        self.ends.extend(other.ends[skip..].iter().map(|end| end - start + base));
    }

    /// Returns the number of rows in the batch.
    #[inline]
    #[must_use]
    pub fn count(&self) -> usize {
        self.ends.len()
    }

    /// Returns the JSON of the row at `index`, without its newline.
    ///
    /// # Panics
    /// If `index` is out of bounds.
    #[inline]
    #[must_use]
    pub fn row(&self, index: usize) -> &[u8] {
        let start = if index == 0 { 0 } else { self.ends[index - 1] as usize };
        &self.body[start..self.ends[index] as usize - 1]
    }

    /// Iterates over the rows' JSON, without newlines.
    #[inline]
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        (0..self.count()).map(|index| self.row(index))
    }
}
