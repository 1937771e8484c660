//! Seals journal rows into a Parquet file.

use std::path::Path;

use streamcast_columnar::{RecordBatchBuilder, TableLayout};
use streamcast_sys::throttle;

use super::file_writer::{FileNameFormat, ParquetFileWriter, ParquetWriteOptions};
use super::staged_file::StagedParquetFile;
use crate::DataFile;
use crate::codec::error::ParquetCodecError;

/// Writes canonical JSON rows to one Parquet file. Dropping the writer before it is finished deletes the file.
#[derive(Debug)]
pub struct JsonToParquetWriter {
    rows: RecordBatchBuilder,
    writer: ParquetFileWriter,
    batch_bytes: u64,
    row_count: u64,
    bytes: u64,
}

/// The Parquet writer encodes its buffered rows once they reach this row count or the byte size below.
const BATCH_ROWS: usize = 16 << 10;
const BATCH_BYTES: u64 = 4 << 20;

/// Rows written between checks of the CPU throttle for background work (tens of microseconds of work).
const THROTTLE_INTERVAL_ROWS: u64 = 64;

impl JsonToParquetWriter {
    /// Starts a temporary file in `directory`, creating the directory if needed.
    ///
    /// # Errors
    /// If the file cannot be created or a sort column is invalid.
    pub fn create(
        layout: &TableLayout,
        directory: &Path,
        options: &ParquetWriteOptions,
    ) -> Result<Self, ParquetCodecError> {
        let writer = ParquetFileWriter::create(layout, directory, options)?;
        let batch_bytes = BATCH_BYTES.min(options.row_group_bytes);
        Ok(Self { rows: RecordBatchBuilder::new(layout.clone()), writer, batch_bytes, row_count: 0, bytes: 0 })
    }

    /// Appends one row. `line` is its canonical JSON without a line feed; `ts_us` is its timestamp in microseconds.
    ///
    /// # Errors
    /// If the row is corrupt, offsets do not increase, or the write fails. The writer must then be discarded.
    #[inline]
    pub fn push(&mut self, offset: i64, ts_us: i64, line: &[u8]) -> Result<(), ParquetCodecError> {
        self.rows.push(offset, ts_us, line)?;
        self.row_count += 1;
        if self.row_count.is_multiple_of(THROTTLE_INTERVAL_ROWS) {
            throttle();
        }
        if self.rows.len() >= BATCH_ROWS || self.rows.bytes() >= self.batch_bytes { self.flush_batch() } else { Ok(()) }
    }

    fn flush_batch(&mut self) -> Result<(), ParquetCodecError> {
        let bytes = self.rows.bytes();
        self.bytes += bytes;
        let batch = self.rows.finish()?;
        self.writer.write(batch, bytes)
    }

    /// Returns the number of rows appended so far.
    #[must_use]
    pub fn rows(&self) -> u64 {
        self.row_count
    }

    /// Returns the estimated Arrow size in bytes of all rows appended so far.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes + self.rows.bytes()
    }

    /// Writes the footer and syncs the file, which keeps its temporary name.
    ///
    /// # Errors
    /// [`ParquetCodecError::NoRows`] if no row was appended; otherwise as for [`JsonToParquetWriter::push`].
    pub fn finish(mut self) -> Result<StagedParquetFile, ParquetCodecError> {
        if !self.rows.is_empty() {
            self.flush_batch()?;
        }
        self.writer.finish()
    }

    /// Finishes the file and renames it after its offsets.
    ///
    /// # Errors
    /// As for [`JsonToParquetWriter::finish`], or if the rename fails.
    pub fn finish_named(self, name: FileNameFormat) -> Result<DataFile, ParquetCodecError> {
        let staged = self.finish()?;
        let name = name.new_name(staged.file().start, staged.file().end);
        staged.persist(&name)
    }
}
