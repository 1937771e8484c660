//! The `fanout` case: publishes at a fixed rate to many subscribers and measures delivery latency and server CPU per
//! delivery.

use super::runner::{
    BenchmarkCaseError, BenchmarkCaseRunner, CONNECT_TIMEOUT_S, check_server_alive, collect_problems, open_subscribers,
};
use super::window::{MeasuredCpuUsage, observe};
use crate::clock;
use crate::load::{
    ConnectionRole, ExpectedOffsetOrder, LoadDriver, PendingConnection, PublishPacing, RowPredicate, SubscriberGroup,
};
use crate::results::BenchmarkCaseResult;
use crate::row::{GeneratedColumnSpec, IntegerColumnReader};
use crate::scenario::{FanoutBenchmark, STREAM, SubscriberFilterSpec};
use crate::schedule::RateSchedule;
use crate::server::{CpuUsage, MemoryUsage, ServerUnderTest};
use crate::wire::ConnectRequest;

/// Runs a `fanout` case on a fresh server.
pub(super) fn measure(
    runner: &BenchmarkCaseRunner<'_>,
    case: &FanoutBenchmark,
    peer: &str,
) -> Result<BenchmarkCaseResult, BenchmarkCaseError> {
    let (mut server, mut load) = connect(runner, case, peer)?;
    let times_s = (runner.seconds(case.warm_s), runner.seconds(case.measure_s));
    let measured = run_case(runner, case, &server, &mut load, times_s)?;

    let mut outcome = BenchmarkCaseResult::new(&case.name, peer);
    outcome.version.clone_from(&server.peer.version);
    measured.report(&load, &mut outcome);
    let memory = server.memory();
    outcome.set("memory_mib", MemoryUsage::mib(memory.resident_bytes));
    outcome.set("peak_mib", MemoryUsage::mib(memory.peak_bytes));
    collect_problems(&load, &mut outcome.problems);
    check_server_alive(&mut server, &mut outcome);
    Ok(outcome)
}

/// Starts a server and opens the case's subscribers and publishers.
pub(super) fn connect(
    runner: &BenchmarkCaseRunner<'_>,
    case: &FanoutBenchmark,
    peer: &str,
) -> Result<(ServerUnderTest, LoadDriver), BenchmarkCaseError> {
    let server = runner.start_with_lake(peer, true, case.lake.as_ref())?;
    if case.filter.is_some() && !server.wire().filters() {
        return Err(BenchmarkCaseError::Unsupported(format!("{peer} does not support filters")));
    }
    let mut load = runner.load(&server)?;
    match &case.filter {
        None => {
            open_subscribers(&mut load, STREAM, case.subscribers, case.sample_every)?;
        }
        Some(filter) => open_filtered(&mut load, case, filter)?,
    }
    runner.open_publishers(&mut load, STREAM, case.publishers)?;
    Ok((server, load))
}

/// Publishes at a `fanout` benchmark's configured rate for a warm-up and one measurement window, and measures the
/// delivery of those rows; see [`run`].
pub(super) fn run_case(
    runner: &BenchmarkCaseRunner<'_>,
    case: &FanoutBenchmark,
    server: &ServerUnderTest,
    load: &mut LoadDriver,
    (warm_s, measure_s): (f64, f64),
) -> Result<FanoutMeasurement, BenchmarkCaseError> {
    let timing = PublishRateAndDurations {
        rate: case.rate,
        batch: case.batch,
        group: 0,
        warm_s,
        measure_s,
        drain_s: case.drain_s,
    };
    let of_first = |rows: u64| match &case.filter {
        None => rows * case.subscribers as u64,
        Some(filter) => matching(filter, &runner.scenario.columns, case.subscribers as u64, rows),
    };
    let rows_before = load.publishing.next_index;
    let before = of_first(rows_before);
    run(load, &timing, || server.usage(), |rows| of_first(rows_before + rows) - before)
}

/// Rate and durations of one publishing phase: warm-up, measurement window and drain.
#[derive(Debug, Clone, Copy)]
pub(super) struct PublishRateAndDurations {
    /// Publish frames per second; each frame has `batch` rows.
    pub rate: f64,
    pub batch: u32,
    /// Index of the subscriber group that receives the rows.
    pub group: usize,
    pub warm_s: f64,
    pub measure_s: f64,
    pub drain_s: f64,
}

/// Result of one fixed-rate fan-out measurement: delivered, missing and surplus messages, and CPU usage.
#[derive(Debug)]
pub(super) struct FanoutMeasurement {
    group: usize,
    pub observed: MeasuredCpuUsage,
    pub delivered: u64,
    pub missing: u64,
    /// Messages received beyond the expected number, such as duplicates.
    pub surplus: u64,
    pub in_window: u64,
}

/// Publishes at a fixed rate during the warm-up and the measurement window, then waits for outstanding messages and
/// counts deliveries. Stops early if the server drops a connection.
pub(super) fn run(
    load: &mut LoadDriver,
    timing: &PublishRateAndDurations,
    usage: impl Fn() -> CpuUsage,
    expected: impl Fn(u64) -> u64,
) -> Result<FanoutMeasurement, BenchmarkCaseError> {
    let begin = clock::now_ns() + 20_000_000;
    let start = begin + clock::seconds_ns(timing.warm_s);
    let end = start + clock::seconds_ns(timing.measure_s);
    let mut schedule = RateSchedule::new(begin, timing.rate)
        .ok_or_else(|| BenchmarkCaseError::Failed(format!("invalid rate: {}", timing.rate)))?;
    schedule.end_at(end);
    let group = timing.group;
    let (messages, index) = (load.groups[group].messages, load.publishing.next_index);
    load.publishing.batch = timing.batch;
    load.open_window(start..end);
    load.set_pace(PublishPacing::Rate(schedule))?;

    let observed = observe(load, usage, (start, end), LoadDriver::is_broken)?;
    let all = |load: &LoadDriver| {
        let expected_messages = expected(load.publishing.next_index - index);
        let caught_up = load.groups[group].messages - messages >= expected_messages && load.publishing.in_flight() == 0;
        (caught_up && load.now_ns >= end) || load.is_broken()
    };
    load.run_until(end + clock::seconds_ns(timing.drain_s), all)?;
    load.publishing.pace = PublishPacing::Stopped;
    load.publishing.record_unacknowledged();

    let expected_messages = expected(load.publishing.next_index - index);
    let group_of = &mut load.groups[group];
    let delivered = group_of.messages - messages;
    let missing = expected_messages.saturating_sub(delivered);
    // Count undelivered messages with the maximum latency, so that losses cannot improve the quantiles.
    group_of.record_lost(missing);
    Ok(FanoutMeasurement {
        group,
        observed,
        delivered,
        missing,
        surplus: delivered.saturating_sub(expected_messages),
        in_window: group_of.messages_in_window,
    })
}

impl FanoutMeasurement {
    /// Adds the measured throughput, CPU cost and latency to the benchmark result `outcome`.
    pub(crate) fn report(&self, load: &LoadDriver, outcome: &mut BenchmarkCaseResult) {
        let observed = &self.observed;
        let group = &load.groups[self.group];
        let acked = load.publishing.acked_rows_in_window;
        outcome.set("acked_rows_per_s", acked as f64 / observed.seconds);
        outcome.set("cpu_us_per_row", observed.cpu_ns_per(acked) / 1e3);
        observed.report_threads(acked, outcome);
        outcome.set("deliveries_per_s", self.in_window as f64 / observed.seconds);
        outcome.set("cpu_us_per_frame", observed.cpu_ns_per(self.in_window) / 1e3);
        outcome.set("cores_us_per_frame", observed.cores_ns_per(self.in_window) / 1e3);
        outcome.set("server_busy_pct", observed.server_busy() * 100.0);
        outcome.set("generator_busy_pct", observed.generator_busy * 100.0);
        outcome.set("frames_per_read", self.in_window as f64 / group.reads_in_window as f64);
        outcome.set("bytes_per_frame", group.bytes_in_window as f64 / self.in_window as f64);
        outcome.set("missing_frames", self.missing as f64);
        let mut distribution = group.latency.distribution("latency");
        distribution.max_us = group.max_us();
        outcome.set_distribution("", distribution);
        outcome.set_distribution("ack_", load.publishing.acks.distribution("ack"));
        self.collect_problems(&mut outcome.problems);
    }

    /// Appends an error message to `problems` if subscribers received more or fewer messages than expected.
    pub(crate) fn collect_problems(&self, problems: &mut Vec<String>) {
        if self.surplus > 0 {
            problems.push(format!("{} frames arrived that were never published", self.surplus));
        }
        if self.missing > 0 {
            problems.push(format!("{} of {} frames did not arrive", self.missing, self.missing + self.delivered));
        }
    }
}

/// Opens the fan-out benchmark's subscriber connections, assigning the row filters generated by `filter` round-robin.
fn open_filtered(
    load: &mut LoadDriver,
    case: &FanoutBenchmark,
    filter: &SubscriberFilterSpec,
) -> Result<(), BenchmarkCaseError> {
    let distinct = filter.distinct().min(case.subscribers as u64);
    let predicate = |number| {
        let (column, values) = filter.subscriber_predicate(number);
        RowPredicate { column: IntegerColumnReader::of(column), values }
    };
    let mut group = SubscriberGroup::new(case.sample_every, ExpectedOffsetOrder::Increasing);
    group.predicates = (0..distinct).map(predicate).collect();
    load.groups.push(group);
    let plan = |number: usize| PendingConnection {
        request: ConnectRequest::Subscribe {
            stream: STREAM.to_owned(),
            offset: None,
            filter: Some(filter.json(number as u64)),
        },
        role: ConnectionRole::Filter { group: 0, predicate: number % distinct as usize },
    };
    Ok(load.open((0..case.subscribers).map(plan), CONNECT_TIMEOUT_S)?)
}

/// Returns the total number of deliveries expected when the first `rows` rows go to `subscribers` filtered subscribers.
fn matching(filter: &SubscriberFilterSpec, columns: &[GeneratedColumnSpec], subscribers: u64, rows: u64) -> u64 {
    // Count how many rows have each value of each filtered column, then add up the counts of the values that each
    // subscriber's filter accepts.
    let counts: Vec<Vec<u64>> =
        filter.columns.iter().map(|name| value_counts(name, filter.of, columns, rows)).collect();
    (0..subscribers)
        .map(|number| {
            let predicate = number % filter.distinct();
            let (column, base) = ((predicate / filter.of) as usize, predicate % filter.of);
            (0..filter.members).map(|at| counts[column][((base + at) % filter.of) as usize]).sum::<u64>()
        })
        .sum()
}

fn value_counts(name: &str, of: u64, columns: &[GeneratedColumnSpec], rows: u64) -> Vec<u64> {
    let mut counts = vec![0; of as usize];
    let found = columns.iter().find_map(|column| match column {
        GeneratedColumnSpec::Cycle { name: other, of, every, step } if other == name => Some((*of, *every, *step)),
        _ => None,
    });
    if let Some((values, every, step)) = found {
        for index in 0..rows {
            let value = index.wrapping_mul(step) / every % values;
            if let Some(count) = counts.get_mut(value as usize) {
                *count += 1;
            }
        }
    }
    counts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_are_counted_exactly() {
        let columns = [GeneratedColumnSpec::Cycle { name: "b".into(), of: 100, every: 1, step: 1 }];
        let filter = SubscriberFilterSpec { columns: vec!["b".into()], of: 100, members: 10 };
        assert_eq!(matching(&filter, &columns, 1000, 1000), 100_000);
        // Row 0 has the value 0, which matches predicate 0 and predicates 91 to 99.
        assert_eq!(matching(&filter, &columns, 100, 1), 10);
        assert_eq!(matching(&filter, &columns, 1, 1), 1);
    }
}
