//! The `publish` command: sends rows from a file or stdin to a stream.

use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::ops::ControlFlow;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use streamcast_client::{
    BatchLimits, ClientError, InputBatcher, PublishError, PublishEvent, PublishOptions, StreamAddress, feed, read_lines,
};

use crate::cli::dead_letter::{DeadLetterFile, is_device};
use crate::cli::exit::{CliExit, EXIT_CODES};
use crate::cli::options::{ClientTlsArgs, ShutdownSignals, block_on_and_shut_down, runtime, seconds};
use crate::cli::print::{pluralize, print_stderr};
use crate::cli::progress::PublishProgress;

/// Publish rows to a stream, one JSON object per line
///
/// Sends pipelined batches, reconnects when needed, and exits once every row is acknowledged. A rejected batch is
/// retried row by row, which can reorder rows unless --publisher or --window 1 is given.
///
/// Without --publisher, rows resent after a reconnect may be stored twice. With --publisher, rerun the same input after
/// any failure: stored rows are skipped. A new input needs a new id or --continue. A rejected row stops such a run
/// unless --refused is given.
#[derive(Debug, clap::Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct PublishArgs {
    /// Stream URL, ws[s]://[USER:PASSWORD@]HOST:PORT/STREAM; STREAMCAST_TOKEN supplies a bearer token
    uri: String,
    /// Input file; - is stdin
    #[arg(default_value = "-")]
    file: PathBuf,
    /// Maximum rows per batch; a batch is stored atomically
    #[arg(long, value_name = "ROWS", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    batch: u32,
    /// Maximum bytes per batch
    #[arg(long, value_name = "BYTES", default_value_t = 262_144, value_parser = clap::value_parser!(u32).range(1..))]
    batch_bytes: u32,
    /// Milliseconds to wait for a batch to fill
    #[arg(long, value_name = "MS", default_value_t = 5, value_parser = clap::value_parser!(u32).range(0..=60_000))]
    linger: u32,
    /// Maximum unacknowledged batches
    #[arg(long, value_name = "BATCHES", default_value_t = 32, value_parser = clap::value_parser!(u32).range(1..=4_096))]
    window: u32,
    /// Publisher id, 1 to 128 bytes, for a stream with exactly-once enabled [default: none]
    #[arg(long, value_name = "ID")]
    publisher: Option<String>,
    /// Treat the input as new rows that follow those stored for --publisher. Run one at a time: a newer run fences the
    /// older, which may lose rows unnoticed behind the Python server or a proxy that drops headers
    #[arg(long = "continue")]
    continued: bool,
    /// Append rejected rows to this file as JSON lines; with --publisher, pass the same file to every rerun [default:
    /// none]
    #[arg(long, value_name = "FILE")]
    refused: Option<PathBuf>,
    /// Seconds to retry the first connection; 0 tries once
    #[arg(long, value_name = "SECONDS", default_value = "0", value_parser = seconds)]
    wait: Duration,
    /// Seconds to retry after a lost connection or a failed commit [default: unlimited]
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    retry: Option<Duration>,
    /// Print only errors and rejected or skipped rows
    #[arg(long, short)]
    quiet: bool,
    #[command(flatten)]
    reach: ClientTlsArgs,
}

/// Runs `publish` until the input is acknowledged, an error is fatal, or a signal arrives.
pub(crate) fn run(args: PublishArgs) -> CliExit {
    let mut address = match StreamAddress::parse(&args.uri) {
        Ok(address) => address.with_token(ClientTlsArgs::token()),
        Err(error) => return CliExit::client(&error),
    };
    let options = match args.reach.options(address.is_secure()) {
        Ok(options) => options,
        Err(exit) => return exit,
    };
    if address.offset.is_some() || address.filter.is_some() {
        return CliExit::Usage
            .with_error("offset= and where= in an address are for subscribers; they leave no row out here");
    }
    if args.publisher.is_some() && address.publisher.is_some() {
        return CliExit::Usage.with_error("the address has a publisher= already; leave out that or --publisher");
    }
    let publisher = args.publisher.or_else(|| address.publisher.take());
    if args.continued && publisher.is_none() {
        return CliExit::Usage
            .with_error("--continue goes on behind the rows of a publisher; name it with --publisher");
    }
    if publisher.as_ref().is_some_and(|id| id.is_empty() || id.len() > 128) {
        return CliExit::Usage.with_error("a publisher id has 1 to 128 bytes");
    }
    if args.refused.as_deref().is_some_and(|refused| is_same_file(refused, &args.file)) {
        return CliExit::Usage.with_error("--refused names the input, which would never end; name another file");
    }
    if publisher.is_some() && !args.continued && args.refused.as_deref().is_some_and(is_device) {
        return CliExit::Usage.with_error(
            "--refused names a device or a pipe; with --publisher the next run has to read it, so name a file",
        );
    }
    let mut dead_letters =
        match DeadLetterFile::open(args.refused.as_deref(), &address.stream(), publisher.as_deref(), args.continued) {
            Ok(dead_letters) => dead_letters,
            Err(error) => return CliExit::File.with_error(error),
        };
    let input = match open(&args.file) {
        Ok(input) => input,
        Err(error) => return CliExit::File.with_error(format_args!("{}: {error}", args.file.display())),
    };
    let limits = BatchLimits {
        rows: args.batch as usize,
        bytes: args.batch_bytes as usize,
        linger: Duration::from_millis(args.linger.into()),
    };
    let plan = PublishOptions {
        address,
        publisher,
        stream_id: dead_letters.stream_id.clone(),
        continued: args.continued,
        window_frames: args.window as usize,
        connect_retry_timeout: args.wait,
        reconnect_timeout: args.retry,
        connection: options,
    };
    let started = runtime().and_then(|runtime| Ok((runtime, read_lines(input)?)));
    let (runtime, lines) = match started {
        Ok(started) => started,
        Err(error) => return CliExit::startup_failed(error),
    };
    let mut batches = InputBatcher::new(lines, limits, std::mem::take(&mut dead_letters.rejected_earlier));
    let mut progress = PublishProgress::new(args.quiet);
    let mut write_error = None;
    let result = block_on_and_shut_down(runtime, async {
        let mut signals = ShutdownSignals::listen().with_hangup();
        let report =
            |event: PublishEvent<'_>| handle_event(event, &plan, &mut dead_letters, &mut progress, &mut write_error);
        feed(&plan, &mut batches, signals.next(), report).await
    });
    progress.finish();
    if let Some(warning) = dead_letters.rerun_warning() {
        print_stderr(warning);
    }
    match write_error.or_else(|| dead_letters.sync().err()) {
        Some(error) => CliExit::File.with_error(format_args!("the file for refused rows cannot be written: {error}")),
        None => exit_status(result, &plan, &progress, batches.remaining_skip()),
    }
}

/// Updates the progress and the dead-letter file for one publisher event. `Break` stops the run.
fn handle_event(
    event: PublishEvent<'_>,
    plan: &PublishOptions,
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
            // Printed even with --quiet: if the input differs from the earlier one, new rows are being skipped.
            progress.always_note(&format!(
                "the broker has {} of this publisher already; as many from the beginning of the input are taken for them and \
                 skipped",
                pluralize(rows, "row")
            ));
        }
        PublishEvent::Stored { rows, dup } => {
            progress.stored += rows;
            progress.duplicates += dup;
            progress.refresh();
        }
        PublishEvent::Retrying { error, delay: pause, possible_duplicates: unsure } => {
            progress.resent += unsure;
            let again = if unsure > 0 { format!("; {unsure} rows may be stored twice") } else { String::new() };
            progress.note(&format!("{error}; trying again in {:.1} s{again}", pause.as_secs_f64()));
        }
        PublishEvent::Refused(refused) => {
            progress.reject(refused);
            if let Err(error) = dead_letters.add(refused) {
                *write_error = Some(error);
                return ControlFlow::Break(());
            }
            if plan.publisher.is_some() && !dead_letters.is_enabled() {
                return ControlFlow::Break(());
            }
        }
    }
    ControlFlow::Continue(())
}

fn exit_status(
    result: Option<Result<(), PublishError>>,
    plan: &PublishOptions,
    progress: &PublishProgress,
    not_skipped: u64,
) -> CliExit {
    match result {
        None => CliExit::Interrupted.with_error(format_args!("interrupted{}", unacknowledged_note(plan, progress))),
        Some(Err(stopped @ PublishError::Stopped { .. })) if plan.continued => {
            CliExit::Failed.with_error(format_args!(
                "{stopped}, because numbered rows have no holes; put it right and go on with the input from \
             that line: with --continue the lines before it would be stored twice. --refused FILE sets such rows aside",
            ))
        }
        Some(Err(stopped @ PublishError::Stopped { .. })) => CliExit::Failed.with_error(format_args!(
            "{stopped}, because numbered rows have no holes; put it right and run the same input \
             again, or set such rows aside with --refused FILE",
        )),
        Some(Err(error @ PublishError::Unlisted { .. })) => CliExit::Failed.with_error(format_args!(
            "{error}; is it another input, or was another file named with --refused? Nothing was stored"
        )),
        Some(Err(PublishError::Client(error @ ClientError::InvalidUrl { .. }))) => CliExit::Usage.with_error(error),
        Some(Err(PublishError::Client(error)))
            if progress.connected && (plan.continued || error.is_retryable_after_connect()) =>
        {
            CliExit::Broker.with_error(format_args!("{error}; given up{}", unacknowledged_note(plan, progress)))
        }
        Some(Err(PublishError::Client(error))) => CliExit::Broker.with_error(error),
        Some(Err(error @ PublishError::Input(_))) => CliExit::File.with_error(error),
        Some(Ok(())) if not_skipped > 0 => CliExit::Failed.with_error(format_args!(
            "the broker has {not_skipped} rows of this publisher more than the input; is it another input? \
             (--continue goes on after them)"
        )),
        Some(Ok(())) if progress.rejected > 0 => CliExit::Failed,
        Some(Ok(())) => CliExit::Done,
    }
}

/// Describes what may have happened to the unacknowledged rows of a run that ended early.
fn unacknowledged_note(plan: &PublishOptions, progress: &PublishProgress) -> String {
    if plan.continued {
        format!(
            " after {} of this input, and those that were on their way may be stored as well; with --continue the same input \
             would store them twice",
            pluralize(progress.stored, "row")
        )
    } else if plan.publisher.is_some() {
        "; run the same input again to go on".to_owned()
    } else {
        "; rows that were on their way may be stored as well".to_owned()
    }
}

/// Whether `path` is the same regular file as `input`, where `-` means stdin.
fn is_same_file(path: &Path, input: &Path) -> bool {
    let input = if input == Path::new("-") { Path::new("/dev/stdin") } else { input };
    let identity =
        |path: &Path| path.metadata().ok().filter(|found| found.is_file()).map(|found| (found.dev(), found.ino()));
    identity(path).is_some_and(|file| identity(input) == Some(file))
}

fn open(path: &Path) -> io::Result<Box<dyn Read + Send>> {
    if path == Path::new("-") {
        if io::stdin().is_terminal() {
            print_stderr("reading rows from the terminal, one JSON object a line; Ctrl-D ends");
        }
        return Ok(Box::new(io::stdin()));
    }
    Ok(Box::new(File::open(path)?))
}
