//! CPU placement: parses core lists, assigns cores to shards, writer and background threads, and sets thread affinity
//! and priority.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io;
use std::sync::{Once, OnceLock};

/// Core placement options, as given on the command line or in the configuration file.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CpuAffinityOptions {
    /// `--cores`: a list such as `0-3,6`, or `all`. Defaults to the first eight allowed cores.
    pub cores: Option<String>,
    /// `--writer-core`: the writer's core. Defaults to the last core of `cores`.
    pub writer_core: Option<usize>,
    /// `--background-cores`: cores for HTTP, replay readers and maintenance.
    pub background_cores: Option<String>,
}

/// Assignment of threads to CPU cores. All assigned cores are in the process's cpuset, and every role has at least one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ThreadCpuAssignment {
    /// Core of each shard, by shard index.
    pub shards: Vec<usize>,
    /// Core of the journal writer. May also be a shard's core.
    pub writer: usize,
    /// Cores of the background threads.
    pub background: Vec<usize>,
    /// CPU cores that were requested in the configuration but are not used, because they are outside the process's
    /// cpuset.
    pub unavailable: Vec<usize>,
}

impl ThreadCpuAssignment {
    /// Whether background threads share a core with a shard or the writer.
    #[must_use]
    pub fn shares_background(&self) -> bool {
        self.background.iter().any(|core| *core == self.writer || self.shards.contains(core))
    }

    /// Whether the shard with this index may busy-poll. It would starve background threads on its core, which have a
    /// low priority. A writer on its core preempts it.
    #[must_use]
    pub fn may_shard_spin(&self, shard: usize) -> bool {
        self.shards.get(shard).is_some_and(|core| !self.background.contains(core))
    }

    /// Whether the writer may busy-poll, which needs a core that no other thread of the broker uses.
    #[must_use]
    pub fn may_writer_spin(&self) -> bool {
        !self.shards.contains(&self.writer) && !self.background.contains(&self.writer)
    }
}

/// The kind of thread that a core option applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PinnedThreadKind {
    /// The shard (event loop) threads, whose CPU cores are set with `--cores`.
    Shards,
    /// The journal writer thread, whose CPU core is set with `--writer-core`.
    Writer,
    /// The background threads, whose CPU cores are set with `--background-cores`.
    Background,
}

impl PinnedThreadKind {
    /// The configuration key and command-line flag, for error messages.
    const fn names(self) -> &'static str {
        match self {
            Self::Shards => "`cores` (--cores)",
            Self::Writer => "`writer_core` (--writer-core)",
            Self::Background => "`background_cores` (--background-cores)",
        }
    }
}

/// Invalid or unsatisfiable core options.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, miette::Diagnostic)]
pub enum CpuAssignmentError {
    /// Error: a list of CPU cores, such as `0-3,6`, cannot be parsed.
    #[error("invalid core list `{list}`: {reason}")]
    #[diagnostic(code(invalid_core_list), help("Use core numbers and ranges such as `0-3,6`, or `all`."))]
    InvalidList {
        /// The core list as the user wrote it.
        list: String,
        /// Description of the syntax error in the list of CPU cores.
        reason: String,
    },
    /// Error: none of the CPU cores requested for one kind of thread is in the process's cpuset.
    #[error("none of the cores {requested} in {} is available (allowed: {allowed})", .role.names())]
    #[diagnostic(
        code(cores_unavailable),
        help("The cores are outside the process's cpuset. Choose others, or widen the cpuset (taskset, cgroup).")
    )]
    NoneAvailable {
        /// The kind of thread for which no requested core is available.
        role: PinnedThreadKind,
        /// The CPU cores that were requested, formatted like `0-3,6`.
        requested: String,
        /// The process's cpuset, as a core list.
        allowed: String,
    },
}

/// Number of cores from which one is reserved for background threads by default.
const MIN_CORES_FOR_BACKGROUND_CORE: usize = 4;

/// Highest valid core number: the kernel's limit on x86-64.
const MAX_CORE: usize = 8191;

/// Parses a core list such as `0-3,6`, or `all` for every core in `allowed`. Keeps the given order and removes
/// duplicates.
///
/// # Errors
/// [`CpuAssignmentError::InvalidList`] if the syntax is wrong or a number is above 8191.
pub fn parse_core_list(list: &str, allowed: &[usize]) -> Result<Vec<usize>, CpuAssignmentError> {
    let bad = |reason: &str| CpuAssignmentError::InvalidList { list: list.to_owned(), reason: reason.to_owned() };
    if list.trim().eq_ignore_ascii_case("all") {
        return Ok(allowed.to_vec());
    }
    let number = |text: &str| -> Result<usize, CpuAssignmentError> {
        let text = text.trim();
        if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(bad(&format!("`{text}` is not a number")));
        }
        text.parse().ok().filter(|core| *core <= MAX_CORE).ok_or_else(|| bad(&format!("{text} is above {MAX_CORE}")))
    };
    let mut cores = Vec::new();
    for part in list.split(',') {
        let (first, last) = match part.split_once('-') {
            Some((first, last)) => (number(first)?, number(last)?),
            None => (number(part)?, number(part)?),
        };
        if first > last {
            return Err(bad(&format!("the range {first}-{last} runs backwards")));
        }
        for core in first..=last {
            if !cores.contains(&core) {
                cores.push(core);
            }
        }
    }
    Ok(cores)
}

/// Formats cores as a sorted list with ranges, such as `0-3,6`.
#[must_use]
pub fn format_core_list(cores: &[usize]) -> String {
    let sorted: Vec<usize> = cores.iter().copied().collect::<BTreeSet<_>>().into_iter().collect();
    let mut text = String::new();
    let mut index = 0;
    while index < sorted.len() {
        let first = sorted[index];
        let mut last = first;
        while index + 1 < sorted.len() && sorted[index + 1] == last + 1 {
            index += 1;
            last = sorted[index];
        }
        index += 1;
        let comma = if text.is_empty() { "" } else { "," };
        let _ = if first == last { write!(text, "{comma}{first}") } else { write!(text, "{comma}{first}-{last}") };
    }
    text
}

/// Returns the cores that the calling thread may run on (`sched_getaffinity`), ascending.
#[must_use]
pub fn allowed_cores() -> Vec<usize> {
    let mut cores: Vec<usize> =
        core_affinity::get_core_ids().unwrap_or_default().into_iter().map(|core| core.id).collect();
    cores.sort_unstable();
    if cores.is_empty() { allowed_cores_from_proc().unwrap_or_else(|| vec![0]) } else { cores }
}

/// Reads the allowed cores from /proc, for kernels whose CPU mask is too large for `cpu_set_t`. Omits cores that
/// threads cannot be pinned to.
fn allowed_cores_from_proc() -> Option<Vec<usize>> {
    let status = std::fs::read_to_string("/proc/thread-self/status").ok()?;
    let mut cores =
        parse_core_list(status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"))?, &[]).ok()?;
    cores.retain(|core| *core < libc::CPU_SETSIZE as usize);
    (!cores.is_empty()).then_some(cores)
}

/// Assigns cores to shards, the writer and background threads. `allowed` is the process's cpuset.
///
/// - The writer gets the last requested core, and each other one runs a shard. A single core is shared by both.
/// - With `writer_core`, every requested core runs a shard.
/// - Background threads get `background_cores`, or else the allowed cores that were not requested. If there are none
///   and at least four cores are usable, they get the second to last instead of a shard. With fewer cores, or with
///   `writer_core`, they share the writer's.
///
/// # Errors
/// If a core list is invalid, or an option names no core in `allowed`.
///
/// # Examples
///
/// ```
/// use streamcast_sys::{CpuAffinityOptions, plan_cores};
///
/// let plan = plan_cores(&CpuAffinityOptions::default(), &[0, 1, 2, 3])?;
/// assert_eq!((plan.shards, plan.background, plan.writer), (vec![0, 1], vec![2], 3));
/// # Ok::<(), streamcast_sys::CpuAssignmentError>(())
/// ```
pub fn plan_cores(request: &CpuAffinityOptions, allowed: &[usize]) -> Result<ThreadCpuAssignment, CpuAssignmentError> {
    let requested = match &request.cores {
        Some(list) => parse_core_list(list, allowed)?,
        None => default_cores(allowed),
    };
    let mut unavailable = Vec::new();
    let mut keep = |cores: Vec<usize>| -> Vec<usize> {
        cores
            .into_iter()
            .filter(|core| {
                let is_allowed = allowed.contains(core);
                if !is_allowed && !unavailable.contains(core) {
                    unavailable.push(*core);
                }
                is_allowed
            })
            .collect()
    };
    let none = |role, requested: &[usize]| CpuAssignmentError::NoneAvailable {
        role,
        requested: format_core_list(requested),
        allowed: format_core_list(allowed),
    };
    let usable = keep(requested.clone());
    let Some(&last) = usable.last() else { return Err(none(PinnedThreadKind::Shards, &requested)) };
    let (writer, mut shards) = match request.writer_core {
        // A core given with `--writer-core` still runs a shard if it is also in `--cores`. To dedicate it to the
        // writer, the operator must leave it out of `--cores`.
        Some(core) => {
            (*keep(vec![core]).first().ok_or_else(|| none(PinnedThreadKind::Writer, &[core]))?, usable.clone())
        }
        None if usable.len() == 1 => (last, usable.clone()),
        None => (last, usable.iter().copied().filter(|core| *core != last).collect()),
    };
    let background = match &request.background_cores {
        Some(list) => {
            let requested = parse_core_list(list, allowed)?;
            let kept = keep(requested.clone());
            if kept.is_empty() {
                return Err(none(PinnedThreadKind::Background, &requested));
            }
            kept
        }
        None => {
            let spare: Vec<usize> =
                allowed.iter().copied().filter(|core| !usable.contains(core) && *core != writer).collect();
            if !spare.is_empty() {
                spare
            } else if request.writer_core.is_none() && usable.len() >= MIN_CORES_FOR_BACKGROUND_CORE {
                shards.split_off(shards.len() - 1)
            } else {
                vec![writer]
            }
        }
    };
    Ok(ThreadCpuAssignment { shards, writer, background, unavailable })
}

/// Default for `--cores`: at most eight cores of the cpuset, so that an unconfigured broker does not occupy a large
/// host.
fn default_cores(allowed: &[usize]) -> Vec<usize> {
    const MAX_DEFAULT_CORES: usize = 8;
    allowed.iter().copied().take(MAX_DEFAULT_CORES).collect()
}

/// Pins the calling thread to one core. Returns `false` on failure.
pub fn pin_current_thread(core: usize) -> bool {
    core_affinity::set_for_current(core_affinity::CoreId { id: core })
}

/// Restricts the calling thread, and threads it spawns later, to `cores`. Returns `false` on failure.
pub fn confine_current_thread(cores: &[usize]) -> bool {
    // SAFETY: an all-zero `cpu_set_t` is valid, indices are checked against its size, and the system call only reads
    // it.
    unsafe {
        let mut set: libc::cpu_set_t = std::mem::zeroed();
        for core in cores {
            if *core < libc::CPU_SETSIZE as usize {
                libc::CPU_SET(*core, &mut set);
            }
        }
        libc::sched_setaffinity(0, std::mem::size_of::<libc::cpu_set_t>(), &set) == 0
    }
}

/// Like [`confine_current_thread`], but logs the first failure in the process as a warning. An empty list leaves the
/// affinity unchanged.
pub fn try_pin_current_thread(cores: &[usize]) {
    static WARNING: Once = Once::new();
    if !cores.is_empty() && !confine_current_thread(cores) {
        let error = io::Error::last_os_error();
        WARNING.call_once(|| tracing::warn!(?cores, %error, "cannot set the CPU affinity; threads run unpinned"));
    }
}

/// Scheduling class of a background thread, which sets its weight on a core shared with a shard or the writer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackgroundNiceLevel {
    /// Nice +10, a tenth of a shard's weight. For work such as sealing that must keep up under sustained load.
    Maintenance,
    /// Nice +14, a twentieth of a shard's weight. Replays keep making progress with little effect on live subscribers.
    Replay,
    /// Nice +19, the lowest weight. For work that can use leftover time; a waking shard preempts it immediately.
    Lowest,
}

impl BackgroundNiceLevel {
    /// Niceness increment. Each step changes the scheduler weight by a factor of 1.25.
    const fn niceness(self) -> libc::c_int {
        match self {
            Self::Maintenance => 10,
            Self::Replay => 14,
            Self::Lowest => 19,
        }
    }
}

/// Makes the calling thread a background thread: `SCHED_BATCH`, a short time slice, and a niceness relative
/// to that of the process. Failure is only logged.
pub fn lower_thread_priority(class: BackgroundNiceLevel) {
    // Record the process's original niceness on the first call. New threads inherit their parent's niceness, so adding
    // to the current value could lower a thread's priority twice.
    static PROCESS_NICENESS: OnceLock<libc::c_int> = OnceLock::new();
    let base = *PROCESS_NICENESS.get_or_init(niceness);
    // SAFETY: an all-zero sched_attr is valid.
    let mut attributes: libc::sched_attr = unsafe { std::mem::zeroed() };
    attributes.size = size_of::<libc::sched_attr>() as u32;
    // A `SCHED_BATCH` thread does not preempt other threads when it wakes.
    attributes.sched_policy = libc::SCHED_BATCH as u32;
    // On Linux, niceness is per thread, so this lowers the priority of the calling thread only.
    attributes.sched_nice = (base + class.niceness()).min(MAX_NICENESS);
    attributes.sched_runtime = BACKGROUND_SLICE_NS;
    // SAFETY: `attributes` is initialized and holds its own size; 0 is the calling thread.
    if unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) } != 0 {
        let error = io::Error::last_os_error();
        tracing::debug!(%error, "cannot lower the priority of a background thread");
    }
}

/// Guard that raises the calling thread's scheduler weight ninefold (nice -10).
///
/// A waking thread preempts only if it has not recently exceeded its fair share, which a thread that sleeps for
/// microseconds often has.
#[derive(Debug)]
pub struct PriorityBoost {
    original: libc::c_int,
    boosted: libc::c_int,
}

impl PriorityBoost {
    /// Raises the priority until the guard is dropped, which must happen on the same thread. Does nothing without
    /// `CAP_SYS_NICE` or a sufficient `RLIMIT_NICE`, or if the niceness is positive.
    #[must_use]
    pub fn acquire() -> Self {
        let original = niceness();
        if original <= 0 {
            set_niceness(original - BOOST_NICE_STEPS);
        }
        Self { original, boosted: niceness() }
    }
}

impl Drop for PriorityBoost {
    fn drop(&mut self) {
        // Restore the original niceness only if an operator has not changed it with `renice` in the meantime.
        if niceness() == self.boosted {
            set_niceness(self.original);
        }
    }
}

/// Number of nice levels by which [`PriorityBoost`] raises a thread's priority. With five, synchronous publishers were
/// 3 to 8 % slower next to a CPU-bound process.
const BOOST_NICE_STEPS: libc::c_int = 10;

/// Niceness of the calling thread.
fn niceness() -> libc::c_int {
    // SAFETY: the call takes no pointers; 0 is the calling thread.
    unsafe { libc::getpriority(libc::PRIO_PROCESS, 0) }
}

/// Sets the niceness of the calling thread, ignoring failure.
fn set_niceness(niceness: libc::c_int) {
    // SAFETY: the call takes no pointers; 0 is the calling thread.
    unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, niceness) };
}

/// Highest niceness, and so lowest priority, on Linux.
const MAX_NICENESS: libc::c_int = 19;

/// Time slice of background threads. The default of several milliseconds would delay rows on a shared core by as much.
const BACKGROUND_SLICE_NS: u64 = 300_000;

/// Requests a scheduler time slice of `slice_ns` for the calling thread. A short slice reduces wakeup latency without
/// increasing the thread's CPU share.
///
/// Has no effect before Linux 6.12, or unless the thread's policy is `SCHED_OTHER`.
pub fn request_time_slice(slice_ns: u64) {
    let Some(mut attributes) = sched_attributes().filter(|it| it.sched_policy == libc::SCHED_OTHER as u32) else {
        return;
    };
    attributes.sched_runtime = slice_ns;
    // SAFETY: `attributes` came from `sched_getattr`, with only the slice changed.
    if unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) } != 0 {
        let error = io::Error::last_os_error();
        tracing::debug!(%error, "cannot set the scheduler time slice");
    }
}

/// Scheduling attributes of the calling thread (`sched_getattr`).
fn sched_attributes() -> Option<libc::sched_attr> {
    // SAFETY: an all-zero sched_attr is valid; the kernel fills it in.
    let mut attributes: libc::sched_attr = unsafe { std::mem::zeroed() };
    let size = size_of::<libc::sched_attr>() as u32;
    // SAFETY: `attributes` is writable and `size` is its size; 0 is the calling thread.
    let known = unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attributes, size, 0) } == 0;
    known.then_some(libc::sched_attr { size, ..attributes })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_parsed_in_order_and_without_duplicates() {
        let allowed = [0, 1, 2, 3];
        for (text, cores) in [
            ("0", vec![0]),
            ("0-2", vec![0, 1, 2]),
            ("3,0-1,1", vec![3, 0, 1]),
            (" 1 , 2 ", vec![1, 2]),
            ("all", vec![0, 1, 2, 3]),
        ] {
            assert_eq!(parse_core_list(text, &allowed).unwrap(), cores, "{text}");
        }
    }

    #[test]
    fn background_niceness_is_relative_to_process() {
        // SAFETY: the call takes no pointers; 0 is the calling thread.
        let niceness = || unsafe { libc::getpriority(libc::PRIO_PROCESS, 0) };
        let base = niceness();
        for class in [BackgroundNiceLevel::Maintenance, BackgroundNiceLevel::Replay, BackgroundNiceLevel::Lowest] {
            let lowered = move || {
                lower_thread_priority(class);
                // A child thread inherits the niceness and must not add the increment again.
                let started = std::thread::spawn(move || {
                    lower_thread_priority(class);
                    niceness()
                });
                (niceness(), started.join().unwrap())
            };
            let wanted = (base + class.niceness()).min(19);
            assert_eq!(std::thread::spawn(lowered).join().unwrap(), (wanted, wanted));
        }
        assert_eq!(niceness(), base, "other threads are unaffected");
    }

    #[test]
    fn invalid_list_error_quotes_the_input() {
        for text in ["", "x", "1-", "-1", "3-1", "1,,2", "99999", "0x1", "1.5"] {
            let error = parse_core_list(text, &[0]).unwrap_err().to_string();
            assert!(error.contains(&format!("`{text}`")), "{error}");
        }
    }

    #[test]
    fn formatting_is_the_inverse_of_parsing() {
        for cores in [vec![0], vec![0, 1, 2], vec![0, 2, 3, 5], vec![7, 6]] {
            let mut sorted = cores.clone();
            sorted.sort_unstable();
            assert_eq!(parse_core_list(&format_core_list(&cores), &[]).unwrap(), sorted);
        }
    }

    fn planned(cores: &str, allowed: &[usize]) -> ThreadCpuAssignment {
        plan_cores(&CpuAffinityOptions { cores: Some(cores.to_owned()), ..CpuAffinityOptions::default() }, allowed)
            .unwrap()
    }

    #[test]
    fn writer_gets_the_last_core() {
        let plan = planned("0-3", &[0, 1, 2, 3, 4, 5]);
        assert!(!plan.shares_background());
        assert_eq!((plan.shards, plan.writer, plan.background), (vec![0, 1, 2], 3, vec![4, 5]));
    }

    #[test]
    fn default_is_first_eight_allowed_cores() {
        let allowed: Vec<usize> = (2..12).collect();
        let plan = plan_cores(&CpuAffinityOptions::default(), &allowed).unwrap();
        assert_eq!((plan.shards, plan.writer, plan.background), (vec![2, 3, 4, 5, 6, 7, 8], 9, vec![10, 11]));
    }

    #[test]
    fn single_core_is_shared_by_shard_and_writer() {
        let plan = planned("0", &[0]);
        assert_eq!((plan.shards, plan.writer, plan.background), (vec![0], 0, vec![0]));
    }

    #[test]
    fn background_threads_stay_off_shard_cores_when_there_is_another() {
        let plan = planned("0-1", &[0, 1]);
        assert!(plan.shares_background());
        assert_eq!((plan.shards, plan.writer, plan.background), (vec![0], 1, vec![1]));
    }

    #[test]
    fn background_core_is_reserved_from_four_cores_unless_placed_explicitly() {
        let eight: Vec<usize> = (0..8).collect();
        for (count, writer_core, background_cores, expected) in [
            (3, None, None, ("0-1", 2, "2")),
            (4, None, None, ("0-1", 3, "2")),
            (8, None, None, ("0-5", 7, "6")),
            (8, None, Some("7"), ("0-6", 7, "7")),
            (4, Some(3), None, ("0-3", 3, "3")),
        ] {
            let options =
                CpuAffinityOptions { cores: None, writer_core, background_cores: background_cores.map(Into::into) };
            let plan = plan_cores(&options, &eight[..count]).unwrap();
            let (shards, background) = (format_core_list(&plan.shards), format_core_list(&plan.background));
            assert_eq!((shards.as_str(), plan.writer, background.as_str()), expected, "{options:?}");
        }
    }

    #[test]
    fn cores_outside_the_cpuset_are_reported() {
        let plan = planned("0-3", &[0, 1]);
        assert_eq!((plan.shards, plan.writer, plan.unavailable), (vec![0], 1, vec![2, 3]));
        let request = CpuAffinityOptions { cores: Some("8-9".into()), ..CpuAffinityOptions::default() };
        let error = plan_cores(&request, &[0, 1]).unwrap_err().to_string();
        assert!(error.contains("8-9") && error.contains("0-1"), "{error}");
    }

    #[test]
    fn overrides_are_kept() {
        let request =
            CpuAffinityOptions { cores: Some("0-2".into()), writer_core: Some(0), background_cores: Some("2".into()) };
        let plan = plan_cores(&request, &[0, 1, 2]).unwrap();
        assert_eq!((plan.shards, plan.writer, plan.background), (vec![0, 1, 2], 0, vec![2]));
    }

    #[test]
    fn background_thread_uses_sched_batch_with_short_slice() {
        std::thread::spawn(|| {
            lower_thread_priority(BackgroundNiceLevel::Maintenance);
            let attributes = sched_attributes().unwrap();
            assert_eq!(attributes.sched_policy, libc::SCHED_BATCH as u32);
            // Kernels before 6.12 have no per-thread time slice and report 0.
            assert!([0, BACKGROUND_SLICE_NS].contains(&attributes.sched_runtime), "{}", attributes.sched_runtime);
        })
        .join()
        .unwrap();
    }

    #[test]
    fn priority_boost_is_scoped_and_respects_renice() {
        std::thread::spawn(|| {
            let original = niceness();
            set_niceness(original - BOOST_NICE_STEPS);
            let allowed = if original <= 0 { niceness() } else { original };
            set_niceness(original);
            let boost = PriorityBoost::acquire();
            assert_eq!(niceness(), allowed);
            drop(boost);
            assert_eq!(niceness(), original);
            let boost = PriorityBoost::acquire();
            set_niceness(MAX_NICENESS);
            drop(boost);
            assert_eq!(niceness(), MAX_NICENESS, "as after `renice`");
            let _boost = PriorityBoost::acquire();
            assert_eq!(niceness(), MAX_NICENESS);
        })
        .join()
        .unwrap();
    }

    #[test]
    fn proc_status_matches_sched_getaffinity() {
        assert_eq!(allowed_cores_from_proc(), Some(allowed_cores()));
    }

    proptest::proptest! {
        #[test]
        fn accepted_lists_round_trip(text in "[0-9]{1,2}([-,][0-9]{1,2}|[-, é]|,9{20}){0,4}") {
            if let Ok(mut cores) = parse_core_list(&text, &[]) {
                cores.sort_unstable();
                assert_eq!(parse_core_list(&format_core_list(&cores), &[]).unwrap(), cores);
            }
        }
    }
}
