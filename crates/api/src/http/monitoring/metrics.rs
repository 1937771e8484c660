//! Renders the telemetry and process statistics for `/metrics` in the Prometheus text format.

mod memory;
mod relay;
mod replication;

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};
use std::time::SystemTime;

use prometheus::TextEncoder;
use prometheus::proto::{Bucket, Counter, Gauge, Histogram, LabelPair, Metric, MetricFamily, MetricType};
use streamcast_sys::{
    DiskState, JournalLoad, LOST_LOG_LINES_TOTAL, Log2Histogram, ProcessState, ShardCounters, SharedStreamState,
    WebSocketCloseCause, WriterCounters,
};

use super::process;

/// Media type of the Prometheus text exposition format.
pub(crate) const MEDIA_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Renders all metrics, with `http_families` appended.
///
/// # Errors
/// Fails if a metric family is malformed, which is a bug.
pub(crate) fn render(
    process: &ProcessState,
    ready: bool,
    http_families: Vec<MetricFamily>,
) -> prometheus::Result<String> {
    let mut families = MetricFamilies::default();
    families.broker(ready);
    families.shards(process);
    families.writer(&process.metrics.writer, &process.load);
    families.disk(&process.disk);
    families.replication(process.node.get().role, &process.metrics.replication);
    families.relay(&process.upstreams, &process.metrics.relay);
    families.memory(&process.memory);
    families.streams(process);
    families.process();
    families.0.extend(http_families);
    families.0.retain(|family| !family.get_metric().is_empty());
    TextEncoder::new().encode_to_string(&families.0)
}

#[derive(Default)]
struct MetricFamilies(Vec<MetricFamily>);

type MetricLabels<'a> = &'a [(&'a str, &'a str)];

impl MetricFamilies {
    fn add(&mut self, kind: MetricType, name: &str, help: &str, metrics: Vec<Metric>) {
        let mut family = MetricFamily::default();
        family.set_name(name.to_owned());
        family.set_help(help.to_owned());
        family.set_field_type(kind);
        family.set_metric(metrics);
        self.0.push(family);
    }

    fn counter(&mut self, name: &str, help: &str, value: f64) {
        self.add(MetricType::COUNTER, name, help, vec![counter(&[], value)]);
    }

    fn gauge(&mut self, name: &str, help: &str, value: f64) {
        self.add(MetricType::GAUGE, name, help, vec![gauge(&[], value)]);
    }

    fn broker(&mut self, ready: bool) {
        let labels = [("version", env!("CARGO_PKG_VERSION"))];
        let help = "Always 1. The version label is the broker's version.";
        self.add(MetricType::GAUGE, "streamcast_build_info", help, vec![gauge(&labels, 1.0)]);
        self.gauge(
            "streamcast_ready",
            "1 if the broker is ready to serve, 0 while it is starting or draining.",
            f64::from(u8::from(ready)),
        );
        let help = "Log lines, audit lines included, dropped because standard error was closed, full or blocked.";
        self.counter("streamcast_lost_log_lines_total", help, LOST_LOG_LINES_TOTAL.load(Relaxed) as f64);
    }

    fn shards(&mut self, process: &ProcessState) {
        for (name, help, read) in SHARD_COUNTERS {
            let metrics = each_shard(process, |labels, shard| counter(labels, total(read(shard))));
            self.add(MetricType::COUNTER, name, help, metrics);
        }
        for (name, help, read) in SHARD_GAUGES {
            let metrics = each_shard(process, |labels, shard| gauge(labels, level(read(shard))));
            self.add(MetricType::GAUGE, name, help, metrics);
        }
        self.gauge(
            "streamcast_max_connections",
            "Effective connection limit: max_connections, reduced if the open file limit requires it.",
            total(&process.max_connections),
        );
        let cores = each_shard(process, |labels, shard| gauge(labels, total(&shard.core_plus_one) - 1.0));
        self.add(
            MetricType::GAUGE,
            "streamcast_shard_core",
            "CPU that the shard is pinned to, or -1 before the shard has started.",
            cores,
        );
        let longest = each_shard(process, |labels, shard| gauge(labels, total(&shard.loop_iteration_max_us) / 1e6));
        self.add(
            MetricType::GAUGE,
            "streamcast_loop_iteration_max_seconds",
            "Longest iteration of the shard's event loop since startup, in seconds, excluding idle time.",
            longest,
        );
        let mut closed = Vec::new();
        for (index, shard) in process.metrics.shards.iter().enumerate() {
            for (cause, label) in WebSocketCloseCause::ALL {
                let labels = [("shard", &*index.to_string()), ("cause", label)];
                closed.push(counter(&labels, total(&shard.closed_total[cause as usize])));
            }
        }
        let help = "WebSocket connections closed, by cause. too_slow counts subscribers dropped for lagging.";
        self.add(MetricType::COUNTER, "streamcast_connections_closed_total", help, closed);
    }

    fn writer(&mut self, writer: &WriterCounters, load: &JournalLoad) {
        for (name, help, value) in [
            ("streamcast_commits_total", "Journal transactions committed and synced.", &load.commits_total),
            (
                "streamcast_failed_commits_total",
                "Journal transactions that failed to commit.",
                &writer.failed_commits_total,
            ),
            ("streamcast_committed_rows_total", "Rows committed to the journal.", &writer.rows_total),
            (
                "streamcast_committed_frames_total",
                "Publish frames and HTTP inserts committed to the journal.",
                &writer.frames_total,
            ),
            ("streamcast_checkpoints_total", "Checkpoints of the journal's WAL.", &writer.checkpoints_total),
            (
                "streamcast_evicted_batches_total",
                "Batches deleted from the journal after their rows were sealed into Parquet files.",
                &writer.evicted_batches_total,
            ),
            (
                "streamcast_evicted_bytes_total",
                "Bytes of rows deleted from the journal after they were sealed into Parquet files.",
                &writer.evicted_bytes_total,
            ),
            ("streamcast_replay_pages_total", "Pages of rows read for replays.", &writer.replay_pages_total),
            ("streamcast_replay_rows_total", "Rows read for replays.", &writer.replay_rows_total),
            (
                "streamcast_replay_shared_rows_total",
                "Replayed rows served from the replay page cache.",
                &writer.replay_shared_rows_total,
            ),
        ] {
            self.counter(name, help, total(value));
        }
        self.gauge(
            "streamcast_journal_bytes",
            "Size of the journal's database file in bytes, sampled every clean_every_s.",
            total(&writer.journal_bytes),
        );
        self.gauge("streamcast_wal_bytes", "Size of the journal's WAL in bytes.", total(&writer.wal_bytes));
        self.gauge(
            "streamcast_receipts",
            "Idempotency receipts of inserts and erasures stored in the journal.",
            total(&writer.receipts),
        );
        let waiting = load.replay_waiting_requests.load(Relaxed) as f64;
        self.gauge("streamcast_replay_waiting_requests", "Replay requests queued for a reader thread.", waiting);
        self.gauge(
            "streamcast_replay_cache_bytes",
            "Bytes of pages in the replay page cache.",
            total(&writer.replay_cache_bytes),
        );
        self.gauge(
            "streamcast_replay_file_bytes",
            "Bytes of Parquet rows buffered for the next pages of replays, sampled every clean_every_s.",
            total(&writer.replay_file_bytes),
        );
        self.gauge(
            "streamcast_queued_bytes",
            "Bytes of rows queued for the writer, across all streams.",
            level(&load.queued_bytes),
        );
        let backlog = level(&load.seal_backlog_bytes);
        self.gauge(
            "streamcast_seal_backlog_bytes",
            "Unsealed bytes above the allowed backlog while a seal is running. Publishers are throttled \
             when it is above 0.",
            backlog,
        );
        let help = "Duration of a journal transaction in seconds, from BEGIN to the end of its sync.";
        let commit = histogram(&writer.commit_us, |bits| (1u64 << bits) as f64 / 1e6, 1e6);
        self.add(MetricType::HISTOGRAM, "streamcast_commit_seconds", help, vec![commit]);
        let group = histogram(&writer.group_rows, |bits| ((1u64 << bits) - 1) as f64, 1.0);
        self.add(MetricType::HISTOGRAM, "streamcast_group_rows", "Rows per journal transaction.", vec![group]);
    }

    fn disk(&mut self, disk: &DiskState) {
        let help = "Free space of the data root's file system in bytes, without the reserve.";
        self.gauge("streamcast_disk_free_bytes", help, total(&disk.free_bytes));
        let help = "Bytes held in reserve for deletion, retention and erasure; 0 while the reserve is released.";
        self.gauge("streamcast_disk_reserve_bytes", help, total(&disk.reserve_bytes));
    }

    fn streams(&mut self, process: &ProcessState) {
        let mut streams = process.streams();
        // A restarted stream can be listed twice. Export only its latest counters, to avoid duplicate Prometheus
        // series.
        streams.reverse();
        let mut seen = std::collections::HashSet::new();
        streams.retain(|stream| seen.insert(stream.name.clone()));
        streams.reverse();
        let each = |make: &dyn Fn(MetricLabels, &SharedStreamState) -> Option<Metric>| -> Vec<Metric> {
            streams.iter().filter_map(|stream| make(&[("stream", &stream.name)], stream)).collect()
        };
        for (name, help, read) in STREAM_COUNTERS {
            let metrics = each(&|labels, stream| Some(counter(labels, total(read(stream)))));
            self.add(MetricType::COUNTER, name, help, metrics);
        }
        self.add(
            MetricType::GAUGE,
            "streamcast_stream_lag_rows",
            "Largest lag of a WebSocket subscriber of the stream in the last three seconds, in rows.",
            each(&|labels, stream| Some(gauge(labels, stream.recent_lag() as f64))),
        );
        for (name, help, read) in STREAM_GAUGES {
            let metrics = each(&|labels, stream| Some(gauge(labels, level(read(stream)))));
            self.add(MetricType::GAUGE, name, help, metrics);
        }
        for (name, help, read) in KEY_INDEX_GAUGES {
            let metrics = each(&|labels, stream| stream.durable.then(|| gauge(labels, total(read(stream)))));
            self.add(MetricType::GAUGE, name, help, metrics);
        }
        let ends = each(&|labels, stream| stream.durable.then(|| gauge(labels, level(&stream.end_offset))));
        self.add(
            MetricType::GAUGE,
            "streamcast_stream_end_offset",
            "Offset that the next row of the durable stream will get.",
            ends,
        );
        let refused = each(&|labels, stream| {
            stream.durable.then(|| gauge(labels, f64::from(u8::from(stream.status.get().is_refused_for_space))))
        });
        let help = "1 if the stream's rows are refused because the disk is low on space, otherwise 0.";
        self.add(MetricType::GAUGE, "streamcast_stream_refused_for_space", help, refused);
        self.add(
            MetricType::GAUGE,
            "streamcast_stream_fenced",
            "1 if the durable stream refuses rows because this broker does not own it.",
            each(&|labels, stream| {
                stream.durable.then(|| gauge(labels, f64::from(u8::from(stream.status.get().is_fenced))))
            }),
        );
        self.tables(&each);
        self.views(&each);
        let cursors = streams.iter().flat_map(|stream| {
            stream.cursor_lags().into_iter().map(|(cursor, _, lag)| {
                gauge(&[("cursor", &cursor.name), ("principal", &cursor.owner), ("stream", &stream.name)], lag as f64)
            })
        });
        let help = "Offsets of the stream after the named cursor, whether or not its consumer is connected.";
        self.add(MetricType::GAUGE, "streamcast_cursor_lag_rows", help, cursors.collect());
        let sent = each(&|labels, stream| stream.last_row_us().map(|ts_us| gauge(labels, ts_us as f64 / 1e6)));
        let help = "Time of the stream's last row, in seconds since the Unix epoch.";
        self.add(MetricType::GAUGE, "streamcast_stream_last_send_timestamp_seconds", help, sent);
    }

    /// Adds the Parquet file and Iceberg table metrics of the streams that have them.
    fn tables(&mut self, each: &StreamMetricCollector<'_>) {
        let now = SystemTime::now();
        for (name, help, read) in STREAM_TABLES {
            let metrics = each(&|labels, stream| read(stream, now).map(|value| gauge(labels, value)));
            self.add(MetricType::GAUGE, name, help, metrics);
        }
    }

    fn process(&mut self) {
        let stats = process::read();
        if let Some(cpu_s) = stats.cpu_s {
            self.counter("process_cpu_seconds_total", "User and system CPU time of the process in seconds.", cpu_s);
        }
        let threads = process::threads();
        type ThreadMetricReader = fn(&process::ThreadStats) -> f64;
        let times: [(_, _, ThreadMetricReader); 2] = [
            (
                "streamcast_thread_running_seconds_total",
                "Seconds that the threads with this name have spent on a CPU.",
                |thread| thread.running_s,
            ),
            (
                "streamcast_thread_waiting_seconds_total",
                "Seconds that the threads with this name have spent runnable but waiting for a CPU.",
                |thread| thread.waiting_s,
            ),
        ];
        for (name, help, read) in times {
            let each = threads.iter().map(|thread| counter(&[("thread", &thread.name)], read(thread)));
            self.add(MetricType::COUNTER, name, help, each.collect());
        }
        let as_f64 = |value: Option<u64>| value.map(|value| value as f64);
        for (name, help, value) in [
            ("process_resident_memory_bytes", "Resident memory of the process in bytes.", as_f64(stats.resident_bytes)),
            ("process_virtual_memory_bytes", "Virtual memory of the process in bytes.", as_f64(stats.virtual_bytes)),
            ("process_threads", "Threads in the process.", as_f64(stats.threads)),
            ("process_open_fds", "Open file descriptors.", as_f64(stats.open_fds)),
            ("process_max_fds", "Soft limit on open file descriptors.", as_f64(stats.max_fds)),
            (
                "process_start_time_seconds",
                "Start time of the process in seconds since the Unix epoch.",
                stats.started_s,
            ),
        ] {
            if let Some(value) = value {
                self.gauge(name, help, value);
            }
        }
    }
}

type TableMetricReader = fn(&SharedStreamState, SystemTime) -> Option<f64>;

const STREAM_TABLES: [(&str, &str, TableMetricReader); 8] = [
    (
        "streamcast_stream_sealed_end_offset",
        "All rows below this offset are sealed into Parquet files.",
        |stream, _| stream.lake.sealed_end().map(|end| end as f64),
    ),
    (
        "streamcast_stream_published_end_offset",
        "All rows below this offset are in the stream's Iceberg table.",
        |stream, _| stream.lake.published_end().map(|end| end as f64),
    ),
    (
        "streamcast_stream_evicted_end_offset",
        "All rows below this offset have been evicted from the journal.",
        |stream, _| stream.lake.evicted_end().map(|end| end as f64),
    ),
    (
        "streamcast_stream_unpublished_rows",
        "Offsets between the end of the Iceberg table and the stream's last row.",
        |stream, _| {
            stream
                .lake
                .published_end()
                .map(|end| (stream.rows_end(stream.end_offset.load(Relaxed)) - end).max(0) as f64)
        },
    ),
    (
        "streamcast_stream_unpublished_seconds",
        "Age in seconds of the oldest row that is not yet in the Iceberg table; 0 if there is none.",
        |stream, now| stream.lake.published_end().map(|_| stream.lake.lag_s(now)),
    ),
    ("streamcast_stream_sealed_files", "Parquet files in all logs of the stream.", |stream, _| {
        stream.lake.sealed_end().map(|_| stream.lake.total_files() as f64)
    }),
    (
        "streamcast_stream_sealed_bytes",
        "Total size in bytes of the Parquet files in all logs of the stream.",
        |stream, _| stream.lake.sealed_end().map(|_| stream.lake.total_file_bytes() as f64),
    ),
    (
        "streamcast_stream_table_failing",
        "1 if the last attempt of any maintenance task of the stream failed, otherwise 0.",
        |stream, _| stream.lake.sealed_end().map(|_| f64::from(u8::from(stream.lake.last_error().is_some()))),
    ),
];

/// Callback that builds one Prometheus metric per stream with the given constructor and returns them all.
type StreamMetricCollector<'a> =
    dyn Fn(&dyn Fn(MetricLabels, &SharedStreamState) -> Option<Metric>) -> Vec<Metric> + 'a;

type PrometheusMetricDescriptor<T, C> = (&'static str, &'static str, fn(&T) -> &C);

const SHARD_COUNTERS: [PrometheusMetricDescriptor<ShardCounters, AtomicU64>; 17] = [
    (
        "streamcast_connections_accepted_total",
        "TCP connections accepted by the shard, including those passed on to the HTTP server.",
        |shard| &shard.accepted_total,
    ),
    ("streamcast_accept_errors_total", "Failed accept calls, usually caused by the open file limit.", |shard| {
        &shard.accept_errors_total
    }),
    (
        "streamcast_delivered_frames_total",
        "Live row frames written to subscribers' sockets. Replayed rows are not counted.",
        |shard| &shard.delivered_frames_total,
    ),
    ("streamcast_sent_bytes_total", "Bytes that the shard has written to sockets.", |shard| &shard.sent_bytes_total),
    (
        "streamcast_zero_copy_bytes_total",
        "Bytes sent from a shared in-memory file, without a copy per subscriber.",
        |shard| &shard.zero_copy_bytes_total,
    ),
    ("streamcast_sends_total", "Socket send operations of the shard.", |shard| &shard.sends_total),
    (
        "streamcast_deflate_read_bytes_total",
        "Bytes of live frames before compression, counted once for all subscribers that share them.",
        |shard| &shard.deflate_read_bytes_total,
    ),
    (
        "streamcast_deflate_output_bytes_total",
        "Bytes of live frames after compression, counted once for all subscribers that share them.",
        |shard| &shard.deflate_output_bytes_total,
    ),
    (
        "streamcast_undeflated_frames_total",
        "Frames sent uncompressed because the shard had no time to compress them.",
        |shard| &shard.undeflated_frames_total,
    ),
    ("streamcast_received_bytes_total", "Bytes that the shard has read from sockets.", |shard| {
        &shard.received_bytes_total
    }),
    ("streamcast_loop_iterations_total", "Iterations of the shard's event loop.", |shard| &shard.loop_iterations_total),
    ("streamcast_stalls_total", "Iterations of the shard's event loop that took longer than 10 ms.", |shard| {
        &shard.stalls_total
    }),
    ("streamcast_demoted_subscribers_total", "Subscribers moved from the live feed back to replay.", |shard| {
        &shard.demoted_total
    }),
    (
        "streamcast_shed_subscribers_total",
        "Subscribers dropped or moved to replay because the shard reached max_shard_backlog_bytes.",
        |shard| &shard.shed_total,
    ),
    (
        "streamcast_shed_costly_subscribers_total",
        "Subscribers dropped or moved to replay because filtered feeds took over half of the shard's time.",
        |shard| &shard.costly_shed_total,
    ),
    (
        "streamcast_skipped_blocks_total",
        "Blocks (one stream's rows of one commit) that the shard skipped because its inbox was full.",
        |shard| &shard.skipped_blocks_total,
    ),
    (
        "streamcast_read_waits_total",
        "Times that reading a large message paused because the shard reached max_shard_buffer_bytes.",
        |shard| &shard.read_waits_total,
    ),
];

const SHARD_GAUGES: [PrometheusMetricDescriptor<ShardCounters, AtomicI64>; 12] = [
    (
        "streamcast_connections",
        "Connections open on the shard, excluding those passed on to the HTTP server.",
        |shard| &shard.connections,
    ),
    (
        "streamcast_tls_shard_connections",
        "Open TLS WebSocket connections that the shard encrypts in user space.",
        |shard| &shard.tls_shard_connections,
    ),
    ("streamcast_tls_kernel_connections", "Open TLS WebSocket connections that the kernel encrypts (kTLS).", |shard| {
        &shard.tls_kernel_connections
    }),
    ("streamcast_shared_memory_clients", "Subscriptions and publishers that use shared memory.", |shard| {
        &shard.ring_users
    }),
    ("streamcast_epoll_shards", "1 if the shard runs on epoll, 0 on io_uring.", |shard| &shard.epoll_shards),
    ("streamcast_feeds", "Feeds on the shard. A feed is a buffer of live frames shared by subscribers.", |shard| {
        &shard.feeds
    }),
    (
        "streamcast_feed_bytes",
        "Bytes that the shard's feeds hold for subscribers that have not received them yet.",
        |shard| &shard.feed_bytes,
    ),
    ("streamcast_incoming_bytes", "Bytes that the shard has read from sockets and not yet processed.", |shard| {
        &shard.incoming_bytes
    }),
    ("streamcast_outgoing_bytes", "Bytes of replay pages and replies queued for the shard's connections.", |shard| {
        &shard.outgoing_bytes
    }),
    ("streamcast_filter_bytes", "Estimated memory of subscribers' filters on the shard, in bytes.", |shard| {
        &shard.filter_bytes
    }),
    (
        "streamcast_backpressured_bytes",
        "Bytes of publish frames held back because the writer's queue is full.",
        |shard| &shard.backpressured_bytes,
    ),
    (
        "streamcast_feed_max_lag_frames",
        "Frames by which the shard's slowest subscriber lags, sampled once per second.",
        |shard| &shard.max_lag_frames,
    ),
];

const STREAM_COUNTERS: [PrometheusMetricDescriptor<SharedStreamState, AtomicU64>; 7] = [
    ("streamcast_stream_rows_total", "Rows that the stream has accepted since it was opened.", |stream| {
        &stream.metrics.rows_total
    }),
    ("streamcast_stream_frame_bytes_total", "Bytes of row frames encoded for the stream.", |stream| {
        &stream.frame_bytes_total
    }),
    ("streamcast_stream_dropped_rows_total", "Published rows that the unique key dropped as duplicates.", |stream| {
        &stream.metrics.dropped_rows_total
    }),
    ("streamcast_stream_refused_frames_total", "Publish frames answered with bad_frame or rejected.", |stream| {
        &stream.metrics.refused_frames_total
    }),
    ("streamcast_stream_sealed_rows_total", "Rows sealed into Parquet files.", |stream| {
        &stream.metrics.sealed_rows_total
    }),
    ("streamcast_stream_merged_files_total", "Parquet files that compaction has merged into larger ones.", |stream| {
        &stream.metrics.merged_files_total
    }),
    ("streamcast_stream_table_errors_total", "Failed maintenance passes of the stream.", |stream| {
        &stream.lake.errors_total
    }),
];

const STREAM_GAUGES: [PrometheusMetricDescriptor<SharedStreamState, AtomicI64>; 3] = [
    ("streamcast_stream_subscribers", "Subscribers connected to the stream.", |stream| &stream.subscribers),
    ("streamcast_stream_publishers", "Publishers connected to the stream.", |stream| &stream.publishers),
    ("streamcast_stream_queued_rows", "Rows of the stream queued for the writer.", |stream| &stream.queued_rows),
];

const KEY_INDEX_GAUGES: [PrometheusMetricDescriptor<SharedStreamState, AtomicU64>; 3] = [
    ("streamcast_stream_keys", "Distinct keys that a snapshot of the stream has.", |stream| {
        &stream.metrics.key_index.keys
    }),
    ("streamcast_stream_snapshot_bytes", "Memory for the latest row of every key.", |stream| {
        &stream.metrics.key_index.bytes
    }),
    ("streamcast_stream_snapshot_refused", "1 if the stream exceeds `max_keys` or `max_snapshot_bytes`.", |stream| {
        &stream.metrics.key_index.over_limit
    }),
];

fn each_shard(process: &ProcessState, make: impl Fn(MetricLabels, &ShardCounters) -> Metric) -> Vec<Metric> {
    let with_index = |(index, shard): (usize, &ShardCounters)| make(&[("shard", &index.to_string())], shard);
    process.metrics.shards.iter().enumerate().map(with_index).collect()
}

fn total(value: &AtomicU64) -> f64 {
    value.load(Relaxed) as f64
}

fn level(value: &AtomicI64) -> f64 {
    value.load(Relaxed) as f64
}

fn metric(labels: MetricLabels) -> Metric {
    let pair = |&(name, value): &(&str, &str)| {
        let mut pair = LabelPair::default();
        pair.set_name(name.to_owned());
        // Replace carriage returns in label values: the Prometheus text format has no escape for them, and they would
        // break the line.
        pair.set_value(value.replace('\r', "\u{fffd}"));
        pair
    };
    let mut metric = Metric::default();
    metric.set_label(labels.iter().map(pair).collect());
    metric
}

fn counter(labels: MetricLabels, value: f64) -> Metric {
    let mut inner = Counter::default();
    inner.set_value(value);
    let mut metric = metric(labels);
    metric.set_counter(inner);
    metric
}

fn gauge(labels: MetricLabels, value: f64) -> Metric {
    let mut inner = Gauge::default();
    inner.set_value(value);
    let mut metric = metric(labels);
    metric.set_gauge(inner);
    metric
}

/// Converts a histogram with power-of-two buckets to a Prometheus histogram. `bound` maps a bucket's index to its upper
/// bound, and the sum of the values is divided by `unit`.
fn histogram(counts: &Log2Histogram, bound: impl Fn(usize) -> f64, unit: f64) -> Metric {
    let mut below = 0;
    let mut buckets = Vec::with_capacity(counts.buckets.len());
    let last = counts.buckets.len() - 1;
    for (bits, count) in counts.buckets.iter().enumerate() {
        below += count.load(Relaxed);
        if bits < last {
            let mut bucket = Bucket::default();
            bucket.set_cumulative_count(below);
            bucket.set_upper_bound(bound(bits));
            buckets.push(bucket);
        }
    }
    let mut inner = Histogram::default();
    inner.set_bucket(buckets);
    inner.set_sample_count(below);
    inner.set_sample_sum(counts.sum.load(Relaxed) as f64 / unit);
    let mut metric = metric(&[]);
    metric.set_histogram(inner);
    metric
}

#[cfg(test)]
mod tests;
mod views;
