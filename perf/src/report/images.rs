//! Plots of several cases as one picture that stands alone, for documents.

use std::fmt::Write;

use super::plots;
use super::svg::{Plot, WIDTH, escape};
use crate::results::Run;

const STYLE: &str = "<style>text{font:12px system-ui,sans-serif;fill:#1f2328}.title{font-weight:600;font-size:13px}\
.grid{stroke:#8884}@media (prefers-color-scheme:dark){text{fill:#e6edf3}}</style>";

/// Between two plots.
const GAP: f64 = 24.0;

/// The highlights of all runs: what this server does beside others. `None` if no run has any.
#[must_use]
pub fn overview(runs: &[Run]) -> Option<String> {
    let plots = runs.iter().flat_map(|run| {
        let highlights = run.scenario.highlights.iter();
        highlights.filter_map(|one| plots::of_figure(run, &one.case, &one.figure, &one.title))
    });
    picture("Measured beside others", &plots.collect::<Vec<_>>())
}

/// All plots of a run; `None` if its tables tell everything.
#[must_use]
pub fn sheet(run: &Run) -> Option<String> {
    let plots: Vec<Plot> = run.scenario.cases.iter().flat_map(|work| plots::of_case(run, work)).collect();
    picture(&run.scenario.title, &plots)
}

/// Two plots a row; one alone has its own width.
fn picture(title: &str, plots: &[Plot]) -> Option<String> {
    let columns = plots.len().min(2);
    let (mut inner, mut top) = (String::new(), 0.0);
    for row in plots.chunks(2) {
        for (at, plot) in row.iter().enumerate() {
            let (left, height) = ((WIDTH + GAP) * at as f64, plot.height);
            let place = format!("x=\"{left}\" y=\"{top}\" width=\"{WIDTH}\" height=\"{height}\"");
            inner.push_str(&plot.element(&place));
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
