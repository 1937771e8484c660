//! The `ingest` command: bulk-loads files into a stream.

mod remote;

use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use streamcast_streams::{
    FileLoad, LoadFailure, LoadProgress, LoadReport, LoadTarget, LoadedRows, LocalLoadTarget, load_files,
};
use streamcast_table::InputFile;

use self::remote::RemoteLoadTarget;
use crate::cli::admin::{AdminArgs, AdminCallError, AdminTarget};
use crate::cli::data_file::{ConversionArgs, open_data_file, print_warnings};
use crate::cli::data_root::ensure_data_root_exists;
use crate::cli::error::CliError;
use crate::cli::exit::{CliExitCode, CliResult};
use crate::cli::help::examples;
use crate::cli::offline::{lifecycle_failure, open_offline_root};
use crate::cli::print::{pluralize, print_stderr};
use crate::cli::progress::progress_bar;
use crate::cli::runtime::{ShutdownSignals, client_runtime};
use crate::logging::printable;

/// Bulk-load Parquet, Arrow, CSV or JSON files into a stream
///
/// All rows are loaded, at consecutive offsets, or none. A file that the stream already has is skipped, so the command
/// can be repeated after any failure. Files may be compressed with gzip, zip or Zstandard. They need the stream's required
/// columns, in any order. A value that does not fit its column is refused.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["ingest trades january.parquet february.csv.gz", "ingest trades march.zip --no-header --epoch-unit ms"]))]
pub(crate) struct IngestCommandArgs {
    /// Stream name
    name: String,
    /// Files to load, in order; `-` is standard input
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    #[command(flatten)]
    conversion: ConversionArgs,
    /// Load files even if the stream already has them
    #[arg(long)]
    again: bool,
    /// Do not send the rows to subscribers who asked only for new rows; the default if the stream has an event-time column
    #[arg(long)]
    backfill: bool,
    /// Send the rows to all subscribers; the default if the stream has no event-time column
    #[arg(long, conflicts_with = "backfill")]
    live: bool,
    /// Leading rows to leave out; they are still validated
    #[arg(long, value_name = "ROWS", default_value_t = 0)]
    skip_rows: u64,
    /// Print only errors and warnings
    #[arg(long)]
    quiet: bool,
    #[command(flatten)]
    admin: AdminArgs,
}

/// Runs `ingest`.
pub(crate) fn run(args: IngestCommandArgs) -> CliResult {
    let target = args.admin.target()?;
    let sources = args.files.iter().map(|path| open_data_file(path)).collect::<CliResult<Vec<_>>>()?;
    let options = args.conversion.options();
    let load = FileLoad {
        stream: args.name.as_str().into(),
        files: &sources,
        options: &options,
        skip_rows: args.skip_rows,
        again: args.again,
        backfill: (args.backfill || args.live).then_some(args.backfill),
    };
    let started = Instant::now();
    let mut published = Ok(());
    let report = match &target {
        AdminTarget::Broker(broker) => run_load(&mut RemoteLoadTarget::new(broker), &load, args.quiet)?,
        AdminTarget::Offline(config) => {
            ensure_data_root_exists(&config.root)?;
            let mut root = open_offline_root(config)?;
            let report = run_load(&mut LocalLoadTarget::data_root(config, &mut root), &load, args.quiet)?;
            published = root.flush(&args.name, false).map(drop);
            report
        }
    };
    print_warnings(&options);
    for file in &report.skipped {
        print_stderr(format_args!(
            "warning: skipped {}, which is already loaded; --again loads it twice",
            printable(file)
        ));
    }
    let text = format!("{}: {}", args.name, loaded_text(report.loaded, started.elapsed().as_secs_f64()));
    if let Err(error) = published {
        print_stderr(format_args!("{text}, but the table is not up to date"));
        return Err(lifecycle_failure(error));
    }
    if args.quiet && !args.admin.json {
        return Ok(());
    }
    args.admin.print(&report, |_| text.clone()).inspect_err(|_| print_stderr(&text))
}

/// Loads the files with a progress bar, until a signal arrives. A failure is printed.
fn run_load<T: LoadTarget<Error: Into<AdminCallError>>>(
    target: &mut T,
    load: &FileLoad<'_>,
    is_quiet: bool,
) -> CliResult<LoadReport> {
    let is_interrupted = watch_for_interrupt()?;
    let bar = progress_bar("[{bar:30}] {percent:>3} %  {msg}", is_quiet);
    bar.set_length(load.files.iter().map(InputFile::bytes).sum());
    let started = Instant::now();
    let loaded = load_files(target, load, &mut |LoadProgress { rows, bytes }| {
        bar.set_position(bytes);
        bar.set_message(format!("{rows} rows, {:.0} rows/s", rows as f64 / started.elapsed().as_secs_f64().max(1e-3)));
        if is_interrupted.load(Relaxed) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    bar.finish_and_clear();
    loaded.map_err(|LoadFailure { error, is_in_doubt }| {
        print_stderr(match (is_in_doubt, load.again) {
            (false, _) => "nothing was loaded",
            (true, false) => "either all rows or none were loaded; run the command again to load them once",
            (true, true) => "either all rows or none were loaded; check the stream's next offset with `show`",
        });
        error.map_or_else(|| CliExitCode::Interrupted.report(&CliError::Interrupted), |error| error.into().report())
    })
}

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

/// Formats the summary line of a bulk load.
fn loaded_text(LoadedRows { rows, first_offset, end_offset, dropped }: LoadedRows, seconds: f64) -> String {
    let loaded = match rows {
        0 => "no rows to load".to_owned(),
        1 => format!("1 row loaded in {seconds:.1} s, offset {first_offset}"),
        _ => format!("{rows} rows loaded in {seconds:.1} s, offsets {first_offset} to {}", end_offset - 1),
    };
    if dropped == 0 { loaded } else { format!("{loaded}; {} dropped", pluralize(dropped, "duplicate")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_names_the_loaded_offsets() {
        let loaded = |rows, end_offset| LoadedRows { rows, first_offset: 7, end_offset, dropped: 0 };
        assert_eq!(loaded_text(loaded(0, 7), 0.0), "no rows to load");
        assert_eq!(loaded_text(loaded(1, 8), 0.1), "1 row loaded in 0.1 s, offset 7");
        assert_eq!(loaded_text(loaded(2, 12), 1.25), "2 rows loaded in 1.2 s, offsets 7 to 11");
    }
}
