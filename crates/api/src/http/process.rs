//! What the kernel knows of this process, from /proc.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use rustix::process::{Resource, getrlimit};

/// A reading of the process's own use of the machine. A figure the kernel would not tell is absent.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct ProcessReading {
    /// Resident memory, in bytes.
    pub resident_bytes: Option<u64>,
    /// Address space, in bytes.
    pub virtual_bytes: Option<u64>,
    /// User and system time of all threads, in seconds.
    pub cpu_s: Option<f64>,
    /// Threads.
    pub threads: Option<u64>,
    /// When the process began, in seconds since 1970.
    pub started_s: Option<f64>,
    /// Open descriptors.
    pub open_fds: Option<u64>,
    /// The soft limit on descriptors; absent if there is none.
    pub max_fds: Option<u64>,
}

/// The readings of one `ProcessReading` apart from the descriptors, which take a directory listing.
pub fn read() -> ProcessReading {
    let (ticks_per_s, page_bytes) = units();
    let mut reading = fs::read_to_string("/proc/self/stat")
        .ok()
        .and_then(|stat| parse_stat(&stat, ticks_per_s, page_bytes))
        .unwrap_or_default();
    reading.started_s = reading.started_s.zip(boot_time_s()).map(|(after_boot_s, boot_s)| boot_s + after_boot_s);
    reading.open_fds = fs::read_dir("/proc/self/fd").ok().map(|entries| entries.count().saturating_sub(1) as u64);
    reading.max_fds = getrlimit(Resource::Nofile).current;
    reading
}

/// What the scheduler says of all threads of one name.
#[derive(Debug, Clone, PartialEq)]
pub struct ThreadReading {
    /// The name, 15 bytes of it at most.
    pub name: String,
    /// Time on a processor, in seconds.
    pub running_s: f64,
    /// Time in which a thread could have run and another had the processor, in seconds.
    pub waiting_s: f64,
}

/// Seconds of running and of waiting.
type Times = (f64, f64);

/// What was read of threads so far. Threads come and go, and a sum over those that are there would fall.
struct Account {
    by_name: BTreeMap<String, Times>,
    /// The last reading of those that were there, by id.
    last: BTreeMap<OsString, Times>,
}

static ACCOUNT: Mutex<Account> = Mutex::new(Account { by_name: BTreeMap::new(), last: BTreeMap::new() });

/// The threads of this process by name, those that have ended with what they had when they were read last; none where the kernel
/// keeps no such account.
pub fn threads() -> Vec<ThreadReading> {
    let mut account = ACCOUNT.lock().unwrap_or_else(PoisonError::into_inner);
    let last = std::mem::take(&mut account.last);
    for thread in fs::read_dir("/proc/self/task").into_iter().flatten().flatten() {
        let read = |file| fs::read_to_string(thread.path().join(file)).ok();
        // One may end between the two.
        let times = read("schedstat").and_then(|times| parse_schedstat(&times));
        let (Some(name), Some(now)) = (read("comm"), times) else { continue };
        // With less than before it is another thread that has got this id.
        let before = last.get(&thread.file_name()).filter(|before| before.0 <= now.0 && before.1 <= now.1);
        let before = before.copied().unwrap_or_default();
        let sum = account.by_name.entry(name.trim_end().to_owned()).or_default();
        *sum = (sum.0 + (now.0 - before.0), sum.1 + (now.1 - before.1));
        account.last.insert(thread.file_name(), now);
    }
    let reading =
        |(name, &(running_s, waiting_s)): (&String, _)| ThreadReading { name: name.clone(), running_s, waiting_s };
    account.by_name.iter().map(reading).collect()
}

/// Time on a processor and time in a queue for one, in seconds (the kernel's Documentation/scheduler/sched-stats).
fn parse_schedstat(text: &str) -> Option<(f64, f64)> {
    let mut seconds = text.split_ascii_whitespace().map(|ns| ns.parse::<u64>().map(|ns| ns as f64 / 1e9));
    Some((seconds.next()?.ok()?, seconds.next()?.ok()?))
}

/// The fields of proc_pid_stat(5); `started_s` counts from boot.
fn parse_stat(stat: &str, ticks_per_s: f64, page_bytes: u64) -> Option<ProcessReading> {
    // The second field is the command in parentheses and may hold anything, so count from the last of them.
    let fields: Vec<&str> = stat.get(stat.rfind(')')? + 1..)?.split_ascii_whitespace().collect();
    let number = |field: usize| fields.get(field - 3).and_then(|text| text.parse::<u64>().ok());
    Some(ProcessReading {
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

/// The share of one processor that the process used between two readings.
pub fn cpu_cores(before: (Instant, Option<f64>), after: (Instant, Option<f64>)) -> Option<f64> {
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
        let reading = parse_stat(stat, 100.0, 4_096).expect("parsed");
        assert_eq!(reading.cpu_s, Some(2.0));
        assert_eq!(reading.threads, Some(9));
        assert_eq!(reading.started_s, Some(123.45));
        assert_eq!((reading.virtual_bytes, reading.resident_bytes), (Some(1_000_000), Some(25 * 4_096)));
        assert_eq!(parse_stat("nonsense", 100.0, 4_096), None);
    }

    #[test]
    fn threads_are_told_by_name_and_what_they_had_of_a_processor() {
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
        let reading = read();
        assert!(reading.resident_bytes.is_some_and(|bytes| bytes > 100_000));
        assert!(reading.open_fds.is_some_and(|count| count >= 3));
        let started = reading.started_s.expect("a start");
        let now = crate::http::stats::unix_s(std::time::SystemTime::now());
        assert!((now - started) < 86_400.0 && started <= now + 2.0);
    }
}
