//! The `ingest` command: bulk-loads files into a stream.

mod input;
mod offline;
mod online;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use indicatif::ProgressBar;
use streamcast_columnar::{IngestOptions, IngestTimeZone};
use streamcast_lake::BulkLoadRequest;
use streamcast_proto::EpochUnit;
use streamcast_streams::AppendedRows;

use crate::cli::admin::{AdminArgs, AdminTarget};
use crate::cli::data_file::{DataFileArgs, open_data_file, print_warnings};
use crate::cli::error::CliError;
use crate::cli::exit::{CliExitCode, CliResult};
use crate::cli::help::examples;
use crate::cli::print::{pluralize, print_stderr};
use crate::cli::progress::progress_bar;
use crate::cli::runtime::{ShutdownSignals, client_runtime};

/// Bulk-load Parquet, Arrow, CSV or JSON files into a stream
///
/// Rows get the next offsets. A running broker also sends them to its subscribers, and slows the load so that they keep
/// up. Files may be compressed with gzip, zip or Zstandard. They need the stream's required columns, in any order. A value
/// that does not fit its column is refused. After a failure or a signal, the command prints which rows were loaded and how
/// to resume. Loading a file twice duplicates its rows.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["ingest trades january.parquet february.csv.gz", "ingest trades march.zip --no-header --epoch-unit ms"]))]
pub(crate) struct IngestCommandArgs {
    /// Stream name
    name: String,
    /// Files to load, in order; `-` is standard input
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    #[command(flatten)]
    syntax: DataFileArgs,
    /// Skip columns that the stream does not have
    #[arg(long)]
    ignore_extra_columns: bool,
    /// Time zone of timestamps that have none, such as America/New_York [default: UTC, with a warning]
    #[arg(long, value_name = "ZONE", allow_hyphen_values = true)]
    timezone: Option<IngestTimeZone>,
    /// Unit of plain numbers loaded into time columns: s, ms, us or ns [default: that of an epoch column]
    #[arg(long, value_name = "UNIT", value_parser = parse_epoch_unit)]
    epoch_unit: Option<EpochUnit>,
    /// Rows to skip, to resume a failed load; skipped rows are still validated
    #[arg(long, value_name = "ROWS", default_value_t = 0)]
    skip_rows: u64,
    /// Print only errors and warnings
    #[arg(long)]
    quiet: bool,
    #[command(flatten)]
    admin: AdminArgs,
}

fn parse_epoch_unit(unit: &str) -> Result<EpochUnit, &'static str> {
    EpochUnit::from_format_name(&format!("epoch-{unit}")).ok_or("expected s, ms, us or ns")
}

/// Runs `ingest`. After a failure, prints which rows were loaded and how to resume.
pub(crate) fn run(args: IngestCommandArgs) -> CliResult {
    let target = args.admin.target()?;
    let sources = args.files.iter().map(|path| open_data_file(path)).collect::<CliResult<Vec<_>>>()?;
    let options = IngestOptions {
        ignore_extra_columns: args.ignore_extra_columns,
        time_zone: args.timezone,
        epoch_unit: args.epoch_unit,
        ..args.syntax.options()
    };
    let request =
        BulkLoadRequest { stream: &args.name, sources: &sources, options: &options, skip_rows: args.skip_rows };
    let bar = progress_bar("[{bar:30}] {percent:>3} %  {msg}", args.quiet);
    let load = Load { request, bar, started: Instant::now(), interrupted: watch_for_interrupt()? };
    let loaded = match &target {
        AdminTarget::Broker(broker) => online::run(broker, &load),
        AdminTarget::Offline(config) => {
            load.with_row_limit(Some(config.max_row_bytes), |load| offline::run(config, load))
        }
    };
    load.bar.finish_and_clear();
    let loaded = loaded?;
    print_warnings(&options);
    if args.quiet && !args.admin.json {
        return Ok(());
    }
    let text = format!("{}: {}", args.name, loaded_text(loaded, load.started.elapsed().as_secs_f64()));
    // If stdout fails, repeat the summary on stderr. Otherwise the user might assume that the load failed, and repeat
    // it.
    args.admin.print(&loaded, |_| text.clone()).inspect_err(|_| print_stderr(&text))
}

/// A running `ingest` command: its input, its progress bar and its shutdown flag.
struct Load<'a> {
    request: BulkLoadRequest<'a>,
    bar: ProgressBar,
    started: Instant,
    interrupted: Arc<AtomicBool>,
}

impl Load<'_> {
    /// Runs `run` with a copy of this load that refuses rows whose frames exceed `max_row_bytes`.
    fn with_row_limit<T>(&self, max_row_bytes: Option<u32>, run: impl FnOnce(&Load<'_>) -> T) -> T {
        let options = IngestOptions { max_row_bytes, ..self.request.options.clone() };
        let request = BulkLoadRequest { options: &options, ..self.request };
        run(&Load { request, bar: self.bar.clone(), started: self.started, interrupted: Arc::clone(&self.interrupted) })
    }

    fn is_interrupted(&self) -> bool {
        self.interrupted.load(Relaxed)
    }

    /// Shows that `rows` are done, and `bytes` of `bytes_total` input bytes.
    fn show_progress(&self, rows: u64, bytes: u64, bytes_total: u64) {
        if !self.bar.is_hidden() {
            let rate = rows as f64 / self.started.elapsed().as_secs_f64().max(1e-3);
            self.bar.set_length(bytes_total);
            self.bar.set_position(bytes);
            self.bar.set_message(format!("{rows} rows, {rate:.0} rows/s"));
        }
    }

    /// Prints which rows an incomplete load has stored. It resumes after `source_rows` rows of the file at index
    /// `source`.
    fn report_partial(&self, loaded: Option<AppendedRows>, (source, source_rows): (usize, u64)) {
        self.bar.finish_and_clear();
        let Some(AppendedRows { rows, first_offset, end_offset }) = loaded.filter(|loaded| loaded.rows > 0) else {
            return print_stderr("nothing was loaded");
        };
        print_warnings(self.request.options);
        print_stderr(format_args!("{rows} rows are loaded, offsets {first_offset} to {}", end_offset - 1));
        if let Some(file) = self.request.sources.get(source) {
            print_stderr(format_args!(
                "to resume, load {} with --skip-rows {source_rows}, followed by the remaining files",
                file.name().display(),
            ));
        }
    }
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
fn loaded_text(AppendedRows { rows, first_offset, end_offset }: AppendedRows, seconds: f64) -> String {
    let offsets = match rows {
        0 => return "no rows to load".to_owned(),
        1 => format!("offset {first_offset}"),
        _ => format!("offsets {first_offset} to {}", end_offset - 1),
    };
    format!("{} loaded in {seconds:.1} s, {offsets}", pluralize(rows, "row"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_names_the_loaded_offsets() {
        let loaded = |rows, end_offset| AppendedRows { rows, first_offset: 7, end_offset };
        assert_eq!(loaded_text(loaded(0, 7), 0.0), "no rows to load");
        assert_eq!(loaded_text(loaded(1, 8), 0.1), "1 row loaded in 0.1 s, offset 7");
        assert_eq!(loaded_text(loaded(2, 12), 1.25), "2 rows loaded in 1.2 s, offsets 7 to 11");
    }
}
