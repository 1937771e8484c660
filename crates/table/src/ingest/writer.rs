//! Writes the chunks of a bulk load to a log's Parquet files.

use std::path::Path;
use std::sync::Arc;

use arrow::array::{ArrayRef, Int64Array, RecordBatch};
use streamcast_columnar::{BulkLoadRowBatch, ColumnarError, TableLayout};

use crate::DataFile;
use crate::codec::error::ParquetCodecError;
use crate::codec::merge::batch_bytes;
use crate::codec::writer::file_writer::{FileNameFormat, ParquetFileWriter, ParquetWriteOptions};
use crate::codec::writer::staged_file::StagedParquetFile;

/// Writes [`BulkLoadRowBatch`]s to one Parquet file. Dropping the writer before it is finished deletes the file.
#[derive(Debug)]
pub struct IngestWriter {
    layout: TableLayout,
    writer: ParquetFileWriter,
    rows: u64,
}

impl IngestWriter {
    /// Starts a temporary file in `directory`, creating the directory if needed.
    ///
    /// # Errors
    /// If the file cannot be created or a sort column is invalid.
    pub fn create(
        layout: &TableLayout,
        directory: &Path,
        options: &ParquetWriteOptions,
    ) -> Result<Self, ParquetCodecError> {
        Ok(Self { layout: layout.clone(), writer: ParquetFileWriter::create(layout, directory, options)?, rows: 0 })
    }

    /// Copies `file`, which a writer with the same arguments has finished, with `shift` added to each offset and `ts_us`
    /// as each timestamp. It takes little more time than copying its bytes.
    ///
    /// # Errors
    /// If the file cannot be read or written.
    pub fn renumber(
        mut self,
        file: &StagedParquetFile,
        shift: i64,
        ts_us: i64,
    ) -> Result<StagedParquetFile, ParquetCodecError> {
        self.writer.copy_renumbered(file, shift, ts_us)?;
        self.finish()
    }

    /// Appends a chunk. Its rows get consecutive offsets from `first_offset` and the timestamp `ts_us` (microseconds).
    ///
    /// # Errors
    /// If offsets do not increase or the write fails. The writer must then be discarded.
    pub fn push(&mut self, chunk: &BulkLoadRowBatch, first_offset: i64, ts_us: i64) -> Result<(), ParquetCodecError> {
        let end = first_offset.saturating_add(chunk.rows as i64);
        let mut columns: Vec<ArrayRef> = Vec::with_capacity(chunk.columns.len() + 2);
        columns.push(Arc::new(Int64Array::from_iter_values(first_offset..end)));
        columns.extend_from_slice(&chunk.columns);
        columns.push(Arc::new(Int64Array::from_value(ts_us, chunk.rows)));
        let batch = RecordBatch::try_new(self.layout.arrow().clone(), columns)
            .map_err(|error| ColumnarError::InvalidLayout(error.to_string()))?;
        let bytes = batch_bytes(&batch);
        self.writer.write(batch, bytes)?;
        self.rows += chunk.rows as u64;
        Ok(())
    }

    /// Returns the number of rows appended so far.
    #[must_use]
    pub fn rows(&self) -> u64 {
        self.rows
    }

    /// Whether the file should be finished: it has `target_bytes` on disk, or has reached
    /// [`ParquetWriteOptions::sorted_file_bytes`].
    #[must_use]
    pub fn is_full(&self, target_bytes: u64) -> bool {
        self.writer.is_full(target_bytes)
    }

    /// Writes the footer and syncs the file, which keeps its temporary name.
    ///
    /// # Errors
    /// [`ParquetCodecError::NoRows`] if no row was appended; otherwise as for [`IngestWriter::push`].
    pub fn finish(self) -> Result<StagedParquetFile, ParquetCodecError> {
        self.writer.finish()
    }

    /// Finishes the file and renames it after its first offset.
    ///
    /// # Errors
    /// As for [`IngestWriter::finish`], or if the rename fails.
    pub fn finish_named(self) -> Result<DataFile, ParquetCodecError> {
        let staged = self.finish()?;
        let name = FileNameFormat::StartOnly.new_name(staged.file().start, staged.file().end);
        staged.persist(&name)
    }
}
