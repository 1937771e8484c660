//! The `ingest` command: bulk-loads files into a stream.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use streamcast_lake::{BulkLoadProgress, BulkLoadRequest, CatalogError, CommittedBulkLoadRange, LifecycleError};
use streamcast_table::IngestFormat;

use crate::cli::error::CliError;
use crate::cli::exit::{CliExitCode, CliResult};
use crate::cli::help::examples;
use crate::cli::offline::{OfflineCommandCommonArgs, lifecycle_failure};
use crate::cli::print::{print_stderr, print_stdout};
use crate::cli::progress::progress_bar;
use crate::cli::runtime::{ShutdownSignals, client_runtime};

/// Bulk-load Parquet, Arrow, CSV or JSON files into a stream
///
/// Rows get the next offsets and bypass the journal. Files need exactly the stream's columns, in any order; narrower
/// types are widened. After a failure or a signal, the command prints which rows were loaded and how to resume. Loading
/// a file twice duplicates its rows.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["ingest trades january.parquet february.csv"]))]
pub(crate) struct IngestCommandArgs {
    /// Stream name
    name: String,
    /// Files to load, in order
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Format of all files [default: detected from content and name]
    #[arg(long, value_name = "FORMAT")]
    format: Option<IngestFormatArg>,
    /// Rows to skip, to resume a failed load; skipped rows are still validated
    #[arg(long, value_name = "ROWS", default_value_t = 0)]
    skip_rows: u64,
    /// Print only errors
    #[arg(long)]
    quiet: bool,
    #[command(flatten)]
    root: OfflineCommandCommonArgs,
}

/// Value of `ingest --format`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum IngestFormatArg {
    Parquet,
    Arrow,
    ArrowStream,
    Csv,
    Ndjson,
}

impl From<IngestFormatArg> for IngestFormat {
    fn from(format: IngestFormatArg) -> Self {
        match format {
            IngestFormatArg::Parquet => Self::Parquet,
            IngestFormatArg::Arrow => Self::ArrowFile,
            IngestFormatArg::ArrowStream => Self::ArrowStream,
            IngestFormatArg::Csv => Self::Csv,
            IngestFormatArg::Ndjson => Self::Ndjson,
        }
    }
}

/// Runs `ingest`. After a failure, prints which rows were loaded and how to resume.
pub(crate) fn run(args: IngestCommandArgs) -> CliResult {
    let mut root = args.root.open()?;
    args.root.ensure_not_retired(&args.name)?;
    let load = BulkLoadRequest {
        stream: &args.name,
        sources: &args.files,
        format: args.format.map(IngestFormat::from),
        skip_rows: args.skip_rows,
    };
    let interrupted = watch_for_interrupt()?;
    let started = Instant::now();
    let bar = progress_bar("[{bar:30}] {percent:>3} %  {msg}", args.quiet);
    let mut loaded = None;
    let mut progress = |loading: BulkLoadProgress| {
        if !bar.is_hidden() {
            let rate = loading.rows as f64 / started.elapsed().as_secs_f64().max(1e-3);
            bar.set_length(loading.bytes_total);
            bar.set_position(loading.bytes);
            bar.set_message(format!("{} rows, {rate:.0} rows/s", loading.rows));
        }
        loaded = loading.loaded;
        if interrupted.load(Relaxed) {
            // The bulk load has no cancellation API, so cancel it by unwinding from its progress callback.
            // `resume_unwind` skips the panic hook, and the stream is left as after an error.
            resume_unwind(Box::new(IngestCancelPanicPayload));
        }
    };
    let outcome = catch_unwind(AssertUnwindSafe(|| root.ingest(&load, &mut progress)));
    bar.finish_and_clear();
    match outcome {
        Ok(Ok(_)) if args.quiet => Ok(()),
        Ok(Ok(loaded)) => {
            let text =
                format!("{}: {}", args.name, loaded_text(loaded.start, loaded.end, started.elapsed().as_secs_f64()));
            // If stdout fails, repeat the summary on stderr. Otherwise the user might assume that the load failed, and
            // repeat it.
            print_stdout(&text).inspect_err(|_| print_stderr(&text))
        }
        Ok(Err(error)) => {
            match (&*error.cause, error.loaded) {
                (
                    LifecycleError::Catalog(CatalogError::CommitInDoubt { .. }),
                    Some(CommittedBulkLoadRange { start, .. }),
                ) => print_stderr(format_args!(
                    "the outcome of the load is unknown; once the disk is healthy, run `show {}`: the number of \
                     loaded rows is its next offset minus {start}",
                    args.name
                )),
                (_, loaded) => report_partial_load(&args, loaded),
            }
            Err(lifecycle_failure(*error.cause))
        }
        Err(cause) if cause.is::<IngestCancelPanicPayload>() => {
            report_partial_load(&args, loaded);
            Err(CliExitCode::Interrupted.report(&CliError::Interrupted))
        }
        Err(cause) => resume_unwind(cause),
    }
}

/// Panic payload with which `ingest` unwinds out of a bulk load after a shutdown signal.
struct IngestCancelPanicPayload;

/// Returns a flag that the first shutdown signal sets. A second signal exits the process.
fn watch_for_interrupt() -> CliResult<Arc<AtomicBool>> {
    let flag = Arc::new(AtomicBool::new(false));
    let setter = Arc::clone(&flag);
    let runtime = client_runtime()?;
    let mut signals = runtime.block_on(async { ShutdownSignals::listen().with_hangup() });
    std::thread::Builder::new()
        .name("signals".to_owned())
        .spawn(move || {
            runtime.block_on(async {
                signals.next().await;
                setter.store(true, Relaxed);
                signals.next().await;
            });
            let exit = CliExitCode::Interrupted.report(&CliError::IngestAborted);
            std::process::exit(exit.code().into());
        })
        .map_err(CliExitCode::startup_failed)?;
    Ok(flag)
}

/// Formats the summary line of a bulk load whose rows got the offsets `start..end`, which may be empty.
fn loaded_text(start: i64, end: i64, seconds: f64) -> String {
    match end - start {
        0 => "no rows to load".to_owned(),
        1 => format!("1 row loaded in {seconds:.1} s, offset {start}"),
        rows => format!("{rows} rows loaded in {seconds:.1} s, offsets {start} to {}", end - 1),
    }
}

/// Prints which rows an incomplete load has stored, and the options that resume it.
fn report_partial_load(args: &IngestCommandArgs, loaded: Option<CommittedBulkLoadRange>) {
    let Some(loaded) = loaded.filter(|loaded| loaded.end > loaded.start) else {
        print_stderr("nothing was loaded");
        return;
    };
    print_stderr(format_args!(
        "{} rows are loaded, offsets {} to {}",
        loaded.end - loaded.start,
        loaded.start,
        loaded.end - 1
    ));
    if let Some(file) = args.files.get(loaded.source) {
        print_stderr(format_args!(
            "to resume, load {} with --skip-rows {}, followed by the remaining files",
            file.display(),
            loaded.source_rows
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::loaded_text;

    #[test]
    fn summary_names_the_loaded_offsets() {
        assert_eq!(loaded_text(7, 7, 0.0), "no rows to load");
        assert_eq!(loaded_text(7, 8, 0.1), "1 row loaded in 0.1 s, offset 7");
        assert_eq!(loaded_text(7, 9, 1.25), "2 rows loaded in 1.2 s, offsets 7 to 8");
    }
}
