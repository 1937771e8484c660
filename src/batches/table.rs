//! Entries as record batches.

use super::error::ApiError;
use super::limits::MAX_PAGE_BYTES;
use super::render;
use super::service::Stream;
use crate::lake::columns::{ColumnsError, IpcLines, Layout};
use crate::schema::Schema;

/// An Arrow IPC stream in the making.
#[derive(Debug)]
pub struct Table(IpcLines);

impl Table {
    /// A stream with the columns of `stream`'s table.
    ///
    /// # Errors
    /// 503 if its columns have no form as a table; a stream with a log is not served then.
    pub fn new(stream: &Stream) -> Result<Self, ApiError> {
        let any = Schema::any_object();
        let layout = Layout::new(stream.served.schema.as_ref().unwrap_or(&any));
        let lines = layout.and_then(|layout| IpcLines::new(&layout));
        lines.map(Self).map_err(|error| damaged(&error))
    }

    /// Takes the rows of a page of frames `from` an offset on, until they are as large as a page may be: nulls take room here.
    /// Gives the bytes so far, and the offset to go on from if rows are left.
    ///
    /// # Errors
    /// When a row is damaged.
    pub fn page(&mut self, frames: &[Vec<u8>], from: i64) -> Result<(Vec<u8>, Option<i64>), ApiError> {
        let (mut pushed, mut left) = (Ok(()), None);
        for page in frames {
            render::rows(page, |offset, ts_us, row| {
                if pushed.is_err() || self.0.pending_bytes() >= MAX_PAGE_BYTES as u64 {
                    left.get_or_insert(offset);
                } else if offset >= from {
                    pushed = self.0.push(offset, ts_us, row);
                }
                left.is_none()
            });
        }
        Ok((pushed.and_then(|()| self.0.piece()).map_err(|error| damaged(&error))?, left))
    }

    /// Ends the stream; the rest of its bytes.
    ///
    /// # Errors
    /// When the last rows make no batch.
    pub fn finish(self) -> Result<Vec<u8>, ApiError> {
        self.0.finish().map_err(|error| damaged(&error))
    }
}

fn damaged(error: &ColumnsError) -> ApiError {
    tracing::error!(%error, "rows cannot be written as record batches");
    ApiError::unavailable(error.to_string())
}
