//! Compaction: merges Parquet files of a log into fewer, larger files with the same rows.

use std::path::Path;

use arrow::array::{Array, AsArray as _, RecordBatch, UInt32Array};
use arrow::compute::take_record_batch;
use streamcast_columnar::{TableLayout, catch_decode_panic};

use super::error::ParquetCodecError;
use super::reader::ordered::OrderedBatchReader;
use super::reader::row_reader::read_data_file;
use super::reader::source::ParquetSource;
use super::writer::file_writer::{ParquetFileWriter, ParquetWriteOptions};
use super::writer::staged_file::StagedParquetFile;
use crate::DataFile;

/// Maximum number of rows that compaction passes to the Parquet writer at once, so that row groups end close to their
/// target size.
const SLICE_ROWS: u64 = 8192;

/// Merges `inputs`, files of one log in any order, into staged files in `directory` of about `target_bytes` each. A
/// file has at least one row group. Holds one input row group in memory at a time, or with `sort_by` all rows up to
/// twice [`ParquetWriteOptions::sorted_file_bytes`].
///
/// The outputs' footers are read back and checked against the inputs' row count and offset range. On error all outputs
/// are deleted.
///
/// # Errors
/// [`ParquetCodecError::Unreadable`] if an input is corrupt or overlaps another, [`ParquetCodecError::NoRows`] without
/// inputs, or a write error.
pub fn merge_files(
    inputs: &[ParquetSource],
    layout: &TableLayout,
    directory: &Path,
    target_bytes: u64,
    options: &ParquetWriteOptions,
) -> Result<Vec<StagedParquetFile>, ParquetCodecError> {
    let described = inputs.iter().map(|input| Ok((input, read_data_file(input.clone(), layout, input.name())?)));
    let mut described = described.collect::<Result<Vec<_>, ParquetCodecError>>()?;
    described.sort_by_key(|(_, file)| file.start);
    for pair in described.windows(2) {
        if pair[1].1.start < pair[0].1.end {
            let reason = format!("offset {} overlaps with {}", pair[1].1.start, pair[0].0.name());
            return Err(ParquetCodecError::file(pair[1].0.name(), reason));
        }
    }
    let mut outputs = CompactionOutputFiles {
        layout,
        directory,
        target_bytes,
        options,
        writer: None,
        max_group_bytes: 0,
        finished: Vec::new(),
    };
    for (input, _) in &described {
        copy_rows(input, layout, &mut outputs)?;
    }
    let done = outputs.finish()?;
    let files: Vec<&DataFile> = described.iter().map(|(_, file)| file).collect();
    verify_outputs(&files, &done, layout)?;
    Ok(done)
}

fn copy_rows(
    input: &ParquetSource,
    layout: &TableLayout,
    outputs: &mut CompactionOutputFiles<'_>,
) -> Result<(), ParquetCodecError> {
    for_each_batch(input, layout, |rows| {
        for rows in split_for_row_groups(&rows, outputs.options) {
            outputs.write(rows)?;
        }
        Ok(())
    })
}

/// Calls `visit` with the record batches of a Parquet file in offset order.
pub(crate) fn for_each_batch(
    input: &ParquetSource,
    layout: &TableLayout,
    mut visit: impl FnMut(RecordBatch) -> Result<(), ParquetCodecError>,
) -> Result<(), ParquetCodecError> {
    let unreadable = |reason: String| ParquetCodecError::file(input.name(), reason);
    let mut batches = catch_decode_panic(|| OrderedBatchReader::open(input.clone(), layout, i64::MIN, i64::MAX))
        .map_err(unreadable)?;
    loop {
        let next = catch_decode_panic(|| {
            let Some(batch) = batches.next()? else { return Ok(None) };
            match batch.order {
                None => Ok(Some(batch.rows)),
                Some(order) => {
                    let sorted = take_record_batch(&batch.rows, &UInt32Array::from(order));
                    sorted.map(Some).map_err(|error| error.to_string())
                }
            }
        });
        match next.map_err(unreadable)? {
            Some(rows) => visit(rows)?,
            None => return Ok(()),
        }
    }
}

/// Splits a batch into slices small enough for row groups to end close to their target size.
pub(crate) fn split_for_row_groups(
    rows: &RecordBatch,
    options: &ParquetWriteOptions,
) -> impl Iterator<Item = RecordBatch> + use<> {
    let row_bytes = (batch_bytes(rows) / rows.num_rows().max(1) as u64).max(1);
    let step = (options.row_group_bytes / 8 / row_bytes).clamp(1, SLICE_ROWS) as usize;
    let rows = rows.clone();
    (0..rows.num_rows()).step_by(step).map(move |start| rows.slice(start, step.min(rows.num_rows() - start)))
}

/// Writes the Parquet files that a compaction produces, starting a new file when the current one nears the target size.
struct CompactionOutputFiles<'a> {
    layout: &'a TableLayout,
    directory: &'a Path,
    target_bytes: u64,
    options: &'a ParquetWriteOptions,
    writer: Option<ParquetFileWriter>,
    /// Encoded size in bytes of the largest row group written so far.
    max_group_bytes: u64,
    finished: Vec<StagedParquetFile>,
}

impl CompactionOutputFiles<'_> {
    fn write(&mut self, rows: RecordBatch) -> Result<(), ParquetCodecError> {
        let writer = match &mut self.writer {
            Some(writer) => writer,
            None => self.writer.insert(ParquetFileWriter::create(self.layout, self.directory, self.options)?),
        };
        let before = writer.written_bytes();
        let bytes = batch_bytes(&rows);
        writer.write(rows, bytes)?;
        let written = writer.written_bytes();
        if written > before {
            self.max_group_bytes = self.max_group_bytes.max(written - before);
            if written + self.max_group_bytes > self.target_bytes {
                self.close()?;
            }
        }
        Ok(())
    }

    fn close(&mut self) -> Result<(), ParquetCodecError> {
        if let Some(writer) = self.writer.take() {
            self.finished.push(writer.finish()?);
        }
        Ok(())
    }

    fn finish(mut self) -> Result<Vec<StagedParquetFile>, ParquetCodecError> {
        self.close()?;
        if self.finished.is_empty() { Err(ParquetCodecError::NoRows) } else { Ok(self.finished) }
    }
}

/// Reads back the outputs' footers and checks their row count and offset range against the inputs.
pub(crate) fn verify_outputs(
    inputs: &[&DataFile],
    outputs: &[StagedParquetFile],
    layout: &TableLayout,
) -> Result<(), ParquetCodecError> {
    let mut found = Vec::with_capacity(outputs.len());
    for output in outputs {
        let file = read_data_file(ParquetSource::from_path(output.temp_path())?, layout, &output.file().uri)?;
        if file != *output.file() {
            return Err(ParquetCodecError::file(
                &output.temp_path().display().to_string(),
                "the footer read back differs from the one written",
            ));
        }
        found.push(file);
    }
    let rows = |files: &mut dyn Iterator<Item = &DataFile>| files.map(|file| file.rows).sum::<u64>();
    let (expected, written) = (rows(&mut inputs.iter().copied()), rows(&mut found.iter()));
    let extent = |first: Option<&DataFile>, last: Option<&DataFile>| Some((first?.start, last?.end));
    let same = expected == written
        && extent(inputs.first().copied(), inputs.last().copied()) == extent(found.first(), found.last())
        && found.windows(2).all(|pair| pair[0].end <= pair[1].start);
    if same {
        Ok(())
    } else {
        let name = outputs.first().map(|output| output.temp_path().display().to_string()).unwrap_or_default();
        let reason = match expected == written {
            true => "the offset range of the output differs from that of the inputs".to_owned(),
            false => format!("{written} rows were written instead of {expected}"),
        };
        Err(ParquetCodecError::file(&name, reason))
    }
}

/// Returns the in-memory Arrow size of a batch in bytes.
pub(crate) fn batch_bytes(batch: &RecordBatch) -> u64 {
    batch.columns().iter().map(|column| array_bytes(column)).sum::<usize>() as u64
}

/// Returns an array's size in bytes. Arrow's own function overcounts sliced lists and maps by including the items of
/// all rows.
fn array_bytes(array: &dyn Array) -> usize {
    let with_items = |offsets: &[i32], items: &dyn Array| {
        let (first, end) = (offsets[0] as usize, offsets[offsets.len() - 1] as usize);
        size_of_val(offsets) + array_bytes(&items.slice(first, end - first))
    };
    if let Some(lists) = array.as_list_opt::<i32>() {
        with_items(lists.value_offsets(), lists.values())
    } else if let Some(maps) = array.as_map_opt() {
        with_items(maps.value_offsets(), maps.entries())
    } else if let Some(structs) = array.as_struct_opt() {
        structs.columns().iter().map(|column| array_bytes(column)).sum()
    } else {
        array.to_data().get_slice_memory_size().unwrap_or(0)
    }
}
