//! Verifies that a backup can be restored, and that its rows can then be read.

use std::ops::Range;
use std::path::Path;

use streamcast_columnar::TableLayout;
use streamcast_sys::throttle;
use streamcast_table::{
    DataFile, LiveLogMetadata, ParquetCodecError, ParquetRowReader, ParquetSource, first_missing_offsets,
    read_data_file,
};

use super::error::BackupError;
use super::format::{BackupProgress, BackupSummary, STATE_FILE, logs, stream_directory};
use super::manifest::{BackupManifest, ManifestStream};
use super::restore::read_state;
use crate::lifecycle::finish_log::layout;

/// Checks that the directory `backup` holds a complete backup: every file matches its checksum, every row can be
/// decoded, and no offset lacks a file. Blocks.
///
/// # Errors
/// [`BackupError::Incomplete`], [`BackupError::Corrupt`] for the first damaged file, [`BackupError::Partial`] if the
/// backup is intact but a stream could not be copied into it, or an I/O error.
pub fn verify_backup(backup: &Path, report: &mut dyn FnMut(&BackupProgress)) -> Result<BackupSummary, BackupError> {
    let manifest = BackupManifest::read(backup)?;
    let mut progress = BackupProgress { streams: manifest.streams.len() as u64, ..BackupProgress::default() };
    for stream in &manifest.streams {
        stream.verify(backup, &mut |bytes| {
            progress.bytes += bytes;
            report(&progress);
        })?;
        verify_rows(&stream_directory(backup, &stream.name), stream)?;
        progress.streams_done += 1;
    }
    manifest.check_not_partial(backup)?;
    Ok(manifest.summary(backup))
}

fn verify_rows(directory: &Path, stream: &ManifestStream) -> Result<(), BackupError> {
    let (state, holes) = read_state(directory, stream)?;
    let holes: Vec<_> = holes.holes.iter().map(|hole| hole.first..hole.end).collect();
    for ((log, end), names) in logs(&state.metadata).into_iter().zip(&state.files) {
        let layout = layout(&stream.name, &log)?;
        let mut files = Vec::new();
        for name in names {
            let path = directory.join(name);
            let decoded = decode_file(&path, &layout);
            files.push(decoded.map_err(|reason| BackupError::Corrupt { path, reason })?);
        }
        check_coverage(&files, &log, end, state.end_offset, &holes)
            .map_err(|reason| BackupError::Corrupt { path: directory.join(STATE_FILE), reason })?;
    }
    Ok(())
}

/// Decodes every row of a Parquet file as a replay would, which also checks the checksums of its row groups.
/// The error says what is wrong, without the path.
pub(super) fn decode_file(path: &Path, layout: &TableLayout) -> Result<DataFile, String> {
    decode_rows(path, layout).map_err(|error| match error {
        ParquetCodecError::Unreadable { reason, .. } => reason,
        other => other.to_string(),
    })
}

fn decode_rows(path: &Path, layout: &TableLayout) -> Result<DataFile, ParquetCodecError> {
    let source = ParquetSource::from_path(path)?;
    let file = read_data_file(source.clone(), layout, &path.display().to_string())?;
    let mut reader = ParquetRowReader::open(source, layout, i64::MIN, i64::MAX)?;
    let mut rows = 0;
    while let Some(batch) = reader.peek_batch()? {
        reader.advance_batch(batch.num_rows());
        rows += batch.num_rows() as u64;
        throttle();
    }
    if rows != file.rows {
        let reason = format!("{rows} of its {} rows can be read", file.rows);
        return Err(ParquetCodecError::Unreadable { file: file.uri, reason });
    }
    Ok(file)
}

/// Checks that each offset of a log is in one of its `files` or in a hole, as a query does. A log that has no `end` of
/// its own reaches to `stream_end`.
pub(super) fn check_coverage(
    files: &[DataFile],
    log: &LiveLogMetadata,
    end: Option<i64>,
    stream_end: i64,
    holes: &[Range<i64>],
) -> Result<(), String> {
    match first_missing_offsets(files, log.start_offset..end.unwrap_or(stream_end), holes, end.is_some()) {
        Some(gap) => Err(format!("rows between offsets {} and {} are missing", gap.start, gap.end - 1)),
        None => Ok(()),
    }
}
