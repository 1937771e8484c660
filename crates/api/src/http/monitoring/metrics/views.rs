//! Metrics of views.

use prometheus::proto::MetricType;
use streamcast_sys::{ViewActivity, ViewStatus};

use super::{MetricFamilies, StreamMetricCollector, counter, gauge};

/// The type, name, help text and value of a metric.
type ViewMetric = (MetricType, &'static str, &'static str, fn(&ViewStatus) -> u64);

const METRICS: [ViewMetric; 6] = [
    (
        MetricType::GAUGE,
        "streamcast_view_lag_rows",
        "Source offsets that the view has not processed.",
        ViewStatus::lag_rows,
    ),
    (MetricType::GAUGE, "streamcast_view_state_bytes", "Size of the view's state in memory.", |view| view.state_bytes),
    (
        MetricType::GAUGE,
        "streamcast_view_failed",
        "1 if the view has stopped because of an error, otherwise 0.",
        |view| (view.activity == ViewActivity::Failed).into(),
    ),
    (MetricType::GAUGE, "streamcast_view_paused", "1 if the view is paused, otherwise 0.", |view| {
        (view.activity == ViewActivity::Paused).into()
    }),
    (
        MetricType::COUNTER,
        "streamcast_view_late_rows_total",
        "Rows that arrived after their window had closed.",
        |view| view.late_rows,
    ),
    (
        MetricType::COUNTER,
        "streamcast_view_ignored_rows_total",
        "Late rows that were ignored, because the other rows of their window had expired.",
        |view| view.ignored_rows,
    ),
];

impl MetricFamilies {
    pub(super) fn views(&mut self, each: &StreamMetricCollector<'_>) {
        for (kind, name, help, read) in METRICS {
            let make = if kind == MetricType::COUNTER { counter } else { gauge };
            self.add(kind, name, help, each(&|labels, stream| Some(make(labels, read(&stream.view.get()?) as f64))));
        }
    }
}
