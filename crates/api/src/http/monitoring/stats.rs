//! The `/stats` document (`docs/reference/http-api.md`, "Statistics").

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use serde::Serialize;
use streamcast_sys::{ProcessState, SharedStreamState};

#[derive(Serialize)]
struct StatsResponseBody<'a> {
    served_at: f64,
    streams: Vec<StreamStatsEntry<'a>>,
}

#[derive(Serialize)]
struct StreamStatsEntry<'a> {
    name: &'a str,
    durable: bool,
    end_offset: Option<i64>,
    subscribers: i64,
    started_ts: f64,
    uptime_s: f64,
    last_send_ts: Option<f64>,
    last_send_age_s: Option<f64>,
}

/// Renders the statistics of the `visible` streams as compact JSON. `wall` and `now` are the current wall-clock and
/// monotonic times.
///
/// # Errors
/// Passes on serde's error, which cannot occur for these types.
pub(crate) fn document(
    process: &ProcessState,
    visible: impl Fn(&str) -> bool,
    wall: SystemTime,
    now: Instant,
) -> serde_json::Result<String> {
    let streams = process.streams();
    let listed =
        streams.iter().filter(|stream| !streamcast_proto::is_internal_stream(&stream.name) && visible(&stream.name));
    serde_json::to_string(&StatsResponseBody {
        served_at: unix_s(wall),
        streams: listed.map(|stream| entry(stream, now)).collect(),
    })
}

fn entry(stream: &SharedStreamState, now: Instant) -> StreamStatsEntry<'_> {
    let (started_wall, started) = stream.started;
    let uptime_s = now.saturating_duration_since(started).as_secs_f64();
    let last_send_us = stream.last_send_us.load(Relaxed);
    let last_send_after_s = stream.last_send_after_us.load(Relaxed) as f64 / 1e6;
    let sent = last_send_us > 0;
    StreamStatsEntry {
        name: &stream.name,
        durable: stream.durable,
        end_offset: stream.durable.then(|| stream.end_offset.load(Relaxed)),
        subscribers: stream.subscribers.load(Relaxed).max(0),
        started_ts: unix_s(started_wall),
        uptime_s,
        last_send_ts: sent.then_some(last_send_us as f64 / 1e6),
        last_send_age_s: sent.then_some((uptime_s - last_send_after_s).max(0.0)),
    }
}

/// Converts a wall-clock time to seconds since the Unix epoch; times before the epoch become 0.
pub(crate) fn unix_s(wall: SystemTime) -> f64 {
    wall.duration_since(UNIX_EPOCH).map_or(0.0, |since| since.as_secs_f64())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;

    #[test]
    fn document_has_the_documented_keys_order_and_types() {
        let process = ProcessState::new(1);
        let mut durable = SharedStreamState::new("r \"1\"", true, Some(4));
        let began = Instant::now();
        durable.started = (UNIX_EPOCH + Duration::from_secs(100), began);
        durable.subscribers = 2.into();
        durable.last_send_us = 103_500_000.into();
        durable.last_send_after_us = 3_500_000.into();
        let mut live = SharedStreamState::new("lv", false, None);
        live.started = (UNIX_EPOCH + Duration::from_millis(100_250), began);
        process.add_stream(Arc::new(durable));
        process.add_stream(Arc::new(SharedStreamState::new(streamcast_proto::CONSOLE_STREAM, false, None)));
        process.add_stream(Arc::new(live));
        let wall = UNIX_EPOCH + Duration::from_secs(105);
        assert_eq!(
            document(&process, |_| true, wall, began + Duration::from_secs(5)).expect("json"),
            concat!(
                r#"{"served_at":105.0,"streams":[{"name":"r \"1\"","durable":true,"end_offset":4,"subscribers":2,"#,
                r#""started_ts":100.0,"uptime_s":5.0,"last_send_ts":103.5,"last_send_age_s":1.5},"#,
                r#"{"name":"lv","durable":false,"end_offset":null,"subscribers":0,"#,
                r#""started_ts":100.25,"uptime_s":5.0,"last_send_ts":null,"last_send_age_s":null}]}"#
            )
        );
    }
}
