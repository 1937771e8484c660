//! The `disturb` case: compares fan-out latency with and without a stalled subscriber, a concurrent replay, HTTP
//! readers or stream churn.

use super::replay::{replay_plan, store};
use super::runner::{
    BenchmarkCaseError, BenchmarkCaseRunner, CONNECT_TIMEOUT_S, check_server_alive, collect_problems, open_subscribers,
};
use super::window_pairs::PairedLatencyHistograms;
use crate::clock;
use crate::latency::LatencyRecorder;
use crate::load::{
    BackgroundHttpClients, ConnectionRole, ExpectedOffsetOrder, HttpClientCounters, HttpClientWorkload, LoadDriver,
    PendingConnection, PublishPacing, SubscriberGroup,
};
use crate::results::{BenchmarkCaseResult, median};
use crate::scenario::{InterferenceBenchmark, STREAM};
use crate::schedule::RateSchedule;
use crate::server::{MemoryUsage, ServerUnderTest};
use crate::wire::ConnectRequest;

/// Indexes into the load driver's subscriber groups: the live subscribers being measured, the subscriber that stops
/// reading, and the one that replays.
const LIVE: usize = 0;
const STALLED: usize = 1;
const REPLAYING: usize = 2;

/// Prefixes of the benchmark metric names for measurement windows without and with interfering clients.
const KINDS: [&str; 2] = ["quiet", "disturbed"];

/// Seconds to wait after a window for late messages.
const GAP_S: f64 = 0.5;

/// Seconds to wait before each measurement window, so that HTTP clients can connect and earlier work can finish.
const SETTLE_S: f64 = 0.5;

/// Number of rows published to build up a backlog for the subscriber that has stopped reading, before latency is
/// measured.
const STALLED_ROWS: u64 = 100_000;

/// Timeout in seconds for a replay or a backlog to be delivered.
const TIMEOUT_S: f64 = 120.0;

/// Runs a `disturb` benchmark case: publishes at a constant rate and measures latency in alternating windows without
/// and with interfering clients.
pub(super) fn measure(
    runner: &BenchmarkCaseRunner<'_>,
    case: &InterferenceBenchmark,
    peer: &str,
) -> Result<BenchmarkCaseResult, BenchmarkCaseError> {
    let mut server = runner.start(peer, true)?;
    let mut load = runner.load(&server)?;
    runner.open_publishers(&mut load, STREAM, 1)?;
    if case.replay {
        if !server.wire().replays() {
            return Err(BenchmarkCaseError::Unsupported(format!("the generator does not support replay for {peer}")));
        }
        store(&mut load, case.stored_rows)?;
    }
    // Builds a constant-rate publish schedule that starts at `at`. Publishing a burst of rows interrupts the schedule,
    // so a new one is needed after each burst.
    let schedule_of =
        |at| RateSchedule::new(at, case.rate).ok_or_else(|| BenchmarkCaseError::Failed("invalid rate".into()));
    open_subscribers(&mut load, STREAM, case.subscribers, 1)?;
    load.groups.push(SubscriberGroup::new(1_000_003, ExpectedOffsetOrder::Contiguous));
    load.groups.push(SubscriberGroup::new(1_000_003, ExpectedOffsetOrder::Contiguous));
    let begin = clock::now_ns() + 20_000_000;
    load.set_pace(PublishPacing::Rate(schedule_of(begin)?))?;
    load.run_until(begin + clock::seconds_ns(1.0), |_| false)?;

    let mut pairs = PairedLatencyHistograms::default();
    let window_ns = clock::seconds_ns(runner.seconds(case.window_s));
    let mut replays = BackgroundReplayLoad { rows: case.stored_rows, ..BackgroundReplayLoad::default() };
    let mut http = HttpLoadTotals::default();
    let mut replayed = 0;
    for _ in 0..case.pairs {
        if case.stall {
            // The window with a stalled subscriber is preceded by a burst of rows, whose background work affects
            // latency. Publish the same burst before the baseline window so that the two are comparable.
            publish_backlog(&mut load, case.subscribers, schedule_of)?;
        }
        let quiet = measure_window(&mut load, window_ns, None)?;
        let stalled = case.stall.then(|| StalledSubscriber::begin(&mut load)).transpose()?;
        if case.stall {
            publish_backlog(&mut load, case.subscribers, schedule_of)?;
        }
        http.start(runner, case, &server, &mut load)?;
        let disturbed = measure_window(&mut load, window_ns, case.replay.then_some(&mut replays))?;
        pairs.push(quiet, disturbed);
        http.stop(&mut load);
        replayed += load.groups[REPLAYING].messages_in_window;
        replays.end(&mut load)?;
        stalled.map_or(Ok(()), |stalled| stalled.end(&mut load))?;
    }
    load.publishing.pace = PublishPacing::Stopped;

    let mut outcome = BenchmarkCaseResult::new(&case.name, peer);
    outcome.version.clone_from(&server.peer.version);
    let sums = pairs.report(KINDS, &mut outcome);
    outcome.set("memory_mib", MemoryUsage::mib(server.memory().resident_bytes));
    http.report(&mut outcome);
    outcome.set("replay_s", median(replays.seconds).unwrap_or(f64::NAN));
    let seconds = runner.seconds(case.window_s) * f64::from(case.pairs);
    if case.replay {
        let rows_per_s = replayed as f64 / seconds;
        outcome.set("replayed_rows_per_s", rows_per_s);
        // If the server barely serves the replays, they add no load, and comparing latency with and without them is
        // meaningless.
        if rows_per_s <= case.rate {
            outcome.problems.push(format!("replays received {rows_per_s:.0} rows/s, no more than the publish rate"));
        }
    }
    let expected = case.rate * seconds * case.subscribers as f64;
    for (name, recorder) in KINDS.iter().zip(&sums) {
        let late = 1.0 - recorder.count() as f64 / expected;
        // Messages that arrive too late to be recorded are missing from the latency histogram and make its tail look
        // better. Flag the result if they exceed 0.1 % plus one row per window, or 1 % in any case.
        if late > (0.001 + 1.0 / (case.rate * runner.seconds(case.window_s))).min(0.01) {
            outcome.problems.push(format!("{:.1} % of the {name} messages were over {GAP_S} s late", late * 100.0));
        }
    }
    collect_problems(&load, &mut outcome.problems);
    check_server_alive(&mut server, &mut outcome);
    Ok(outcome)
}

/// Measures the latency of the live subscribers for one window, running `replays` concurrently if given.
fn measure_window(
    load: &mut LoadDriver,
    length_ns: u64,
    mut replays: Option<&mut BackgroundReplayLoad>,
) -> Result<LatencyRecorder, BenchmarkCaseError> {
    load.run_until(clock::now_ns() + clock::seconds_ns(SETTLE_S), |_| false)?;
    let start = clock::now_ns();
    let end = start + length_ns;
    load.open_window(start..end);
    for (until, start_more) in [(end, true), (end + clock::seconds_ns(GAP_S), false)] {
        match &mut replays {
            Some(replays) => replays.until(until, start_more, load)?,
            None => drop(load.run_until(until, |_| false)?),
        }
    }
    Ok(load.groups[LIVE].latency.clone())
}

/// Runs back-to-back replays of the stored rows as background load.
#[derive(Default)]
struct BackgroundReplayLoad {
    /// Number of rows in each replay.
    rows: u64,
    /// Duration of each completed replay, in seconds.
    seconds: Vec<f64>,
    /// Start time of the running replay, and the count of received messages at which that replay is complete.
    in_progress: Option<(u64, u64)>,
}

impl BackgroundReplayLoad {
    /// Runs the load generator's event loop until `until_ns`. If `more` is set, starts a new background replay whenever
    /// none is running.
    fn until(&mut self, until_ns: u64, more: bool, load: &mut LoadDriver) -> Result<(), BenchmarkCaseError> {
        loop {
            if self.in_progress.is_none() {
                if !more {
                    load.run_until(until_ns, |_| false)?;
                    return Ok(());
                }
                self.in_progress = Some((clock::now_ns(), load.groups[REPLAYING].messages + self.rows));
                load.start_opening(replay_plan(REPLAYING));
            }
            if !self.wait_for_completion(until_ns, load)? {
                return Ok(());
            }
        }
    }

    /// Waits for the running replay, if any, to finish.
    fn end(&mut self, load: &mut LoadDriver) -> Result<(), BenchmarkCaseError> {
        let Some((_, expected)) = self.in_progress else { return Ok(()) };
        if self.wait_for_completion(clock::now_ns() + clock::seconds_ns(TIMEOUT_S), load)? {
            return Ok(());
        }
        let left = expected - load.groups[REPLAYING].messages;
        Err(BenchmarkCaseError::Failed(format!("a replay had {left} rows left {TIMEOUT_S} s after a window")))
    }

    /// Runs the load generator's event loop until the background replay completes (`true`) or `until_ns` is reached
    /// (`false`).
    fn wait_for_completion(&mut self, until_ns: u64, load: &mut LoadDriver) -> Result<bool, BenchmarkCaseError> {
        let Some((begun_ns, expected)) = self.in_progress else { return Ok(false) };
        if !load.run_until(until_ns, |load| load.groups[REPLAYING].messages >= expected)? {
            return Ok(false);
        }
        self.seconds.push(load.groups[REPLAYING].last_message_ns.saturating_sub(begun_ns) as f64 / 1e9);
        self.in_progress = None;
        load.close_group(REPLAYING);
        Ok(true)
    }
}

/// Builds a backlog on the server by publishing more rows than a non-reading subscriber's socket can buffer. Resumes
/// constant-rate publishing once the `live` reading subscribers have received all of them.
fn publish_backlog(
    load: &mut LoadDriver,
    live: usize,
    schedule_of: impl Fn(u64) -> Result<RateSchedule, BenchmarkCaseError>,
) -> Result<(), BenchmarkCaseError> {
    let seen = load.groups[LIVE].messages + STALLED_ROWS * live as u64;
    store(load, STALLED_ROWS)?;
    let until = clock::now_ns() + clock::seconds_ns(TIMEOUT_S);
    if !load.run_until(until, |load| load.groups[LIVE].messages >= seen)? {
        return Err(BenchmarkCaseError::Failed(format!("rows were not delivered within {TIMEOUT_S} s")));
    }
    load.set_pace(PublishPacing::Rate(schedule_of(clock::now_ns())?))?;
    Ok(())
}

/// A subscriber that has stopped reading from its socket.
struct StalledSubscriber {
    /// Starting values for counting this subscriber's backlog: messages received by earlier stalled subscribers, and
    /// (`rows`) rows published, at the time it connected.
    messages: u64,
    rows: u64,
}

impl StalledSubscriber {
    fn begin(load: &mut LoadDriver) -> Result<Self, BenchmarkCaseError> {
        let messages = load.groups[STALLED].messages;
        let request = ConnectRequest::Subscribe { stream: STREAM.to_owned(), offset: None, filter: None };
        load.open([PendingConnection { request, role: ConnectionRole::Subscribe(STALLED) }], CONNECT_TIMEOUT_S)?;
        load.set_stalled(STALLED, true)?;
        Ok(Self { messages, rows: load.publishing.next_index })
    }

    /// Resumes reading on the stalled subscriber and waits for its backlog. A disconnect by the server only becomes
    /// visible now, because the close frame queues behind the unread data.
    fn end(self, load: &mut LoadDriver) -> Result<(), BenchmarkCaseError> {
        let expected = self.messages + load.publishing.acked_rows.saturating_sub(self.rows);
        load.set_stalled(STALLED, false)?;
        let is_over = |load: &LoadDriver| load.groups[STALLED].messages >= expected || load.groups[STALLED].open == 0;
        if !load.run_until(clock::now_ns() + clock::seconds_ns(TIMEOUT_S), is_over)? {
            return Err(BenchmarkCaseError::Failed(format!(
                "a stalled subscriber did not receive its backlog within {TIMEOUT_S} s"
            )));
        }
        load.close_group(STALLED);
        Ok(())
    }
}

/// Counters of the background HTTP clients, summed over all measurement windows in which they ran.
#[derive(Default)]
struct HttpLoadTotals {
    windows: usize,
    began_ns: u64,
    seconds: f64,
    counts: HttpClientCounters,
    failed: usize,
    first_fault: Option<String>,
}

impl HttpLoadTotals {
    fn start(
        &mut self,
        runner: &BenchmarkCaseRunner<'_>,
        case: &InterferenceBenchmark,
        server: &ServerUnderTest,
        load: &mut LoadDriver,
    ) -> Result<(), BenchmarkCaseError> {
        if case.http_readers + case.storms == 0 {
            return Ok(());
        }
        let host = || server.address.to_string();
        let reader = |number: usize| match number % 2 {
            0 => HttpClientWorkload::Events { host: host(), stream: STREAM.to_owned() },
            _ => HttpClientWorkload::Pages { host: host(), stream: STREAM.to_owned(), after: "head".to_owned() },
        };
        // Give each client that creates and deletes streams a number that is unique across measurement windows, so that
        // stream names never collide.
        let first = self.windows * case.storms;
        self.windows += 1;
        let churn = |number: usize| HttpClientWorkload::churn(host(), first + number, runner.writer.schema());
        let scripts = (0..case.http_readers).map(reader).chain((0..case.storms).map(churn));
        let clients = BackgroundHttpClients::start(server.address, scripts);
        load.set_http_clients(Some(
            clients.map_err(|error| BenchmarkCaseError::Io("cannot connect over http", error))?,
        ));
        self.began_ns = clock::now_ns();
        Ok(())
    }

    fn stop(&mut self, load: &mut LoadDriver) {
        let Some(clients) = load.set_http_clients(None) else { return };
        self.seconds += (clock::now_ns() - self.began_ns) as f64 / 1e9;
        let (sum, found) = (&mut self.counts, clients.counts);
        sum.pages += found.pages;
        sum.events += found.events;
        sum.changes += found.changes;
        sum.rounds += found.rounds;
        sum.received_bytes += found.received_bytes;
        self.failed += clients.failed();
        if self.first_fault.is_none() {
            self.first_fault.clone_from(&clients.first_fault);
        }
    }

    fn report(&self, outcome: &mut BenchmarkCaseResult) {
        if self.windows == 0 {
            return;
        }
        for (figure, count) in [
            ("http_pages_per_s", self.counts.pages),
            ("http_events_per_s", self.counts.events),
            ("http_changes_per_s", self.counts.changes),
            ("http_rounds_per_s", self.counts.rounds),
        ] {
            outcome.set(figure, count as f64 / self.seconds);
        }
        outcome.set("http_mb_per_s", self.counts.received_bytes as f64 / 1e6 / self.seconds);
        if let Some(first) = &self.first_fault {
            outcome.problems.push(format!("{} http clients failed; first: {first}", self.failed));
        }
    }
}
