//! The `ingest` command: bulk-loads files into a stream.

use std::io::{self, IsTerminal};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use streamcast_lake::{BulkLoadProgress, BulkLoadRequest, CatalogError, CommittedLoadRange, LifecycleError};
use streamcast_table::IngestFormat;

use crate::cli::exit::CliExit;
use crate::cli::offline::{OfflineArgs, lifecycle_failure};
use crate::cli::options::{ShutdownSignals, runtime};
use crate::cli::print::{print_stderr, print_stdout, write_stderr};

/// Minimum interval between two redraws of the progress bar.
const REFRESH_INTERVAL: Duration = Duration::from_millis(200);

/// Bulk-load Parquet, Arrow, CSV or JSON files into a stream
///
/// Rows get the next offsets and bypass the journal. Files need exactly the stream's columns, in any order; narrower
/// types are widened. After a failure or a signal, the command prints which rows were loaded and how to resume. Loading
/// a file twice duplicates its rows.
#[derive(Debug, clap::Args)]
pub(crate) struct IngestArgs {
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
    root: OfflineArgs,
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
pub(crate) fn run(args: IngestArgs) -> CliExit {
    let mut root = match args.root.open() {
        Ok(root) => root,
        Err(exit) => return exit,
    };
    if let Err(exit) = args.root.ensure_not_retired(&args.name) {
        return exit;
    }
    let load = BulkLoadRequest {
        stream: &args.name,
        sources: &args.files,
        format: args.format.map(IngestFormat::from),
        skip_rows: args.skip_rows,
    };
    let interrupted = match watch_for_interrupt() {
        Ok(interrupted) => interrupted,
        Err(error) => return CliExit::startup_failed(error),
    };
    let mut bar = IngestProgressBar::new(args.quiet);
    let mut loaded = None;
    let mut progress = |loading: BulkLoadProgress| {
        bar.show(loading);
        loaded = loading.loaded;
        if interrupted.load(Relaxed) {
            // The load has no cancellation API, so unwind out of it. This leaves the same state as an error and skips
            // the panic hook.
            resume_unwind(Box::new(IngestInterrupted));
        }
    };
    let outcome = catch_unwind(AssertUnwindSafe(|| root.ingest(&load, &mut progress)));
    bar.clear();
    match outcome {
        Ok(Ok(_)) if args.quiet => CliExit::Done,
        Ok(Ok(loaded)) => {
            let text = format!("{}: {}", args.name, loaded_text(loaded.start, loaded.end, bar.seconds()));
            let exit = print_stdout(&text);
            if exit != CliExit::Done {
                // Repeat the summary on stderr, so that a failed stdout is not mistaken for a failed load and the load
                // repeated.
                print_stderr(text);
            }
            exit
        }
        Ok(Err(error)) => {
            match (&*error.cause, error.loaded) {
                (
                    LifecycleError::Catalog(CatalogError::CommitInDoubt { .. }),
                    Some(CommittedLoadRange { start, .. }),
                ) => print_stderr(format_args!(
                    "it is not known what was loaded; once the disk is well, `show {}` tells the next offset, and as many rows \
                     are loaded as that is above {start}",
                    args.name
                )),
                (_, loaded) => report_partial_load(&args, loaded),
            }
            lifecycle_failure(&error.cause)
        }
        Err(cause) if cause.is::<IngestInterrupted>() => {
            report_partial_load(&args, loaded);
            CliExit::Interrupted.with_error("interrupted")
        }
        Err(cause) => resume_unwind(cause),
    }
}

/// Unwind payload that cancels a load after a shutdown signal.
struct IngestInterrupted;

/// Returns a flag that the first shutdown signal sets. A second signal exits the process.
fn watch_for_interrupt() -> io::Result<Arc<AtomicBool>> {
    let flag = Arc::new(AtomicBool::new(false));
    let setter = Arc::clone(&flag);
    let runtime = runtime()?;
    let mut signals = runtime.block_on(async { ShutdownSignals::listen().with_hangup() });
    std::thread::Builder::new().name("signals".to_owned()).spawn(move || {
        runtime.block_on(async {
            signals.next().await;
            setter.store(true, Relaxed);
            signals.next().await;
        });
        let exit = CliExit::Interrupted
            .with_error("asked twice: ending at once; `show` tells by the next offset what was loaded");
        std::process::exit(exit.code().into());
    })?;
    Ok(flag)
}

/// Summary of a load that assigned the offsets `start..end`, which may be empty.
fn loaded_text(start: i64, end: i64, seconds: f64) -> String {
    match end - start {
        0 => "no rows to load".to_owned(),
        1 => format!("1 row loaded in {seconds:.1} s, offset {start}"),
        rows => format!("{rows} rows loaded in {seconds:.1} s, offsets {start} to {}", end - 1),
    }
}

/// Prints which rows an incomplete load has stored, and the options that resume it.
fn report_partial_load(args: &IngestArgs, loaded: Option<CommittedLoadRange>) {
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
            "to go on, load {} with --skip-rows {}, and the files behind it",
            file.display(),
            loaded.source_rows
        ));
    }
}

/// Progress bar of `ingest`, shown only if stderr is a terminal.
struct IngestProgressBar {
    shown: bool,
    quiet: bool,
    started: Instant,
    last: Option<Instant>,
}

impl IngestProgressBar {
    fn new(quiet: bool) -> Self {
        let quiet = quiet || !std::io::stderr().is_terminal();
        Self { shown: false, quiet, started: Instant::now(), last: None }
    }

    fn seconds(&self) -> f64 {
        self.started.elapsed().as_secs_f64()
    }

    fn show(&mut self, loading: BulkLoadProgress) {
        const WIDTH: usize = 30;
        if self.quiet || self.last.is_some_and(|last| last.elapsed() < REFRESH_INTERVAL) {
            return;
        }
        self.last = Some(Instant::now());
        self.shown = true;
        let part = if loading.bytes_total == 0 { 1.0 } else { loading.bytes as f64 / loading.bytes_total as f64 };
        let filled = (part.clamp(0.0, 1.0) * WIDTH as f64) as usize;
        let bar: String = (0..WIDTH).map(|index| if index < filled { '#' } else { '.' }).collect();
        let rate = loading.rows as f64 / self.seconds().max(1e-3);
        write_stderr(format_args!("\r\x1b[K[{bar}] {:3.0} %  {} rows, {rate:.0} rows/s", part * 100.0, loading.rows));
    }

    fn clear(&mut self) {
        if std::mem::take(&mut self.shown) {
            write_stderr("\r\x1b[K");
        }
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
