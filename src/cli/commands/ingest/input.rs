//! Reads the input files of `ingest` in the command's own process, and checks them before any row is loaded.

use std::sync::atomic::Ordering::Relaxed;

use streamcast_columnar::{BulkLoadRowBatch, ColumnarError, TableLayout};
use streamcast_lake::LifecycleError;
use streamcast_streams::check_ndjson_rows;
use streamcast_table::{BulkLoadFileReader, InputFile};

use super::Load;
use crate::cli::admin::AdminCallError;
use crate::cli::error::CliError;
use crate::cli::exit::CliExitCode;
use crate::cli::offline::lifecycle_failure;

/// Size at which a chunk of JSON rows is validated or sent.
pub(super) const CHUNK_BYTES: usize = 1 << 20;

/// The reason that a load stopped early.
pub(super) enum LoadError {
    Input(LifecycleError),
    Broker(AdminCallError),
    /// The stream's validator rejects a row, or cannot be run.
    Rejected(CliError),
    Interrupted,
}

impl From<ColumnarError> for LoadError {
    fn from(error: ColumnarError) -> Self {
        Self::Input(error.into())
    }
}

impl LoadError {
    /// Prints the error and returns the matching exit status.
    pub(super) fn report(self) -> CliExitCode {
        match self {
            Self::Input(error) => lifecycle_failure(error),
            Self::Broker(error) => error.report(),
            Self::Rejected(error) => CliExitCode::Failed.report(&error),
            Self::Interrupted => CliExitCode::Interrupted.report(&CliError::Interrupted),
        }
    }
}

/// Passes each batch of the input to `visit` with the index of its file, and shows the progress that `visit` returns.
pub(super) fn read_input(
    load: &Load<'_>,
    layout: &TableLayout,
    mut visit: impl FnMut(usize, BulkLoadRowBatch) -> Result<u64, LoadError>,
) -> Result<(), LoadError> {
    let sources = load.request.sources;
    let bytes_total = sources.iter().map(InputFile::bytes).sum();
    let mut bytes = 0;
    for (index, input) in sources.iter().enumerate() {
        let invalid = |error| LoadError::Input(LifecycleError::from(error));
        let reader = BulkLoadFileReader::open(input, load.request.options, layout).map_err(invalid)?;
        let (size, read) = (input.bytes(), reader.bytes_read());
        for batch in reader {
            if load.is_interrupted() {
                return Err(LoadError::Interrupted);
            }
            let rows = visit(index, batch.map_err(invalid)?)?;
            load.show_progress(rows, bytes + read.load(Relaxed).min(size), bytes_total);
        }
        bytes += size;
    }
    Ok(())
}

/// Reads the whole input without loading it. Checks its types, `--skip-rows`, and the stream's `validator` on the rows
/// that are not skipped.
pub(super) fn check_input(load: &Load<'_>, layout: &TableLayout, validator: Option<&str>) -> Result<(), LoadError> {
    let (skipped, mut rows, mut position) = (load.request.skip_rows, 0, (0, 0));
    read_input(load, layout, |source, batch| {
        let rows_before = if position.0 == source { position.1 } else { 0 };
        let skip = skipped.saturating_sub(rows);
        rows += batch.rows as u64;
        position = (source, rows_before + batch.rows as u64);
        let Some(validator) = validator else { return Ok(0) };
        let check = |chunk: &[u8], first_row: u64| {
            check_ndjson_rows(validator, chunk, layout.schema()).map_err(|error| {
                let failure = error.details.as_ref().map(|details| &details["failures"][0]);
                let failure = failure.and_then(|it| Some((it["index"].as_u64()?, it["reason"].as_str()?)));
                let (index, reason) = failure.unwrap_or((0, &error.message));
                let path = load.request.sources[source].name().to_owned();
                LoadError::Rejected(CliError::RowRejected {
                    path,
                    row: first_row + index + 1,
                    reason: reason.to_owned(),
                })
            })
        };
        let (mut chunk, mut index, mut first_row) = (Vec::new(), 0, rows_before + skip);
        batch.for_each_json(layout, |row| {
            index += 1;
            if index > skip {
                chunk.extend_from_slice(row);
                chunk.push(b'\n');
            }
            if chunk.len() >= CHUNK_BYTES || index == batch.rows as u64 && !chunk.is_empty() {
                check(&std::mem::take(&mut chunk), first_row)?;
                first_row = rows_before + index;
            }
            Ok::<_, LoadError>(())
        })?;
        Ok(0)
    })?;
    if skipped > rows { Err(LoadError::Input(LifecycleError::SkipExceedsInput { skipped, rows })) } else { Ok(()) }
}
