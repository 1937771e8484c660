//! The `subscribe` command: prints the rows of a stream to stdout.

use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::FutureExt;
use streamcast_client::{
    ClientError, CursorFile, CursorPosition, Greeting, ResumingSubscriber, RowFrame, StreamAddress, SubscribeOptions,
    SubscriberEvent,
};
use streamcast_proto::json;
use tokio::sync::watch;

use crate::cli::exit::{CliExit, EXIT_CODES};
use crate::cli::options::{ClientTlsArgs, ShutdownSignals, block_on_and_shut_down, runtime, seconds};
use crate::cli::print::print_stderr;
use crate::cli::row_output::{OutputBatch, RowOutput, RowOutputError};
use crate::logging::printable;

/// Size at which a batch of formatted rows is passed to the output thread.
const MAX_BATCH_BYTES: usize = 256 << 10;

/// After a shutdown signal, the time to wait for a stalled stdout before exiting.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Print the rows of a stream, one JSON array per line
///
/// Each line is [offset, timestamp in microseconds, row]. Reconnects and resumes without gaps or duplicates; --cursor
/// does the same across runs. Rows beyond the replay limit are fetched over HTTP first.
#[derive(Debug, clap::Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct SubscribeArgs {
    /// Stream URL, ws[s]://[USER:PASSWORD@]HOST:PORT/STREAM; STREAMCAST_TOKEN supplies a bearer token
    uri: String,
    /// First offset to print, or earliest [default: only new rows]
    #[arg(long, value_name = "OFFSET", value_parser = offset, allow_hyphen_values = true)]
    offset: Option<u64>,
    /// Filter: a JSON object that maps columns to a value or an array of values [default: all rows]
    #[arg(long = "where", value_name = "JSON", value_parser = filter)]
    filter: Option<String>,
    /// File that records the last printed offset; the next run resumes there and ignores --offset [default: none]
    #[arg(long, value_name = "FILE")]
    cursor: Option<PathBuf>,
    /// Exit after this many rows [default: unlimited]
    #[arg(long, value_name = "ROWS", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Print rows without offset and timestamp
    #[arg(long)]
    rows: bool,
    /// Seconds to retry the first connection; 0 tries once
    #[arg(long, value_name = "SECONDS", default_value = "0", value_parser = seconds)]
    wait: Duration,
    /// Seconds to retry after a lost connection [default: unlimited]
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    retry: Option<Duration>,
    /// Print only errors
    #[arg(long, short)]
    quiet: bool,
    #[command(flatten)]
    reach: ClientTlsArgs,
}

/// Runs `subscribe` until the row limit, a signal, a closed stdout or a fatal error.
pub(crate) fn run(args: SubscribeArgs) -> CliExit {
    let mut address = match StreamAddress::parse(&args.uri) {
        Ok(address) => address.with_token(ClientTlsArgs::token()),
        Err(error) => return CliExit::client(&error),
    };
    let options = match args.reach.options(address.is_secure()) {
        Ok(options) => options,
        Err(exit) => return exit,
    };
    let uri_offset = address.offset.take().map(|text| offset(&text)).transpose();
    let uri_filter = address.filter.take().map(|text| filter(&text)).transpose();
    let (uri_offset, uri_filter) = match (uri_offset, uri_filter) {
        (Ok(offset), Ok(filter)) => (offset, filter),
        (Err(error), _) | (_, Err(error)) => return CliExit::Usage.with_error(format_args!("in the address: {error}")),
    };
    if args.offset.is_some() && uri_offset.is_some() {
        return CliExit::Usage.with_error("the address has an offset= already; leave out that or --offset");
    }
    if args.filter.is_some() && uri_filter.is_some() {
        return CliExit::Usage.with_error("the address has a where= already; leave out that or --where");
    }
    let cursor = args.cursor.as_deref().map(CursorFile::new);
    let _lock = match cursor.as_ref().map(CursorFile::lock).transpose() {
        Ok(lock) => lock,
        Err(error) => return CliExit::File.with_error(error),
    };
    let saved = match cursor.as_ref().map(CursorFile::load).transpose() {
        Ok(saved) => saved.flatten(),
        Err(error) => return CliExit::File.with_error(error),
    };
    let saved_offset = saved.as_ref().map(|position| position.offset.saturating_add(1));
    let follow = SubscribeOptions {
        address,
        offset: saved_offset.or(args.offset).or(uri_offset),
        filter: args.filter.or(uri_filter),
        stream_id: saved.and_then(|position| position.stream_id),
        connect_retry_timeout: args.wait,
        reconnect_timeout: args.retry,
        connection: options,
    };
    let mut printer = RowPrinter {
        limit: args.limit,
        rows_only: args.rows,
        at_terminal: std::io::stdout().is_terminal(),
        quiet: args.quiet,
        with_cursor: cursor.is_some(),
        warned_not_durable: false,
        printed: 0,
    };
    let started = runtime().and_then(|runtime| Ok((runtime, RowOutput::start(cursor)?)));
    let (runtime, output) = match started {
        Ok(started) => started,
        Err(error) => return CliExit::startup_failed(error),
    };
    let (result, written) = block_on_and_shut_down(runtime, async {
        let mut signals = ShutdownSignals::listen();
        let mut follower = ResumingSubscriber::new(follow);
        let result = printer.run(&mut follower, &output, &mut signals).await;
        let (mut written, progress) = (None, output.progress());
        let rest = async { tokio::join!(follower.close(), async { written = Some(output.finish().await) }) };
        tokio::select! {
            _ = rest => {}
            () = drain_abandoned(&mut signals, progress, matches!(result, Ok(StopReason::Signal))) => {}
        }
        (result, written)
    });
    match (written, result) {
        (None, _) => CliExit::Interrupted
            .with_error("interrupted before the output had taken everything; its last lines are not written"),
        (Some(Err(RowOutputError::Closed)), _) => CliExit::Done,
        (Some(Err(error)), _) => CliExit::File.with_error(error),
        (Some(Ok(())), Err(error)) => CliExit::client(&error),
        (Some(Ok(())), Ok(StopReason::Signal)) => match args.limit {
            Some(limit) => {
                CliExit::Interrupted.with_error(format_args!("interrupted after {} of {limit} rows", printer.printed))
            }
            None => CliExit::Done,
        },
        (Some(Ok(())), Ok(StopReason::Limit | StopReason::Output)) => CliExit::Done,
    }
}

/// Completes when draining stdout should be abandoned: on a second signal, or after [`DRAIN_TIMEOUT`] without progress
/// since the first.
async fn drain_abandoned(signals: &mut ShutdownSignals, mut progress: watch::Receiver<()>, is_signalled: bool) {
    if !is_signalled {
        signals.next().await;
    }
    loop {
        tokio::select! {
            () = signals.next() => return,
            () = tokio::time::sleep(DRAIN_TIMEOUT) => return,
            Ok(()) = progress.changed() => {}
        }
    }
}

/// Reason that `subscribe` stopped printing rows without an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StopReason {
    Limit,
    Signal,
    Output,
}

struct RowPrinter {
    limit: Option<u64>,
    rows_only: bool,
    /// Whether stdout is a terminal. If so, control characters that JSON leaves unescaped are escaped.
    at_terminal: bool,
    quiet: bool,
    with_cursor: bool,
    /// Whether the warning that a live-only stream has no cursor was printed. The stream may be durable after a
    /// reconnect.
    warned_not_durable: bool,
    printed: u64,
}

impl RowPrinter {
    /// Prints rows until the row limit, a signal, the end of the output or a non-retryable error.
    async fn run(
        &mut self,
        follower: &mut ResumingSubscriber,
        output: &RowOutput,
        signals: &mut ShutdownSignals,
    ) -> Result<StopReason, ClientError> {
        let mut output_ended = std::pin::pin!(output.finished());
        loop {
            // Backpressure: while stdout is slow, rows wait in the socket instead of in memory.
            tokio::select! {
                ready = output.ready() => if !ready { return Ok(StopReason::Output) },
                () = signals.next() => return Ok(StopReason::Signal),
            }
            let event = tokio::select! {
                event = follower.next() => event?,
                () = &mut output_ended => return Ok(StopReason::Output),
                () = signals.next() => return Ok(StopReason::Signal),
            };
            let mut lines = OutputBatch::default();
            let mut event = Some(event);
            // Batch all rows that have already arrived into one write.
            let ended = loop {
                match event.take() {
                    Some(SubscriberEvent::Row(row)) => {
                        self.print(&row, &mut lines.bytes);
                        if self.limit.is_some_and(|limit| self.printed >= limit) {
                            break Some(Ok(StopReason::Limit));
                        }
                    }
                    Some(SubscriberEvent::Connected(greeting)) => self.connected(&greeting),
                    Some(SubscriberEvent::CatchingUp { from, end }) => {
                        self.note(&format!(
                            "offset {from} is further back than replays reach; what lies before offset {end} comes over HTTP"
                        ));
                    }
                    Some(SubscriberEvent::Retrying { error, delay: pause }) => {
                        self.note(&format!("{error}; trying again in {:.1} s", pause.as_secs_f64()));
                    }
                    None => break None,
                }
                if lines.bytes.len() < MAX_BATCH_BYTES {
                    match follower.next().now_or_never().transpose() {
                        Ok(next) => event = next,
                        Err(error) => break Some(Err(error)),
                    }
                }
            };
            if self.with_cursor
                && let Some(offset) = follower.position().and_then(|next| next.checked_sub(1))
            {
                lines.position = Some(CursorPosition { offset, stream_id: follower.stream_id().map(str::to_owned) });
            }
            let is_open = output.send(lines).await;
            match ended {
                Some(result) => return result,
                None if !is_open => return Ok(StopReason::Output),
                None => {}
            }
        }
    }

    fn print(&mut self, row: &RowFrame, bytes: &mut Vec<u8>) {
        let text = if self.rows_only { row.json() } else { row.frame() };
        if self.at_terminal {
            bytes.extend_from_slice(printable(text).as_bytes());
        } else {
            bytes.extend_from_slice(text.as_bytes());
        }
        bytes.push(b'\n');
        self.printed += 1;
    }

    fn connected(&mut self, greeting: &Greeting) {
        let from = match (greeting.replay, greeting.end_offset) {
            (Some((start, end)), _) => format!("offset {start}, live from {end} on"),
            (None, Some(end)) => format!("offset {end}"),
            (None, None) => "now; the stream keeps no rows".to_owned(),
        };
        self.note(&format!("connected to {}, from {from}", greeting.stream));
        if self.with_cursor && greeting.end_offset.is_none() && !self.warned_not_durable {
            self.warned_not_durable = true;
            print_stderr("warning: the stream has no log, so there is nothing to go on from, and no cursor is kept");
        }
    }

    fn note(&self, text: &str) {
        if !self.quiet {
            print_stderr(text);
        }
    }
}

fn offset(text: &str) -> Result<u64, String> {
    match text.trim() {
        "earliest" => Ok(0),
        text => text.parse().map_err(|_| "an offset is a number of 0 or more, or `earliest`".to_owned()),
    }
}

fn filter(text: &str) -> Result<String, String> {
    // Use the broker's JSON parser, which accepts integers of any size.
    match json::parse(text.as_bytes()) {
        Ok(json::JsonValue::Object(_)) => Ok(text.to_owned()),
        Ok(_) => Err("a filter is a JSON object, such as {\"symbol\": \"ES\"}".to_owned()),
        Err(error) => {
            Err(format!("not valid JSON ({error}); quote it for the shell, such as '{{\"symbol\": \"ES\"}}'"))
        }
    }
}
