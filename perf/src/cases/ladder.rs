//! The `ladder` case: searches for the highest delivery rate that is sustained within a p99 latency limit.

use super::fanout::{self, PublishRateAndDurations};
use super::runner::{BenchmarkCaseError, BenchmarkCaseRunner, check_server_alive, collect_problems, open_subscribers};
use crate::load::LoadDriver;
use crate::results::{BenchmarkCaseResult, MIN_DELIVERED_FRACTION, RateStepMeasurement};
use crate::scenario::{MaxRateBenchmark, STREAM};
use crate::server::ServerUnderTest;

/// Lowest publish rate that the rate search tries, in frames per second. A lower rate yields too few latency samples.
const MIN_REQUESTS_PER_S: f64 = 10.0;

/// Raises the delivery rate until the server fails to sustain it, then bisects between the last sustained and the first
/// failed rate.
pub(super) fn measure(
    runner: &BenchmarkCaseRunner<'_>,
    case: &MaxRateBenchmark,
    peer: &str,
) -> Result<BenchmarkCaseResult, BenchmarkCaseError> {
    let mut server = runner.start(peer, true)?;
    let mut outcome = BenchmarkCaseResult::new(&case.name, peer);
    outcome.version.clone_from(&server.peer.version);
    let mut load = None;
    let mut search = MaxThroughputSearch::new(case);
    let mut next = Some(search.from);
    while let Some(offered) = next {
        let step = measure_step(runner, case, &server, &mut load, offered, &mut outcome)?;
        // A rate that fails while the server and the load generator are mostly idle probably hit a machine stall rather
        // than a capacity limit, so the search may retry it.
        let is_idle = !step.sustained && step.server_busy_pct < IDLE_PCT && step.generator_busy_pct < IDLE_PCT;
        next = search.next(offered, step.sustained, is_idle);
        outcome.steps.push(step);
    }
    let best =
        outcome.steps.iter().filter(|step| step.sustained).max_by(|a, b| a.offered_per_s.total_cmp(&b.offered_per_s));
    match best.cloned() {
        Some(best) => {
            outcome.set("deliveries_per_s", best.delivered_per_s);
            outcome.set("cpu_ns_per_frame", best.cpu_ns_per_frame);
            outcome.set("p50_ms", best.p50_ms);
            outcome.set("p99_ms", best.p99_ms);
            outcome.set("p999_ms", best.p999_ms.unwrap_or(f64::NAN));
            outcome.set("max_ms", best.max_ms);
            outcome.set("generator_busy_pct", best.generator_busy_pct);
            outcome.set("server_busy_pct", best.server_busy_pct);
        }
        None => outcome.problems.push("no step was sustained".into()),
    }
    check_server_alive(&mut server, &mut outcome);
    Ok(outcome)
}

/// CPU utilization in percent below which the server or generator is not considered the bottleneck.
const IDLE_PCT: f64 = 50.0;

/// Maximum extra retries in one search for the highest rate, for rates that fail while the server and the load
/// generator are mostly idle.
const MAX_IDLE_FAILURES: u32 = 6;

/// State of the search for the highest delivery rate that a server sustains (the `ladder` benchmark case).
struct MaxThroughputSearch {
    from: f64,
    to: f64,
    growth: f64,
    /// Lowest delivery rate that still yields enough latency samples.
    floor: f64,
    refinements: u32,
    /// Last delivery rate that the server sustained; `bad` is the last one that it failed to sustain.
    good: Option<f64>,
    bad: Option<f64>,
    /// Delivery rate above the starting rate that the search tries last if the server sustains no lower one. It may
    /// still pass, because delivering one batch can take close to the latency limit at any rate.
    fallback_rate: Option<f64>,
    /// Number of consecutive measurements in which the server did not sustain the current delivery rate.
    /// `idle_failures` is the number of retries left for such failures on a mostly idle machine.
    failures: u32,
    idle_failures: u32,
}

impl MaxThroughputSearch {
    fn new(case: &MaxRateBenchmark) -> Self {
        let floor = MIN_REQUESTS_PER_S * case.subscribers as f64 * f64::from(case.batch);
        let from = case.from.max(floor).min(case.to);
        Self {
            from,
            to: case.to,
            growth: case.growth,
            floor,
            refinements: case.refinements,
            good: None,
            bad: None,
            fallback_rate: Some(from * case.growth).filter(|higher| *higher <= case.to),
            failures: 0,
            idle_failures: MAX_IDLE_FAILURES,
        }
    }

    /// Returns the next delivery rate to measure, given whether the server sustained the rate `offered`. Returns `None`
    /// when the search is finished.
    fn next(&mut self, offered: f64, sustained: bool, is_idle: bool) -> Option<f64> {
        // If the server did not sustain a delivery rate, measure it once more, because a single machine stall can
        // exceed the latency limit.
        self.failures = if sustained { 0 } else { self.failures + 1 };
        if is_idle && self.idle_failures > 0 {
            self.idle_failures -= 1;
            self.failures -= 1;
            return Some(offered);
        }
        if self.failures == 1 {
            return Some(offered);
        }
        self.failures = 0;
        if sustained {
            self.good = Some(offered);
        } else {
            self.bad = Some(offered);
        }
        match (self.good, self.bad) {
            (Some(good), None) if good < self.to => Some((good * self.growth).min(self.to)),
            (Some(good), Some(bad)) if self.refinements > 0 => {
                self.refinements -= 1;
                // Next, try the geometric mean of the last sustained and the last failed delivery rate, which bisects
                // on a logarithmic scale.
                Some((good * bad).sqrt())
            }
            // The server has not sustained any delivery rate tried so far, so try a lower one.
            (None, Some(bad)) if bad < self.from * self.growth && bad / self.growth >= self.floor => {
                Some(bad / self.growth)
            }
            (None, Some(_)) => {
                self.bad = None;
                self.fallback_rate.take()
            }
            _ => None,
        }
    }
}

/// Measures whether the server sustains the delivery rate `offered`. Reuses the connections of the previous measurement
/// if its rate was sustained.
fn measure_step(
    runner: &BenchmarkCaseRunner<'_>,
    case: &MaxRateBenchmark,
    server: &ServerUnderTest,
    reusable_load: &mut Option<LoadDriver>,
    offered: f64,
    outcome: &mut BenchmarkCaseResult,
) -> Result<RateStepMeasurement, BenchmarkCaseError> {
    let mut load = match reusable_load.take() {
        Some(load) => load,
        None => {
            let mut load = runner.load(server)?;
            open_subscribers(&mut load, STREAM, case.subscribers, case.sample_every)?;
            runner.open_publishers(&mut load, STREAM, 1)?;
            load
        }
    };
    let frames_per_request = case.subscribers as f64 * f64::from(case.batch);
    let timing = PublishRateAndDurations {
        rate: offered / frames_per_request,
        batch: case.batch,
        group: 0,
        warm_s: runner.seconds(case.warm_s),
        measure_s: runner.seconds(case.measure_s),
        drain_s: case.drain_s,
    };
    let subscribers = case.subscribers as u64;
    let measured = fanout::run(&mut load, &timing, || server.usage(), |rows| rows * subscribers)?;

    let group = &load.groups[0];
    let delivered = measured.in_window as f64 / measured.observed.seconds;
    let p99_ms = group.latency.quantile_us(0.99) / 1e3;
    let mut why = Vec::new();
    collect_problems(&load, &mut why);
    if measured.missing > 0 {
        why.push(format!("{} frames did not arrive", measured.missing));
    }
    if measured.surplus > 0 {
        why.push(format!("{} frames arrived that were never published", measured.surplus));
    }
    if p99_ms > case.p99_limit_ms {
        why.push(format!("p99 {p99_ms:.1} ms"));
    }
    // Tolerate a shortfall of two publish requests, whose deliveries may fall just outside the measurement window.
    let slack = 2.0 * frames_per_request / measured.observed.seconds;
    if delivered + slack < offered * MIN_DELIVERED_FRACTION {
        why.push(format!("{delivered:.0} deliveries/s of {offered:.0}"));
    }
    // Overload only fails this delivery rate, but invalid messages, rejected publishes and surplus messages invalidate
    // the whole benchmark result. Surplus is tolerated right after an overloaded measurement, whose rows may still be
    // arriving.
    let has_surplus = measured.surplus > 0 && outcome.steps.last().is_none_or(|before| before.sustained);
    if group.faults > 0 || load.publishing.refused > 0 || has_surplus {
        outcome.problems.push(format!("at {offered:.0} deliveries/s: {}", why.join("; ")));
    }
    let step = RateStepMeasurement {
        offered_per_s: offered,
        delivered_per_s: delivered,
        p50_ms: group.latency.quantile_us(0.5) / 1e3,
        p99_ms,
        p999_ms: Some(group.latency.quantile_us(0.999) / 1e3),
        max_ms: group.max_us() / 1e3,
        cpu_ns_per_frame: measured.observed.cpu_ns_per(measured.in_window.max(1)),
        server_busy_pct: measured.observed.server_busy() * 100.0,
        generator_busy_pct: measured.observed.generator_busy * 100.0,
        sustained: why.is_empty(),
        why: (!why.is_empty()).then(|| why.join("; ")),
    };
    if step.sustained {
        *reusable_load = Some(load);
    }
    Ok(step)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn search(refinements: u32) -> MaxThroughputSearch {
        MaxThroughputSearch {
            from: 1.0,
            to: 8.0,
            growth: 2.0,
            floor: 0.5,
            refinements,
            good: None,
            bad: None,
            fallback_rate: Some(2.0),
            failures: 0,
            idle_failures: 2,
        }
    }

    /// Returns the rates that the search tries, starting at 1, when `holds` decides which are sustained.
    fn tried(mut search: MaxThroughputSearch, mut holds: impl FnMut(f64) -> bool) -> Vec<f64> {
        let (mut tried, mut next) = (Vec::new(), Some(1.0));
        while let Some(offered) = next {
            tried.push(offered);
            next = search.next(offered, holds(offered), false);
        }
        tried
    }

    #[test]
    fn rates_rise_to_the_end_or_until_one_fails_twice() {
        assert_eq!(tried(search(0), |_| true), [1.0, 2.0, 4.0, 8.0]);
        assert_eq!(tried(search(0), |rate| rate < 4.0), [1.0, 2.0, 4.0, 4.0]);
        assert_eq!(tried(search(1), |rate| rate < 4.0), [1.0, 2.0, 4.0, 4.0, 8f64.sqrt()]);
        let mut paused = true;
        let pause = |rate| rate < 2.0 || !std::mem::take(&mut paused);
        assert_eq!(tried(search(0), pause), [1.0, 2.0, 2.0, 4.0, 8.0]);
    }

    #[test]
    fn rates_fall_when_the_first_step_fails() {
        assert_eq!(tried(search(0), |rate| rate < 1.0), [1.0, 1.0, 0.5]);
        assert_eq!(tried(search(9), |_| false), [1.0, 1.0, 0.5, 0.5, 2.0, 2.0]);
        assert_eq!(tried(search(0), |rate| rate > 1.0), [1.0, 1.0, 0.5, 0.5, 2.0, 4.0, 8.0]);
    }
}
