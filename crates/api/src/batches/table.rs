//! Entries as record batches.

use streamcast_proto::schema::Schema;
use streamcast_table::columns::{ColumnsError, IpcLines, Layout};

use super::error::ApiError;
use super::limits::MAX_PAGE_BYTES;
use super::render;
use super::service::Stream;

/// An Arrow IPC stream in the making.
#[derive(Debug)]
pub struct Table {
    lines: IpcLines,
    /// Rows before this offset are in it.
    next: i64,
}

impl Table {
    /// A stream with the columns of `stream`'s table.
    ///
    /// # Errors
    /// 503 if its columns have no form as a table; a stream with a log is not served then.
    pub fn new(stream: &Stream) -> Result<Self, ApiError> {
        let layout = || Layout::new(stream.served.schema.as_ref().unwrap_or(&Schema::any_object()));
        let lines = IpcLines::new(stream.layout.get_or_init(layout).as_ref().map_err(damaged)?);
        lines.map(|lines| Self { lines, next: i64::MIN }).map_err(|error| damaged(&error))
    }

    /// Takes the rows of a page of frames that it has not, until they are as large as a page may be: nulls take room here.
    /// Gives the bytes so far, and whether the page has to be given again for its other rows.
    ///
    /// # Errors
    /// When a row is damaged.
    pub fn page(&mut self, frames: &[Vec<u8>]) -> Result<(Vec<u8>, bool), ApiError> {
        let (mut pushed, mut is_cut) = (Ok(()), false);
        for page in frames {
            render::rows(page, |offset, ts_us, row| {
                if pushed.is_err() || self.lines.pending_bytes() >= MAX_PAGE_BYTES as u64 {
                    is_cut = true;
                } else if offset >= self.next {
                    self.next = offset + 1;
                    pushed = self.lines.push(offset, ts_us, row);
                }
                !is_cut
            });
        }
        Ok((pushed.and_then(|()| self.lines.piece()).map_err(|error| damaged(&error))?, is_cut))
    }

    /// Ends the stream; the rest of its bytes.
    ///
    /// # Errors
    /// When the last rows make no batch.
    pub fn finish(self) -> Result<Vec<u8>, ApiError> {
        self.lines.finish().map_err(|error| damaged(&error))
    }
}

fn damaged(error: &ColumnsError) -> ApiError {
    tracing::error!(%error, "rows cannot be written as record batches");
    ApiError::unavailable(error.to_string())
}
