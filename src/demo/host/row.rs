//! Computes one row of the demo's host metrics stream from two samples of the kernel's counters.

use serde_json::{Value, json};

use super::sample::{CpuTicks, KernelCountersSample, RunQueueStats};

/// The `host` row for the interval between two samples taken `elapsed_s` seconds apart.
pub(super) fn row(event_us: i64, elapsed_s: f64, before: &KernelCountersSample, after: &KernelCountersSample) -> Value {
    let elapsed_s = elapsed_s.max(1e-3);
    let per_s = |before: u64, after: u64| rounded(after.saturating_sub(before) as f64 / elapsed_s, 1);
    let (run_queue_us, waiting_tasks) = waits(elapsed_s, before.run_queue, after.run_queue);
    let per_core: Vec<f64> = after
        .cores
        .iter()
        .enumerate()
        .map(|(core, now)| rounded(busy(before.cores.get(core).copied().unwrap_or_default(), *now), 4))
        .collect();
    let pressure = |index: usize| {
        let (then, now) = (before.pressure_us[index]?, after.pressure_us[index]?);
        Some(rounded((now.saturating_sub(then) as f64 / 1e6 / elapsed_s).min(1.0), 4))
    };
    let loopback = per_s(before.loopback.tx_bytes, after.loopback.tx_bytes);
    json!({
        "time": event_us,
        "busy": rounded(per_core.iter().sum::<f64>() / per_core.len().max(1) as f64, 4),
        "busy_per_core": per_core,
        "run_queue_us": run_queue_us,
        "waiting_tasks": waiting_tasks,
        "switches_per_s": per_s(before.switches, after.switches),
        "rx_bytes_per_s": per_s(before.network.rx_bytes, after.network.rx_bytes),
        "tx_bytes_per_s": per_s(before.network.tx_bytes, after.network.tx_bytes),
        "rx_packets_per_s": per_s(before.network.rx_packets, after.network.rx_packets),
        "tx_packets_per_s": per_s(before.network.tx_packets, after.network.tx_packets),
        "loopback_bytes_per_s": loopback,
        "memory_used_bytes": after.memory_used_bytes,
        "pressure_cpu": pressure(0),
        "pressure_io": pressure(1),
        "pressure_memory": pressure(2),
    })
}

/// CPU utilisation of one core between two samples, from 0 to 1.
fn busy(before: CpuTicks, after: CpuTicks) -> f64 {
    let all = after.total.saturating_sub(before.total);
    // Clamp the idle time to the interval, because the kernel's idle counter can go backwards by a tick.
    let idle = after.idle.saturating_sub(before.idle).min(all);
    if all == 0 { 0.0 } else { (all - idle) as f64 / all as f64 }
}

/// Returns the mean run-queue wait per timeslice in microseconds, and the mean number of waiting tasks.
fn waits(elapsed_s: f64, before: Option<RunQueueStats>, after: Option<RunQueueStats>) -> (Option<f64>, Option<f64>) {
    let (Some(before), Some(after)) = (before, after) else { return (None, None) };
    let waited_ns = after.waited_ns.saturating_sub(before.waited_ns) as f64;
    let timeslices = after.timeslices.saturating_sub(before.timeslices);
    let each_us = (timeslices > 0).then(|| rounded(waited_ns / 1e3 / timeslices as f64, 2));
    (each_us, Some(rounded(waited_ns / 1e9 / elapsed_s, 4)))
}

fn rounded(value: f64, decimals: i32) -> f64 {
    let scale = 10f64.powi(decimals);
    (value * scale).round() / scale
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::demo::host::sample::NetworkCounters;

    #[test]
    fn counters_become_rates_and_shares() {
        let before = KernelCountersSample {
            cores: vec![CpuTicks { idle: 0, total: 0 }, CpuTicks { idle: 50, total: 100 }],
            run_queue: Some(RunQueueStats { waited_ns: 0, timeslices: 0 }),
            pressure_us: [Some(0), None, Some(10)],
            ..KernelCountersSample::default()
        };
        let after = KernelCountersSample {
            cores: vec![CpuTicks { idle: 25, total: 100 }, CpuTicks { idle: 49, total: 200 }],
            switches: 1_000,
            run_queue: Some(RunQueueStats { waited_ns: 1_000_000_000, timeslices: 4_000 }),
            network: NetworkCounters { rx_bytes: 500, rx_packets: 5, tx_bytes: 50, tx_packets: 1 },
            loopback: NetworkCounters { tx_bytes: 1_000_000, ..NetworkCounters::default() },
            memory_used_bytes: 77,
            pressure_us: [Some(250_000), Some(1), Some(10)],
        };
        assert_eq!(
            row(9, 0.5, &before, &after),
            json!({
                "time": 9,
                "busy": 0.875,
                "busy_per_core": [0.75, 1.0],
                "run_queue_us": 250.0,
                "waiting_tasks": 2.0,
                "switches_per_s": 2_000.0,
                "rx_bytes_per_s": 1_000.0,
                "tx_bytes_per_s": 100.0,
                "rx_packets_per_s": 10.0,
                "tx_packets_per_s": 2.0,
                "loopback_bytes_per_s": 2_000_000.0,
                "memory_used_bytes": 77,
                "pressure_cpu": 0.5,
                "pressure_io": null,
                "pressure_memory": 0.0,
            })
        );
    }

    #[test]
    fn missing_counters_become_null() {
        let nothing = row(1, 0.0, &KernelCountersSample::default(), &KernelCountersSample::default());
        assert_eq!((&nothing["run_queue_us"], &nothing["busy"]), (&Value::Null, &json!(0.0)));
        assert_eq!(nothing["pressure_cpu"], Value::Null);
    }
}
