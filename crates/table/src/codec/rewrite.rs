//! Rewrites a Parquet file without selected rows, to purge erased rows.

use std::fmt::Display;
use std::path::Path;

use arrow::array::{AsArray as _, BooleanArray};
use arrow::compute::filter_record_batch;
use arrow::datatypes::Int64Type;
use streamcast_columnar::TableLayout;

use super::error::ParquetCodecError;
use super::merge::{batch_bytes, for_each_batch, split_for_row_groups};
use super::reader::row_reader::read_data_file;
use super::reader::source::ParquetSource;
use super::writer::file_writer::{ParquetFileWriter, ParquetWriteOptions};
use super::writer::staged_file::StagedParquetFile;

/// Result of copying a Parquet file without its erased rows; see [`rewrite_without_rows`].
#[derive(Debug)]
pub struct ParquetRowRemovalResult {
    /// The rewritten Parquet file with the remaining rows; `None` if every row was removed.
    pub file: Option<StagedParquetFile>,
    /// Number of rows left out of the rewritten Parquet file.
    pub omitted: u64,
}

/// Copies `input` to a staged file in `directory`, omitting the rows for which `is_omitted` returns true. `is_omitted`
/// receives the offsets in ascending order. Uses as much memory as [`merge_files`](super::merge_files).
///
/// The output's footer is read back, and kept plus omitted rows must equal the input's row count. On error the output
/// is deleted.
///
/// # Errors
/// [`ParquetCodecError::Unreadable`] if the input is corrupt or `is_omitted` fails, or a write error.
pub fn rewrite_without_rows<E: Display>(
    input: &ParquetSource,
    layout: &TableLayout,
    directory: &Path,
    options: &ParquetWriteOptions,
    is_omitted: &mut dyn FnMut(i64) -> Result<bool, E>,
) -> Result<ParquetRowRemovalResult, ParquetCodecError> {
    let unreadable = |reason: String| ParquetCodecError::file(input.name(), reason);
    let before = read_data_file(input.clone(), layout, input.name())?;
    let mut writer = None;
    let mut omitted = 0;
    for_each_batch(input, layout, |rows| {
        let offsets = rows.column(0).as_primitive::<Int64Type>().values();
        let kept = offsets.iter().map(|offset| is_omitted(*offset).map(|is_omitted| !is_omitted));
        let kept: BooleanArray =
            kept.collect::<Result<Vec<bool>, _>>().map_err(|error| unreadable(error.to_string()))?.into();
        omitted += (kept.len() - kept.true_count()) as u64;
        let rows = filter_record_batch(&rows, &kept).map_err(|error| unreadable(error.to_string()))?;
        for rows in split_for_row_groups(&rows, options) {
            let writer = match &mut writer {
                Some(writer) => writer,
                None => writer.insert(ParquetFileWriter::create(layout, directory, options)?),
            };
            let bytes = batch_bytes(&rows);
            writer.write(rows, bytes)?;
        }
        Ok(())
    })?;
    let file = writer.map(ParquetFileWriter::finish).transpose()?;
    let written = match &file {
        None => 0,
        Some(output) => {
            let found = read_data_file(ParquetSource::from_path(output.temp_path())?, layout, &output.file().uri)?;
            if found != *output.file() || found.start < before.start || found.end > before.end {
                return Err(ParquetCodecError::file(
                    &output.temp_path().display().to_string(),
                    "the footer read back differs from the one written",
                ));
            }
            found.rows
        }
    };
    if written + omitted != before.rows {
        return Err(unreadable(format!(
            "row count mismatch: {written} of {} rows were written and {omitted} omitted",
            before.rows
        )));
    }
    Ok(ParquetRowRemovalResult { file, omitted })
}
