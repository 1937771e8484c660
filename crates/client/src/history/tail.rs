//! The rows that were received from the broker and are not published yet.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use streamcast_query::{QueryError, RowPage, RowPageReader};

/// A page ends once it has this much JSON text. It bounds the copy that an append makes after a clone.
const PAGE_BYTES: usize = 256 << 10;

/// Canonical JSON rows in offset order. Clones share their pages, and do not see later rows.
#[derive(Clone, Default)]
pub(super) struct Tail {
    pages: VecDeque<Arc<RowPage>>,
    rows: usize,
}

impl Tail {
    pub(super) fn row_count(&self) -> usize {
        self.rows
    }

    pub(super) fn push(&mut self, offset: i64, ts_us: i64, json: &[u8]) {
        if self.pages.back().is_none_or(|page| page.size_bytes() >= PAGE_BYTES) {
            self.pages.push_back(Arc::default());
        }
        if let Some(page) = self.pages.back_mut() {
            Arc::make_mut(page).push(offset, ts_us, json);
            self.rows += 1;
        }
    }

    /// Drops the rows below `offset`.
    pub(super) fn truncate_before(&mut self, offset: i64) {
        self.pages.retain(|page| page.next_offset > offset);
        if let Some(first) = self.pages.front_mut() {
            let mut kept = RowPage::default();
            first.iter().filter(|row| row.0 >= offset).for_each(|(offset, ts_us, json)| kept.push(offset, ts_us, json));
            *first = Arc::new(kept);
        }
        self.rows = self.pages.iter().map(|page| page.row_count()).sum();
    }
}

#[async_trait]
impl RowPageReader for Tail {
    async fn read_page(&self, offsets: Range<i64>) -> Result<RowPage, QueryError> {
        let index = self.pages.partition_point(|page| page.next_offset <= offsets.start);
        let mut page = self.pages.get(index).map(|page| RowPage::clone(page)).unwrap_or_default();
        if index + 1 >= self.pages.len() {
            page.next_offset = offsets.end;
        }
        Ok(page)
    }
}
