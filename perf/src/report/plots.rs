//! Chooses and builds the plots for each case kind.

use super::markdown::peers_for;
use super::svg::{self, PlotAxis, PlotSeries, SvgPlot};
use crate::results::{BenchmarkCaseResult, BenchmarkRunResult};
use crate::scenario::BenchmarkCase;

/// Returns the plots for a benchmark case; empty for kinds of case that are reported only as a table.
pub(super) fn case_plots(run: &BenchmarkRunResult, case_spec: &BenchmarkCase) -> Vec<SvgPlot> {
    match case_spec {
        BenchmarkCase::Fanout(_) | BenchmarkCase::Idle(_) => {
            let curves =
                curves(run, case_spec.name(), |outcome, name| (name == "latency").then(|| outcome.peer.clone()));
            vec![latency(&format!("{}: delivery latency", case_spec.name()), curves)]
        }
        BenchmarkCase::Publish(_) => {
            let curves = curves(run, case_spec.name(), |outcome, name| (name == "ack").then(|| outcome.peer.clone()));
            vec![
                bars(run, case_spec.name(), "rows_per_s", "rows/s"),
                latency(&format!("{}: acknowledgements", case_spec.name()), curves),
            ]
        }
        BenchmarkCase::Disturb(_) | BenchmarkCase::Moving(_) => {
            let alone = peers_for(run, case_spec.name()).len() == 1;
            let named = |outcome: &BenchmarkCaseResult, name: &str| {
                Some(if alone { name.to_owned() } else { format!("{}, {name}", outcome.peer) })
            };
            vec![latency(&format!("{}: live subscribers", case_spec.name()), curves(run, case_spec.name(), named))]
        }
        BenchmarkCase::Ladder(_) => ladder(run, case_spec.name()),
        BenchmarkCase::Replay(_) => vec![bars(run, case_spec.name(), "rows_per_s", "total rows/s")],
        BenchmarkCase::Ingest(_) => vec![bars(run, case_spec.name(), "rows_per_s", "rows/s")],
        BenchmarkCase::Floor(_) | BenchmarkCase::Fsync(_) | BenchmarkCase::Steady(_) | BenchmarkCase::Open(_) => {
            Vec::new()
        }
    }
    .into_iter()
    .flatten()
    .collect()
}

/// Returns the latency percentile curves from the first repeat of a benchmark case. `name` labels a curve, or returns
/// `None` to omit it.
fn curves(
    run: &BenchmarkRunResult,
    case: &str,
    name: impl Fn(&BenchmarkCaseResult, &str) -> Option<String>,
) -> Vec<PlotSeries> {
    let outcomes = run.outcomes.iter().filter(|outcome| outcome.case == case && outcome.repeat == 1);
    outcomes
        .flat_map(|outcome| {
            let named = outcome.distributions.iter().filter(|distribution| distribution.count > 0);
            named.filter_map(|distribution| {
                let points = distribution.curve.iter().filter(|(quantile, _)| (0.1..1.0).contains(quantile));
                Some(PlotSeries {
                    name: name(outcome, &distribution.name)?,
                    points: points.map(|(quantile, us)| (1.0 / (1.0 - quantile), us / 1e3)).collect(),
                })
            })
        })
        .collect()
}

/// Builds a latency percentile plot with `1 / (1 - quantile)` on a logarithmic x axis.
fn latency(title: &str, series: Vec<PlotSeries>) -> Option<SvgPlot> {
    if series.is_empty() {
        return None;
    }
    let nines = [(2.0, "50 %"), (10.0, "90 %"), (100.0, "99 %"), (1e3, "99.9 %"), (1e4, "99.99 %"), (1e5, "99.999 %")];
    let ticks = nines.iter().map(|(value, text)| (*value, (*text).to_owned())).collect();
    let x = PlotAxis { label: "percentile".into(), logarithmic: true, ticks };
    let y = PlotAxis { label: "ms".into(), logarithmic: true, ticks: Vec::new() };
    Some(svg::lines(title, &x, &y, &series))
}

fn bars(run: &BenchmarkRunResult, case: &str, figure: &str, unit: &str) -> Option<SvgPlot> {
    figure_bars(run, case, figure, &format!("{case}: {unit}"))
}

/// Builds a bar chart of one benchmark metric, with a bar per server.
pub(super) fn figure_bars(run: &BenchmarkRunResult, case: &str, figure: &str, title: &str) -> Option<SvgPlot> {
    let values: Vec<(String, f64)> = peers_for(run, case)
        .into_iter()
        .filter_map(|peer| Some((peer.to_owned(), run.figure(case, peer, figure)?)))
        .collect();
    (!values.is_empty()).then(|| svg::bars(title, &values))
}

/// Plots p99 latency and CPU cost against the delivery rate, for the rates that the server sustained.
fn ladder(run: &BenchmarkRunResult, case: &str) -> Vec<Option<SvgPlot>> {
    let outcomes: Vec<&BenchmarkCaseResult> =
        run.outcomes.iter().filter(|outcome| outcome.case == case && outcome.repeat == 1).collect();
    let plot = |title: &str, label: &str, value: fn(&crate::results::RateStepMeasurement) -> f64| {
        let series: Vec<PlotSeries> = outcomes
            .iter()
            .map(|outcome| {
                let steps = outcome.steps.iter().filter(|step| step.sustained);
                let mut points: Vec<(f64, f64)> = steps.map(|step| (step.delivered_per_s, value(step))).collect();
                points.retain(|(x, y)| *x > 0.0 && *y > 0.0);
                points.sort_by(|a, b| a.0.total_cmp(&b.0));
                PlotSeries { name: outcome.peer.clone(), points }
            })
            .filter(|series| !series.points.is_empty())
            .collect();
        let x = PlotAxis { label: "deliveries/s".into(), logarithmic: true, ticks: Vec::new() };
        let y = PlotAxis { label: label.into(), logarithmic: true, ticks: Vec::new() };
        (!series.is_empty()).then(|| svg::lines(&format!("{case}: {title}"), &x, &y, &series))
    };
    vec![
        plot("latency", "p99, ms", |step| step.p99_ms),
        plot("cost", "server CPU per delivery, ns", |step| step.cpu_ns_per_frame),
    ]
}
