//! Two servers that take short turns at a case. A machine changes by tens of percent within the seconds between two
//! runs, and by little within a turn.

use super::bench::{Bench, CellError, note_problems};
use super::resample::{Resampled, median_of};
use super::{fanout, publish};
use crate::clock;
use crate::load::{Load, Pace};
use crate::record::Recorder;
use crate::results::median;
use crate::scenario::{Fanout, Publish, Work};
use crate::server::{Paused, Server};

/// One period of a host's budget of processor time. Turns are whole periods, so that all meet as many of the pauses that enforce it.
const PERIOD_S: f64 = 0.1;

/// What is measured of a turn of fan-out. A period goes before it, in which the server's queues fill as they do in a long run.
const FANOUT_S: f64 = 4.0 * PERIOD_S;

/// One figure of two peers.
#[derive(Debug, Clone, Copy)]
pub struct Comparison {
    /// Its name in result files.
    pub figure: &'static str,
    /// Of each, as the median of the repeats.
    pub values: [f64; 2],
    /// The second to the first, as the median of the repeats.
    pub ratio: Resampled,
}

/// A case that can be measured in turns.
#[derive(Debug, Clone, Copy)]
pub enum Comparable<'c> {
    Publish(&'c Publish),
    Fanout(&'c Fanout),
}

/// The name of a figure, and how it follows from a peer's turns.
type Figure = (&'static str, fn(&Sums) -> f64);

/// What the turns of a peer add up to.
#[derive(Default)]
struct Sums {
    /// Rows that were stored, and the time up to their last answer.
    rows: u64,
    took_ns: u64,
    /// Frames that were delivered, and the server's processor time meanwhile.
    frames: u64,
    cpu_ns: u64,
    latency: Recorder,
}

impl<'c> Comparable<'c> {
    /// The case, if it is of such a kind.
    #[must_use]
    pub fn of(work: &'c Work) -> Option<Self> {
        match work {
            Work::Publish(case) => Some(Self::Publish(case)),
            Work::Fanout(case) => Some(Self::Fanout(case)),
            _ => None,
        }
    }

    /// Measures it on two different peers, with fresh servers for each of the `repeats`.
    ///
    /// # Errors
    /// When a server does not start, or does not store and deliver every row.
    pub fn compare(self, bench: &Bench<'_>, peers: [&str; 2], repeats: u32) -> Result<Vec<Comparison>, CellError> {
        let (warm_s, measure_s, turn_s) = match self {
            Self::Publish(case) => (case.warm_s, case.measure_s, PERIOD_S),
            Self::Fanout(case) => (case.warm_s, case.measure_s, FANOUT_S),
        };
        let turns = |seconds: f64| (bench.seconds(seconds) / 2.0 / turn_s).ceil() as u64;
        let mut pairs = Vec::new();
        for repeat in 0..repeats as usize {
            // Neither is always the one that begins.
            let first = repeat % 2;
            let mut sides = [self.start(bench, peers[first])?, self.start(bench, peers[1 - first])?];
            self.take_turns(bench, &mut sides, turns(warm_s))?;
            let mut pair = self.take_turns(bench, &mut sides, turns(measure_s))?;
            pair.rotate_left(first);
            pairs.push(pair);
        }
        Ok(self.figures().iter().map(|figure| compared(*figure, &pairs)).collect())
    }

    fn figures(self) -> &'static [Figure] {
        match self {
            Self::Publish(_) => &[("rows_per_s", |sums| sums.rows as f64 * 1e9 / sums.took_ns as f64)],
            Self::Fanout(_) => &[
                ("p50_ms", |sums| sums.latency.quantile_us(0.5) / 1e3),
                ("p99_ms", |sums| sums.latency.quantile_us(0.99) / 1e3),
                ("cpu_us_per_frame", |sums| sums.cpu_ns as f64 / 1e3 / sums.frames as f64),
            ],
        }
    }

    fn start(self, bench: &Bench<'_>, peer: &str) -> Result<Side, CellError> {
        let (server, load) = match self {
            Self::Publish(case) => publish::connect(bench, case, peer)?,
            Self::Fanout(case) => fanout::connect(bench, case, peer)?,
        };
        let paused = Paused::new(server.processes()).map_err(|error| CellError::Io("pausing a server", error))?;
        Ok(Side { paused, load, server })
    }

    /// Gives each side so many `turns`.
    fn take_turns(self, bench: &Bench<'_>, sides: &mut [Side; 2], turns: u64) -> Result<[Sums; 2], CellError> {
        let mut pair = <[Sums; 2]>::default();
        for _ in 0..turns {
            for (Side { paused, load, server }, sums) in sides.iter_mut().zip(&mut pair) {
                let problems = paused.let_run(|| self.turn(bench, server, load, sums))?;
                if !problems.is_empty() {
                    return Err(CellError::Failed(format!("{}: {}", server.name(), problems.join("; "))));
                }
            }
        }
        Ok(pair)
    }

    /// Adds one turn to `sums`; returns what has gone wrong in it.
    fn turn(
        self,
        bench: &Bench<'_>,
        server: &Server,
        load: &mut Load,
        sums: &mut Sums,
    ) -> Result<Vec<String>, CellError> {
        let mut problems = Vec::new();
        match self {
            Self::Publish(case) => {
                let (before, begun) = (load.publishing.acked_rows, clock::now_ns());
                load.set_pace(Pace::Window(case.window))?;
                load.run_until(begun + clock::seconds_ns(PERIOD_S), Load::is_broken)?;
                publish::drain(load, &mut problems)?;
                sums.took_ns += clock::now_ns() - begun;
                sums.rows += load.publishing.acked_rows - before;
            }
            Self::Fanout(case) => {
                let measured = fanout::run_case(bench, case, server, load, (PERIOD_S, FANOUT_S))?;
                sums.frames += measured.in_window;
                sums.cpu_ns += measured.observed.usage.process_ns;
                sums.latency.merge(&load.groups[0].latency);
                measured.note_problems(&mut problems);
                note_problems(load, &mut problems);
            }
        }
        Ok(problems)
    }
}

/// A server and its clients, dropped in this order: it has to run in order to end.
struct Side {
    paused: Paused,
    load: Load,
    server: Server,
}

fn compared((figure, of): Figure, pairs: &[[Sums; 2]]) -> Comparison {
    let of_side = |side: usize| median(pairs.iter().map(|pair| of(&pair[side])).collect()).unwrap_or(f64::NAN);
    let ratios: Vec<f64> = pairs.iter().map(|[base, peer]| of(peer) / of(base)).collect();
    Comparison { figure, values: [0, 1].map(of_side), ratio: median_of(&ratios) }
}
