//! The metrics that reports show for each kind of benchmark case, and their labels.

use crate::scenario::BenchmarkCase;

/// Returns the (metric name, display label) pairs for a benchmark case, in the order of the report table.
pub(super) fn labels_for(case_spec: &BenchmarkCase) -> &'static [(&'static str, &'static str)] {
    match case_spec {
        BenchmarkCase::Fanout(_) => FANOUT,
        BenchmarkCase::Ladder(_) => LADDER,
        BenchmarkCase::Publish(_) => PUBLISH,
        BenchmarkCase::Replay(_) => REPLAY,
        BenchmarkCase::Idle(_) => IDLE,
        BenchmarkCase::Disturb(_) => DISTURB,
        BenchmarkCase::Floor(_) => FLOOR,
        BenchmarkCase::Fsync(_) => FSYNC,
        BenchmarkCase::Ingest(_) => INGEST,
        BenchmarkCase::Steady(_) => STEADY,
        BenchmarkCase::Moving(_) => MOVING,
        BenchmarkCase::Open(_) => OPEN,
    }
}

/// Returns the display label of a benchmark metric, falling back to its name.
#[must_use]
pub(crate) fn label<'n>(case_spec: &BenchmarkCase, figure: &'n str) -> &'n str {
    labels_for(case_spec).iter().find(|(name, _)| *name == figure).map_or(figure, |(_, label)| label)
}

type ReportMetricLabels = &'static [(&'static str, &'static str)];

const FANOUT: ReportMetricLabels = &[
    ("p50_ms", "latency p50, ms"),
    ("p99_ms", "latency p99, ms"),
    ("p999_ms", "latency p99.9, ms"),
    ("max_ms", "latency max, ms"),
    ("ack_p50_ms", "acknowledged p50, ms"),
    ("ack_p99_ms", "acknowledged p99, ms"),
    ("ack_p999_ms", "acknowledged p99.9, ms"),
    ("ack_max_ms", "acknowledged max, ms"),
    ("deliveries_per_s", "deliveries/s"),
    ("cpu_us_per_frame", "server CPU per delivery, µs"),
    ("cores_us_per_frame", "server core busy per delivery, µs"),
    ("cpu_us_per_row", "server CPU per row, µs"),
    ("writer_us_per_row", "… of the writer"),
    ("shards_us_per_row", "… of the shards"),
    ("switches_per_row", "context switches per row"),
    ("bytes_per_frame", "bytes per delivery"),
    ("server_busy_pct", "server CPU, %"),
    ("missing_frames", "missing"),
    ("peak_mib", "peak RSS, MiB"),
];

const LADDER: ReportMetricLabels = &[
    ("deliveries_per_s", "max sustained deliveries/s"),
    ("cpu_ns_per_frame", "server CPU per delivery at that rate, ns"),
    ("p50_ms", "latency p50 at that rate, ms"),
    ("p99_ms", "latency p99 at that rate, ms"),
    ("p999_ms", "latency p99.9 at that rate, ms"),
    ("max_ms", "latency max at that rate, ms"),
    ("server_busy_pct", "server CPU at that rate, %"),
    ("generator_busy_pct", "generator busy at that rate, %"),
];

const PUBLISH: ReportMetricLabels = &[
    ("rows_per_s", "rows/s"),
    ("ack_p50_ms", "acknowledged p50, ms"),
    ("ack_p99_ms", "acknowledged p99, ms"),
    ("ack_p999_ms", "acknowledged p99.9, ms"),
    ("ack_max_ms", "acknowledged max, ms"),
    ("cpu_us_per_row", "server CPU per row, µs"),
    ("writer_us_per_row", "… of the writer"),
    ("shards_us_per_row", "… of the shards"),
    ("switches_per_row", "context switches per row"),
    ("server_busy_pct", "server CPU, %"),
];

const REPLAY: ReportMetricLabels = &[
    ("rows_per_s", "total rows/s"),
    ("cpu_ns_per_row", "server CPU per row, ns"),
    ("greeting_ms", "time to open all connections, ms"),
    ("peak_mib", "peak RSS, MiB"),
];

const IDLE: ReportMetricLabels = &[
    ("greeting_ms", "from exec to first greeting, ms"),
    ("memory_mib", "RSS after start, MiB"),
    ("memory_idle_mib", "RSS with idle subscribers, MiB"),
    ("idle_subscriber_kib", "RSS per idle subscriber, KiB"),
    ("memory_active_mib", "RSS with idle and active subscribers, MiB"),
    ("p50_ms", "active subscriber latency p50, ms"),
    ("p99_ms", "active subscriber latency p99, ms"),
    ("p999_ms", "active subscriber latency p99.9, ms"),
    ("max_ms", "active subscriber latency max, ms"),
    ("connects_per_s", "connects/s"),
    ("cpu_us_per_connect", "server CPU per connect, µs"),
    ("connect_generator_busy_pct", "generator busy with connects, %"),
    ("memory_after_connects_mib", "RSS after connects, MiB"),
];

const DISTURB: ReportMetricLabels = &[
    ("quiet_p50_ms", "quiet p50, ms"),
    ("disturbed_p50_ms", "disturbed p50, ms"),
    ("quiet_p99_ms", "quiet p99, ms"),
    ("disturbed_p99_ms", "disturbed p99, ms"),
    ("all_p99_ratio", "p99 disturbed / quiet, pooled"),
    ("later_than_p99_pct", "disturbed messages later than the quiet p99, %"),
    ("p99_ratio", "p99 disturbed / quiet, median of the pairs"),
    ("p99_ratio_low", "… lower quartile of the pairs"),
    ("p99_ratio_high", "… upper quartile of the pairs"),
    ("quiet_p999_ms", "quiet p99.9, ms"),
    ("disturbed_p999_ms", "disturbed p99.9, ms"),
    ("quiet_max_ms", "quiet max, ms"),
    ("disturbed_max_ms", "disturbed max, ms"),
    ("replay_s", "replay duration, s"),
    ("replayed_rows_per_s", "concurrent replay, rows/s"),
    ("http_pages_per_s", "concurrent HTTP pages/s"),
    ("http_events_per_s", "concurrent server-sent events/s"),
    ("http_changes_per_s", "concurrent stream changes/s"),
    ("http_rounds_per_s", "stream churn cycles/s"),
    ("http_mb_per_s", "concurrent HTTP traffic, MB/s"),
    ("memory_mib", "RSS at the end, MiB"),
];

const FLOOR: ReportMetricLabels = &[
    ("cpu_us_per_send", "CPU per send, µs"),
    ("cpu_ns_per_frame", "CPU per frame, ns"),
    ("deliveries_per_s", "frames/s"),
    ("p50_ms", "latency p50, ms"),
    ("p99_ms", "latency p99, ms"),
    ("p999_ms", "latency p99.9, ms"),
    ("max_ms", "latency max, ms"),
    ("server_busy_pct", "sender CPU, %"),
    ("generator_busy_pct", "generator busy, %"),
];

const FSYNC: ReportMetricLabels = &[
    ("p50_ms", "p50, ms"),
    ("p99_ms", "p99, ms"),
    ("p999_ms", "p99.9, ms"),
    ("max_ms", "max, ms"),
    ("syncs_per_s", "syncs/s"),
];

const INGEST: ReportMetricLabels = &[
    ("rows_per_s", "rows/s"),
    ("seconds", "seconds"),
    ("cpu_ns_per_row", "CPU per row, ns"),
    ("peak_mib", "peak RSS, MiB"),
];

const STEADY: ReportMetricLabels = &[
    ("rows_per_s", "rows/s"),
    ("seconds", "seconds"),
    ("ack_p50_ms", "acknowledged p50, ms"),
    ("ack_p99_ms", "acknowledged p99, ms"),
    ("ack_p999_ms", "acknowledged p99.9, ms"),
    ("ack_max_ms", "acknowledged max, ms"),
    ("trail_max_s", "table lag max, s"),
    ("trail_p50_s", "table lag p50, s"),
    ("journal_max_mib", "journal and catalog max, MiB"),
    ("live_files_max", "live data files max"),
    ("waiting_files_max", "data files awaiting commit or deletion max"),
    ("data_files_max", "data files max"),
    ("data_mib", "data at the end, MiB"),
    ("metadata_files_max", "metadata files max"),
    ("metadata_max_mib", "metadata size max, MiB"),
    ("late_growth", "growth of journal or RSS, second half / first half"),
    ("server_busy_pct", "server CPU, %"),
    ("peak_mib", "peak RSS, MiB"),
];

const MOVING: ReportMetricLabels = &[
    ("still_p50_ms", "p50 without maintenance, ms"),
    ("moved_p50_ms", "p50 with maintenance, ms"),
    ("p50_ratio", "p50 with / without maintenance"),
    ("p50_ratio_low", "… lower quartile of the pairs"),
    ("p50_ratio_high", "… upper quartile of the pairs"),
    ("still_p99_ms", "p99 without maintenance, ms"),
    ("moved_p99_ms", "p99 with maintenance, ms"),
    ("p99_ratio", "p99 with / without maintenance"),
    ("p99_ratio_low", "… lower quartile of the pairs"),
    ("p99_ratio_high", "… upper quartile of the pairs"),
    ("still_p999_ms", "p99.9 without maintenance, ms"),
    ("moved_p999_ms", "p99.9 with maintenance, ms"),
    ("still_max_ms", "max without maintenance, ms"),
    ("moved_max_ms", "max with maintenance, ms"),
    ("still_cpu_us_per_row", "server CPU per row without maintenance, µs"),
    ("moved_cpu_us_per_row", "server CPU per row with maintenance, µs"),
    ("sealed_pct", "rows sealed during maintenance windows, % of published"),
    ("published_snapshots", "append snapshots in those windows"),
    ("merge_snapshots", "compaction snapshots in those windows"),
    ("merged_files", "files compacted in those windows"),
    ("rest_s", "time to become idle, median, s"),
    ("journal_mib", "journal and catalog at the end, MiB"),
    ("peak_mib", "peak RSS, MiB"),
];

const OPEN: ReportMetricLabels = &[
    ("files", "files"),
    ("greeting_ms", "from exec to first greeting, ms"),
    ("first_row_ms", "from connecting to the first row, ms"),
    ("rows_per_s", "rows/s of a whole replay"),
    ("memory_mib", "RSS after start, MiB"),
    ("memory_grown_mib", "RSS growth over repeated replays, MiB"),
    ("restore_ms", "restore on an empty root, ms"),
    ("restore_peak_mib", "peak RSS of the restore, MiB"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_latency_has_p50_p99_p999_and_max() {
        for figures in [FANOUT, LADDER, PUBLISH, IDLE, DISTURB, FLOOR, FSYNC, STEADY, MOVING] {
            let names: Vec<&str> = figures.iter().map(|(name, _)| *name).collect();
            let latencies = names.iter().filter_map(|name| name.strip_suffix("p99_ms"));
            for prefix in latencies {
                for wanted in ["p50_ms", "p999_ms", "max_ms"].map(|end| format!("{prefix}{end}")) {
                    assert!(names.contains(&wanted.as_str()), "no {wanted} in {names:?}");
                }
            }
        }
    }
}
