//! `ingest`: files into a stream.

use std::io::{self, IsTerminal};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use streamcast_lake::catalog::CatalogError;
use streamcast_lake::life::{LifeError, Load, Loaded, Loading};
use streamcast_table::columns::ingest::Format;

use super::common::{Signals, runtime};
use super::exit::Exit;
use super::life::{RootArgs, failed};
use super::tell::{note, show, tell};

/// How often the line with the progress is written.
const REFRESH: Duration = Duration::from_millis(200);

/// Load files into a stream: their rows get the next offsets, in order, without going through the journal
///
/// The files need all columns of the stream, in any order, and no others; values are checked as published rows are.
/// Columns of a narrower type are widened. When something fails or a signal comes, the rows before it may be loaded: the
/// message says which, and where to go on. To load the same files again without that loads their rows again.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Name of the stream
    name: String,
    /// Files to load, one after the other: Parquet, Arrow IPC, CSV with a header, or JSON objects one a line
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Format of all files [default: recognised by content and name]
    #[arg(long, value_name = "FORMAT")]
    format: Option<FileFormat>,
    /// Rows to pass over, from the first file on, as the message of a load that failed says. They are read, and have to fit, all
    /// the same: a row that does not has to be mended or taken out of the file
    #[arg(long, value_name = "ROWS", default_value_t = 0)]
    skip_rows: u64,
    /// Tell errors only
    #[arg(long)]
    quiet: bool,
    #[command(flatten)]
    root: RootArgs,
}

/// A format of files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum FileFormat {
    /// Parquet.
    Parquet,
    /// Arrow IPC file (Feather).
    Arrow,
    /// Arrow IPC stream.
    ArrowStream,
    /// Comma-separated values with a header.
    Csv,
    /// JSON objects, one a line.
    Ndjson,
}

impl From<FileFormat> for Format {
    fn from(format: FileFormat) -> Self {
        match format {
            FileFormat::Parquet => Self::Parquet,
            FileFormat::Arrow => Self::ArrowFile,
            FileFormat::ArrowStream => Self::ArrowStream,
            FileFormat::Csv => Self::Csv,
            FileFormat::Ndjson => Self::Ndjson,
        }
    }
}

/// Runs the command.
pub fn run(args: Args) -> Exit {
    let mut root = match args.root.open() {
        Ok(root) => root,
        Err(exit) => return exit,
    };
    if let Err(exit) = args.root.refuse_retired(&args.name) {
        return exit;
    }
    let load = Load {
        stream: &args.name,
        sources: &args.files,
        format: args.format.map(Format::from),
        skip_rows: args.skip_rows,
    };
    let asked = match asked() {
        Ok(asked) => asked,
        Err(error) => return Exit::unstarted(error),
    };
    let mut bar = Bar::new(args.quiet);
    let mut loaded = None;
    let mut progress = |loading: Loading| {
        bar.show(loading);
        loaded = loading.loaded;
        if asked.load(Relaxed) {
            // The way out of a load that knows no other than errors. It leaves what an error would leave, and is no panic.
            resume_unwind(Box::new(Asked));
        }
    };
    let outcome = catch_unwind(AssertUnwindSafe(|| root.ingest(&load, &mut progress)));
    bar.clear();
    match outcome {
        Ok(Ok(_)) if args.quiet => Exit::Done,
        Ok(Ok(loaded)) => {
            let text = format!("{}: {}", args.name, loaded_text(loaded.start, loaded.end, bar.seconds()));
            let exit = tell(&text);
            if exit != Exit::Done {
                // Whoever takes it for a load that failed would make it again.
                note(text);
            }
            exit
        }
        Ok(Err(error)) => {
            match (&*error.cause, error.loaded) {
                (LifeError::Catalog(CatalogError::Unsure { .. }), Some(Loaded { start, .. })) => note(format_args!(
                    "it is not known what was loaded; once the disk is well, `show {}` tells the next offset, and as many rows \
                     are loaded as that is above {start}",
                    args.name
                )),
                (_, loaded) => told(&args, loaded),
            }
            failed(&error.cause)
        }
        Err(cause) if cause.is::<Asked>() => {
            told(&args, loaded);
            Exit::Interrupted.because("interrupted")
        }
        Err(cause) => resume_unwind(cause),
    }
}

/// Why a load ended that nothing was wrong with.
struct Asked;

/// Becomes true at the first signal that asks for an end. The second ends the process.
fn asked() -> io::Result<Arc<AtomicBool>> {
    let asked = Arc::new(AtomicBool::new(false));
    let told = Arc::clone(&asked);
    let runtime = runtime()?;
    let mut signals = runtime.block_on(async { Signals::listen().with_hangup() });
    std::thread::Builder::new().name("signals".to_owned()).spawn(move || {
        runtime.block_on(async {
            signals.next().await;
            told.store(true, Relaxed);
            signals.next().await;
        });
        let exit =
            Exit::Interrupted.because("asked twice: ending at once; `show` tells by the next offset what was loaded");
        std::process::exit(exit.code().into());
    })?;
    Ok(asked)
}

/// What was loaded, in words; files may be without a row.
fn loaded_text(start: i64, end: i64, seconds: f64) -> String {
    match end - start {
        0 => "no rows to load".to_owned(),
        1 => format!("1 row loaded in {seconds:.1} s, offset {start}"),
        rows => format!("{rows} rows loaded in {seconds:.1} s, offsets {start} to {}", end - 1),
    }
}

/// Says which rows are loaded nevertheless, and how to go on.
fn told(args: &Args, loaded: Option<Loaded>) {
    let Some(loaded) = loaded.filter(|loaded| loaded.end > loaded.start) else {
        note("nothing was loaded");
        return;
    };
    note(format_args!("{} rows are loaded, offsets {} to {}", loaded.end - loaded.start, loaded.start, loaded.end - 1));
    if let Some(file) = args.files.get(loaded.source) {
        note(format_args!(
            "to go on, load {} with --skip-rows {}, and the files behind it",
            file.display(),
            loaded.source_rows
        ));
    }
}

/// One line on a terminal that is written over.
struct Bar {
    shown: bool,
    quiet: bool,
    started: Instant,
    last: Option<Instant>,
}

impl Bar {
    fn new(quiet: bool) -> Self {
        let quiet = quiet || !std::io::stderr().is_terminal();
        Self { shown: false, quiet, started: Instant::now(), last: None }
    }

    fn seconds(&self) -> f64 {
        self.started.elapsed().as_secs_f64()
    }

    fn show(&mut self, loading: Loading) {
        const WIDTH: usize = 30;
        if self.quiet || self.last.is_some_and(|last| last.elapsed() < REFRESH) {
            return;
        }
        self.last = Some(Instant::now());
        self.shown = true;
        let part = if loading.bytes_total == 0 { 1.0 } else { loading.bytes as f64 / loading.bytes_total as f64 };
        let filled = (part.clamp(0.0, 1.0) * WIDTH as f64) as usize;
        let bar: String = (0..WIDTH).map(|place| if place < filled { '#' } else { '.' }).collect();
        let rate = loading.rows as f64 / self.seconds().max(1e-3);
        show(format_args!("\r\x1b[K[{bar}] {:3.0} %  {} rows, {rate:.0} rows/s", part * 100.0, loading.rows));
    }

    fn clear(&mut self) {
        if std::mem::take(&mut self.shown) {
            show("\r\x1b[K");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::loaded_text;

    #[test]
    fn what_was_loaded_is_told_by_its_offsets_where_there_are_any() {
        assert_eq!(loaded_text(7, 7, 0.0), "no rows to load");
        assert_eq!(loaded_text(7, 8, 0.1), "1 row loaded in 0.1 s, offset 7");
        assert_eq!(loaded_text(7, 9, 1.25), "2 rows loaded in 1.2 s, offsets 7 to 8");
    }
}
