//! Builds one console sample: gauges as they are, and counters as rates since the previous sample.

use std::collections::HashMap;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Instant, SystemTime};

use serde_json::{Map, Value, json};
use streamcast_proto::is_internal_stream;
use streamcast_sys::{
    NodeRole, NodeStatus, ProcessState, ReplicationCounters, ShardCounters, SharedStreamState, WebSocketCloseCause,
};

use super::percentile::{HistogramBucketCounts, counts, difference, percentile};
use crate::http::monitoring::process;
use crate::http::monitoring::process::{ProcessStats, ThreadStats};
use crate::http::monitoring::stats::unix_s;

/// Maximum number of streams in a sample. The busiest are chosen if there are more.
pub(crate) const MAX_LISTED_STREAMS: usize = 256;

/// Counter values at the previous sample, from which rates are computed.
#[derive(Default)]
pub(crate) struct PreviousTelemetrySample {
    at: Option<Instant>,
    streams: HashMap<String, [u64; 2]>,
    shards: Vec<[u64; 4]>,
    writer: [u64; 3],
    commit_us: HistogramBucketCounts,
    cpu_s: Option<f64>,
}

/// Samples all telemetry now. Rates are 0 in the first sample.
///
/// Returns an object with `at` (seconds since the Unix epoch), `elapsed_s`, `streams`, `stream_count`, `unlisted` (sums
/// over the omitted streams), `shards`, `writer`, `closed` (totals by cause), `replication` and `process`. Rates end
/// in `_per_s`, `busy` is a fraction of one core, and unknown values are null.
pub(crate) fn sample(process: &ProcessState, previous: &mut PreviousTelemetrySample) -> Value {
    sample_at(process, previous, (SystemTime::now(), Instant::now()), process::read(), &process::threads())
}

fn sample_at(
    process: &ProcessState,
    previous: &mut PreviousTelemetrySample,
    (wall, now): (SystemTime, Instant),
    process_reading: ProcessStats,
    threads: &[ThreadStats],
) -> Value {
    let elapsed_s = previous.at.map(|before| now.saturating_duration_since(before).as_secs_f64());
    let clock = TelemetrySampleInterval { now, elapsed_s: elapsed_s.filter(|&elapsed_s| elapsed_s > 0.0) };
    let (listed, stream_count, unlisted) = streams(process, &mut previous.streams, clock);
    previous.shards.resize(process.metrics.shards.len(), [0; 4]);
    let shards: Vec<Value> = process
        .metrics
        .shards
        .iter()
        .zip(&mut previous.shards)
        .enumerate()
        .map(|(index, (shard, before))| {
            let thread = threads.iter().find(|thread| thread.name == format!("shard-{index}"));
            describe_shard(shard, thread, before, clock)
        })
        .collect();
    let writer = describe_writer(process, &mut previous.writer, &mut previous.commit_us, clock);
    let cpu_cores =
        previous.at.and_then(|before| process::cpu_cores((before, previous.cpu_s), (now, process_reading.cpu_s)));
    previous.at = Some(now);
    previous.cpu_s = process_reading.cpu_s;
    json!({
        "at": unix_s(wall),
        "elapsed_s": clock.elapsed_s,
        "streams": listed,
        "stream_count": stream_count,
        "unlisted": unlisted,
        "shards": shards,
        "writer": writer,
        "closed": closed(process),
        "replication": describe_replication(process.node.get(), &process.metrics.replication),
        "process": {
            "resident_bytes": process_reading.resident_bytes,
            "cpu_cores": cpu_cores,
            "open_fds": process_reading.open_fds,
            "max_fds": process_reading.max_fds,
            "started": process_reading.started_s,
        },
    })
}

#[derive(Clone, Copy)]
struct TelemetrySampleInterval {
    now: Instant,
    elapsed_s: Option<f64>,
}

impl TelemetrySampleInterval {
    /// Returns the per-second rate of a counter since `before`, and stores `total` in `before`.
    fn rate(self, before: &mut u64, total: u64) -> f64 {
        let delta = total.saturating_sub(std::mem::replace(before, total));
        self.elapsed_s.map_or(0.0, |elapsed_s| (delta as f64 / elapsed_s * 10.0).round() / 10.0)
    }
}

fn streams(
    process: &ProcessState,
    previous: &mut HashMap<String, [u64; 2]>,
    clock: TelemetrySampleInterval,
) -> (Vec<Value>, usize, Value) {
    let mut present = process.streams();
    present.retain(|stream| !is_internal_stream(&stream.name));
    let mut before = std::mem::take(previous);
    let mut described = Vec::with_capacity(present.len());
    for stream in &present {
        let totals = [stream.metrics.rows_total.load(Relaxed), stream.frame_bytes_total.load(Relaxed)];
        // Rates are computed from the previous telemetry sample, so they are 0 for a new stream and for a reopened
        // stream whose counters were reset.
        let mut previous_totals = before.remove(&stream.name).unwrap_or(totals);
        let rates = [0, 1].map(|index| clock.rate(&mut previous_totals[index], totals[index]));
        previous.insert(stream.name.clone(), totals);
        described.push((rates, totals[0], stream));
    }
    let stream_count = described.len();
    if stream_count > MAX_LISTED_STREAMS {
        described.sort_by(|one, other| other.0[0].total_cmp(&one.0[0]));
    }
    let (mut rows_per_s, mut subscribers, mut publishers) = (0.0_f64, 0_i64, 0_i64);
    for (rates, _, stream) in described.split_off(stream_count.min(MAX_LISTED_STREAMS)) {
        rows_per_s += rates[0];
        subscribers += stream.subscribers.load(Relaxed);
        publishers += stream.publishers.load(Relaxed);
    }
    let unlisted = json!({"rows_per_s": rows_per_s, "subscribers": subscribers, "publishers": publishers});
    let listed = described.into_iter().map(|(rates, rows, stream)| describe_stream(stream, rows, rates, clock.now));
    (listed.collect(), stream_count, unlisted)
}

fn describe_stream(stream: &SharedStreamState, rows: u64, rates: [f64; 2], now: Instant) -> Value {
    let since_start_s = now.saturating_duration_since(stream.started.1).as_secs_f64();
    let age_s = match stream.last_send_us.load(Relaxed) {
        0 => stream.last_row_us().map(|ts_us| unix_s(SystemTime::now()) - ts_us as f64 / 1e6),
        _ => Some(since_start_s - stream.last_send_after_us.load(Relaxed) as f64 / 1e6),
    };
    json!({
        "name": stream.name,
        "durable": stream.durable,
        "end_offset": stream.durable.then(|| stream.end_offset.load(Relaxed)),
        "rows_end": stream.durable.then(|| stream.rows_end(stream.end_offset.load(Relaxed))),
        "max_replay": Some(stream.max_replay.load(Relaxed)).filter(|rows| *rows < u64::MAX),
        "rows": rows,
        "rows_per_s": rates[0],
        "bytes_per_s": rates[1],
        "subscribers": stream.subscribers.load(Relaxed),
        "publishers": stream.publishers.load(Relaxed),
        "queued_rows": stream.queued_rows.load(Relaxed),
        "lag_frames": stream.take_lag(),
        "refused_frames": stream.metrics.refused_frames_total.load(Relaxed),
        "last_send_age_s": age_s.map(|age_s| (age_s.max(0.0) * 10.0).round() / 10.0),
        "sealed_end": stream.lake.sealed_end(),
        "published_end": stream.lake.published_end(),
        "evicted_end": stream.lake.evicted_end(),
        "unpublished_s": stream.lake.published_end().map(|_| stream.lake.lag_s(SystemTime::now()).round()),
        "unpublished_since_us": Some(stream.lake.unpublished_since_us.load(Relaxed)).filter(|since_us| *since_us > 0),
        "files": stream.lake.total_files(),
        "file_bytes": stream.lake.total_file_bytes(),
        "table_error": stream.lake.last_error().map(|(_, error)| error),
        "table_error_age_s": stream.lake.last_error().map(|(at, _)| at.elapsed().map_or(0.0, |age| age.as_secs_f64().round())),
    })
}

fn describe_shard(
    shard: &ShardCounters,
    thread: Option<&ThreadStats>,
    before: &mut [u64; 4],
    clock: TelemetrySampleInterval,
) -> Value {
    let core = shard.core_plus_one.load(Relaxed).checked_sub(1);
    let running_us = thread.map(|thread| (thread.running_s * 1e6) as u64);
    json!({
        "core": core,
        "busy": running_us.map(|us| (clock.rate(&mut before[3], us) / 1e4).round() / 100.0),
        "connections": shard.connections.load(Relaxed),
        "deliveries_per_s": clock.rate(&mut before[0], shard.delivered_frames_total.load(Relaxed)),
        "sent_bytes_per_s": clock.rate(&mut before[1], shard.sent_bytes_total.load(Relaxed)),
        "received_bytes_per_s": clock.rate(&mut before[2], shard.received_bytes_total.load(Relaxed)),
        "feeds": shard.feeds.load(Relaxed),
        "feed_bytes": shard.feed_bytes.load(Relaxed),
        "lag_frames": shard.max_lag_frames.load(Relaxed),
        "stalls": shard.stalls_total.load(Relaxed),
        "longest_turn_us": shard.loop_iteration_max_us.load(Relaxed),
    })
}

fn describe_writer(
    process: &ProcessState,
    before: &mut [u64; 3],
    commit_us: &mut HistogramBucketCounts,
    clock: TelemetrySampleInterval,
) -> Value {
    let (writer, load) = (&process.metrics.writer, &process.load);
    let seen = counts(&writer.commit_us);
    let new = difference(commit_us, &seen);
    *commit_us = seen;
    let at = |q: f64| percentile(&new, q).map(f64::round);
    json!({
        "commits_per_s": clock.rate(&mut before[0], load.commits_total.load(Relaxed)),
        "rows_per_s": clock.rate(&mut before[1], writer.rows_total.load(Relaxed)),
        "frames_per_s": clock.rate(&mut before[2], writer.frames_total.load(Relaxed)),
        "commit_p50_us": at(0.5),
        "commit_p99_us": at(0.99),
        "failed_commits": writer.failed_commits_total.load(Relaxed),
        "queued_bytes": load.queued_bytes.load(Relaxed),
        "wal_bytes": writer.wal_bytes.load(Relaxed),
        "journal_bytes": writer.journal_bytes.load(Relaxed),
    })
}

/// Null if replication is off.
fn describe_replication(node: NodeStatus, counters: &ReplicationCounters) -> Value {
    let role = match node.role {
        NodeRole::Leader => "leader",
        NodeRole::Follower | NodeRole::TakingOver => "follower",
        NodeRole::Standalone | NodeRole::Relay | NodeRole::Deposed => return Value::Null,
    };
    json!({
        "role": role,
        "epoch": counters.epoch.load(Relaxed),
        "position": counters.position.load(Relaxed),
        "lag_us": counters.lag_us.load(Relaxed),
        "unavailable": node.is_log_unavailable,
    })
}

fn closed(process: &ProcessState) -> Map<String, Value> {
    let total = |cause: WebSocketCloseCause| -> u64 {
        process.metrics.shards.iter().map(|shard| shard.closed_total[cause as usize].load(Relaxed)).sum()
    };
    WebSocketCloseCause::ALL.into_iter().map(|(cause, label)| (label.to_owned(), total(cause).into())).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;

    fn take(process: &ProcessState, previous: &mut PreviousTelemetrySample, now: Instant, cpu_s: f64) -> Value {
        let process_reading = ProcessStats { cpu_s: Some(cpu_s), ..ProcessStats::default() };
        let thread = ThreadStats { name: "shard-0".to_owned(), running_s: cpu_s, waiting_s: 0.0 };
        sample_at(process, previous, (SystemTime::now(), now), process_reading, &[thread])
    }

    #[test]
    fn totals_become_rates_over_the_time_that_passed() {
        let process = ProcessState::new(1);
        let stream = Arc::new(SharedStreamState::new("r", true, Some(1)));
        stream.metrics.rows_total.store(1_000, Relaxed);
        process.add_stream(stream.clone());
        let (mut previous, began) = (PreviousTelemetrySample::default(), Instant::now());
        let first = take(&process, &mut previous, began, 1.0);
        assert_eq!(first["streams"][0]["rows_per_s"], 0.0, "the first sample has no rate");
        assert_eq!(first["elapsed_s"], Value::Null);

        stream.metrics.rows_total.store(1_500, Relaxed);
        stream.metrics.peak_lag_frames.store(7, Relaxed);
        process.metrics.shards[0].delivered_frames_total.store(400, Relaxed);
        process.metrics.writer.commit_us.record(300);
        let second = take(&process, &mut previous, began + Duration::from_secs(2), 1.5);
        assert_eq!(second["streams"][0]["rows_per_s"], 250.0);
        assert_eq!(second["streams"][0]["lag_frames"], 7);
        assert_eq!(second["shards"][0]["deliveries_per_s"], 200.0);
        assert_eq!(second["process"]["cpu_cores"], 0.25);
        assert_eq!(second["shards"][0]["busy"], 0.25);
        assert!(second["writer"]["commit_p99_us"].as_f64().is_some_and(|us| (256.0..=512.0).contains(&us)));

        let third = take(&process, &mut previous, began + Duration::from_secs(3), 1.5);
        assert_eq!(third["streams"][0]["rows_per_s"], 0.0);
        assert_eq!(third["streams"][0]["lag_frames"], 0, "a peak is reported once");
        assert_eq!(third["writer"]["commit_p99_us"], Value::Null);

        stream.note_lag(9);
        assert_eq!([(); 3].map(|()| stream.take_lag()), [9, 9, 0], "a noted lag is reported for two samples");
    }

    #[test]
    fn only_the_busiest_streams_are_listed_and_internal_ones_never() {
        let process = ProcessState::new(1);
        process.add_stream(Arc::new(SharedStreamState::new(streamcast_proto::CONSOLE_STREAM, false, None)));
        let busy = Arc::new(SharedStreamState::new("busy", false, None));
        for number in 0..MAX_LISTED_STREAMS + 10 {
            process.add_stream(Arc::new(SharedStreamState::new(&format!("s{number}"), false, None)));
        }
        process.add_stream(busy.clone());
        let (mut previous, began) = (PreviousTelemetrySample::default(), Instant::now());
        take(&process, &mut previous, began, 0.0);
        busy.metrics.rows_total.store(10, Relaxed);
        let seen = take(&process, &mut previous, began + Duration::from_secs(1), 0.0);
        assert_eq!(seen["streams"].as_array().map(Vec::len), Some(MAX_LISTED_STREAMS));
        assert_eq!(seen["streams"][0]["name"], "busy");
        assert_eq!(seen["stream_count"], MAX_LISTED_STREAMS + 11);
        assert!(!seen.to_string().contains("_console"));
    }
}
