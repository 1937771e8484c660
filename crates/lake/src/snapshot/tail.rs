//! Reads the rows that were unsealed when a snapshot was taken, wherever they are now.

use std::ops::Range;
use std::sync::Arc;

use streamcast_journal::JournalRowReader;
use streamcast_proto::JournalStreamMetadata;
use streamcast_table::{LiveLogMetadata, ParquetRowReader, first_offset_outside};
use tokio::runtime::Handle;

use crate::lifecycle::finish_log::layout;
use crate::maintenance::context::SharedMaintenanceResources;
use crate::maintenance::file_source::open_source;
use crate::maintenance::{MaintenanceError, TableMaintenanceService};

/// Bytes of rows per page. Each page of the journal is one short read transaction.
const PAGE_BYTES: usize = 1 << 20;

/// Receives a row's offset, its timestamp in Unix microseconds and its canonical JSON.
type RowVisitor<'a> = &'a mut dyn FnMut(i64, i64, &[u8]);

/// The unsealed rows of a [`StreamReadSnapshot`](super::StreamReadSnapshot).
///
/// The first rows are a copy in memory. The others are read from the journal, or from the files into which they have
/// been sealed since.
pub struct UnsealedRowReader {
    context: Arc<SharedMaintenanceResources>,
    /// Runtime that performs object store reads.
    runtime: Handle,
    pub(super) record: JournalStreamMetadata,
    log: LiveLogMetadata,
    offsets: Range<i64>,
    pub(super) holes: Arc<[Range<i64>]>,
    copy: CopiedRows,
}

/// The rows below `end`, each with its offset, timestamp and position in `text`.
#[derive(Default)]
struct CopiedRows {
    rows: Vec<(i64, i64, Range<usize>)>,
    text: Vec<u8>,
    end: i64,
}

impl std::fmt::Debug for UnsealedRowReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("UnsealedRowReader").field("offsets", &self.offsets).finish_non_exhaustive()
    }
}

impl UnsealedRowReader {
    /// Reads the stream's holes and copies its first rows. Call this in the transaction that read `record`.
    pub(super) fn open(
        lake: &TableMaintenanceService,
        journal: &JournalRowReader,
        (record, log): (JournalStreamMetadata, LiveLogMetadata),
        offsets: Range<i64>,
        max_copy_bytes: usize,
    ) -> Result<Self, MaintenanceError> {
        let holes: Arc<[_]> = journal.holes(record.id)?.0.into_iter().map(|hole| hole.first..hole.end).collect();
        let mut copy = CopiedRows::default();
        let mut keep = |offset, ts_us, json: &[u8]| {
            copy.rows.push((offset, ts_us, copy.text.len()..copy.text.len() + json.len()));
            copy.text.extend_from_slice(json);
        };
        let mut page = ContiguousPage::new(&holes, offsets.clone(), max_copy_bytes, &mut keep);
        journal.rows(record.id, page.next, page.end, |offset, ts_us, json| page.push(offset, ts_us, json))?;
        copy.end = page.next;
        Ok(Self {
            context: lake.context(),
            runtime: lake.runtime().handle().clone(),
            record,
            log,
            offsets,
            holes,
            copy,
        })
    }

    /// Returns the offsets of the rows. The range may contain holes.
    #[must_use]
    pub fn offsets(&self) -> Range<i64> {
        self.offsets.clone()
    }

    /// Returns the bytes that the copied rows occupy.
    #[must_use]
    pub fn copied_bytes(&self) -> usize {
        self.copy.text.len()
    }

    /// Returns an offset below which every row has a timestamp before `ts_us`. Does not block.
    #[must_use]
    pub fn first_offset_since(&self, ts_us: i64) -> i64 {
        self.copy.rows.iter().find(|row| row.1 >= ts_us).map_or(self.copy.end, |row| row.0)
    }

    /// Calls `visit` with the offset, timestamp and canonical JSON of the first rows of `offsets`, about a megabyte of
    /// them. Returns the offset at which the next page starts. Blocks.
    ///
    /// # Errors
    /// Fails on an I/O error, or if a row was erased or the stream deleted after the snapshot was taken.
    pub fn read_page(
        &self,
        offsets: Range<i64>,
        visit: &mut dyn FnMut(i64, i64, &[u8]),
    ) -> Result<i64, MaintenanceError> {
        let mut page = ContiguousPage::new(&self.holes, offsets, PAGE_BYTES, visit);
        let first = page.next;
        if first == page.end {
            return Ok(first);
        }
        if first < self.copy.end {
            let rows = &self.copy.rows[self.copy.rows.partition_point(|row| row.0 < first)..];
            rows.iter().all(|(offset, ts_us, at)| page.push(*offset, *ts_us, &self.copy.text[at.clone()]));
        } else {
            self.read_journal(&mut page)?;
        }
        // A row is in a file before it leaves the journal, so reading in this order never misses it.
        if page.next == first {
            self.read_file(&mut page)?;
        }
        if page.next == first {
            let stream = self.record.name.clone();
            return Err(MaintenanceError::RowsMissing { stream, from: first, to: first + 1 });
        }
        Ok(page.next)
    }

    fn read_journal(&self, page: &mut ContiguousPage<'_>) -> Result<(), MaintenanceError> {
        let JournalStreamMetadata { id, name, stream_id, .. } = &self.record;
        let conflict = |reason| MaintenanceError::SnapshotConflict { stream: name.clone(), reason };
        self.context.read_journal(|journal| {
            journal.in_snapshot(|| {
                if journal.stream(name)?.is_none_or(|(now, _)| now.id != *id || now.stream_id != *stream_id) {
                    return Err(conflict("it was deleted"));
                }
                if journal.in_hole(*id)(page.next)? {
                    return Err(conflict("unsealed rows were erased"));
                }
                Ok(journal.rows(*id, page.next, page.end, |offset, ts_us, json| page.push(offset, ts_us, json))?)
            })
        })
    }

    fn read_file(&self, page: &mut ContiguousPage<'_>) -> Result<(), MaintenanceError> {
        let view = self.context.catalog.find(&self.record.name, &self.log.name)?;
        let found = view.file_at_or_above(page.next, |_| view.belongs_to(&self.record.stream_id));
        let Some((_, file)) = found else { return Ok(()) };
        let layout = layout(&self.record.name, &self.log).map_err(MaintenanceError::finished_log)?;
        let source = open_source(&self.context.store, Some(&self.runtime), file)?;
        let mut rows = ParquetRowReader::open(source, &layout, page.next, page.end)?.expect_row_count(file.rows)?;
        while rows.peek()?.is_some_and(|row| page.push(row.offset, row.ts_us, row.line)) {
            rows.advance();
        }
        Ok(())
    }
}

/// Passes rows on until a size limit or the first missing row, and drops those in holes.
struct ContiguousPage<'a> {
    holes: &'a [Range<i64>],
    /// Offset of the next expected row, or `end`.
    next: i64,
    end: i64,
    remaining_bytes: usize,
    visit: RowVisitor<'a>,
}

impl<'a> ContiguousPage<'a> {
    fn new(holes: &'a [Range<i64>], offsets: Range<i64>, max_bytes: usize, visit: RowVisitor<'a>) -> Self {
        let next = first_offset_outside(holes, offsets.start).min(offsets.end);
        Self { holes, next, end: offsets.end, remaining_bytes: max_bytes, visit }
    }

    /// Offers the next stored row. Returns false if the page is complete.
    fn push(&mut self, offset: i64, ts_us: i64, json: &[u8]) -> bool {
        if offset < self.next {
            return true;
        }
        if offset > self.next || offset >= self.end || self.remaining_bytes == 0 {
            return false;
        }
        (self.visit)(offset, ts_us, json);
        self.remaining_bytes = self.remaining_bytes.saturating_sub(json.len());
        self.next = first_offset_outside(self.holes, offset + 1).min(self.end);
        true
    }
}
