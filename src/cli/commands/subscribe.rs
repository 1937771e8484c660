//! The `subscribe` command: prints the rows of a stream to stdout.

mod arrow_output;
mod feed;
mod range;
mod row_output;

use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::FutureExt;
use streamcast_client::{
    Client, ClientError, GreetingFrame, ResumingSubscriber, ResumingSubscriberOptions, RowFrame, SavedConsumerOffset,
    SavedOffsetFile, SubscriberEvent,
};
use streamcast_proto::{DiagnosticDisplayExt as _, WireFormat};
use tokio::sync::watch;

use self::arrow_output::{ArrowOutput, ArrowOutputError};
use self::feed::FeedArgs;
use self::range::RangeArgs;
use self::row_output::{StdoutRowBatch, StdoutWriterError, StdoutWriterThreadHandle};
use crate::cli::admin::BrokerLocationArgs;
use crate::cli::error::CliError;
use crate::cli::exit::{CliExitCode, CliResult, ResultOrExitExt as _};
use crate::cli::help::examples_and_exit_codes;
use crate::cli::options::{parse_filter, parse_seconds};
use crate::cli::print::print_stderr;
use crate::cli::runtime::{ShutdownSignals, block_on_and_shut_down, client_runtime};
use crate::cli::stream_url::stream_address;
use crate::logging::printable;

/// Size at which a batch of formatted rows is passed to the output thread.
const MAX_BATCH_BYTES: usize = 256 << 10;

/// After a shutdown signal, the time to wait for a stalled stdout before exiting.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Print the rows of streams, one JSON array per line
///
/// Each line is [offset, timestamp in microseconds, row], and starts with the stream's name if there are several. Reconnects and resumes without gaps or duplicates; --cursor
/// does the same across runs. Rows beyond the replay limit are fetched over HTTP first.
#[derive(Debug, clap::Args)]
#[command(after_help = examples_and_exit_codes(&[
    "subscribe trades --offset earliest --limit 10",
    "subscribe trades --since 5m --until now",
    r#"subscribe ws://127.0.0.1:8765/trades --where '{"symbol":"ES"}' --cursor trades.cursor"#,
    r#"subscribe trades --where '{"price":{"gte":10,"lt":20}}' --columns symbol,price"#,
    "subscribe trades --last 1000 --until now --format arrow > trades.arrows",
    "subscribe trades quotes 'bars.*' --named-cursor archive",
    "subscribe trades quotes --merged --since 1h --speed 10",
]))]
pub(crate) struct SubscribeCommandArgs {
    /// Stream name, or URL `ws[s]://[USER:PASSWORD@]HOST:PORT/STREAM` or `shm:///SOCKET:/STREAM`;
    /// STREAMCAST_TOKEN supplies a bearer token
    stream: String,
    /// More streams of the same broker; any name can be a prefix followed by * [default: none]
    #[arg(value_parser = parse_name)]
    more_streams: Vec<String>,
    /// First offset to print, or earliest [default: only new rows]
    #[arg(long, value_name = "OFFSET", value_parser = parse_offset, allow_hyphen_values = true)]
    offset: Option<u64>,
    #[command(flatten)]
    range: RangeArgs,
    /// Filter: a JSON object that maps columns to a value, an array of values, a range or a prefix [default: all rows]
    #[arg(long = "where", value_name = "JSON", value_parser = parse_filter)]
    filter: Option<String>,
    /// Comma-separated columns or paths to print [default: all columns]
    #[arg(long, value_name = "NAMES")]
    columns: Option<String>,
    /// File that records the last printed offset; the next run resumes there and ignores the start options [default: none]
    #[arg(long, value_name = "FILE")]
    cursor: Option<PathBuf>,
    #[command(flatten)]
    feed: FeedArgs,
    /// Exit after this many rows [default: unlimited]
    #[arg(long, value_name = "ROWS", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Print rows without offset and timestamp
    #[arg(long)]
    rows: bool,
    /// Output format: json, or arrow for one Arrow IPC stream [default: json]
    #[arg(long, value_name = "FORMAT", value_parser = parse_format, conflicts_with = "rows")]
    format: Option<WireFormat>,
    /// Seconds to retry the first connection; 0 tries once
    #[arg(long, value_name = "SECONDS", default_value = "0", value_parser = parse_seconds)]
    wait: Duration,
    /// Seconds to retry after a lost connection [default: unlimited]
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds)]
    retry: Option<Duration>,
    /// Print only errors
    #[arg(long, short)]
    quiet: bool,
    #[command(flatten)]
    location: BrokerLocationArgs,
}

/// Runs `subscribe` until the row limit, the end time, a signal, a closed stdout or a fatal error.
pub(crate) fn run(args: SubscribeCommandArgs) -> CliResult {
    let mut address = stream_address(&args.stream, &args.location)?;
    let connection = args.location.tls.options(address.is_secure())?;
    let offset = merge_url_parameter("offset", args.offset, address.offset.take(), parse_offset)?;
    let filter = merge_url_parameter("where", args.filter, address.filter.take(), parse_filter)?;
    address.columns = merge_url_parameter("columns", args.columns, address.columns.take(), |names| Ok(names.into()))?;
    address.range = args.range.merge(address.range, offset.is_some())?;
    let format = merge_url_parameter("format", args.format, address.format.take(), parse_format)?;
    let (is_arrow, at_terminal) = (format == Some(WireFormat::Arrow), std::io::stdout().is_terminal());
    if is_arrow && at_terminal {
        return Err(CliExitCode::Usage.report(&CliError::BinaryToTerminal));
    }
    let has_several = !args.more_streams.is_empty() || address.stream().ends_with('*');
    if has_several || args.feed.is_used() {
        if let Some(option) = is_arrow.then_some("--format arrow").or(args.cursor.map(|_| "--cursor")) {
            return Err(CliExitCode::Usage.report(&CliError::SingleStreamOption(option)));
        }
        let streams = [vec![address.stream()], args.more_streams].concat();
        let selection =
            feed::Selection { streams, offset, filter, columns: address.columns.take(), range: address.range };
        let client = Client::for_address(address, connection, args.wait).map_err(CliExitCode::client)?;
        let lines = feed::LineFormat { has_names: has_several, rows_only: args.rows, at_terminal, quiet: args.quiet };
        return args.feed.run(&client, &selection, args.retry, lines, args.limit);
    }
    let cursor = args.cursor.as_deref().map(SavedOffsetFile::new);
    let _lock = cursor.as_ref().map(SavedOffsetFile::lock).transpose().or_exit(CliExitCode::File)?;
    let saved = cursor.as_ref().map(SavedOffsetFile::load).transpose().or_exit(CliExitCode::File)?.flatten();
    let saved_offset = saved.as_ref().map(|position| position.offset.saturating_add(1));
    let options = ResumingSubscriberOptions {
        address,
        offset: saved_offset.or(offset),
        filter,
        stream_id: saved.and_then(|position| position.stream_id),
        connect_retry_timeout: args.wait,
        reconnect_timeout: args.retry,
        connection,
    };
    let mut printer = RowPrinter {
        limit: args.limit,
        rows_only: args.rows,
        arrow: is_arrow.then(ArrowOutput::default),
        at_terminal,
        quiet: args.quiet,
        with_cursor: cursor.is_some(),
        warned_not_durable: false,
        printed: 0,
    };
    let runtime = client_runtime()?;
    let output = StdoutWriterThreadHandle::start(cursor, !is_arrow).map_err(CliExitCode::startup_failed)?;
    let (result, written) = block_on_and_shut_down(runtime, async {
        let mut signals = ShutdownSignals::listen();
        let mut subscriber = ResumingSubscriber::new(options);
        let result = printer.run(&mut subscriber, &output, &mut signals).await;
        let (mut written, progress) = (None, output.progress());
        let end_marker = printer.arrow.take().filter(|_| result.is_ok()).and_then(ArrowOutput::finish);
        let finish = async {
            if let Some(bytes) = end_marker {
                output.send(StdoutRowBatch { bytes, ..StdoutRowBatch::default() }).await;
            }
            written = Some(output.finish().await);
        };
        let rest = async { tokio::join!(subscriber.close(), finish) };
        tokio::select! {
            _ = rest => {}
            () = drain_abandoned(&mut signals, progress, matches!(result, Ok(SubscribeStopReason::Signal))) => {}
        }
        (result, written)
    });
    match (written, result) {
        (None, _) => Err(CliExitCode::Interrupted.report(&CliError::InterruptedOutput)),
        (Some(Err(StdoutWriterError::Closed)), _) => Ok(()),
        (Some(Err(error)), _) => Err(CliExitCode::File.report(&error)),
        (Some(Ok(())), Err(SubscribeFailure::Client(error))) => Err(CliExitCode::client(error)),
        (Some(Ok(())), Err(SubscribeFailure::Arrow(error))) => Err(CliExitCode::Failed.report(&error)),
        (Some(Ok(())), Ok(SubscribeStopReason::Signal)) => args.limit.map_or(Ok(()), |limit| {
            Err(CliExitCode::Interrupted.report(&CliError::InterruptedBeforeLimit { printed: printer.printed, limit }))
        }),
        (Some(Ok(())), Ok(SubscribeStopReason::Limit | SubscribeStopReason::Until | SubscribeStopReason::Output)) => {
            Ok(())
        }
    }
}

/// Returns the value of a setting that may be given as an option or as the URL parameter `name`, but not as both.
fn merge_url_parameter<T>(
    name: &'static str,
    option: Option<T>,
    parameter: Option<String>,
    parse: fn(&str) -> Result<T, String>,
) -> CliResult<Option<T>> {
    let Some(parameter) = parameter else { return Ok(option) };
    let value = parse(&parameter).map_err(CliError::InvalidUrlParameter).or_exit(CliExitCode::Usage)?;
    if option.is_some() {
        return Err(CliExitCode::Usage.report(&CliError::DuplicateUrlParameter(name)));
    }
    Ok(Some(value))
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
enum SubscribeStopReason {
    Limit,
    Until,
    Signal,
    Output,
}

/// Error that stopped `subscribe` from printing rows.
enum SubscribeFailure {
    Client(ClientError),
    Arrow(ArrowOutputError),
}

struct RowPrinter {
    limit: Option<u64>,
    rows_only: bool,
    /// Set if rows are written as Arrow instead of JSON lines.
    arrow: Option<ArrowOutput>,
    /// Whether stdout is a terminal. If so, control characters that JSON leaves unescaped are escaped.
    at_terminal: bool,
    quiet: bool,
    with_cursor: bool,
    /// Whether the user has been warned that `--cursor` has no effect on a live-only stream. Cursor handling stays on,
    /// because the stream may be durable after a reconnect.
    warned_not_durable: bool,
    printed: u64,
}

impl RowPrinter {
    /// Prints rows until the row limit, a signal, the end of the output or a non-retryable error.
    async fn run(
        &mut self,
        subscriber: &mut ResumingSubscriber,
        output: &StdoutWriterThreadHandle,
        signals: &mut ShutdownSignals,
    ) -> Result<SubscribeStopReason, SubscribeFailure> {
        let mut output_ended = std::pin::pin!(output.finished());
        loop {
            // Backpressure: while stdout is slow, rows wait in the socket instead of in memory.
            tokio::select! {
                ready = output.ready() => if !ready { return Ok(SubscribeStopReason::Output) },
                () = signals.next() => return Ok(SubscribeStopReason::Signal),
            }
            let event = tokio::select! {
                event = subscriber.next() => event.map_err(SubscribeFailure::Client)?,
                () = &mut output_ended => return Ok(SubscribeStopReason::Output),
                () = signals.next() => return Ok(SubscribeStopReason::Signal),
            };
            let mut lines = StdoutRowBatch::default();
            let (mut event, mut batch_bytes) = (Some(event), 0);
            // Batch all rows that have already arrived into one write.
            let ended = loop {
                if let Some(SubscriberEvent::Connected(greeting) | SubscriberEvent::CatchingUp { greeting, .. }) =
                    &event
                    && let Some(Err(error)) = self.arrow.as_mut().map(|arrow| arrow.set_columns(greeting))
                {
                    break Some(Err(SubscribeFailure::Arrow(error)));
                }
                match event.take() {
                    Some(SubscriberEvent::Row(row)) => {
                        batch_bytes = self.print(&row, &mut lines.bytes);
                        if self.limit.is_some_and(|limit| self.printed >= limit) {
                            break Some(Ok(SubscribeStopReason::Limit));
                        }
                    }
                    Some(SubscriberEvent::Finished) => break Some(Ok(SubscribeStopReason::Until)),
                    Some(SubscriberEvent::Connected(greeting)) => self.connected(&greeting),
                    Some(SubscriberEvent::CatchingUp { from, end, .. }) => {
                        self.note(&format!(
                            "offset {from} is beyond the replay limit; fetching rows before offset {end} over HTTP"
                        ));
                    }
                    Some(SubscriberEvent::Retrying { error, delay }) => {
                        self.note(&format!("{}; retrying in {:.1} s", error.coded(), delay.as_secs_f64()));
                    }
                    Some(_) => {}
                    None => break None,
                }
                if batch_bytes < MAX_BATCH_BYTES {
                    match subscriber.next().now_or_never().transpose() {
                        Ok(next) => event = next,
                        Err(error) => break Some(Err(SubscribeFailure::Client(error))),
                    }
                }
            };
            if let Some(arrow) = &mut self.arrow {
                lines.bytes = arrow.flush().map_err(SubscribeFailure::Arrow)?;
            }
            if self.with_cursor
                && let Some(offset) = subscriber.position().and_then(|next| next.checked_sub(1))
            {
                lines.position =
                    Some(SavedConsumerOffset { offset, stream_id: subscriber.stream_id().map(str::to_owned) });
            }
            let is_open = output.send(lines).await;
            match ended {
                Some(result) => return result,
                None if !is_open => return Ok(SubscribeStopReason::Output),
                None => {}
            }
        }
    }

    /// Adds a row to the current batch, and returns the batch's size in bytes.
    fn print(&mut self, row: &RowFrame, bytes: &mut Vec<u8>) -> usize {
        self.printed += 1;
        if let Some(arrow) = &mut self.arrow {
            return arrow.push(row);
        }
        let text = if self.rows_only { row.json() } else { row.frame() };
        if self.at_terminal {
            bytes.extend_from_slice(printable(text).as_bytes());
        } else {
            bytes.extend_from_slice(text.as_bytes());
        }
        bytes.push(b'\n');
        bytes.len()
    }

    fn connected(&mut self, greeting: &GreetingFrame) {
        let from = match (greeting.replay, greeting.end_offset) {
            (Some((start, _)), _) if greeting.snapshot.is_some() => format!("the latest rows below offset {start}"),
            (Some((start, _)), _) if greeting.until.is_some() => format!("offset {start}"),
            (Some((start, end)), _) => format!("offset {start}, live from {end}"),
            (None, Some(end)) => format!("offset {end}"),
            (None, None) => "now (live-only stream)".to_owned(),
        };
        self.note(&format!("connected to {}, from {from}", greeting.stream));
        if self.with_cursor && greeting.end_offset.is_none() && !self.warned_not_durable {
            self.warned_not_durable = true;
            print_stderr("warning: the stream is live-only and has no offsets, so no cursor is kept");
        }
    }

    fn note(&self, text: &str) {
        if !self.quiet {
            print_stderr(text);
        }
    }
}

fn parse_name(text: &str) -> Result<String, String> {
    if text.contains("://") { Err("only the first stream can be a URL".to_owned()) } else { Ok(text.to_owned()) }
}

fn parse_offset(text: &str) -> Result<u64, String> {
    match text.trim() {
        "earliest" => Ok(0),
        text => text.parse().map_err(|_| "expected a non-negative offset or `earliest`".to_owned()),
    }
}

fn parse_format(text: &str) -> Result<WireFormat, String> {
    match text {
        "json" => Ok(WireFormat::Json),
        "arrow" => Ok(WireFormat::Arrow),
        _ => Err("expected json or arrow".to_owned()),
    }
}
