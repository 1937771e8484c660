//! Prints several streams from one connection, or a merged replay (docs/reference/subscriptions.md).

use std::io::Write as _;
use std::time::Duration;

use futures_util::FutureExt as _;
use serde_json::{Value, json};
use streamcast_client::{
    Client, ClientError, Feed, FeedEvent, KeyChange, MergedReplay, Start, SubscribeOptions, SubscriptionId,
};
use streamcast_proto::json::push_string;
use streamcast_proto::{DiagnosticDisplayExt as _, RangeParams, RangeStart};
use tokio::sync::{mpsc, oneshot};

use super::row_output::{StdoutRowBatch, StdoutWriterError, StdoutWriterThreadHandle};
use super::{MAX_BATCH_BYTES, SubscribeStopReason, drain_abandoned};
use crate::cli::error::CliError;
use crate::cli::exit::{CliExitCode, CliResult};
use crate::cli::print::print_stderr;
use crate::cli::runtime::{ShutdownSignals, block_on_and_shut_down, client_runtime};
use crate::logging::printable;

/// The options that need a multiplexed connection or a merged replay.
#[derive(Debug, clap::Args)]
pub(super) struct FeedArgs {
    /// Name under which the broker stores the position; the next run resumes there [default: none]
    #[arg(long, value_name = "NAME")]
    named_cursor: Option<String>,
    /// Also print the end of the replay, erasures and changes of keys, as JSON objects
    #[arg(long)]
    notices: bool,
    /// Read changes of keys from stdin, one per line, such as {"add":{"symbol":["ES"]},"snapshot":true}
    #[arg(long)]
    changes: bool,
    /// Print the stored rows of all streams in the order of event time, then exit
    #[arg(long, conflicts_with_all = ["offset", "last", "snapshot", "named_cursor", "notices"])]
    merged: bool,
    /// Multiple of the recorded pace for --merged [default: as fast as possible]
    #[arg(long, value_name = "FACTOR", requires = "merged", value_parser = parse_speed)]
    speed: Option<f64>,
    /// Continue --merged after the position that an earlier run reported [default: none]
    #[arg(long, value_name = "POSITION", requires = "merged")]
    after: Option<String>,
}

/// The streams and the rows to print.
pub(super) struct Selection {
    pub streams: Vec<String>,
    pub offset: Option<u64>,
    pub filter: Option<String>,
    pub columns: Option<String>,
    pub range: RangeParams,
}

#[derive(Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "independent options")]
pub(super) struct LineFormat {
    pub has_names: bool,
    pub rows_only: bool,
    pub at_terminal: bool,
    pub quiet: bool,
}

enum Events {
    Live(Box<Feed>, Vec<SubscriptionId>),
    Merged(Box<MergedReplay>),
}

impl Events {
    async fn recv(&mut self) -> Result<Option<FeedEvent>, ClientError> {
        match self {
            Self::Live(feed, _) => feed.recv().await,
            Self::Merged(replay) => replay.recv().await,
        }
    }

    fn change(&mut self, change: &KeyChange) {
        match self {
            Self::Live(feed, subscriptions) => subscriptions.iter().for_each(|id| feed.change(*id, change)),
            Self::Merged(replay) => replay.change("*", change),
        }
    }
}

impl FeedArgs {
    pub(super) fn is_used(&self) -> bool {
        self.named_cursor.is_some() || self.notices || self.changes || self.merged
    }

    fn open(&self, client: &Client, selection: &Selection, retry: Option<Duration>) -> Events {
        let Selection { streams, offset, filter, columns, range } = selection;
        let columns = columns.as_ref().map(|names| names.split(',').collect::<Vec<_>>());
        if self.merged {
            let add =
                |replay: MergedReplay, stream: &String| replay.stream(stream, filter.as_deref(), columns.as_deref());
            let replay = streams.iter().fold(client.replay().retry_timeout(retry), add);
            let replay = if let Some(RangeStart::Since(time)) = range.start { replay.since(time) } else { replay };
            let replay = range.until.into_iter().fold(replay, MergedReplay::until);
            let replay = self.after.iter().fold(replay, MergedReplay::after);
            return Events::Merged(Box::new(self.speed.into_iter().fold(replay, MergedReplay::speed)));
        }
        let options = SubscribeOptions::default().start(match range.start {
            Some(RangeStart::Since(time)) => Start::Since(time),
            Some(RangeStart::Last(rows)) => Start::Last(rows),
            Some(RangeStart::Snapshot) => Start::LatestValues,
            None => offset.map_or(Start::Now, Start::Offset),
        });
        let options = range.until.into_iter().fold(options, SubscribeOptions::until);
        let options = filter.iter().fold(options, SubscribeOptions::filter);
        let options = columns.as_deref().into_iter().fold(options, SubscribeOptions::columns);
        let options = self.named_cursor.iter().fold(options, SubscribeOptions::cursor);
        let options = if self.notices { options.erasures() } else { options };
        let mut feed = client.feed().retry_timeout(retry).auto_commit(false);
        let subscriptions = streams.iter().map(|stream| feed.subscribe(stream, &options)).collect();
        Events::Live(Box::new(feed), subscriptions)
    }

    /// Prints rows until the row limit, the end of all streams, a signal, a closed stdout or an error.
    pub(super) fn run(
        &self,
        client: &Client,
        selection: &Selection,
        retry: Option<Duration>,
        format: LineFormat,
        limit: Option<u64>,
    ) -> CliResult {
        let output = StdoutWriterThreadHandle::start(None, true).map_err(CliExitCode::startup_failed)?;
        let mut printer = FeedPrinter { args: self, format, limit, printed: 0 };
        let (result, written, saved) = block_on_and_shut_down(client_runtime()?, async {
            let (mut events, mut signals) = (self.open(client, selection, retry), ShutdownSignals::listen());
            let result = printer.run(&mut events, &output, &mut signals).await;
            let (progress, is_signalled) = (output.progress(), matches!(result, Ok(SubscribeStopReason::Signal)));
            let finish = async {
                let written = output.finish().await;
                let saved = if let Events::Live(feed, _) = &events { feed.save_cursors().await } else { Ok(()) };
                (Some(written), saved)
            };
            let (written, saved) = tokio::select! {
                finished = finish => finished,
                () = drain_abandoned(&mut signals, progress, is_signalled) => (None, Ok(())),
            };
            if let (Events::Merged(replay), Some(Ok(()))) = (&events, &written)
                && !matches!(result, Ok(SubscribeStopReason::Until))
                && let Some(position) = replay.cursor()
            {
                printer.note(&format!("continue with --after={position}"));
            }
            (result, written, saved)
        });
        match (written, result, limit) {
            (None, ..) => Err(CliExitCode::Interrupted.report(&CliError::InterruptedOutput)),
            (Some(Err(error)), ..) if !matches!(error, StdoutWriterError::Closed) => {
                Err(CliExitCode::File.report(&error))
            }
            (_, Err(error), _) => Err(CliExitCode::client(error)),
            (_, Ok(SubscribeStopReason::Signal), Some(limit)) => {
                Err(CliExitCode::Interrupted
                    .report(&CliError::InterruptedBeforeLimit { printed: printer.printed, limit }))
            }
            _ => saved.map_err(|error| CliExitCode::client(error.into())),
        }
    }
}

struct FeedPrinter<'a> {
    args: &'a FeedArgs,
    format: LineFormat,
    limit: Option<u64>,
    printed: u64,
}

impl FeedPrinter<'_> {
    async fn run(
        &mut self,
        events: &mut Events,
        output: &StdoutWriterThreadHandle,
        signals: &mut ShutdownSignals,
    ) -> Result<SubscribeStopReason, ClientError> {
        let (mut changes, mut output_ended) = (read_changes(self.args.changes), std::pin::pin!(output.finished()));
        loop {
            // Backpressure: while stdout is slow, rows wait in the socket instead of in memory.
            tokio::select! {
                ready = output.ready() => if !ready { return Ok(SubscribeStopReason::Output) },
                () = signals.next() => return Ok(SubscribeStopReason::Signal),
            }
            let mut received = tokio::select! {
                received = events.recv() => Some(received),
                Some(change) = changes.recv() => { events.change(&change); continue }
                () = &mut output_ended => return Ok(SubscribeStopReason::Output),
                () = signals.next() => return Ok(SubscribeStopReason::Signal),
            };
            let (mut lines, mut ended) = (StdoutRowBatch::default(), None);
            while let Some(event) = received {
                ended = event.and_then(|event| self.print(event, &mut lines.bytes)).transpose();
                let has_room = ended.is_none() && lines.bytes.len() < MAX_BATCH_BYTES;
                received = has_room.then(|| events.recv().now_or_never()).flatten();
            }
            let (written, is_written) = oneshot::channel();
            lines.written = self.args.named_cursor.is_some().then_some(written);
            output.send(lines).await;
            let is_written = tokio::select! {
                biased;
                outcome = is_written => outcome.is_ok(),
                () = signals.next() => return Ok(SubscribeStopReason::Signal),
            };
            if let (Events::Live(feed, _), true) = (&mut *events, is_written) {
                // The feed stores the positions in the background.
                drop(feed.commit());
            }
            if let Some(result) = ended {
                return result;
            }
        }
    }

    /// Appends the line of an event, if it has one. Returns the reason if no more events are to be printed.
    fn print(
        &mut self,
        event: Option<FeedEvent>,
        out: &mut Vec<u8>,
    ) -> Result<Option<SubscribeStopReason>, ClientError> {
        let Some(event) = event else { return Ok(Some(SubscribeStopReason::Until)) };
        let (kind, source, mut notice) = match event {
            FeedEvent::Row(source, row) => {
                let mut text = if self.format.rows_only { row.json() } else { row.frame() };
                if self.format.has_names && !self.format.rows_only {
                    out.push(b'[');
                    push_string(out, &source.stream);
                    out.push(b',');
                    text = &text[1..];
                }
                self.push_line(out, text);
                self.printed += 1;
                return Ok(self.limit.is_some_and(|limit| self.printed >= limit).then_some(SubscribeStopReason::Limit));
            }
            FeedEvent::ReplayEnd(source, offset) => ("replay_end", source, json!({"end_offset": offset})),
            FeedEvent::Changed(source, offset) => ("changed", source, json!({"offset": offset})),
            FeedEvent::Erased(source, notice) => ("erasure", source, json!(notice)),
            FeedEvent::Failed { error, .. } | FeedEvent::ChangeRefused(_, error) => return Err(error),
            FeedEvent::Subscribed(source, _) => {
                self.note(&format!("connected to {}", source.stream));
                return Ok(None);
            }
            FeedEvent::Retrying { error, delay, .. } => {
                self.note(&format!("{}; retrying in {:.1} s", error.coded(), delay.as_secs_f64()));
                return Ok(None);
            }
            _ => return Ok(None),
        };
        if self.args.notices {
            (notice["control"], notice["stream"]) = (Value::from(kind), Value::from(source.stream.as_str()));
            self.push_line(out, &notice.to_string());
        }
        Ok(None)
    }

    fn push_line(&self, out: &mut Vec<u8>, text: &str) {
        // Writing to a vector cannot fail.
        let _ = if self.format.at_terminal { writeln!(out, "{}", printable(text)) } else { writeln!(out, "{text}") };
    }

    fn note(&self, text: &str) {
        if !self.format.quiet {
            print_stderr(text);
        }
    }
}

/// Reads stdin on a thread of its own, if `is_enabled`. A line that is no change of keys is reported and skipped.
fn read_changes(is_enabled: bool) -> mpsc::Receiver<KeyChange> {
    let (sender, receiver) = mpsc::channel(1);
    let read = move || {
        for line in std::io::stdin().lines().map_while(Result::ok).filter(|line| !line.trim().is_empty()) {
            match streamcast_proto::json::deserialize(&line).map(|change| sender.blocking_send(change)) {
                Ok(Ok(())) => {}
                Ok(Err(_)) => break,
                Err(error) => print_stderr(format!("warning: skipped an invalid change of keys: {error}")),
            }
        }
    };
    if is_enabled {
        std::thread::spawn(read);
    }
    receiver
}

fn parse_speed(text: &str) -> Result<f64, String> {
    text.parse().ok().filter(|speed| *speed > 0.0).ok_or_else(|| "expected a positive number".to_owned())
}
