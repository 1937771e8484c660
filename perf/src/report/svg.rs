//! Minimal SVG line and bar charts.

use std::fmt::Write;

/// Label, scale type and ticks of a plot axis.
#[derive(Debug, Clone)]
pub(super) struct PlotAxis {
    pub label: String,
    pub logarithmic: bool,
    /// Grid line positions on a plot axis, with their labels. If empty, they are derived from the plotted data.
    pub ticks: Vec<(f64, String)>,
}

/// A named line in a line chart.
#[derive(Debug, Clone)]
pub(super) struct PlotSeries {
    pub name: String,
    pub points: Vec<(f64, f64)>,
}

/// A rendered chart that can be embedded in an HTML page or a larger SVG.
#[derive(Debug, Clone)]
pub(super) struct SvgPlot {
    pub height: f64,
    title: String,
    body: String,
}

impl SvgPlot {
    /// Returns the chart as an `<svg>` element. `position` holds extra attributes for its position and size.
    pub(super) fn element(&self, position: &str) -> String {
        let Self { height, title, body } = self;
        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" {position} viewBox=\"0 0 {WIDTH} {height}\" role=\"img\" aria-label=\"{0}\">\
             <text class=\"title\" x=\"4\" y=\"14\">{0}</text>{body}</svg>",
            escape(title)
        )
    }
}

pub(super) const WIDTH: f64 = 640.0;
const HEIGHT: f64 = 340.0;
const LEFT: f64 = 64.0;
/// Right margin, reserved for the series labels.
const RIGHT: f64 = 150.0;
const TOP: f64 = 40.0;
const BOTTOM: f64 = 46.0;

/// Series colours, chosen to be distinguishable on light and dark backgrounds.
const COLOURS: [&str; 8] = ["#2a6fdb", "#e0652b", "#2f9e62", "#9456c9", "#c8951a", "#d0417e", "#3aa3a3", "#7a7a7a"];

/// Benchmarked servers that get the same colour in every plot.
const FIXED_COLOUR_PEERS: [&str; 6] =
    ["streamcast-uring", "redis", "jetstream", "jetstream-republish", "nchan", "reference"];

/// Returns the colour of a plot series: fixed for known servers, otherwise chosen by its index `at`.
pub(super) fn colour(name: &str, at: usize) -> &'static str {
    COLOURS[FIXED_COLOUR_PEERS.iter().position(|known| *known == name).unwrap_or(at) % COLOURS.len()]
}

struct AxisScale {
    low: f64,
    high: f64,
    logarithmic: bool,
    from: f64,
    to: f64,
}

impl AxisScale {
    fn new(axis: &PlotAxis, values: impl Iterator<Item = f64>, from: f64, to: f64) -> Self {
        let ticks = axis.ticks.iter().map(|(value, _)| *value);
        let usable = |value: &f64| value.is_finite() && (!axis.logarithmic || *value > 0.0);
        let (mut low, mut high) = values
            .chain(ticks)
            .filter(usable)
            .fold((f64::INFINITY, f64::NEG_INFINITY), |(low, high), value| (low.min(value), high.max(value)));
        if low > high {
            (low, high) = (1.0, 10.0);
        }
        if axis.logarithmic && axis.ticks.is_empty() {
            (low, high) = (10f64.powf(low.log10().floor()), 10f64.powf(high.log10().ceil()));
        } else if !axis.logarithmic && axis.ticks.is_empty() {
            low = low.min(0.0);
        }
        if low >= high {
            high = low + low.abs().max(1.0);
        }
        Self { low, high, logarithmic: axis.logarithmic, from, to }
    }

    fn position(&self, value: f64) -> f64 {
        let part = if self.logarithmic {
            (value.max(self.low) / self.low).ln() / (self.high / self.low).ln()
        } else {
            (value - self.low) / (self.high - self.low)
        };
        self.from + part.clamp(0.0, 1.0) * (self.to - self.from)
    }

    fn ticks(&self, axis: &PlotAxis) -> Vec<(f64, String)> {
        if !axis.ticks.is_empty() {
            return axis.ticks.clone();
        }
        let values: Vec<f64> = if self.logarithmic {
            let (low, high) = (self.low.log10().round() as i32, self.high.log10().round() as i32);
            (low..=high).map(|power| 10f64.powi(power)).collect()
        } else {
            (0..=4).map(|at| self.low + (self.high - self.low) * f64::from(at) / 4.0).collect()
        };
        values.into_iter().map(|value| (value, super::format::number(value))).collect()
    }
}

/// Renders a line chart with each series labelled at its last point.
pub(super) fn lines(title: &str, x: &PlotAxis, y: &PlotAxis, series: &[PlotSeries]) -> SvgPlot {
    let points = || series.iter().flat_map(|one| one.points.iter());
    let across = AxisScale::new(x, points().map(|point| point.0), LEFT, WIDTH - RIGHT);
    let up = AxisScale::new(y, points().map(|point| point.1), HEIGHT - BOTTOM, TOP);
    let mut out = String::new();
    for (value, text) in across.ticks(x) {
        let at = across.position(value);
        let (top, bottom, below) = (TOP, HEIGHT - BOTTOM, HEIGHT - BOTTOM + 15.0);
        let _ = write!(
            out,
            "<line class=\"grid\" x1=\"{at:.1}\" y1=\"{top}\" x2=\"{at:.1}\" y2=\"{bottom}\"/>\
             <text x=\"{at:.1}\" y=\"{below}\" text-anchor=\"middle\">{}</text>",
            escape(&text)
        );
    }
    for (value, text) in up.ticks(y) {
        let at = up.position(value);
        let (left, right, label_position) = (LEFT, WIDTH - RIGHT, LEFT - 6.0);
        let _ = write!(
            out,
            "<line class=\"grid\" x1=\"{left}\" y1=\"{at:.1}\" x2=\"{right}\" y2=\"{at:.1}\"/>\
             <text x=\"{label_position}\" y=\"{:.1}\" text-anchor=\"end\">{}</text>",
            at + 4.0,
            escape(&text)
        );
    }
    let _ = write!(
        out,
        "<text x=\"{}\" y=\"{}\" text-anchor=\"middle\">{}</text><text x=\"4\" y=\"{}\">{}</text>",
        (LEFT + WIDTH - RIGHT) / 2.0,
        HEIGHT - 12.0,
        escape(&x.label),
        TOP - 8.0,
        escape(&y.label)
    );
    for (at, one) in series.iter().enumerate() {
        let path: Vec<String> =
            one.points.iter().map(|(px, py)| format!("{:.1},{:.1}", across.position(*px), up.position(*py))).collect();
        let colour = colour(&one.name, at);
        let _ = write!(
            out,
            "<polyline points=\"{}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"2\"/>",
            path.join(" ")
        );
    }
    let ends = series.iter().map(|one| one.points.last().map_or(TOP, |point| up.position(point.1)));
    for (at, (one, label_position)) in series.iter().zip(spread_labels(ends.collect())).enumerate() {
        let end = one.points.last().map_or(WIDTH - RIGHT, |point| across.position(point.0));
        let (up, colour) =
            (one.points.last().map_or(label_position, |point| up.position(point.1)), colour(&one.name, at));
        let _ = write!(
            out,
            "<circle cx=\"{end:.1}\" cy=\"{up:.1}\" r=\"3\" fill=\"{colour}\"/>\
             <text x=\"{:.1}\" y=\"{:.1}\" style=\"fill:{colour}\">{}</text>",
            end + 6.0,
            label_position + 4.0,
            escape(&one.name)
        );
    }
    SvgPlot { height: HEIGHT, title: title.to_owned(), body: out }
}

/// Returns vertical positions for a chart's series labels, shifted from the preferred positions `wanted` so that no two
/// labels overlap.
fn spread_labels(wanted: Vec<f64>) -> Vec<f64> {
    const LINE: f64 = 14.0;
    let mut order: Vec<usize> = (0..wanted.len()).collect();
    order.sort_by(|&a, &b| wanted[a].total_cmp(&wanted[b]));
    let mut positions = wanted;
    // Push overlapping labels down, then push them back up if they pass the bottom edge.
    let mut above = f64::NEG_INFINITY;
    for &at in &order {
        positions[at] = positions[at].max(above + LINE);
        above = positions[at];
    }
    let mut below = HEIGHT - BOTTOM + LINE;
    for &at in order.iter().rev() {
        positions[at] = positions[at].min(below - LINE);
        below = positions[at];
    }
    positions
}

/// Renders a horizontal bar chart. Uses a logarithmic scale if the values span more than a factor of 1,000.
pub(super) fn bars(title: &str, values: &[(String, f64)]) -> SvgPlot {
    let most = values.iter().map(|(_, value)| *value).fold(0.0, f64::max);
    let least = values.iter().map(|(_, value)| *value).filter(|value| *value > 0.0).fold(f64::INFINITY, f64::min);
    let logarithmic = most / least > 1e3;
    let mut out = String::new();
    let (left, right) = (190.0, WIDTH - 60.0);
    for (at, (name, value)) in values.iter().enumerate() {
        let part = match logarithmic {
            true => (value / least * 2.0).ln() / (most / least * 2.0).ln(),
            false => value / most,
        };
        let length = (part.clamp(0.0, 1.0) * (right - left)).max(1.0);
        let top = 28.0 + 24.0 * at as f64;
        let _ = write!(
            out,
            "<text x=\"{}\" y=\"{:.1}\" text-anchor=\"end\">{}</text>\
             <rect x=\"{left}\" y=\"{top:.1}\" width=\"{length:.1}\" height=\"16\" fill=\"{}\"/>\
             <text x=\"{:.1}\" y=\"{:.1}\">{}</text>",
            left - 6.0,
            top + 12.0,
            escape(name),
            colour(name, at),
            left + length + 6.0,
            top + 12.0,
            super::format::number(*value)
        );
    }
    let title = if logarithmic { format!("{title}, on a logarithmic scale") } else { title.to_owned() };
    SvgPlot { height: 28.0 + 24.0 * values.len() as f64 + 8.0, title, body: out }
}

/// Escapes text for use in HTML or SVG.
pub(super) fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scales_map_values_into_the_pixel_range() {
        let axis = PlotAxis { label: String::new(), logarithmic: true, ticks: Vec::new() };
        let scale = AxisScale::new(&axis, [2.0, 300.0].into_iter(), 0.0, 300.0);
        assert_eq!((scale.low, scale.high), (1.0, 1000.0));
        assert!((scale.position(10.0) - 100.0).abs() < 1e-9);
        assert_eq!(scale.ticks(&axis).len(), 4);
        let linear = PlotAxis { logarithmic: false, ..axis };
        let scale = AxisScale::new(&linear, std::iter::empty(), 10.0, 20.0);
        assert!(scale.position(f64::MAX) <= 20.0);
    }

    #[test]
    fn text_is_escaped() {
        let plot = bars("a<b & c", &[("\"q\"".into(), 1.0), ("r".into(), 1e6)]).element("");
        assert!(plot.contains("a&lt;b &amp; c, on a logarithmic scale") && plot.contains("&quot;q&quot;"));
        assert!(!plot.contains("a<b"));
    }

    #[test]
    fn labels_do_not_overlap() {
        let positions = spread_labels(vec![200.0, 290.0, 201.0, 293.0, 294.0, 10.0]);
        assert_eq!((positions[0], positions[5]), (200.0, 10.0));
        let mut sorted = positions;
        sorted.sort_by(f64::total_cmp);
        assert!(sorted.windows(2).all(|pair| pair[1] - pair[0] >= 14.0), "{sorted:?}");
        assert!(sorted.last().is_some_and(|last| *last <= HEIGHT - BOTTOM), "{sorted:?}");
    }
}
