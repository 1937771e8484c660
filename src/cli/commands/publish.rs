//! The `publish` command: sends rows from a file or stdin to a stream.

mod dead_letter;
mod progress;

use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::ops::ControlFlow;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use streamcast_client::{
    PublishBatchLimits, PublishEvent, PublishInputBatcher, PublishInputError, PublishOptions, StreamAddress,
    publish_input, read_lines,
};
use streamcast_proto::TypeErasedDiagnostic;

use self::dead_letter::{DeadLetterFile, is_device};
use self::progress::PublishProgress;
use crate::cli::admin::BrokerLocationArgs;
use crate::cli::error::CliError;
use crate::cli::exit::{CliExitCode, CliResult, ResultOrExitExt as _};
use crate::cli::help::examples_and_exit_codes;
use crate::cli::options::parse_seconds;
use crate::cli::print::{pluralize, print_stderr};
use crate::cli::runtime::{ShutdownSignals, block_on_and_shut_down, client_runtime};
use crate::cli::stream_url::stream_address;

/// Default number of rows per batch with a publisher id, when batches are pipelined.
const PIPELINED_BATCH_ROWS: u32 = 100;

/// Default number of rows per batch without a publisher id, when each batch costs a round trip and a commit.
const SERIAL_BATCH_ROWS: u32 = 4_000;

/// Publish rows to a stream, one JSON object per line
///
/// Stores the rows in the order of the input, reconnects when needed, and exits once every row is acknowledged.
///
/// Without --publisher, rows resent after a reconnect may be stored twice. With --publisher, rerun the same input after
/// any failure, or once it has grown: stored rows are skipped. Another input is refused, and needs a new id or
/// --continue. A rejected row stops such a run unless --refused is given.
#[derive(Debug, clap::Args)]
#[command(after_help = examples_and_exit_codes(&[
    "publish trades rows.ndjson",
    "publish ws://127.0.0.1:8765/trades rows.ndjson --publisher import-1 --refused rejected.ndjson",
]))]
pub(crate) struct PublishCommandArgs {
    /// Stream name, or URL `ws[s]://[USER:PASSWORD@]HOST:PORT/STREAM` or `shm:///SOCKET:/STREAM`;
    /// STREAMCAST_TOKEN supplies a bearer token
    stream: String,
    /// Input file; - is stdin
    #[arg(default_value = "-")]
    file: PathBuf,
    /// Maximum rows per batch; a batch is stored atomically [default: 4000, or 100 with --publisher]
    #[arg(long, value_name = "ROWS", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    batch: Option<u32>,
    /// Maximum bytes per batch
    #[arg(long, value_name = "BYTES", default_value_t = 262_144, value_parser = clap::value_parser!(u32).range(1..))]
    batch_bytes: u32,
    /// Milliseconds to wait for a batch to fill
    #[arg(long, value_name = "MS", default_value_t = 5, value_parser = clap::value_parser!(u32).range(0..=60_000))]
    linger: u32,
    /// Maximum unacknowledged batches with --publisher; otherwise one batch is sent at a time, to keep the order
    #[arg(long, value_name = "BATCHES", default_value_t = 32, value_parser = clap::value_parser!(u32).range(1..=4_096))]
    window: u32,
    /// Publisher id, 1 to 128 bytes, for a stream with exactly-once enabled [default: none]
    #[arg(long, value_name = "ID")]
    publisher: Option<String>,
    /// Treat the input as new rows that follow those stored for --publisher. Run one at a time: a newer run fences the
    /// older, which may lose rows unnoticed behind the Python server or a proxy that drops headers
    #[arg(long = "continue")]
    continued: bool,
    /// Skip as many rows as --publisher has stored, even if they are not known to be those of this input, as when
    /// another client stored them
    #[arg(long, conflicts_with = "continued")]
    skip_unverified: bool,
    /// Append rejected rows to this file as JSON lines; with --publisher, pass the same file to every rerun [default:
    /// none]
    #[arg(long, value_name = "FILE")]
    refused: Option<PathBuf>,
    /// Seconds to retry the first connection; 0 tries once
    #[arg(long, value_name = "SECONDS", default_value = "0", value_parser = parse_seconds)]
    wait: Duration,
    /// Seconds to retry after a lost connection or a failed commit [default: unlimited]
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds)]
    retry: Option<Duration>,
    /// Print only errors and rejected or skipped rows
    #[arg(long, short)]
    quiet: bool,
    #[command(flatten)]
    location: BrokerLocationArgs,
}

/// Runs `publish` until the input is acknowledged, an error is fatal, or a signal arrives.
pub(crate) fn run(args: PublishCommandArgs) -> CliResult {
    let mut address = stream_address(&args.stream, &args.location)?;
    let connection = args.location.tls.options(address.is_secure())?;
    let publisher = validate_options(&args, &mut address).or_exit(CliExitCode::Usage)?;
    let mut dead_letters =
        DeadLetterFile::open(args.refused.as_deref(), &address.stream(), publisher.as_deref(), args.continued)
            .or_exit(CliExitCode::File)?;
    let input =
        open(&args.file).map_err(|source| CliError::Input { path: args.file, source }).or_exit(CliExitCode::File)?;
    let default_rows = if publisher.is_some() { PIPELINED_BATCH_ROWS } else { SERIAL_BATCH_ROWS };
    let limits = PublishBatchLimits {
        rows: args.batch.unwrap_or(default_rows) as usize,
        bytes: args.batch_bytes as usize,
        linger: Duration::from_millis(args.linger.into()),
    };
    let options = PublishOptions {
        address,
        publisher,
        stream_id: dead_letters.stream_id.clone(),
        continued: args.continued,
        skip_unverified: args.skip_unverified,
        window_frames: args.window as usize,
        connect_retry_timeout: args.wait,
        reconnect_timeout: args.retry,
        connection,
    };
    let runtime = client_runtime()?;
    let lines = read_lines(input).map_err(CliExitCode::startup_failed)?;
    let mut batches = PublishInputBatcher::new(lines, limits, std::mem::take(&mut dead_letters.rejected_earlier));
    let mut progress = PublishProgress::new(args.quiet);
    let mut write_error = None;
    let result = block_on_and_shut_down(runtime, async {
        let mut signals = ShutdownSignals::listen().with_hangup();
        let report =
            |event: PublishEvent<'_>| handle_event(event, &options, &mut dead_letters, &mut progress, &mut write_error);
        publish_input(&options, &mut batches, signals.next(), report).await
    });
    progress.finish();
    if let Some(note) = dead_letters.rerun_note() {
        print_stderr(note);
    }
    if let Some(source) = write_error.or_else(|| dead_letters.sync().err()) {
        return Err(
            CliExitCode::File.report(&CliError::DeadLetterIo { path: args.refused.unwrap_or_default(), source })
        );
    }
    exit_status(result, &options, &progress, batches.remaining_skip())
}

/// Checks that the options of `publish` do not conflict with the query parameters of the stream URL. Returns the
/// publisher id, which it removes from `address`.
fn validate_options(args: &PublishCommandArgs, address: &mut StreamAddress) -> Result<Option<String>, CliError> {
    if address.offset.is_some() || address.filter.is_some() || address.columns.is_some() {
        return Err(CliError::SubscriberParameter);
    }
    if args.publisher.is_some() && address.publisher.is_some() {
        return Err(CliError::DuplicateUrlParameter("publisher"));
    }
    let publisher = args.publisher.clone().or_else(|| address.publisher.take());
    if args.continued && publisher.is_none() {
        return Err(CliError::ContinueWithoutPublisher);
    }
    if publisher.as_ref().is_some_and(|id| id.is_empty() || id.len() > 128) {
        return Err(CliError::InvalidPublisherId);
    }
    // The dead-letter file must not be the input file, or rejected rows would be appended to the input and read again
    // forever.
    if args.refused.as_deref().is_some_and(|refused| is_same_file(refused, &args.file)) {
        return Err(CliError::DeadLetterIsInput);
    }
    if publisher.is_some() && !args.continued && args.refused.as_deref().is_some_and(is_device) {
        return Err(CliError::DeadLetterIsDevice);
    }
    Ok(publisher)
}

/// Updates the progress and the dead-letter file for one publisher event. `Break` stops the run.
fn handle_event(
    event: PublishEvent<'_>,
    options: &PublishOptions,
    dead_letters: &mut DeadLetterFile,
    progress: &mut PublishProgress,
    write_error: &mut Option<io::Error>,
) -> ControlFlow<()> {
    match event {
        PublishEvent::Connected(greeting) => {
            progress.connected = true;
            progress.durable = greeting.durable;
            dead_letters.stream_id.clone_from(&greeting.stream_id);
        }
        PublishEvent::AlreadyStored(rows) => {
            progress.skipped += rows;
            progress.always_note(&format!(
                "the broker already has {} from this publisher; skipped as many at the start of the input",
                pluralize(rows, "row")
            ));
        }
        PublishEvent::Stored { rows, dup } => {
            progress.stored += rows;
            progress.duplicates += dup;
            progress.refresh();
        }
        PublishEvent::Retrying { error, delay, possible_duplicates } => {
            progress.resent += possible_duplicates;
            let mut text = format!("{error}; retrying in {:.1} s", delay.as_secs_f64());
            if possible_duplicates > 0 {
                text += &format!("; {possible_duplicates} rows may be stored twice");
            }
            progress.note(&text);
        }
        PublishEvent::Rejected(rejected) => {
            progress.reject(rejected);
            if let Err(error) = dead_letters.add(rejected) {
                *write_error = Some(error);
                return ControlFlow::Break(());
            }
            if options.publisher.is_some() && !dead_letters.is_enabled() {
                return ControlFlow::Break(());
            }
        }
    }
    ControlFlow::Continue(())
}

/// Prints how `publish` ended and returns its exit status. `result` is `None` after a signal. `remaining_skip` is how
/// many more rows the broker had already stored for this publisher id than the input contains.
fn exit_status(
    result: Option<Result<(), PublishInputError>>,
    options: &PublishOptions,
    progress: &PublishProgress,
    remaining_skip: u64,
) -> CliResult {
    let with_unacknowledged_note = |exit| {
        print_stderr(format_args!("note: {}", unacknowledged_note(options, progress)));
        exit
    };
    Err(match result {
        None => with_unacknowledged_note(CliExitCode::Interrupted.report(&CliError::Interrupted)),
        Some(Err(error @ PublishInputError::Stopped { .. })) => {
            let rerun = if options.continued {
                "resume from that line, because --continue would store earlier lines twice"
            } else {
                "run the same input again"
            };
            let help = format!("Fix the row and {rerun}. To skip rejected rows instead, pass --refused FILE.");
            CliExitCode::Failed.report(&TypeErasedDiagnostic::new(&error).suggest(help))
        }
        Some(Err(error @ (PublishInputError::Unlisted { .. } | PublishInputError::OtherInput { .. }))) => {
            CliExitCode::Failed.report(&error)
        }
        Some(Err(PublishInputError::Client(error)))
            if progress.connected && (options.continued || error.is_retryable_after_connect()) =>
        {
            with_unacknowledged_note(CliExitCode::client(error))
        }
        Some(Err(PublishInputError::Client(error))) => CliExitCode::client(error),
        Some(Err(error @ PublishInputError::Input(_))) => CliExitCode::File.report(&error),
        Some(Ok(())) if remaining_skip > 0 => CliExitCode::Failed.report(&CliError::InputTooShort(remaining_skip)),
        Some(Ok(())) if progress.rejected > 0 => CliExitCode::Failed,
        Some(Ok(())) => return Ok(()),
    })
}

/// Describes what may have happened to the unacknowledged rows of a run that ended early.
fn unacknowledged_note(options: &PublishOptions, progress: &PublishProgress) -> String {
    if options.continued {
        format!(
            "stopped after {} of this input, and rows in flight may be stored too; with --continue, the same input \
             would store them twice",
            pluralize(progress.stored, "row")
        )
    } else if options.publisher.is_some() {
        "run the same input again to resume".to_owned()
    } else {
        "rows in flight may have been stored".to_owned()
    }
}

/// Whether `path` is the same regular file as `input`, where `-` means stdin.
fn is_same_file(path: &Path, input: &Path) -> bool {
    let input = if input == Path::new("-") { Path::new("/dev/stdin") } else { input };
    let identity = |path: &Path| {
        path.metadata().ok().filter(|metadata| metadata.is_file()).map(|metadata| (metadata.dev(), metadata.ino()))
    };
    identity(path).is_some_and(|file| identity(input) == Some(file))
}

fn open(path: &Path) -> io::Result<Box<dyn Read + Send>> {
    if path == Path::new("-") {
        if io::stdin().is_terminal() {
            print_stderr("reading rows from the terminal, one JSON object per line; press Ctrl-D to finish");
        }
        return Ok(Box::new(io::stdin()));
    }
    Ok(Box::new(File::open(path)?))
}
