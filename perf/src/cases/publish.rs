//! The `publish` case: measures durable publish throughput and acknowledgement latency without subscribers.

use super::runner::{BenchmarkCaseError, BenchmarkCaseRunner, check_server_alive, collect_problems};
use super::window::observe;
use crate::clock;
use crate::load::{LoadDriver, LoadDriverError, PublishPacing};
use crate::results::BenchmarkCaseResult;
use crate::scenario::{PublishBenchmark, STREAM};
use crate::server::ServerUnderTest;

/// Runs a closed loop in which each publisher keeps `window` frames in flight.
pub(super) fn measure(
    runner: &BenchmarkCaseRunner<'_>,
    case: &PublishBenchmark,
    peer: &str,
) -> Result<BenchmarkCaseResult, BenchmarkCaseError> {
    let (mut server, mut load) = connect(runner, case, peer)?;
    let start = clock::now_ns() + clock::seconds_ns(runner.seconds(case.warm_s));
    let end = start + clock::seconds_ns(runner.seconds(case.measure_s));
    load.open_window(start..end);
    load.set_pace(PublishPacing::Window(case.window))?;
    let observed = observe(&mut load, || server.usage(), (start, end), LoadDriver::is_broken)?;

    let mut outcome = BenchmarkCaseResult::new(&case.name, peer);
    drain(&mut load, &mut outcome.problems)?;
    outcome.version.clone_from(&server.peer.version);
    let rows = load.publishing.acked_rows_in_window;
    outcome.set("rows_per_s", rows as f64 / observed.seconds);
    outcome.set("cpu_us_per_row", observed.cpu_ns_per(rows) / 1e3);
    observed.report_threads(rows, &mut outcome);
    outcome.set("cores_us_per_row", observed.cores_ns_per(rows) / 1e3);
    outcome.set("server_busy_pct", observed.server_busy() * 100.0);
    outcome.set("generator_busy_pct", observed.generator_busy * 100.0);
    outcome.set_distribution("ack_", load.publishing.acks.distribution("ack"));
    check_server_alive(&mut server, &mut outcome);
    Ok(outcome)
}

/// Starts a server and opens the case's publishers.
pub(super) fn connect(
    runner: &BenchmarkCaseRunner<'_>,
    case: &PublishBenchmark,
    peer: &str,
) -> Result<(ServerUnderTest, LoadDriver), BenchmarkCaseError> {
    let server = runner.start(peer, false)?;
    let mut load = runner.load(&server)?;
    runner.open_publishers(&mut load, STREAM, case.publishers)?;
    load.publishing.batch = case.batch;
    Ok((server, load))
}

/// Stops publishing and waits up to 5 s for outstanding acknowledgements. Adds a message to `problems` for
/// unacknowledged frames and for connection errors.
pub(super) fn drain(load: &mut LoadDriver, problems: &mut Vec<String>) -> Result<(), LoadDriverError> {
    load.publishing.pace = PublishPacing::Stopped;
    let until = clock::now_ns() + clock::seconds_ns(5.0);
    load.run_until(until, |load| load.publishing.in_flight() == 0 || load.is_broken())?;
    if load.publishing.in_flight() > 0 {
        problems.push(format!("{} frames were never acknowledged", load.publishing.in_flight()));
    }
    collect_problems(load, problems);
    Ok(())
}
