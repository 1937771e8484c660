//! The `replay` case: measures rows per second when subscribers read a stream from the beginning.

use super::runner::{BenchmarkCaseError, BenchmarkCaseRunner, CONNECT_TIMEOUT_S, check_server_alive, collect_problems};
use crate::clock;
use crate::load::{ConnectionRole, ExpectedOffsetOrder, LoadDriver, PendingConnection, PublishPacing, SubscriberGroup};
use crate::results::{BenchmarkCaseResult, median};
use crate::scenario::{ReplayBenchmark, STREAM};
use crate::server::MemoryUsage;
use crate::wire::ConnectRequest;

/// Timeout in seconds for storing the rows, and for each round of replays.
pub(super) const TIMEOUT_S: f64 = 120.0;

/// Runs a `replay` benchmark case: fills a stream with rows, then measures reading it from the beginning `rounds`
/// times.
pub(super) fn measure(
    runner: &BenchmarkCaseRunner<'_>,
    case: &ReplayBenchmark,
    peer: &str,
) -> Result<BenchmarkCaseResult, BenchmarkCaseError> {
    let mut server = runner.start(peer, false)?;
    if !server.wire().replays() {
        return Err(BenchmarkCaseError::Unsupported(format!("the generator does not support replay for {peer}")));
    }
    let mut load = runner.load(&server)?;
    runner.open_publishers(&mut load, STREAM, 1)?;
    store(&mut load, case.rows)?;
    if case.sealed {
        server = runner.restart_flushed(server, None)?;
        load = runner.load(&server)?;
    }

    let expected = case.rows * case.subscribers as u64;
    let (mut rates, mut costs, mut firsts) = (Vec::new(), Vec::new(), Vec::new());
    load.groups.push(SubscriberGroup::new(1_000_003, ExpectedOffsetOrder::Contiguous));
    for round in 0..case.rounds {
        if round > 0 {
            std::thread::sleep(std::time::Duration::from_secs_f64(case.rest_s));
        }
        let begin = clock::now_ns();
        let (before, usage) = (load.groups[0].messages, server.usage());
        load.open(std::iter::repeat_n(replay_plan(0), case.subscribers), CONNECT_TIMEOUT_S)?;
        firsts.push((clock::now_ns() - begin) as f64 / 1e6);
        let all = |load: &LoadDriver| load.groups[0].messages - before >= expected || load.is_broken();
        load.run_until(begin + clock::seconds_ns(TIMEOUT_S), all)?;
        let read = load.groups[0].messages - before;
        if read != expected {
            let mut why = vec![format!("{read} of {expected} rows were read")];
            collect_problems(&load, &mut why);
            return Err(BenchmarkCaseError::Failed(why.join("; ")));
        }
        let seconds = (load.groups[0].last_message_ns - begin) as f64 / 1e9;
        rates.push(expected as f64 / seconds);
        costs.push(server.usage().since(usage).process_ns as f64 / expected as f64);
        load.close_group(0);
    }
    let mut outcome = BenchmarkCaseResult::new(&case.name, peer);
    outcome.version.clone_from(&server.peer.version);
    outcome.set("best_rows_per_s", rates.iter().copied().fold(0.0, f64::max));
    outcome.set("rows_per_s", median(rates).unwrap_or(f64::NAN));
    outcome.set("cpu_ns_per_row", costs.iter().sum::<f64>() / costs.len() as f64);
    outcome.set("greeting_ms", median(firsts).unwrap_or(f64::NAN));
    outcome.set("peak_mib", MemoryUsage::mib(server.memory().peak_bytes));
    collect_problems(&load, &mut outcome.problems);
    check_server_alive(&mut server, &mut outcome);
    Ok(outcome)
}

/// Describes a subscriber connection, not yet opened, that replays the stream from its earliest row and belongs to
/// subscriber group `group`.
pub(super) fn replay_plan(group: usize) -> PendingConnection {
    PendingConnection {
        request: ConnectRequest::Subscribe { stream: STREAM.to_owned(), offset: Some(0), filter: None },
        role: ConnectionRole::Subscribe(group),
    }
}

/// Publishes `rows` rows in batches and waits until all are acknowledged.
pub(super) fn store(load: &mut LoadDriver, rows: u64) -> Result<(), BenchmarkCaseError> {
    load.publishing.batch = 100;
    load.publishing.row_limit = load.publishing.next_index + rows;
    let expected = load.publishing.acked_rows + rows;
    load.set_pace(PublishPacing::Window(8))?;
    let until = clock::now_ns() + clock::seconds_ns(TIMEOUT_S);
    let done = load.run_until(until, |load| load.publishing.acked_rows >= expected || load.is_broken())?;
    load.set_pace(PublishPacing::Stopped)?;
    load.publishing.row_limit = u64::MAX;
    load.publishing.batch = 1;
    if done && load.publishing.acked_rows >= expected && load.publishing.refused == 0 {
        return Ok(());
    }
    let mut why = vec![format!("{} of {expected} rows were stored", load.publishing.acked_rows)];
    collect_problems(load, &mut why);
    Err(BenchmarkCaseError::Failed(why.join("; ")))
}
