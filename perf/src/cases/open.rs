//! The `open` case: measures startup, replay and restore of a table with many files.

use super::replay::{TIMEOUT_S, replay_plan, store};
use super::runner::{BenchmarkCaseError, BenchmarkCaseRunner, CONNECT_TIMEOUT_S, check_server_alive, collect_problems};
use crate::clock;
use crate::load::{ExpectedOffsetOrder, LoadDriver, SubscriberGroup};
use crate::results::{BenchmarkCaseResult, median};
use crate::scenario::{STREAM, TableStartupBenchmark};
use crate::server::{IcebergTableStats, MemoryUsage, OfflineCommand, ServerUnderTest, TempDataRoot};

/// Runs an `open` benchmark case: publishes rows to build an Iceberg table with many files, then measures server
/// restarts, replays and restores.
pub(super) fn measure(
    runner: &BenchmarkCaseRunner<'_>,
    case: &TableStartupBenchmark,
    peer: &str,
) -> Result<BenchmarkCaseResult, BenchmarkCaseError> {
    let lake = Some(&case.lake);
    let server = runner.start_with_lake(peer, false, lake)?;
    if !server.wire().replays() {
        return Err(BenchmarkCaseError::Failed(format!("the generator does not support replay for {peer}")));
    }
    let mut load = runner.load(&server)?;
    runner.open_publishers(&mut load, STREAM, 1)?;
    store(&mut load, case.rows)?;
    drop(load);
    let mut server = runner.restart_flushed(server, lake)?;

    let mut outcome = BenchmarkCaseResult::new(&case.name, peer);
    outcome.version.clone_from(&server.peer.version);
    let files = server.peer.table.as_deref().and_then(IcebergTableStats::read).map_or(0, |table| table.files);
    outcome.set("files", files as f64);
    if files < case.files {
        outcome.problems.push(format!("the table has {files} files instead of {}", case.files));
    }
    let (mut greetings, mut firsts, mut rates, mut resident) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for round in 0..case.rounds {
        if round > 0 {
            server = runner.restart(server, lake)?;
        }
        greetings.push(server.greeting_ms);
        resident.push(MemoryUsage::mib(server.memory().resident_bytes));
        let mut load = runner.load(&server)?;
        let (first_ms, rows_per_s) = replay(&mut load, case.rows)?;
        firsts.push(first_ms);
        rates.push(rows_per_s);
        collect_problems(&load, &mut outcome.problems);
    }
    outcome.set("memory_grown_mib", growth(runner, &server, case)?);
    outcome.set("greeting_ms", median(greetings).unwrap_or(f64::NAN));
    outcome.set("first_row_ms", median(firsts).unwrap_or(f64::NAN));
    outcome.set("rows_per_s", median(rates).unwrap_or(f64::NAN));
    outcome.set("memory_mib", median(resident).unwrap_or(f64::NAN));
    check_server_alive(&mut server, &mut outcome);
    // Stop the server first: the `restore` command refuses an Iceberg table whose broker is still running.
    server.stop();
    restore(runner, case, &server, peer, &mut outcome)?;
    Ok(outcome)
}

/// Replays all rows once. Returns the milliseconds to the first row and the rows per second.
fn replay(load: &mut LoadDriver, rows: u64) -> Result<(f64, f64), BenchmarkCaseError> {
    load.groups.push(SubscriberGroup::new(1_000_003, ExpectedOffsetOrder::Contiguous));
    let group = load.groups.len() - 1;
    let begin = clock::now_ns();
    let until = begin + clock::seconds_ns(TIMEOUT_S);
    load.open([replay_plan(group)], CONNECT_TIMEOUT_S)?;
    load.run_until(until, |load| load.groups[group].messages > 0 || load.is_broken())?;
    let first_ns = clock::now_ns();
    load.run_until(until, |load| load.groups[group].messages >= rows || load.is_broken())?;
    let read = load.groups[group].messages;
    if read != rows {
        let mut why = vec![format!("{read} of {rows} rows were read")];
        collect_problems(load, &mut why);
        return Err(BenchmarkCaseError::Failed(why.join("; ")));
    }
    let seconds = (load.groups[group].last_message_ns - begin) as f64 / 1e9;
    load.close_group(group);
    Ok(((first_ns - begin) as f64 / 1e6, rows as f64 / seconds))
}

/// Replays the stream several more times on a warmed-up server and returns how much its resident memory grew, in MiB.
fn growth(
    runner: &BenchmarkCaseRunner<'_>,
    server: &ServerUnderTest,
    case: &TableStartupBenchmark,
) -> Result<f64, BenchmarkCaseError> {
    let mut load = runner.load(server)?;
    let before = MemoryUsage::mib(server.memory().resident_bytes);
    for _ in 0..case.rounds {
        replay(&mut load, case.rows)?;
    }
    Ok(MemoryUsage::mib(server.memory().resident_bytes) - before)
}

fn restore(
    runner: &BenchmarkCaseRunner<'_>,
    case: &TableStartupBenchmark,
    server: &ServerUnderTest,
    peer: &str,
    outcome: &mut BenchmarkCaseResult,
) -> Result<(), BenchmarkCaseError> {
    let data = server
        .root()
        .join("data")
        .canonicalize()
        .map_err(|error| BenchmarkCaseError::Io("cannot resolve the data root", error))?;
    let (mut times, mut peak) = (Vec::new(), 0);
    for _ in 0..case.rounds {
        let root = TempDataRoot::empty(runner.root(&format!("{peer}-restored")), &runner.streams(Some(&case.lake)))?;
        let (scripts, cores) = (&runner.options.scripts, &runner.options.run.server_cores);
        let command = OfflineCommand { scripts, name: peer, root: root.path(), cores, timeout_s: TIMEOUT_S };
        let used = command.run("restore", &[("from", &data)])?;
        times.push(used.seconds * 1e3);
        peak = peak.max(used.peak_bytes);
    }
    outcome.set("restore_ms", median(times).unwrap_or(f64::NAN));
    outcome.set("restore_peak_mib", MemoryUsage::mib(peak));
    Ok(())
}
