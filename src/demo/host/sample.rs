//! Samples kernel counters from /proc. Counters that the kernel does not provide are zero or `None`.

use std::fs;

/// Idle and total time of one core since boot, in clock ticks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct CpuTicks {
    pub idle: u64,
    pub total: u64,
}

/// Cumulative run-queue wait: system-wide, or of this process's threads if /proc/schedstat is missing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct RunQueueStats {
    pub waited_ns: u64,
    pub timeslices: u64,
}

/// Bytes and packets of network interfaces since boot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct NetworkCounters {
    pub rx_bytes: u64,
    pub rx_packets: u64,
    pub tx_bytes: u64,
    pub tx_packets: u64,
}

/// The kernel's counters at one instant.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct HostSample {
    pub cores: Vec<CpuTicks>,
    pub switches: u64,
    pub run_queue: Option<RunQueueStats>,
    /// Sum over all interfaces except loopback.
    pub network: NetworkCounters,
    pub loopback: NetworkCounters,
    pub memory_used_bytes: u64,
    /// Pressure stall (PSI) totals for CPU, I/O and memory, in microseconds.
    pub pressure_us: [Option<u64>; 3],
}

impl HostSample {
    /// Samples all counters.
    pub(super) fn take() -> Self {
        let text = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let (cores, switches) = parse_stat(&text("/proc/stat"));
        let (network, loopback) = parse_net_dev(&text("/proc/net/dev"));
        Self {
            cores,
            switches,
            run_queue: parse_schedstat(&text("/proc/schedstat")).or_else(own_threads),
            network,
            loopback,
            memory_used_bytes: parse_meminfo(&text("/proc/meminfo")),
            pressure_us: ["cpu", "io", "memory"].map(|name| parse_pressure(&text(&format!("/proc/pressure/{name}")))),
        }
    }
}

fn numbers(fields: &str) -> Vec<u64> {
    fields.split_ascii_whitespace().map_while(|field| field.parse().ok()).collect()
}

/// Parses per-core times and the context switch count from /proc/stat (proc_stat(5)).
pub(super) fn parse_stat(text: &str) -> (Vec<CpuTicks>, u64) {
    let mut cores = Vec::new();
    let mut switches = 0;
    for line in text.lines() {
        let Some((key, rest)) = line.split_once(' ') else { continue };
        if key == "ctxt" {
            switches = rest.trim().parse().unwrap_or(0);
        } else if key.len() > 3 && key.starts_with("cpu") {
            // Fields: user nice system idle iowait irq softirq steal. Guest time is included in the first two.
            let times = numbers(rest);
            let idle = times.iter().skip(3).take(2).sum();
            cores.push(CpuTicks { idle, total: times.iter().take(8).sum() });
        }
    }
    (cores, switches)
}

/// Sums /proc/schedstat over all cores. The last two of a core's nine fields are wait time in nanoseconds and
/// timeslices.
pub(super) fn parse_schedstat(text: &str) -> Option<RunQueueStats> {
    let mut sum: Option<RunQueueStats> = None;
    for line in text.lines().filter(|line| line.starts_with("cpu")) {
        let fields = numbers(line.split_once(' ')?.1);
        let (waited_ns, timeslices) = (*fields.get(7)?, *fields.get(8)?);
        let total = sum.get_or_insert_default();
        total.waited_ns += waited_ns;
        total.timeslices += timeslices;
    }
    sum
}

/// Sums the scheduler statistics of this process's threads, which many kernels provide even without /proc/schedstat.
fn own_threads() -> Option<RunQueueStats> {
    let mut sum: Option<RunQueueStats> = None;
    for thread in fs::read_dir("/proc/self/task").ok()?.flatten() {
        // A thread may have ended since it was listed.
        let text = fs::read_to_string(thread.path().join("schedstat")).unwrap_or_default();
        if let [_, waited_ns, timeslices] = numbers(&text)[..] {
            let total = sum.get_or_insert_default();
            total.waited_ns += waited_ns;
            total.timeslices += timeslices;
        }
    }
    sum
}

/// Parses /proc/net/dev into the sum of non-loopback interfaces, and loopback.
pub(super) fn parse_net_dev(text: &str) -> (NetworkCounters, NetworkCounters) {
    let (mut network, mut loopback) = (NetworkCounters::default(), NetworkCounters::default());
    for line in text.lines() {
        let Some((name, rest)) = line.split_once(':') else { continue };
        let fields = numbers(rest);
        if let [rx_bytes, rx_packets, _, _, _, _, _, _, tx_bytes, tx_packets, ..] = fields[..] {
            let total = if name.trim() == "lo" { &mut loopback } else { &mut network };
            total.rx_bytes += rx_bytes;
            total.rx_packets += rx_packets;
            total.tx_bytes += tx_bytes;
            total.tx_packets += tx_packets;
        }
    }
    (network, loopback)
}

/// Used memory in bytes: `MemTotal` minus `MemAvailable`.
pub(super) fn parse_meminfo(text: &str) -> u64 {
    let kib = |key: &str| text.lines().find_map(|line| numbers(line.strip_prefix(key)?).first().copied()).unwrap_or(0);
    kib("MemTotal:").saturating_sub(kib("MemAvailable:")) * 1_024
}

/// Parses the `some` total of a /proc/pressure file, in microseconds.
pub(super) fn parse_pressure(text: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix("some ")?.rsplit_once("total=")?.1.trim().parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_files_are_parsed() {
        let stat = "cpu  9 9 9 9 9 9 9 9 0 0\ncpu0 100 5 20 800 10 1 4 0 7 7\ncpu1 1 0 1 90 0 0 0 8 0 0\nintr 1 2\nctxt 4242\nbtime 1\n";
        let cores = vec![CpuTicks { idle: 810, total: 940 }, CpuTicks { idle: 90, total: 100 }];
        assert_eq!(parse_stat(stat), (cores, 4_242));
        let schedstat =
            "version 17\ntimestamp 1\ncpu0 0 0 0 0 0 0 5 700 10\ndomain0 1 2 3\ncpu1 0 0 0 0 0 0 6 300 30\n";
        assert_eq!(parse_schedstat(schedstat), Some(RunQueueStats { waited_ns: 1_000, timeslices: 40 }));
        let net = "Inter-|   Receive\n face |bytes\n    lo: 10 1 0 0 0 0 0 0 20 2 0 0 0 0 0 0\n  eth0:100 3 0 0 0 0 0 0 200 4 0 0 0 0 0 0\n\
                   eth1: 1 1 0 0 0 0 0 0 1 1 0 0 0 0 0 0\n";
        let (network, loopback) = parse_net_dev(net);
        assert_eq!(network, NetworkCounters { rx_bytes: 101, rx_packets: 4, tx_bytes: 201, tx_packets: 5 });
        assert_eq!(loopback.tx_bytes, 20);
        assert_eq!(parse_meminfo("MemTotal:  1000 kB\nMemFree: 1 kB\nMemAvailable:  400 kB\n"), 600 * 1_024);
        let pressure =
            "some avg10=0.10 avg60=0.00 avg300=0.00 total=987\nfull avg10=0.00 avg60=0.00 avg300=0.00 total=5\n";
        assert_eq!(parse_pressure(pressure), Some(987));
    }

    #[test]
    fn missing_or_malformed_files_yield_defaults() {
        for text in ["", "cpu0\n", "cpu0 x y\nlo:\nsome total=\nMemTotal: x\n", "cpu0 1 2 3\n"] {
            parse_stat(text);
            assert_eq!(parse_schedstat(text), None);
            assert_eq!(parse_net_dev(text), Default::default());
            assert_eq!(parse_meminfo(text), 0);
            assert_eq!(parse_pressure(text), None);
        }
    }

    #[test]
    fn this_machine_can_be_read() {
        let reading = HostSample::take();
        assert!(!reading.cores.is_empty() && reading.memory_used_bytes > 0);
        assert!(reading.run_queue.is_some() || fs::metadata("/proc/self/schedstat").is_err());
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").expect("a port");
        socket.send_to(&[0; 100], socket.local_addr().expect("an address")).expect("sent");
        assert!(HostSample::take().loopback.tx_bytes >= reading.loopback.tx_bytes + 100);
    }
}
