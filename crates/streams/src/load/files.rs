//! Reads the files of a load, and repeats the load until its outcome is known.

use std::ops::ControlFlow;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use data_encoding::HEXLOWER;
use serde::Serialize;
use sha2::{Digest as _, Sha256};
use streamcast_columnar::{IngestOptions, TableLayout};
use streamcast_proto::Schema;
use streamcast_table::{BulkLoadFileReader, BulkLoadPrefetcher, IngestError, InputFile};

use super::messages::{LoadArgs, LoadChunk, LoadError, LoadInput, LoadPlan, LoadedRows};
use crate::{AdminError, ServiceError, StreamRef, lifecycle_error};

/// Maximum number of times that a load is repeated, and that its rows are sent.
const MAX_RETRIES: u32 = 60;
const MAX_TRANSFERS: u32 = 10;

const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The destination of a load. After an error or [`Self::abort`], the load can begin again.
#[expect(clippy::missing_errors_doc, reason = "each method fails as the operation of the admin API does")]
pub trait LoadTarget {
    /// The error of a request.
    type Error: From<AdminError>;

    /// Begins an attempt.
    fn begin(&mut self, args: &LoadArgs) -> Result<LoadPlan, Self::Error>;

    /// Stages rows, which have `layout`.
    fn push(&mut self, chunk: LoadChunk, layout: &TableLayout) -> Result<(), Self::Error>;

    /// Commits the staged rows.
    fn commit(&mut self) -> Result<LoadedRows, Self::Error>;

    /// Discards the staged rows.
    fn abort(&mut self);

    /// Whether another attempt may succeed after `error`.
    fn is_transient(&self, error: &Self::Error) -> bool;

    /// Whether a commit that failed with `error` has certainly stored nothing.
    fn is_refusal(error: &Self::Error) -> bool;
}

/// The files of a load, and its options.
#[derive(Debug, Clone, Copy)]
pub struct FileLoad<'a> {
    /// The stream that gets the rows.
    pub stream: StreamRef<'a>,
    /// The files, in order.
    pub files: &'a [InputFile],
    /// Options for reading them.
    pub options: &'a IngestOptions,
    /// Number of leading rows to leave out, counted from the first file.
    pub skip_rows: u64,
    /// See [`LoadArgs::again`].
    pub again: bool,
    /// See [`LoadArgs::backfill`].
    pub backfill: Option<bool>,
}

/// Progress of one attempt.
#[derive(Debug, Clone, Copy, Default)]
pub struct LoadProgress {
    /// Rows read so far.
    pub rows: u64,
    /// Bytes of the files read so far.
    pub bytes: u64,
}

/// Result of [`load_files`].
#[derive(Debug, Clone, Serialize)]
pub struct LoadReport {
    /// The rows that were stored.
    #[serde(flatten)]
    pub loaded: LoadedRows,
    /// Names of the files that the stream had already.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub skipped: Vec<String>,
}

/// A load that did not succeed.
#[derive(Debug)]
pub struct LoadFailure<E> {
    /// The cause; `None` if the load was cancelled.
    pub error: Option<E>,
    /// Whether all rows may have been committed nevertheless. Otherwise none were.
    pub is_in_doubt: bool,
}

/// Loads all rows of the files that the stream does not have yet, or none. `progress` is called often, and can cancel.
///
/// # Errors
/// If a file or a row is invalid, or `target` fails persistently.
pub fn load_files<T: LoadTarget>(
    target: &mut T,
    load: &FileLoad<'_>,
    progress: &mut dyn FnMut(LoadProgress) -> ControlFlow<()>,
) -> Result<LoadReport, LoadFailure<T::Error>> {
    let inputs = load.files.iter().map(|file| describe(file, load)).collect::<Result<_, _>>();
    let args = LoadArgs {
        stream: load.stream.name.to_owned(),
        stream_id: load.stream.stream_id.map(str::to_owned),
        id: uuid::Uuid::new_v4().to_string(),
        inputs: inputs
            .map_err(|error| LoadFailure { error: Some(lifecycle_error(error).into()), is_in_doubt: false })?,
        again: load.again,
        backfill: load.backfill,
    };
    let mut attempts = Attempts { target, load, progress, args, transfers: 0, is_in_doubt: false };
    let mut retries = 0;
    loop {
        let mut error = match attempts.run() {
            Ok(report) => return Ok(report),
            Err(error) => error,
        };
        attempts.target.abort();
        let is_transient = error.as_ref().is_some_and(|error| attempts.target.is_transient(error));
        if is_transient && retries < MAX_RETRIES && attempts.transfers <= MAX_TRANSFERS {
            retries += 1;
            std::thread::sleep(RETRY_DELAY);
            if (attempts.progress)(LoadProgress::default()).is_continue() {
                continue;
            }
            error = None;
        }
        return Err(LoadFailure { error, is_in_doubt: attempts.is_in_doubt });
    }
}

fn describe(file: &InputFile, load: &FileLoad<'_>) -> Result<LoadInput, IngestError> {
    let lines = load.options.skip_lines.iter().flat_map(|lines| [*lines.start(), *lines.end()]);
    let omitted: Vec<u8> = lines.chain([load.skip_rows]).flat_map(u64::to_le_bytes).collect();
    let part = match omitted.iter().all(|byte| *byte == 0) {
        true => String::new(),
        false => format!("+{}", HEXLOWER.encode(&Sha256::digest(omitted)[..8])),
    };
    Ok(LoadInput { name: file.name().display().to_string(), digest: file.digest()? + &part })
}

/// The state that the attempts of one load share. Their error is `None` after a cancellation.
struct Attempts<'a, T> {
    target: &'a mut T,
    load: &'a FileLoad<'a>,
    progress: &'a mut dyn FnMut(LoadProgress) -> ControlFlow<()>,
    args: LoadArgs,
    transfers: u32,
    /// Whether a commit has failed without a definite refusal.
    is_in_doubt: bool,
}

impl<T: LoadTarget> Attempts<'_, T> {
    fn run(&mut self) -> Result<LoadReport, Option<T::Error>> {
        let plan = self.target.begin(&self.args)?;
        self.args.stream_id = Some(plan.stream_id.clone());
        let skipped = plan.skipped.iter().filter_map(|index| self.args.inputs.get(*index));
        let skipped = skipped.map(|input| input.name.clone()).collect();
        if let Some(loaded) = plan.done {
            return Ok(LoadReport { loaded, skipped });
        }
        self.transfers += 1;
        self.send(&plan)?;
        let loaded = self.target.commit().inspect_err(|error| self.is_in_doubt |= !T::is_refusal(error))?;
        Ok(LoadReport { loaded, skipped })
    }

    fn send(&mut self, plan: &LoadPlan) -> Result<(), Option<T::Error>> {
        let failed = |error: ServiceError| Some(AdminError::from(error).into());
        let unreadable = |error: IngestError| Some(lifecycle_error(error).into());
        let schema = Schema::compile_text(&plan.schema, true);
        let schema =
            schema.map_err(|source| failed(ServiceError::Schema { name: self.args.stream.clone(), source }))?;
        let layout = TableLayout::new(&schema).and_then(|layout| layout.with_field_ids(&plan.field_ids));
        let layout = layout.map_err(|error| failed(error.into()))?;
        let options = IngestOptions { max_row_bytes: Some(plan.max_row_bytes), ..self.load.options.clone() };
        let is_sent = |input: usize| plan.skipped.binary_search(&input).is_err();
        // A wrong column in the last file is reported before the first is sent.
        for (_, file) in self.load.files.iter().enumerate().filter(|(input, _)| is_sent(*input)) {
            BulkLoadFileReader::check_columns(file, &options, &layout).map_err(unreadable)?;
        }
        let mut skip = self.load.skip_rows;
        let mut progress = LoadProgress::default();
        for (input, file) in self.load.files.iter().enumerate() {
            let bytes_before = progress.bytes;
            if is_sent(input) || skip > 0 {
                let reader = BulkLoadFileReader::open(file, &options, &layout).map_err(unreadable)?;
                let bytes_read = reader.bytes_read();
                let io_error = |source| IngestError::Io { action: "read", path: file.name().to_owned(), source };
                let mut rows_read = 0;
                for batch in BulkLoadPrefetcher::start(reader).map_err(io_error).map_err(unreadable)? {
                    let batch = batch.map_err(unreadable)?;
                    let skipped = skip.min(batch.rows as u64);
                    let rows = batch.slice(skipped as usize, batch.rows - skipped as usize);
                    if is_sent(input) && rows.rows > 0 {
                        progress.rows += rows.rows as u64;
                        self.target.push(LoadChunk { input, first_row: rows_read + skipped, rows }, &layout)?;
                    }
                    skip -= skipped;
                    rows_read += batch.rows as u64;
                    progress.bytes = bytes_before + bytes_read.load(Relaxed).min(file.bytes());
                    (self.progress)(progress).continue_value().ok_or(None)?;
                }
            }
            progress.bytes = bytes_before + file.bytes();
        }
        if skip > 0 {
            let skipped = self.load.skip_rows;
            return Err(failed(LoadError::SkipExceedsInput { skipped, rows: skipped - skip }.into()));
        }
        Ok(())
    }
}
