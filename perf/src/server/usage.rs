//! Reads the CPU time and memory of a process tree, and per-core busy and steal time, from `/proc`.

use std::fs;

use serde::{Deserialize, Serialize};

use crate::clock;

/// Cumulative CPU time of a server, in nanoseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CpuUsage {
    /// User plus system time of the server's process tree, including kernel network work done in its context. Exited
    /// children are counted in 10 ms ticks.
    pub process_ns: u64,
    /// Non-idle time of the server's cores, including other processes and kernel threads. Only differences are
    /// meaningful.
    pub cores_ns: u64,
    /// Usage of the threads that are still running.
    #[serde(default)]
    pub threads: ThreadUsage,
}

/// Cumulative counters of a server's threads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ThreadUsage {
    /// CPU time of streamcast-uring's writer; 0 for other servers.
    pub writer_ns: u64,
    /// CPU time of streamcast-uring's shards; 0 for other servers.
    pub shards_ns: u64,
    /// Voluntary and involuntary context switches of all threads.
    pub context_switches: u64,
}

impl ThreadUsage {
    fn of(processes: &[u32]) -> Self {
        let mut sum = Self::default();
        for task in processes.iter().flat_map(|pid| fs::read_dir(format!("/proc/{pid}/task"))).flatten().flatten() {
            let read = |file| fs::read_to_string(task.path().join(file)).unwrap_or_default();
            sum.add(&read("status"), || field(&read("schedstat"), ""));
        }
        sum
    }

    /// Adds the thread that has this `/proc` status.
    fn add(&mut self, status: &str, cpu_ns: impl FnOnce() -> u64) {
        self.context_switches +=
            field(status, "voluntary_ctxt_switches:") + field(status, "nonvoluntary_ctxt_switches:");
        if status.starts_with("Name:\tsc-writer") {
            self.writer_ns += cpu_ns();
        } else if status.starts_with("Name:\tshard-") {
            self.shards_ns += cpu_ns();
        }
    }

    fn since(self, before: Self) -> Self {
        Self {
            writer_ns: self.writer_ns.saturating_sub(before.writer_ns),
            shards_ns: self.shards_ns.saturating_sub(before.shards_ns),
            context_switches: self.context_switches.saturating_sub(before.context_switches),
        }
    }
}

impl CpuUsage {
    /// Reads the CPU time of process `root` and its descendants, and the busy time of `cores`.
    #[must_use]
    pub fn for_process_tree(root: u32, cores: &[usize]) -> Self {
        let processes = tree(root);
        let process_ns = processes.iter().copied().filter_map(process_cpu_ns).sum();
        Self { process_ns, cores_ns: core_busy_ns(cores), threads: ThreadUsage::of(&processes) }
    }

    /// Returns the CPU time consumed between the earlier reading `before` and this one.
    #[must_use]
    pub fn since(self, before: Self) -> Self {
        Self {
            process_ns: self.process_ns.saturating_sub(before.process_ns),
            cores_ns: self.cores_ns.wrapping_sub(before.cores_ns).cast_signed().max(0).cast_unsigned(),
            threads: self.threads.since(before.threads),
        }
    }
}

/// Memory usage of a process tree, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MemoryUsage {
    /// Sum of the resident set sizes (RSS); shared pages are counted once per process.
    pub resident_bytes: u64,
    /// Sum of the proportional set sizes (PSS); shared pages are split between the processes.
    pub proportional_bytes: u64,
    /// Sum of each process's peak RSS (`VmHWM`).
    pub peak_bytes: u64,
}

impl MemoryUsage {
    /// Converts bytes to MiB.
    #[must_use]
    pub fn mib(bytes: u64) -> f64 {
        bytes as f64 / f64::from(1 << 20)
    }

    /// Reads the memory usage of process `root` and its descendants.
    #[must_use]
    pub fn for_process_tree(root: u32) -> Self {
        let mut sum = Self::default();
        for pid in tree(root) {
            let text = fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap_or_default();
            sum.resident_bytes += kilobytes(&text, "Rss:");
            sum.proportional_bytes += kilobytes(&text, "Pss:");
            let text = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            sum.peak_bytes += kilobytes(&text, "VmHWM:");
        }
        sum
    }
}

/// Indexes of the idle, iowait and steal columns in the per-core lines of `/proc/stat`.
const NOT_BUSY_COLUMNS: &[usize] = &[3, 4, 7];
const STOLEN: &[usize] = &[7];

/// Returns the busy time of `cores` in nanoseconds since an arbitrary origin.
///
/// It is computed as elapsed minus idle time. The kernel measures idle time exactly but may sample busy time on timer
/// ticks, which aliases with a 1 kHz workload.
fn core_busy_ns(cores: &[usize]) -> u64 {
    let text = fs::read_to_string("/proc/stat").unwrap_or_default();
    (clock::now_ns() * cores.len() as u64).wrapping_sub(sum_stat_columns(&text, cores, NOT_BUSY_COLUMNS))
}

/// Returns the CPU steal time of `cores` since boot, in nanoseconds.
pub(crate) fn stolen_ns(cores: &[usize]) -> u64 {
    let text = fs::read_to_string("/proc/stat").unwrap_or_default();
    sum_stat_columns(&text, cores, STOLEN)
}

fn sum_stat_columns(stat: &str, cores: &[usize], kinds: &[usize]) -> u64 {
    let mut ticks = 0;
    for line in stat.lines() {
        let mut words = line.split_ascii_whitespace();
        let number = words.next().and_then(|word| word.strip_prefix("cpu")).and_then(|core| core.parse().ok());
        if number.is_some_and(|core: usize| cores.contains(&core)) {
            let columns: Vec<u64> = words.map(|word| word.parse().unwrap_or(0)).collect();
            ticks += kinds.iter().filter_map(|&at| columns.get(at)).sum::<u64>();
        }
    }
    ticks * tick_ns()
}

fn tick_ns() -> u64 {
    // SAFETY: `sysconf` takes an integer and accesses no caller memory.
    let per_second = unsafe { libc::sysconf(libc::_SC_CLK_TCK) };
    1_000_000_000 / u64::try_from(per_second).ok().filter(|&ticks| ticks > 0).unwrap_or(100)
}

/// Returns the CPU time of a process plus that of its reaped children, in nanoseconds.
fn process_cpu_ns(pid: u32) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    Some(own_cpu_ns(pid)? + child_cpu_ticks(&text)? * tick_ns())
}

/// Returns the CPU time of a process from its CPU clock, in nanoseconds.
fn own_cpu_ns(pid: u32) -> Option<u64> {
    let (mut id, mut time) = (0, libc::timespec { tv_sec: 0, tv_nsec: 0 });
    // SAFETY: `id` and `time` are valid for writes.
    let ok = unsafe {
        libc::clock_getcpuclockid(libc::pid_t::try_from(pid).ok()?, &raw mut id) == 0
            && libc::clock_gettime(id, &raw mut time) == 0
    };
    ok.then(|| time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64)
}

fn child_cpu_ticks(stat: &str) -> Option<u64> {
    // The command name may contain spaces and parentheses, so count fields from the last `)`.
    let columns: Vec<&str> = stat.get(stat.rfind(')')? + 1..)?.split_ascii_whitespace().collect();
    columns.get(13..15)?.iter().map(|word| word.parse::<u64>().ok()).sum()
}

/// Returns the pids of `root` and all its descendants.
pub(super) fn tree(root: u32) -> Vec<u32> {
    let mut found = vec![root];
    let mut at = 0;
    while let Some(&pid) = found.get(at) {
        at += 1;
        for task in fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten() {
            let children = fs::read_to_string(task.path().join("children")).unwrap_or_default();
            found.extend(children.split_ascii_whitespace().filter_map(|word| word.parse::<u32>().ok()));
        }
    }
    found
}

fn kilobytes(text: &str, key: &str) -> u64 {
    field(text, key) * 1024
}

/// Returns the number after `key` in the first line that starts with it, or 0.
fn field(text: &str, key: &str) -> u64 {
    let line = text.lines().find_map(|line| line.strip_prefix(key));
    line.and_then(|rest| rest.split_ascii_whitespace().next()?.parse::<u64>().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_are_summed_by_role() {
        let mut usage = ThreadUsage::default();
        for (name, cpu_ns) in [("sc-writer", 1), ("shard-0", 10), ("shard-1", 100), ("http", 1000)] {
            usage.add(&format!("Name:\t{name}\nvoluntary_ctxt_switches:\t3\nnonvoluntary_ctxt_switches:\t2\n"), || {
                cpu_ns
            });
        }
        assert_eq!(usage, ThreadUsage { writer_ns: 1, shards_ns: 110, context_switches: 20 });
    }

    #[test]
    fn stat_fields_are_parsed_after_any_command_name() {
        let stat = "7 (a) b (c) S 1 7 7 0 -1 4194560 1 0 0 0 10 20 3 4 20 0 1 0 5 6 7";
        assert_eq!(child_cpu_ticks(stat), Some(7));
        assert_eq!(child_cpu_ticks("7 (x) S 1"), None);
    }

    #[test]
    fn only_the_requested_cores_are_summed() {
        let stat = "cpu  9 9 9 9 9 9 9 9\ncpu0 1 2 3 100 100 4 5 6\ncpu1 10 0 0 1 1 0 0 7\n";
        assert_eq!(sum_stat_columns(stat, &[0], NOT_BUSY_COLUMNS), 206 * tick_ns());
        assert_eq!(sum_stat_columns(stat, &[0, 1], NOT_BUSY_COLUMNS), 215 * tick_ns());
        assert_eq!(sum_stat_columns(stat, &[0, 1], STOLEN), 13 * tick_ns());
    }

    #[test]
    fn this_process_uses_time_and_memory() {
        let mut value = 1u64;
        while CpuUsage::for_process_tree(std::process::id(), &[0]).process_ns == 0 {
            value = std::hint::black_box(value.wrapping_mul(3));
        }
        let memory = MemoryUsage::for_process_tree(std::process::id());
        assert!(memory.resident_bytes >= memory.proportional_bytes && memory.proportional_bytes > 100_000);
    }
}
