//! Samples kernel counters from /proc. Counters that the kernel does not provide are zero or `None`.

use std::fs;

use procfs::net::InterfaceDeviceStatus;
use procfs::process::Process;
use procfs::{CpuTime, FromRead as _, FromReadSI as _, KernelStats, Meminfo};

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
pub(super) struct KernelCountersSample {
    pub cores: Vec<CpuTicks>,
    pub switches: u64,
    pub run_queue: Option<RunQueueStats>,
    /// Network byte and packet counters, summed over all interfaces except loopback.
    pub network: NetworkCounters,
    pub loopback: NetworkCounters,
    pub memory_used_bytes: u64,
    /// Pressure stall (PSI) totals for CPU, I/O and memory, in microseconds.
    pub pressure_us: [Option<u64>; 3],
}

impl KernelCountersSample {
    /// Reads the current CPU, scheduler, network, memory and pressure counters from /proc.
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

/// Parses per-core times and the context switch count from /proc/stat (proc_stat(5)).
fn parse_stat(text: &str) -> (Vec<CpuTicks>, u64) {
    let ticks = |cpu: &CpuTime| {
        let idle = cpu.idle + cpu.iowait.unwrap_or(0);
        // Leave guest time out of the CPU total: /proc/stat already includes it in `user` and `nice`.
        let other: u64 = [cpu.irq, cpu.softirq, cpu.steal].into_iter().flatten().sum();
        CpuTicks { idle, total: idle + cpu.user + cpu.nice + cpu.system + other }
    };
    KernelStats::from_read(text.as_bytes(), procfs::current_system_info())
        .map(|stats| (stats.cpu_time.iter().map(ticks).collect(), stats.ctxt))
        .unwrap_or_default()
}

/// Sums /proc/schedstat, for which `procfs` has no parser, over all cores. The last two of a core's nine fields are
/// the wait time in nanoseconds and the number of timeslices.
fn parse_schedstat(text: &str) -> Option<RunQueueStats> {
    let mut sum: Option<RunQueueStats> = None;
    for line in text.lines().filter(|line| line.starts_with("cpu")) {
        let fields: Vec<u64> = line.split_ascii_whitespace().skip(1).map_while(|field| field.parse().ok()).collect();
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
    // Threads that exit while /proc is being read are left out of the scheduler statistics.
    for stats in Process::myself().ok()?.tasks().ok()?.filter_map(|task| task.ok()?.schedstat().ok()) {
        let total = sum.get_or_insert_default();
        total.waited_ns += stats.run_delay;
        total.timeslices += stats.pcount;
    }
    sum
}

/// Parses /proc/net/dev into the sum of non-loopback interfaces, and loopback.
fn parse_net_dev(text: &str) -> (NetworkCounters, NetworkCounters) {
    let (mut network, mut loopback) = (NetworkCounters::default(), NetworkCounters::default());
    for (name, device) in InterfaceDeviceStatus::from_read(text.as_bytes()).into_iter().flat_map(|devices| devices.0) {
        let total = if name == "lo" { &mut loopback } else { &mut network };
        total.rx_bytes += device.recv_bytes;
        total.rx_packets += device.recv_packets;
        total.tx_bytes += device.sent_bytes;
        total.tx_packets += device.sent_packets;
    }
    (network, loopback)
}

/// Used memory in bytes: `MemTotal` minus `MemAvailable`.
fn parse_meminfo(text: &str) -> u64 {
    Meminfo::from_read(text.as_bytes())
        .map_or(0, |memory| memory.mem_total.saturating_sub(memory.mem_available.unwrap_or(0)))
}

/// Parses the `some` total of a /proc/pressure file, in microseconds.
fn parse_pressure(text: &str) -> Option<u64> {
    // Parse only the `some` line of the pressure file, because `procfs::CpuPressure` also requires a `full` line, which
    // kernels before 5.13 do not write.
    let some = text.lines().find(|line| line.starts_with("some "))?;
    procfs::parse_pressure_record(some).ok().map(|record| record.total)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_files_are_parsed() {
        let stat = "cpu  9 9 9 9 9 9 9 9 0 0\ncpu0 100 5 20 800 10 1 4 0 7 7\ncpu1 1 0 1 90 0 0 0 8 0 0\nintr 1 2\nctxt 4242\nbtime 1\nprocesses 1\n";
        let cores = vec![CpuTicks { idle: 810, total: 940 }, CpuTicks { idle: 90, total: 100 }];
        assert_eq!(parse_stat(stat), (cores, 4_242));
        let schedstat =
            "version 17\ntimestamp 1\ncpu0 0 0 0 0 0 0 5 700 10\ndomain0 1 2 3\ncpu1 0 0 0 0 0 0 6 300 30\n";
        assert_eq!(parse_schedstat(schedstat), Some(RunQueueStats { waited_ns: 1_000, timeslices: 40 }));
        let net = "Inter-|   Receive\n face |bytes\n    lo: 10 1 0 0 0 0 0 0 20 2 0 0 0 0 0 0\n  eth0: 100 3 0 0 0 0 0 0 200 4 0 0 0 0 0 0\n\
                   eth1: 1 1 0 0 0 0 0 0 1 1 0 0 0 0 0 0\n";
        let (network, loopback) = parse_net_dev(net);
        assert_eq!(network, NetworkCounters { rx_bytes: 101, rx_packets: 4, tx_bytes: 201, tx_packets: 5 });
        assert_eq!(loopback.tx_bytes, 20);
        let required = "MemFree Buffers Cached SwapCached Active Inactive SwapTotal SwapFree Dirty Writeback Mapped Slab \
                        Committed_AS VmallocTotal VmallocUsed VmallocChunk";
        let others: String = required.split(' ').map(|key| format!("{key}: 1 kB\n")).collect();
        assert_eq!(parse_meminfo(&format!("MemTotal:  1000 kB\nMemAvailable:  400 kB\n{others}")), 600 * 1_024);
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
        let sample = KernelCountersSample::take();
        assert!(!sample.cores.is_empty() && sample.memory_used_bytes > 0);
        assert!(sample.run_queue.is_some() || fs::metadata("/proc/self/schedstat").is_err());
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").expect("a port");
        socket.send_to(&[0; 100], socket.local_addr().expect("an address")).expect("sent");
        assert!(KernelCountersSample::take().loopback.tx_bytes >= sample.loopback.tx_bytes + 100);
    }
}
