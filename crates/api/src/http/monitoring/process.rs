//! Resource usage of this process and its threads, read from `/proc`.

use std::collections::BTreeMap;
use std::fs;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use procfs::process::{Process, Schedstat, Stat};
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
    // Subtract the descriptor that is opened to list `/proc/self/fd`. `Process::fd_count` is not used, because it
    // overcounts by an amount that depends on the kernel.
    let open_fds = fs::read_dir("/proc/self/fd").ok().map(|entries| entries.count().saturating_sub(1) as u64);
    let stats = Process::myself().and_then(|process| process.stat()).map(|stat| {
        from_stat(&stat, procfs::ticks_per_second() as f64, procfs::page_size(), procfs::boot_time_secs().ok())
    });
    ProcessStats { open_fds, max_fds: getrlimit(Resource::Nofile).current, ..stats.unwrap_or_default() }
}

/// Converts the clock ticks and pages of `/proc/self/stat` to seconds and bytes.
fn from_stat(stat: &Stat, ticks_per_s: f64, page_bytes: u64, boot_time_s: Option<u64>) -> ProcessStats {
    ProcessStats {
        resident_bytes: Some(stat.rss * page_bytes),
        virtual_bytes: Some(stat.vsize),
        cpu_s: Some((stat.utime + stat.stime) as f64 / ticks_per_s),
        threads: u64::try_from(stat.num_threads).ok(),
        started_s: boot_time_s.map(|boot_s| boot_s as f64 + stat.starttime as f64 / ticks_per_s),
        open_fds: None,
        max_fds: None,
    }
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
    last: BTreeMap<i32, SchedulerTimes>,
}

static THREAD_TOTALS: Mutex<ThreadTimeTotals> =
    Mutex::new(ThreadTimeTotals { by_name: BTreeMap::new(), last: BTreeMap::new() });

/// Returns scheduler times by thread name. An exited thread contributes its last reading. Empty if the kernel has no
/// `schedstat` files.
pub(crate) fn threads() -> Vec<ThreadStats> {
    let mut totals = THREAD_TOTALS.lock().unwrap_or_else(PoisonError::into_inner);
    let last = std::mem::take(&mut totals.last);
    for thread in Process::myself().and_then(|process| process.tasks()).into_iter().flatten().flatten() {
        // Skip a thread that exits while its `/proc` files are being read.
        let (Ok(schedstat), Ok(stat)) = (thread.schedstat(), thread.stat()) else { continue };
        let now = scheduler_times(&schedstat);
        // If a thread's cumulative scheduler time has decreased, its id was reused by a new thread, so count from zero.
        let before = last.get(&thread.tid).filter(|before| before.0 <= now.0 && before.1 <= now.1);
        let before = before.copied().unwrap_or_default();
        let sum = totals.by_name.entry(stat.comm).or_default();
        *sum = (sum.0 + (now.0 - before.0), sum.1 + (now.1 - before.1));
        totals.last.insert(thread.tid, now);
    }
    let stats =
        |(name, &(running_s, waiting_s)): (&String, _)| ThreadStats { name: name.clone(), running_s, waiting_s };
    totals.by_name.iter().map(stats).collect()
}

fn scheduler_times(schedstat: &Schedstat) -> SchedulerTimes {
    (schedstat.sum_exec_runtime as f64 / 1e9, schedstat.run_delay as f64 / 1e9)
}

/// Average number of cores used between two readings of wall time and CPU seconds.
pub(crate) fn cpu_cores(before: (Instant, Option<f64>), after: (Instant, Option<f64>)) -> Option<f64> {
    let elapsed_s = after.0.saturating_duration_since(before.0).as_secs_f64();
    let used_s = after.1? - before.1?;
    (elapsed_s > 0.0).then(|| (used_s / elapsed_s).max(0.0))
}

#[cfg(test)]
mod tests {
    use procfs::FromRead as _;

    use super::*;

    fn parse_stat(text: &str) -> Option<ProcessStats> {
        Stat::from_read(text.as_bytes()).ok().map(|stat| from_stat(&stat, 100.0, 4_096, Some(0)))
    }

    fn parse_schedstat(text: &str) -> Option<SchedulerTimes> {
        Schedstat::from_read(text.as_bytes()).ok().as_ref().map(scheduler_times)
    }

    #[test]
    fn a_command_with_spaces_and_parentheses_does_not_shift_the_fields() {
        let stat = "77 (a ) b) S 1 77 77 0 -1 4194560 1 0 0 0 150 50 0 0 20 0 9 0 12345 1000000 25 18446744073709551615 \
                    1 0 0 0 0 0 0 0 0 0 0 0";
        let stats = parse_stat(stat).expect("parsed");
        assert_eq!(stats.cpu_s, Some(2.0));
        assert_eq!(stats.threads, Some(9));
        assert_eq!(stats.started_s, Some(123.45));
        assert_eq!((stats.virtual_bytes, stats.resident_bytes), (Some(1_000_000), Some(25 * 4_096)));
        assert_eq!(parse_stat("nonsense"), None);
    }

    #[test]
    fn thread_times_are_summed_by_name_and_survive_exit() {
        assert_eq!(parse_schedstat("1500000000 250000000 7\n"), Some((1.5, 0.25)));
        assert_eq!(parse_schedstat("1500000000\n"), None);
        let busy_for = |ms: u128| {
            let work = move || {
                let started = Instant::now();
                while started.elapsed().as_millis() < ms {
                    std::hint::spin_loop();
                }
                threads().into_iter().find(|thread| thread.name == "a-busy-thread").expect("kernel provides schedstat")
            };
            std::thread::Builder::new().name("a-busy-thread".to_owned()).spawn(work).unwrap().join().unwrap()
        };
        let first = busy_for(100);
        assert!(first.running_s > 0.0 && first.waiting_s >= 0.0, "{first:?}");
        let second = busy_for(0);
        assert!(
            second.running_s >= first.running_s,
            "time of an exited thread must be retained: {first:?}, {second:?}"
        );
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
