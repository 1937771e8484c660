//! Resource usage of this process and its threads, read from `/proc`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use rustix::process::{Resource, getrlimit};

/// Resource usage of this process. A field is `None` if the kernel does not report it.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct ProcessStats {
    /// Resident set size in bytes.
    pub resident_bytes: Option<u64>,
    /// Virtual memory size in bytes.
    pub virtual_bytes: Option<u64>,
    /// User and system CPU time of all threads in seconds.
    pub cpu_s: Option<f64>,
    /// Number of threads.
    pub threads: Option<u64>,
    /// Start time of the process in seconds since the Unix epoch.
    pub started_s: Option<f64>,
    /// Number of open file descriptors.
    pub open_fds: Option<u64>,
    /// Soft limit on open file descriptors; `None` if unlimited.
    pub max_fds: Option<u64>,
}

/// Reads the current resource usage of this process.
pub(crate) fn read() -> ProcessStats {
    let (ticks_per_s, page_bytes) = units();
    let mut stats = fs::read_to_string("/proc/self/stat")
        .ok()
        .and_then(|stat| parse_stat(&stat, ticks_per_s, page_bytes))
        .unwrap_or_default();
    stats.started_s = stats.started_s.zip(boot_time_s()).map(|(after_boot_s, boot_s)| boot_s + after_boot_s);
    stats.open_fds = fs::read_dir("/proc/self/fd").ok().map(|entries| entries.count().saturating_sub(1) as u64);
    stats.max_fds = getrlimit(Resource::Nofile).current;
    stats
}

/// Scheduler statistics summed over all threads with the same name.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ThreadStats {
    /// Thread name, which the kernel truncates to 15 bytes.
    pub name: String,
    /// Time spent on a CPU in seconds.
    pub running_s: f64,
    /// Time spent runnable but waiting for a CPU in seconds.
    pub waiting_s: f64,
}

/// A thread's running time and run-queue wait time, in seconds.
type SchedulerTimes = (f64, f64);

/// Cumulative scheduler times by thread name. Includes exited threads, so that the exported counters never decrease.
struct ThreadTimeTotals {
    by_name: BTreeMap<String, SchedulerTimes>,
    /// Last times read for each live thread, by thread id.
    last: BTreeMap<OsString, SchedulerTimes>,
}

static THREAD_TOTALS: Mutex<ThreadTimeTotals> =
    Mutex::new(ThreadTimeTotals { by_name: BTreeMap::new(), last: BTreeMap::new() });

/// Returns scheduler times by thread name. An exited thread contributes its last reading. Empty if the kernel has no
/// `schedstat` files.
pub(crate) fn threads() -> Vec<ThreadStats> {
    let mut totals = THREAD_TOTALS.lock().unwrap_or_else(PoisonError::into_inner);
    let last = std::mem::take(&mut totals.last);
    for thread in fs::read_dir("/proc/self/task").into_iter().flatten().flatten() {
        let read = |file| fs::read_to_string(thread.path().join(file)).ok();
        // The thread can exit between the two reads.
        let times = read("schedstat").and_then(|times| parse_schedstat(&times));
        let (Some(name), Some(now)) = (read("comm"), times) else { continue };
        // If a time has decreased, the thread id was reused by a new thread.
        let before = last.get(&thread.file_name()).filter(|before| before.0 <= now.0 && before.1 <= now.1);
        let before = before.copied().unwrap_or_default();
        let sum = totals.by_name.entry(name.trim_end().to_owned()).or_default();
        *sum = (sum.0 + (now.0 - before.0), sum.1 + (now.1 - before.1));
        totals.last.insert(thread.file_name(), now);
    }
    let stats =
        |(name, &(running_s, waiting_s)): (&String, _)| ThreadStats { name: name.clone(), running_s, waiting_s };
    totals.by_name.iter().map(stats).collect()
}

/// Time on a processor and time in a queue for one, in seconds (the kernel's Documentation/scheduler/sched-stats).
fn parse_schedstat(text: &str) -> Option<(f64, f64)> {
    let mut seconds = text.split_ascii_whitespace().map(|ns| ns.parse::<u64>().map(|ns| ns as f64 / 1e9));
    Some((seconds.next()?.ok()?, seconds.next()?.ok()?))
}

/// The fields of proc_pid_stat(5); `started_s` counts from boot.
fn parse_stat(stat: &str, ticks_per_s: f64, page_bytes: u64) -> Option<ProcessStats> {
    // The second field is the command in parentheses and may hold anything, so count from the last of them.
    let fields: Vec<&str> = stat.get(stat.rfind(')')? + 1..)?.split_ascii_whitespace().collect();
    let number = |field: usize| fields.get(field - 3).and_then(|text| text.parse::<u64>().ok());
    Some(ProcessStats {
        resident_bytes: number(24).map(|pages| pages * page_bytes),
        virtual_bytes: number(23),
        cpu_s: Some((number(14)? + number(15)?) as f64 / ticks_per_s),
        threads: number(20),
        started_s: number(22).map(|ticks| ticks as f64 / ticks_per_s),
        open_fds: None,
        max_fds: None,
    })
}

fn units() -> (f64, u64) {
    // SAFETY: sysconf only reads.
    let (ticks, page) = unsafe { (libc::sysconf(libc::_SC_CLK_TCK), libc::sysconf(libc::_SC_PAGESIZE)) };
    (if ticks > 0 { ticks as f64 } else { 100.0 }, u64::try_from(page).unwrap_or(4_096))
}

fn boot_time_s() -> Option<f64> {
    let stat = fs::read_to_string("/proc/stat").ok()?;
    stat.lines().find_map(|line| line.strip_prefix("btime ")).and_then(|text| text.trim().parse().ok())
}

/// Average number of cores used between two readings of wall time and CPU seconds.
pub(crate) fn cpu_cores(before: (Instant, Option<f64>), after: (Instant, Option<f64>)) -> Option<f64> {
    let elapsed_s = after.0.saturating_duration_since(before.0).as_secs_f64();
    let used_s = after.1? - before.1?;
    (elapsed_s > 0.0).then(|| (used_s / elapsed_s).max(0.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_with_spaces_and_parentheses_does_not_shift_the_fields() {
        let stat =
            "77 (a ) b) S 1 77 77 0 -1 4194560 1 0 0 0 150 50 0 0 20 0 9 0 12345 1000000 25 18446744073709551615 1";
        let stats = parse_stat(stat, 100.0, 4_096).expect("parsed");
        assert_eq!(stats.cpu_s, Some(2.0));
        assert_eq!(stats.threads, Some(9));
        assert_eq!(stats.started_s, Some(123.45));
        assert_eq!((stats.virtual_bytes, stats.resident_bytes), (Some(1_000_000), Some(25 * 4_096)));
        assert_eq!(parse_stat("nonsense", 100.0, 4_096), None);
    }

    #[test]
    fn thread_times_are_summed_by_name_and_survive_exit() {
        assert_eq!(parse_schedstat("1500000000 250000000 7\n"), Some((1.5, 0.25)));
        assert_eq!(parse_schedstat("1500000000\n"), None);
        let busy_for = |ms: u128| {
            let work = move || {
                let begun = Instant::now();
                while begun.elapsed().as_millis() < ms {
                    std::hint::spin_loop();
                }
                threads().into_iter().find(|thread| thread.name == "a-busy-thread").expect("this kernel tells")
            };
            std::thread::Builder::new().name("a-busy-thread".to_owned()).spawn(work).unwrap().join().unwrap()
        };
        let first = busy_for(100);
        assert!(first.running_s > 0.0 && first.waiting_s >= 0.0, "{first:?}");
        let second = busy_for(0);
        assert!(second.running_s >= first.running_s, "what one that has ended had stays: {first:?}, {second:?}");
    }

    #[test]
    fn this_process_can_be_read() {
        let stats = read();
        assert!(stats.resident_bytes.is_some_and(|bytes| bytes > 100_000));
        assert!(stats.open_fds.is_some_and(|count| count >= 3));
        let started = stats.started_s.expect("a start");
        let now = crate::http::monitoring::stats::unix_s(std::time::SystemTime::now());
        assert!((now - started) < 86_400.0 && started <= now + 2.0);
    }
}
