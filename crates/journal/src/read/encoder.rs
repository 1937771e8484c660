//! The output of a read: the [`PageEncoder`] that receives its rows, and [`RowPage`], which stores them unencoded.

use arrow::array::RecordBatch;

/// A committed row, borrowed from the journal, a Parquet file or a [`RowPage`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredRow<'a> {
    /// Offset of the row in its stream.
    pub offset: i64,
    /// Time at which the broker accepted the row, in microseconds since the Unix epoch.
    pub ts_us: i64,
    /// Canonical JSON of the row, without a line feed.
    pub json: &'a [u8],
}

/// Error from [`PageEncoder::finish`]. It fails the page.
pub type PageEncodeError = Box<dyn std::error::Error + Send + Sync>;

/// Builds one page, on a reader thread, from rows that arrive in offset order. Erased rows and rows that fail the
/// request's filter are not passed to it.
pub trait PageEncoder: Send + 'static {
    /// The finished page.
    type Page: Clone + Send + Sync + 'static;

    /// Allocates room for about `bytes`. Called at most once, before the first row.
    fn reserve(&mut self, _bytes: usize) {}

    /// Adds a row. Returns false, and adds nothing, if the page would then exceed `max_bytes`.
    fn push(&mut self, row: StoredRow<'_>, max_bytes: usize) -> bool;

    /// Whether an unfiltered read may pass rows from Parquet files to [`PageEncoder::push_batch`], which saves printing
    /// them as JSON. One page may receive both rows and batches.
    fn accepts_batches(&self) -> bool {
        false
    }

    /// Adds the leading rows of `batch` that keep the page within `max_bytes`, and returns their number. The batch has
    /// the columns of its log's table: the offset, the declared columns and the timestamp.
    fn push_batch(&mut self, _batch: &RecordBatch, _max_bytes: usize) -> usize {
        0
    }

    /// Size of the page so far, in bytes.
    fn bytes(&self) -> usize;

    /// Identifies the output, if concurrent replays may share finished pages. Encoders with equal keys must produce
    /// equal pages from the same rows.
    fn cache_key(&self) -> Option<&str> {
        None
    }

    /// Returns the page. Called once.
    ///
    /// # Errors
    /// Fails if a row could not be encoded.
    fn finish(&mut self) -> Result<Self::Page, PageEncodeError>;
}

/// Rows with their offsets and timestamps, in offset order and independent of any wire format.
///
/// ```
/// use streamcast_journal::{RowPage, StoredRow};
///
/// let row = StoredRow { offset: 7, ts_us: 1_000, json: br#"{"id":1}"# };
/// let page: RowPage = [row].into_iter().collect();
/// assert_eq!(page.get(0), Some(row));
/// ```
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct RowPage {
    text: Vec<u8>,
    /// Offset, timestamp and end position in `text` of each row.
    index: Vec<(i64, i64, usize)>,
}

impl RowPage {
    /// Bytes that each row counts in addition to its JSON.
    pub const INDEX_ENTRY_BYTES: usize = size_of::<(i64, i64, usize)>();

    /// Appends a row.
    #[inline]
    pub fn append(&mut self, row: StoredRow<'_>) {
        self.text.extend_from_slice(row.json);
        self.index.push((row.offset, row.ts_us, self.text.len()));
    }

    /// Number of rows.
    #[must_use]
    pub fn len(&self) -> usize {
        self.index.len()
    }

    /// Whether the page has no rows.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.index.is_empty()
    }

    /// Size in bytes: the JSON of the rows, plus [`RowPage::INDEX_ENTRY_BYTES`] for each.
    #[inline]
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.text.len() + self.index.len() * Self::INDEX_ENTRY_BYTES
    }

    /// Returns the row at `position`, or `None` past the end.
    #[inline]
    #[must_use]
    pub fn get(&self, position: usize) -> Option<StoredRow<'_>> {
        (position < self.index.len()).then(|| self.row(position))
    }

    #[inline]
    pub(crate) fn row(&self, position: usize) -> StoredRow<'_> {
        let (offset, ts_us, end) = self.index[position];
        let start = position.checked_sub(1).map_or(0, |previous| self.index[previous].2);
        StoredRow { offset, ts_us, json: &self.text[start..end] }
    }

    /// Iterates over the rows.
    #[inline]
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = StoredRow<'_>> + ExactSizeIterator {
        (0..self.index.len()).map(|position| self.row(position))
    }

    /// Keeps the first `rows` rows.
    pub fn truncate(&mut self, rows: usize) {
        self.index.truncate(rows);
        self.text.truncate(self.index.last().map_or(0, |last| last.2));
    }

    /// Frees spare capacity, so that the page uses no more memory than [`RowPage::bytes`].
    pub fn shrink_to_fit(&mut self) {
        self.text.shrink_to_fit();
        self.index.shrink_to_fit();
    }
}

impl<'a> FromIterator<StoredRow<'a>> for RowPage {
    fn from_iter<I: IntoIterator<Item = StoredRow<'a>>>(rows: I) -> Self {
        let mut page = Self::default();
        rows.into_iter().for_each(|row| page.append(row));
        page
    }
}

impl PageEncoder for RowPage {
    type Page = Self;

    fn reserve(&mut self, bytes: usize) {
        self.text.reserve(bytes);
    }

    #[inline]
    fn push(&mut self, row: StoredRow<'_>, max_bytes: usize) -> bool {
        let fits = self.bytes() + row.json.len() + Self::INDEX_ENTRY_BYTES <= max_bytes;
        if fits {
            self.append(row);
        }
        fits
    }

    fn bytes(&self) -> usize {
        Self::bytes(self)
    }

    fn finish(&mut self) -> Result<Self, PageEncodeError> {
        Ok(std::mem::take(self))
    }
}
