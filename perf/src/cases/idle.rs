//! The `idle` case: measures startup time, memory per idle subscriber and connection rate.

use super::fanout::{self, PublishRateAndDurations};
use super::runner::{
    BenchmarkCaseError, BenchmarkCaseRunner, IDLE_STREAM, check_server_alive, collect_problems, open_subscribers,
};
use crate::clock;
use crate::load::LoadDriver;
use crate::results::{BenchmarkCaseResult, median};
use crate::scenario::{IdleServerBenchmark, STREAM};
use crate::server::MemoryUsage;
use crate::wire::ConnectRequest;

/// Seconds to let the server settle before reading its memory usage.
const SETTLE_S: f64 = 1.0;

/// Measures startup, then memory with idle and active subscribers, then the connection rate.
pub(super) fn measure(
    runner: &BenchmarkCaseRunner<'_>,
    case: &IdleServerBenchmark,
    peer: &str,
) -> Result<BenchmarkCaseResult, BenchmarkCaseError> {
    let mut outcome = BenchmarkCaseResult::new(&case.name, peer);
    let mut greetings = Vec::new();
    for _ in 1..case.starts {
        greetings.push(runner.start(peer, true)?.greeting_ms);
    }
    let mut server = runner.start(peer, true)?;
    greetings.push(server.greeting_ms);
    outcome.version.clone_from(&server.peer.version);
    outcome.set("greeting_ms", median(greetings).unwrap_or(f64::NAN));

    let mut load = runner.load(&server)?;
    settle(&mut load)?;
    let mib = |memory: MemoryUsage| MemoryUsage::mib(memory.resident_bytes);
    let before = server.memory();
    outcome.set("memory_mib", mib(before));

    open_subscribers(&mut load, IDLE_STREAM, case.idle, 1)?;
    settle(&mut load)?;
    let after = server.memory();
    let grown = after.resident_bytes.saturating_sub(before.resident_bytes);
    outcome.set("memory_idle_mib", mib(after));
    outcome.set("idle_subscriber_kib", grown as f64 / 1024.0 / case.idle as f64);

    if case.active > 0 {
        let mut active = runner.load(&server)?;
        open_subscribers(&mut active, STREAM, case.active, 1)?;
        runner.open_publishers(&mut active, STREAM, 1)?;
        let timing = PublishRateAndDurations {
            rate: case.rate,
            batch: 1,
            group: 0,
            warm_s: 0.5,
            measure_s: runner.seconds(5.0),
            drain_s: 5.0,
        };
        let subscribers = case.active as u64;
        let measured = fanout::run(&mut active, &timing, || server.usage(), |rows| rows * subscribers)?;
        measured.report(&active, &mut outcome);
        outcome.set("memory_active_mib", mib(server.memory()));
        collect_problems(&active, &mut outcome.problems);
    }
    collect_problems(&load, &mut outcome.problems);
    drop(load);

    let mut load = runner.load(&server)?;
    load.set_parallel(case.parallel);
    let request = ConnectRequest::Subscribe { stream: STREAM.to_owned(), offset: None, filter: None };
    let (seconds, usage) = (runner.seconds(case.connect_s), server.usage());
    let begin = clock::now_ns();
    let connects = load.connect_repeatedly(&request, seconds)?;
    let took = (clock::now_ns() - begin) as f64 / 1e9;
    if let failures @ [first, ..] = load.failures() {
        outcome.problems.push(format!("{} connections did not open; first: {first}", failures.len()));
    }
    outcome.set("connects_per_s", connects as f64 / seconds);
    outcome.set("cpu_us_per_connect", server.usage().since(usage).process_ns as f64 / 1e3 / connects as f64);
    outcome.set("connect_generator_busy_pct", (1.0 - load.idle_ns as f64 / 1e9 / took) * 100.0);
    settle(&mut load)?;
    outcome.set("memory_after_connects_mib", mib(server.memory()));
    check_server_alive(&mut server, &mut outcome);
    Ok(outcome)
}

fn settle(load: &mut LoadDriver) -> Result<(), BenchmarkCaseError> {
    load.run_until(clock::now_ns() + clock::seconds_ns(SETTLE_S), |_| false)?;
    Ok(())
}
