//! Publishing without subscribers: how fast rows become durable, and how long an acknowledgement takes.

use super::bench::{Bench, CellError, note_if_ended, note_problems};
use super::window::observe;
use crate::clock;
use crate::load::{Load, LoadError, Pace};
use crate::results::Outcome;
use crate::scenario::{Publish, STREAM};
use crate::server::Server;

/// Keeps every publisher's window full.
pub(super) fn measure(bench: &Bench<'_>, case: &Publish, peer: &str) -> Result<Outcome, CellError> {
    let (mut server, mut load) = connect(bench, case, peer)?;
    let start = clock::now_ns() + clock::seconds_ns(bench.seconds(case.warm_s));
    let end = start + clock::seconds_ns(bench.seconds(case.measure_s));
    load.open_window(start..end);
    load.set_pace(Pace::Window(case.window))?;
    let observed = observe(&mut load, || server.usage(), (start, end), Load::is_broken)?;

    let mut outcome = Outcome::new(&case.name, peer);
    drain(&mut load, &mut outcome.problems)?;
    outcome.version.clone_from(&server.peer.version);
    let rows = load.publishing.acked_rows_in_window;
    outcome.set("rows_per_s", rows as f64 / observed.seconds);
    outcome.set("cpu_us_per_row", observed.cpu_ns_per(rows) / 1e3);
    outcome.set("cores_us_per_row", observed.cores_ns_per(rows) / 1e3);
    outcome.set("server_busy_pct", observed.server_busy() * 100.0);
    outcome.set("generator_busy_pct", observed.generator_busy * 100.0);
    outcome.set_distribution("ack_", load.publishing.acks.distribution("ack"));
    note_if_ended(&mut server, &mut outcome);
    Ok(outcome)
}

/// A fresh server with the publishers of a case.
pub(super) fn connect(bench: &Bench<'_>, case: &Publish, peer: &str) -> Result<(Server, Load), CellError> {
    let server = bench.start(peer, false)?;
    let mut load = bench.load(&server)?;
    bench.open_publishers(&mut load, STREAM, case.publishers)?;
    load.publishing.batch = case.batch;
    Ok((server, load))
}

/// Sends no more, waits for the answers that are owed, and notes what has gone wrong.
pub(super) fn drain(load: &mut Load, problems: &mut Vec<String>) -> Result<(), LoadError> {
    load.publishing.pace = Pace::Stopped;
    let until = clock::now_ns() + clock::seconds_ns(5.0);
    load.run_until(until, |load| load.publishing.in_flight() == 0 || load.is_broken())?;
    if load.publishing.in_flight() > 0 {
        problems.push(format!("{} frames were never answered", load.publishing.in_flight()));
    }
    note_problems(load, problems);
    Ok(())
}
