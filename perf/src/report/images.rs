//! Combines plots into standalone SVG images for use in documents.

use std::fmt::Write;

use super::plots;
use super::svg::{SvgPlot, WIDTH, escape};
use crate::results::BenchmarkRunResult;

const STYLE: &str = "<style>text{font:12px system-ui,sans-serif;fill:#1f2328}.title{font-weight:600;font-size:13px}\
.grid{stroke:#8884}@media (prefers-color-scheme:dark){text{fill:#e6edf3}}</style>";

/// Spacing between plots, in pixels.
const GAP: f64 = 24.0;

/// Renders the `[[highlight]]` bar charts of all runs as one image; `None` if there are none.
#[must_use]
pub(crate) fn overview(runs: &[BenchmarkRunResult]) -> Option<String> {
    let plots = runs.iter().flat_map(|run| {
        let highlights = run.scenario.highlights.iter();
        highlights.filter_map(|one| plots::figure_bars(run, &one.case, &one.figure, &one.title))
    });
    picture("Benchmark comparison with other servers", &plots.collect::<Vec<_>>())
}

/// Renders all plots of a run as one image; `None` if it has no plots.
#[must_use]
pub(crate) fn scenario_image(run: &BenchmarkRunResult) -> Option<String> {
    let plots: Vec<SvgPlot> =
        run.scenario.cases.iter().flat_map(|case_spec| plots::case_plots(run, case_spec)).collect();
    picture(&run.scenario.title, &plots)
}

/// Lays out plots in a grid of at most two columns.
fn picture(title: &str, plots: &[SvgPlot]) -> Option<String> {
    let columns = plots.len().min(2);
    let (mut inner, mut top) = (String::new(), 0.0);
    for row in plots.chunks(2) {
        for (at, plot) in row.iter().enumerate() {
            let (left, height) = ((WIDTH + GAP) * at as f64, plot.height);
            let attributes = format!("x=\"{left}\" y=\"{top}\" width=\"{WIDTH}\" height=\"{height}\"");
            inner.push_str(&plot.element(&attributes));
        }
        top += row.iter().map(|plot| plot.height).fold(0.0, f64::max) + GAP;
    }
    let (width, height) = ((WIDTH + GAP) * columns as f64 - GAP, top - GAP);
    let mut out = String::new();
    let _ = writeln!(
        out,
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{width}\" height=\"{height}\" viewBox=\"0 0 {width} {height}\" \
         role=\"img\" aria-label=\"{}\">{STYLE}{inner}</svg>",
        escape(title)
    );
    (columns > 0).then_some(out)
}
