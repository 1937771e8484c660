//! `publish`: rows from a file or a pipe into a stream.

use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::ops::ControlFlow;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use streamcast_client::{Address, BatchLimits, Batches, ClientError, Feed, FeedError, FeedEvent, feed, read_lines};

use super::aside::{Aside, is_device};
use super::common::{ReachArgs, Signals, run_to_end, runtime, seconds};
use super::exit::{EXIT_CODES, Exit};
use super::progress::Progress;
use super::tell::{counted, note};

/// Publish rows, one JSON object a line, to a stream
///
/// Rows go in batches, many of them unanswered at a time; the command ends when the broker has stored all. A batch the
/// broker refuses is sent again row by row, so that only the bad rows are left out; they are reported with their line
/// numbers. Later batches may be stored before its good rows, unless with --publisher or --window 1. After a lost
/// connection it connects again and goes on.
///
/// Without --publisher rows that were not acknowledged are sent again and may be stored twice. With --publisher every
/// row is numbered and stored exactly once: run the same input again after any failure, and the rows the broker has are
/// skipped. Another input needs another id, or --continue. Numbers have no holes, so a refused row stops the run; put it
/// right and run again (with --continue: from that line on), or let --refused set such rows aside.
#[derive(Debug, clap::Args)]
#[command(after_help = EXIT_CODES)]
pub struct Args {
    /// The stream, such as ws://127.0.0.1:8765/trades; a user goes in front, wss://user:password@host/name, and a bearer
    /// token is taken from STREAMCAST_TOKEN
    uri: String,
    /// File with the rows; - is standard input
    #[arg(default_value = "-")]
    file: PathBuf,
    /// Rows in a batch, at most; all of a batch is stored in one transaction
    #[arg(long, value_name = "ROWS", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    batch: u32,
    /// Bytes of rows in a batch, at most
    #[arg(long, value_name = "BYTES", default_value_t = 262_144, value_parser = clap::value_parser!(u32).range(1..))]
    batch_bytes: u32,
    /// Milliseconds the first row of a batch waits for others
    #[arg(long, value_name = "MS", default_value_t = 5, value_parser = clap::value_parser!(u32).range(0..=60_000))]
    linger: u32,
    /// Batches on their way at a time, at most
    #[arg(long, value_name = "BATCHES", default_value_t = 32, value_parser = clap::value_parser!(u32).range(1..=4_096))]
    window: u32,
    /// Publisher id, 1 to 128 bytes: store every row exactly once; the stream has to allow it [default: none]
    #[arg(long, value_name = "ID")]
    publisher: Option<String>,
    /// With --publisher: the input goes on after the rows the broker has, instead of beginning with the first of them.
    /// One run at a time: a newer one ends the older. Where runs cannot be told apart (the Python server, a proxy that drops
    /// headers), the older may lose rows and not know
    #[arg(long = "continue")]
    continued: bool,
    /// File that refused rows are added to, one JSON object a line with line, detail, row, stream, stream_id and publisher. With
    /// --publisher the lines that it lists for this stream and publisher are left out of the input: name it in every later run [default: none]
    #[arg(long, value_name = "FILE")]
    refused: Option<PathBuf>,
    /// Seconds to try for the first connection; 0 tries once
    #[arg(long, value_name = "SECONDS", default_value = "0", value_parser = seconds)]
    wait: Duration,
    /// Seconds to try when the connection is lost or the broker cannot store [default: without end]
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    retry: Option<Duration>,
    /// Tell only errors, and rows that are refused or skipped
    #[arg(long, short)]
    quiet: bool,
    #[command(flatten)]
    reach: ReachArgs,
}

/// Runs the command.
pub fn run(args: Args) -> Exit {
    let mut address = match Address::parse(&args.uri) {
        Ok(address) => address.with_token(ReachArgs::token()),
        Err(error) => return Exit::client(&error),
    };
    let options = match args.reach.options(address.is_secure()) {
        Ok(options) => options,
        Err(exit) => return exit,
    };
    if address.offset.is_some() || address.filter.is_some() {
        return Exit::Usage.because("offset= and where= in an address are for subscribers; they leave no row out here");
    }
    if args.publisher.is_some() && address.publisher.is_some() {
        return Exit::Usage.because("the address has a publisher= already; leave out that or --publisher");
    }
    let publisher = args.publisher.or_else(|| address.publisher.take());
    if args.continued && publisher.is_none() {
        return Exit::Usage.because("--continue goes on behind the rows of a publisher; name it with --publisher");
    }
    if publisher.as_ref().is_some_and(|id| id.is_empty() || id.len() > 128) {
        return Exit::Usage.because("a publisher id has 1 to 128 bytes");
    }
    if args.refused.as_deref().is_some_and(|refused| is_input(refused, &args.file)) {
        return Exit::Usage.because("--refused names the input, which would never end; name another file");
    }
    if publisher.is_some() && !args.continued && args.refused.as_deref().is_some_and(is_device) {
        return Exit::Usage.because(
            "--refused names a device or a pipe; with --publisher the next run has to read it, so name a file",
        );
    }
    let mut aside = match Aside::open(args.refused.as_deref(), &address.stream(), publisher.as_deref(), args.continued)
    {
        Ok(aside) => aside,
        Err(error) => return Exit::File.because(error),
    };
    let input = match open(&args.file) {
        Ok(input) => input,
        Err(error) => return Exit::File.because(format_args!("{}: {error}", args.file.display())),
    };
    let limits = BatchLimits {
        rows: args.batch as usize,
        bytes: args.batch_bytes as usize,
        linger: Duration::from_millis(args.linger.into()),
    };
    let plan = Feed {
        address,
        publisher,
        stream_id: aside.stream_id.clone(),
        continued: args.continued,
        window_frames: args.window as usize,
        wait: args.wait,
        retry: args.retry,
        options,
    };
    let started = runtime().and_then(|runtime| Ok((runtime, read_lines(input)?)));
    let (runtime, lines) = match started {
        Ok(started) => started,
        Err(error) => return Exit::unstarted(error),
    };
    let mut batches = Batches::new(lines, limits, std::mem::take(&mut aside.before));
    let mut progress = Progress::new(args.quiet);
    let mut trouble = None;
    let result = run_to_end(runtime, async {
        let mut signals = Signals::listen().with_hangup();
        let report = |event: FeedEvent<'_>| tell(event, &plan, &mut aside, &mut progress, &mut trouble);
        feed(&plan, &mut batches, signals.next(), report).await
    });
    progress.finish();
    if let Some(reminder) = aside.reminder() {
        note(reminder);
    }
    match trouble.or_else(|| aside.sync().err()) {
        Some(error) => Exit::File.because(format_args!("the file for refused rows cannot be written: {error}")),
        None => conclude(result, &plan, &progress, batches.not_skipped()),
    }
}

/// Takes an event of the run.
fn tell(
    event: FeedEvent<'_>,
    plan: &Feed,
    aside: &mut Aside,
    progress: &mut Progress,
    trouble: &mut Option<io::Error>,
) -> ControlFlow<()> {
    match event {
        FeedEvent::Connected(greeting) => {
            progress.connected = true;
            progress.durable = greeting.durable;
            aside.stream_id.clone_from(&greeting.stream_id);
        }
        FeedEvent::Known(rows) => {
            progress.known += rows;
            // Also for those who want to be told little: in another input these are other rows.
            progress.say(&format!(
                "the broker has {} of this publisher already; as many from the beginning of the input are taken for them and \
                 skipped",
                counted(rows, "row")
            ));
        }
        FeedEvent::Stored { rows, dup } => {
            progress.stored += rows;
            progress.dup += dup;
            progress.refresh();
        }
        FeedEvent::Retrying { error, pause, unsure } => {
            progress.unsure += unsure;
            let again = if unsure > 0 { format!("; {unsure} rows may be stored twice") } else { String::new() };
            progress.note(&format!("{error}; trying again in {:.1} s{again}", pause.as_secs_f64()));
        }
        FeedEvent::Refused(refused) => {
            progress.refuse(refused);
            if let Err(error) = aside.add(refused) {
                *trouble = Some(error);
                return ControlFlow::Break(());
            }
            if plan.publisher.is_some() && !aside.is_kept() {
                return ControlFlow::Break(());
            }
        }
    }
    ControlFlow::Continue(())
}

fn conclude(result: Option<Result<(), FeedError>>, plan: &Feed, progress: &Progress, not_skipped: u64) -> Exit {
    match result {
        None => Exit::Interrupted.because(format_args!("interrupted{}", left_open(plan, progress))),
        Some(Err(stopped @ FeedError::Stopped { .. })) if plan.continued => Exit::Failed.because(format_args!(
            "{stopped}, because numbered rows have no holes; put it right and go on with the input from \
             that line: with --continue the lines before it would be stored twice. --refused FILE sets such rows aside",
        )),
        Some(Err(stopped @ FeedError::Stopped { .. })) => Exit::Failed.because(format_args!(
            "{stopped}, because numbered rows have no holes; put it right and run the same input \
             again, or set such rows aside with --refused FILE",
        )),
        Some(Err(error @ FeedError::Unlisted { .. })) => Exit::Failed.because(format_args!(
            "{error}; is it another input, or was another file named with --refused? Nothing was stored"
        )),
        Some(Err(FeedError::Client(error @ ClientError::Address { .. }))) => Exit::Usage.because(error),
        Some(Err(FeedError::Client(error))) if progress.connected && (plan.continued || error.is_retryable_later()) => {
            Exit::Broker.because(format_args!("{error}; given up{}", left_open(plan, progress)))
        }
        Some(Err(FeedError::Client(error))) => Exit::Broker.because(error),
        Some(Err(error @ FeedError::Input(_))) => Exit::File.because(error),
        Some(Ok(())) if not_skipped > 0 => Exit::Failed.because(format_args!(
            "the broker has {not_skipped} rows of this publisher more than the input; is it another input? \
             (--continue goes on after them)"
        )),
        Some(Ok(())) if progress.refused > 0 => Exit::Failed,
        Some(Ok(())) => Exit::Done,
    }
}

/// What it means that a run has ended without the replies that it was owed, as the rest of a sentence.
fn left_open(plan: &Feed, progress: &Progress) -> String {
    if plan.continued {
        format!(
            " after {} of this input, and those that were on their way may be stored as well; with --continue the same input \
             would store them twice",
            counted(progress.stored, "row")
        )
    } else if plan.publisher.is_some() {
        "; run the same input again to go on".to_owned()
    } else {
        "; rows that were on their way may be stored as well".to_owned()
    }
}

/// Whether what is written to `path` would be read from `input`.
fn is_input(path: &Path, input: &Path) -> bool {
    let input = if input == Path::new("-") { Path::new("/dev/stdin") } else { input };
    let identity =
        |path: &Path| path.metadata().ok().filter(|found| found.is_file()).map(|found| (found.dev(), found.ino()));
    identity(path).is_some_and(|file| identity(input) == Some(file))
}

fn open(path: &Path) -> io::Result<Box<dyn Read + Send>> {
    if path == Path::new("-") {
        if io::stdin().is_terminal() {
            note("reading rows from the terminal, one JSON object a line; Ctrl-D ends");
        }
        return Ok(Box::new(io::stdin()));
    }
    Ok(Box::new(File::open(path)?))
}
