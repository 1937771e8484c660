//! Tests of the Prometheus text output.

use std::sync::Arc;

use super::*;

fn rendered(process: &ProcessState) -> String {
    render(process, true, Vec::new()).expect("text")
}

#[test]
fn counters_carry_shard_and_cause() {
    let process = ProcessState::new(2);
    process.metrics.shards[1].connections.store(7, Relaxed);
    process.metrics.shards[1].closed_total[WebSocketCloseCause::TooSlow as usize].store(3, Relaxed);
    process.metrics.shards[0].core_plus_one.store(5, Relaxed);
    let text = rendered(&process);
    for line in [
        r#"streamcast_connections{shard="1"} 7"#,
        r#"streamcast_connections_closed_total{shard="1",cause="too_slow"} 3"#,
        r#"streamcast_connections_closed_total{shard="0",cause="peer"} 0"#,
        r#"streamcast_shard_core{shard="0"} 4"#,
        r#"streamcast_shard_core{shard="1"} -1"#,
        "streamcast_ready 1",
    ] {
        assert!(text.lines().any(|found| found == line), "no {line} in {text}");
    }
    assert!(text.contains("# TYPE streamcast_connections_closed_total counter"));
}

#[test]
fn histograms_are_cumulative_and_in_seconds() {
    let process = ProcessState::new(1);
    for commit_us in [0, 300, 500, 3_000, u64::MAX >> 1] {
        process.metrics.writer.commit_us.record(commit_us);
    }
    process.metrics.writer.group_rows.record(1);
    process.metrics.writer.group_rows.record(100);
    let text = rendered(&process);
    for line in [
        r#"streamcast_commit_seconds_bucket{le="0.000256"} 1"#,
        r#"streamcast_commit_seconds_bucket{le="0.000512"} 3"#,
        r#"streamcast_commit_seconds_bucket{le="0.004096"} 4"#,
        r#"streamcast_commit_seconds_bucket{le="1073.741824"} 4"#,
        r#"streamcast_commit_seconds_bucket{le="+Inf"} 5"#,
        "streamcast_commit_seconds_count 5",
        r#"streamcast_group_rows_bucket{le="0"} 0"#,
        r#"streamcast_group_rows_bucket{le="1"} 1"#,
        r#"streamcast_group_rows_bucket{le="127"} 2"#,
        "streamcast_group_rows_sum 101",
    ] {
        assert!(text.lines().any(|found| found == line), "no {line} in {text}");
    }
}

#[test]
fn unusual_stream_names_stay_one_well_formed_line_each() {
    let process = ProcessState::new(1);
    for name in ["", "a b/c", "quote\"s", "back\\slash", "two\nlines", "cr\rlf", "é😀", "twice", "twice"] {
        let stream = SharedStreamState::new(name, false, None);
        stream.metrics.rows_total.store(1, Relaxed);
        process.add_stream(Arc::new(stream));
    }
    let text = rendered(&process);
    let mut rows: Vec<&str> = text.lines().filter(|line| line.starts_with("streamcast_stream_rows_total{")).collect();
    rows.sort_unstable();
    let expected = [
        r#"streamcast_stream_rows_total{stream=""} 1"#,
        r#"streamcast_stream_rows_total{stream="a b/c"} 1"#,
        r#"streamcast_stream_rows_total{stream="back\\slash"} 1"#,
        "streamcast_stream_rows_total{stream=\"cr\u{fffd}lf\"} 1",
        r#"streamcast_stream_rows_total{stream="quote\"s"} 1"#,
        r#"streamcast_stream_rows_total{stream="twice"} 1"#,
        r#"streamcast_stream_rows_total{stream="two\nlines"} 1"#,
        r#"streamcast_stream_rows_total{stream="é😀"} 1"#,
    ];
    assert_eq!(rows, expected);
    assert!(!text.contains("streamcast_stream_end_offset{"), "a non-durable stream has no end offset");
    assert!(text.ends_with('\n') && text.lines().all(|line| !line.is_empty()));
}
