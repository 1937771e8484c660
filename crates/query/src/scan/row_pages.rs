//! Reads a snapshot as canonical JSON rows in offset order, without the SQL engine.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use streamcast_columnar::TableLayout;
use streamcast_proto::is_s3_uri;
use streamcast_store::ObjectStoreClient;
use streamcast_sys::spawn_blocking;
use streamcast_table::{DataFile, ParquetCodecError, ParquetRowReader, ParquetSource, RangeReader};
use tokio::runtime::Handle;

use super::visibility::RowVisibility;
use crate::error::QueryError;
use crate::source::{RowPage, StreamSnapshot, UnsealedRows};

/// A page ends once it has this much JSON text.
const PAGE_BYTES: usize = 256 << 10;

/// Rows that remain to be read.
enum Part {
    /// A file, and its reader once it is open.
    File(TableLayout, DataFile, Option<Box<ParquetRowReader>>),
    Unsealed(UnsealedRows),
}

struct PageReader {
    parts: VecDeque<Part>,
    visibility: Arc<RowVisibility>,
    /// The snapshot, without its logs. It holds the guard.
    snapshot: StreamSnapshot,
}

impl StreamSnapshot {
    /// Returns the rows in offset order, as a replay sends them, up to the stamp `max_ts_us` if one is given. A page may
    /// be empty. Reads one file at a time on Tokio's blocking pool. An error is the last item.
    pub fn into_pages(mut self, max_ts_us: Option<i64>) -> BoxStream<'static, Result<RowPage, QueryError>> {
        let visibility = RowVisibility::new(self.offsets.clone(), std::mem::take(&mut self.erased), max_ts_us);
        let mut parts = VecDeque::new();
        for log in std::mem::take(&mut self.logs) {
            let layout = match log.layout().and_then(|stored| stored.with_types_of(&self.schema)) {
                Ok(layout) => layout,
                Err(error) => {
                    let error = QueryError::Read { what: "the schema of a log".to_owned(), reason: error.to_string() };
                    return stream::iter([Err(error)]).boxed();
                }
            };
            let files = log.files.into_iter().filter(|file| {
                !visibility.clamp(&(file.start..file.end)).is_empty() && visibility.includes_stamp(file.ts_us.0)
            });
            parts.extend(files.map(|file| Part::File(layout.clone(), file, None)));
            parts.extend(log.unsealed.map(Part::Unsealed));
        }
        let reader = PageReader { parts, visibility: Arc::new(visibility), snapshot: self };
        stream::try_unfold(reader, PageReader::next_page).boxed()
    }
}

impl PageReader {
    async fn next_page(mut self) -> Result<Option<(RowPage, Self)>, QueryError> {
        let (page, rest) = match self.parts.pop_front() {
            None => return Ok(None),
            Some(Part::Unsealed(rows)) => self.read_unsealed(rows).await?,
            Some(Part::File(layout, file, reader)) => self.read_file(layout, file, reader).await?,
        };
        if let Some(rest) = rest {
            self.parts.push_front(rest);
        }
        Ok(Some((page, self)))
    }

    async fn read_unsealed(&mut self, rows: UnsealedRows) -> Result<(RowPage, Option<Part>), QueryError> {
        let (offsets, mut page) = (self.visibility.clamp(&rows.offsets), RowPage::default());
        if offsets.is_empty() {
            return Ok((page, None));
        }
        let read = rows.reader.read_page(offsets.clone()).await?;
        for row in read.iter().filter(|row| offsets.contains(&row.0)) {
            push_visible(&mut page, &self.visibility, row);
        }
        Ok((page, Some(Part::Unsealed(UnsealedRows { offsets: read.next_offset..offsets.end, ..rows }))))
    }

    async fn read_file(
        &mut self,
        layout: TableLayout,
        file: DataFile,
        reader: Option<Box<ParquetRowReader>>,
    ) -> Result<(RowPage, Option<Part>), QueryError> {
        let (visibility, store, uri) = (self.visibility.clone(), self.snapshot.store.clone(), file.uri.clone());
        let read = spawn_blocking(move || {
            let mut reader = match reader {
                Some(reader) => reader,
                None => Box::new(open(store, &layout, &file, visibility.clamp(&(file.start..file.end)))?),
            };
            let mut page = RowPage::default();
            while page.size_bytes() < PAGE_BYTES {
                let Some(row) = reader.peek()? else { return Ok((page, None)) };
                push_visible(&mut page, &visibility, (row.offset, row.ts_us, row.line));
                reader.advance();
            }
            Ok::<_, ParquetCodecError>((page, Some(Part::File(layout, file, Some(reader)))))
        });
        let failed = |reason| QueryError::Read { what: uri.clone(), reason };
        read.await.map_err(|error| failed(error.to_string()))?.map_err(|error| failed(error.to_string()))
    }
}

fn push_visible(page: &mut RowPage, visibility: &RowVisibility, (offset, ts_us, json): (i64, i64, &[u8])) {
    if visibility.includes_offset(offset) && visibility.includes_stamp(ts_us) {
        page.push(offset, ts_us, json);
    }
}

/// Opens `file` to read `offsets`. Must be called on the blocking pool.
fn open(
    store: ObjectStoreClient,
    layout: &TableLayout,
    file: &DataFile,
    offsets: Range<i64>,
) -> Result<ParquetRowReader, ParquetCodecError> {
    let source = if is_s3_uri(&file.uri) {
        let ranges = ObjectRangeReader { store, uri: file.uri.as_str().into(), handle: Handle::current() };
        ParquetSource::from_range_reader(&file.uri, file.size_bytes, Box::new(ranges))
    } else {
        ParquetSource::from_path(Path::new(file.uri.trim_start_matches("file://")))?
    };
    ParquetRowReader::open(source, layout, offsets.start, offsets.end)?.expect_row_count(file.rows)
}

struct ObjectRangeReader {
    store: ObjectStoreClient,
    uri: Arc<str>,
    handle: Handle,
}

impl RangeReader for ObjectRangeReader {
    fn read_range(&self, start: u64, length: usize) -> io::Result<Bytes> {
        let (store, uri, range) = (self.store.clone(), self.uri.clone(), start..start.saturating_add(length as u64));
        // A spawned request is cancelled at shutdown. One polled on this thread would panic in its timers.
        let request = self.handle.spawn(async move { store.get_range(&uri, range).await });
        self.handle.block_on(request)?.map_err(io::Error::other)
    }
}
