//! Bulk load: input rows get the next offsets and are written directly to Parquet files, bypassing the journal.
//!
//! A file becomes part of the stream when the catalog records it; the journal's end offset is advanced afterwards, so
//! every assigned offset has a row. A failure keeps the files committed before it.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;

use streamcast_columnar::{BulkLoadRowBatch, IngestOptions, TableLayout};
use streamcast_store::ObjectStoreClient;
use streamcast_sys::{failpoint, now_us};
use streamcast_table::{
    BulkLoadFileReader, BulkLoadPrefetcher, FileNameFormat, IngestWriter, InputFile, LiveLogMetadata,
    ParquetCodecError, ParquetWriteOptions,
};

use super::error::LifecycleError;
use crate::catalog::{LogFileListView, NewParquetFileEntry, ParquetFileCatalog, ParquetFileOrigin};
use crate::metadata::data_directory;

/// Input files and options of a bulk load.
#[derive(Debug, Clone)]
pub struct BulkLoadRequest<'a> {
    /// Name of the target stream.
    pub stream: &'a str,
    /// Input files, loaded in this order.
    pub sources: &'a [InputFile],
    /// Parsing and conversion options.
    pub options: &'a IngestOptions,
    /// Number of leading rows to skip, counted from the first file, to resume an earlier load.
    pub skip_rows: u64,
}

/// Progress report of a bulk load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct BulkLoadProgress {
    /// Rows loaded so far, excluding skipped rows.
    pub rows: u64,
    /// Input bytes read so far.
    pub bytes: u64,
    /// Total size of the input files, in bytes.
    pub bytes_total: u64,
    /// Offset range that the bulk load has committed so far, which would survive a failure.
    pub loaded: Option<CommittedBulkLoadRange>,
}

/// The durably committed part of a bulk load, and the input position at which to resume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CommittedBulkLoadRange {
    /// Offset of the first loaded row.
    pub start: i64,
    /// Offset after the last loaded row. Equals `start` if no row was loaded.
    pub end: i64,
    /// Index of the first input file that is not fully loaded, or the number of files if all are.
    pub source: usize,
    /// Number of rows already loaded or skipped in the first input file that is not fully loaded.
    pub source_rows: u64,
}

/// Failure of a bulk load. Rows committed before the failure remain in the stream.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
#[error("{cause}")]
#[diagnostic(forward(cause))]
pub struct BulkLoadError {
    /// Offset range that the bulk load committed before it failed, or `None` if it failed before it started.
    pub loaded: Option<CommittedBulkLoadRange>,
    /// Error that stopped the bulk load.
    pub cause: Box<LifecycleError>,
}

impl<E: Into<LifecycleError>> From<E> for BulkLoadError {
    fn from(cause: E) -> Self {
        Self { loaded: None, cause: Box::new(cause.into()) }
    }
}

/// The log that a bulk load writes to, with its file size limits.
pub(crate) struct BulkLoadTarget<'a> {
    pub root: &'a Path,
    pub catalog: &'a ParquetFileCatalog,
    pub store: &'a ObjectStoreClient,
    pub log: &'a LogFileListView,
    pub live: &'a LiveLogMetadata,
    pub layout: &'a TableLayout,
    pub max_row_group_bytes: u64,
    /// Size on disk at which an output file is closed.
    pub file_bytes: u64,
    /// Offset to assign to the first loaded row.
    pub end: i64,
    /// Timestamp of the stream's last row, in Unix microseconds. Loaded rows never get an earlier one.
    pub last_ts_us: i64,
}

/// Validates the columns of every input file before loading starts, and returns their total size in bytes. Each file is
/// closed again, since there may be more files than descriptors.
pub(crate) fn validate_sources(load: &BulkLoadRequest<'_>, layout: &TableLayout) -> Result<u64, LifecycleError> {
    load.sources.iter().try_for_each(|input| BulkLoadFileReader::check_columns(input, load.options, layout))?;
    Ok(load.sources.iter().map(InputFile::bytes).sum())
}

/// Loads the input files. Calls `committed` with the end offset and timestamp of each Parquet file recorded in the
/// catalog.
pub(crate) fn run_load(
    target: &BulkLoadTarget<'_>,
    load: &BulkLoadRequest<'_>,
    bytes_total: u64,
    committed: &mut dyn FnMut(i64, i64) -> Result<(), LifecycleError>,
    progress: &mut dyn FnMut(BulkLoadProgress),
) -> Result<CommittedBulkLoadRange, BulkLoadError> {
    let data = data_directory(target.root, &target.log.stream, &target.live.name, &target.log.location);
    let directory = data.join(ParquetFileOrigin::Ingested.as_str());
    let mut loader = BulkLoader {
        target,
        options: options(target, &directory),
        directory,
        writer: None,
        next: target.end,
        file_ts_us: 0,
        loaded: CommittedBulkLoadRange { start: target.end, end: target.end, source: 0, source_rows: load.skip_rows },
    };
    let result = loader.load_all(load, bytes_total, committed, progress);
    let loaded = loader.loaded;
    result.map(|()| loaded).map_err(|cause| BulkLoadError { loaded: Some(loaded), cause: Box::new(cause) })
}

fn options(target: &BulkLoadTarget<'_>, directory: &Path) -> ParquetWriteOptions {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let required_directory = target.store.required_ancestor(directory);
    let defaults = ParquetWriteOptions::new(target.live.sort_by.as_deref().unwrap_or_default());
    ParquetWriteOptions { threads, required_directory, ..defaults.with_max_row_group_bytes(target.max_row_group_bytes) }
}

struct BulkLoader<'a> {
    target: &'a BulkLoadTarget<'a>,
    options: ParquetWriteOptions,
    directory: PathBuf,
    /// Writer of the current output file.
    writer: Option<IngestWriter>,
    /// Offset to assign to the next row.
    next: i64,
    /// Timestamp shared by all rows of the current output file.
    file_ts_us: i64,
    loaded: CommittedBulkLoadRange,
}

impl BulkLoader<'_> {
    fn load_all(
        &mut self,
        load: &BulkLoadRequest<'_>,
        bytes_total: u64,
        committed: &mut dyn FnMut(i64, i64) -> Result<(), LifecycleError>,
        progress: &mut dyn FnMut(BulkLoadProgress),
    ) -> Result<(), LifecycleError> {
        let mut report = BulkLoadProgress { bytes_total, ..BulkLoadProgress::default() };
        let mut skip = load.skip_rows;
        for (index, input) in load.sources.iter().enumerate() {
            let source = BulkLoadFileReader::open(input, load.options, self.target.layout)?;
            let (before, size, read) = (report.bytes, input.bytes(), source.bytes_read());
            let mut rows = 0;
            let reader = BulkLoadPrefetcher::start(source).map_err(|error| LifecycleError::TaskFailed {
                stream: load.stream.to_owned(),
                reason: error.to_string(),
            })?;
            for chunk in reader {
                let mut chunk = chunk?;
                let skipped = usize::try_from(skip).unwrap_or(usize::MAX).min(chunk.rows);
                rows += chunk.rows as u64;
                skip -= skipped as u64;
                if skipped < chunk.rows {
                    for column in &mut chunk.columns {
                        *column = column.slice(skipped, chunk.rows - skipped);
                    }
                    chunk.rows -= skipped;
                    self.append_chunk(&chunk)?;
                    report.rows += chunk.rows as u64;
                }
                report.bytes = before + read.load(Relaxed).min(size);
                progress(report);
                if self.writer.as_ref().is_some_and(|writer| writer.is_full(self.target.file_bytes)) {
                    self.commit((index, rows), committed)?;
                    report.loaded = Some(self.loaded);
                }
            }
            report.bytes = before + size;
            progress(report);
        }
        if skip > 0 {
            return Err(LifecycleError::SkipExceedsInput { skipped: load.skip_rows, rows: load.skip_rows - skip });
        }
        self.commit((load.sources.len(), 0), committed)
    }

    fn append_chunk(&mut self, chunk: &BulkLoadRowBatch) -> Result<(), LifecycleError> {
        let writer = match &mut self.writer {
            Some(writer) => writer,
            None => {
                self.file_ts_us = now_us().max(self.target.last_ts_us).max(self.file_ts_us);
                self.writer.insert(IngestWriter::create(self.target.layout, &self.directory, &self.options)?)
            }
        };
        let end = self.next.checked_add(chunk.rows as i64);
        let end =
            end.ok_or_else(|| crate::MetadataError::OffsetsExhausted { stream: self.target.log.stream.clone() })?;
        writer.push(chunk, self.next, self.file_ts_us)?;
        self.next = end;
        Ok(())
    }

    /// Finishes the current output file and records it in the catalog. `at` is the input position: file index and rows
    /// consumed.
    fn commit(
        &mut self,
        at: (usize, u64),
        committed: &mut dyn FnMut(i64, i64) -> Result<(), LifecycleError>,
    ) -> Result<(), LifecycleError> {
        let Some(writer) = self.writer.take() else {
            (self.loaded.source, self.loaded.source_rows) = at;
            return Ok(());
        };
        let BulkLoadTarget { catalog, log, .. } = *self.target;
        let staged = match writer.finish() {
            Err(ParquetCodecError::NoRows) => return Ok(()),
            finished => finished?,
        };
        let (start, end) = (staged.file().start, staged.file().end);
        let name = FileNameFormat::StartOnly.new_name(start, end);
        let path = self.directory.join(&name);
        catalog.record_intent(log.id, ParquetFileOrigin::Ingested, &path, (start, end))?;
        let mut file = staged.persist(&name)?;
        failpoint("load: file written");
        file.uri = format!("{}/data/{}/{name}", log.location, ParquetFileOrigin::Ingested.as_str());
        let new = NewParquetFileEntry {
            file,
            path: Some(path),
            tier: ParquetFileOrigin::Ingested,
            local: true,
            published: false,
        };
        catalog.append(log.id, &[new])?;
        failpoint("load: catalog updated");
        self.loaded.end = end;
        (self.loaded.source, self.loaded.source_rows) = at;
        committed(end, self.file_ts_us)?;
        failpoint("load: journal advanced");
        Ok(())
    }
}
