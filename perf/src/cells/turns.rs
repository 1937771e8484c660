//! Two servers that take short turns at a `publish` case. A machine changes by tens of percent within the seconds between two
//! runs, and by little within a turn.

use super::bench::{Bench, CellError};
use super::publish::{connect, drain};
use super::resample::{Resampled, median_of};
use crate::clock;
use crate::load::{Load, Pace};
use crate::scenario::Publish;
use crate::server::{Paused, Server};

/// A turn is one period of a host's budget of processor time, so that each meets one of the pauses that enforce it.
const TURN_S: f64 = 0.1;

/// Rows a second of two peers.
#[derive(Debug, Clone, Copy)]
pub struct Comparison {
    /// Of each, as the median of the repeats.
    pub rows_per_s: [f64; 2],
    /// The second to the first, as the median of the repeats.
    pub ratio: Resampled,
}

/// Measures a case on two different peers, with fresh servers for each of the `repeats`.
///
/// # Errors
/// When a server does not start, or does not store every row.
pub fn compare(bench: &Bench<'_>, case: &Publish, peers: [&str; 2], repeats: u32) -> Result<Comparison, CellError> {
    let mut rates = Vec::new();
    for repeat in 0..repeats as usize {
        // Neither is always the one that begins.
        let (first, second) = (repeat % 2, 1 - repeat % 2);
        let mut sides = [Side::start(bench, case, peers[first])?, Side::start(bench, case, peers[second])?];
        take_turns(&mut sides, case, bench.seconds(case.warm_s))?;
        let measured = take_turns(&mut sides, case, bench.seconds(case.measure_s))?;
        rates.push([measured[first], measured[second]]);
    }
    let of = |figure: fn(&[f64; 2]) -> f64| median_of(&rates.iter().map(figure).collect::<Vec<_>>());
    Ok(Comparison {
        rows_per_s: [of(|pair| pair[0]).value, of(|pair| pair[1]).value],
        ratio: of(|pair| pair[1] / pair[0]),
    })
}

/// Takes turns for `seconds` in all; returns the rows a second of each.
fn take_turns(sides: &mut [Side; 2], case: &Publish, seconds: f64) -> Result<[f64; 2], CellError> {
    let mut sums = [(0, 0); 2];
    for _ in 0..(seconds / 2.0 / TURN_S).ceil() as u64 {
        for (side, sum) in sides.iter_mut().zip(&mut sums) {
            let (rows, took_ns) = side.turn(case)?;
            *sum = (sum.0 + rows, sum.1 + took_ns);
        }
    }
    Ok(sums.map(|(rows, took_ns)| rows as f64 * 1e9 / took_ns as f64))
}

/// A server and its publishers, dropped in this order: it has to run in order to end.
struct Side {
    paused: Paused,
    load: Load,
    server: Server,
}

impl Side {
    fn start(bench: &Bench<'_>, case: &Publish, peer: &str) -> Result<Self, CellError> {
        let (server, load) = connect(bench, case, peer)?;
        let paused = Paused::new(server.processes()).map_err(|error| CellError::Io("pausing a server", error))?;
        Ok(Self { paused, load, server })
    }

    /// Returns the rows that were stored, and the nanoseconds up to the last answer.
    fn turn(&mut self, case: &Publish) -> Result<(u64, u64), CellError> {
        let (load, mut problems) = (&mut self.load, Vec::new());
        let before = load.publishing.acked_rows;
        let took_ns = self.paused.let_run(|| {
            let begun = clock::now_ns();
            load.set_pace(Pace::Window(case.window))?;
            load.run_until(begun + clock::seconds_ns(TURN_S), Load::is_broken)?;
            drain(load, &mut problems).map(|()| clock::now_ns() - begun)
        })?;
        if !problems.is_empty() {
            return Err(CellError::Failed(format!("{}: {}", self.server.name(), problems.join("; "))));
        }
        Ok((load.publishing.acked_rows - before, took_ns))
    }
}
