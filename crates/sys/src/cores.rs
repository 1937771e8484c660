//! Which processor does what: parsing core lists and planning shards, writer and background threads.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io;
use std::sync::OnceLock;

use crate::manner;

/// What the operator asked for; texts as given on the command line.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CoreRequest {
    /// `--cores`: a list such as `0-3,6`, or `all`; absent = chosen for the machine.
    pub cores: Option<String>,
    /// `--writer-core`: overrides "the last core given is the writer's".
    pub writer_core: Option<usize>,
    /// `--background-cores`: where HTTP, replay readers and maintenance may run.
    pub background_cores: Option<String>,
}

/// Who runs where. Every list is non-empty and within the process's cpuset.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CorePlan {
    /// One shard a core, in this order.
    pub shards: Vec<usize>,
    /// The writer's core; may also be a shard's when there is only one.
    pub writer: usize,
    /// Cores of the background threads.
    pub background: Vec<usize>,
    /// Cores that were asked for and are not in the process's cpuset.
    pub unavailable: Vec<usize>,
}

impl CorePlan {
    /// Whether background threads share a core with a shard or the writer.
    #[must_use]
    pub fn shares_background(&self) -> bool {
        self.background.iter().any(|core| *core == self.writer || self.shards.contains(core))
    }
}

/// What cores are asked for: the parts of a [`CoreRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CoreUse {
    /// `--cores`.
    Shards,
    /// `--writer-core`.
    Writer,
    /// `--background-cores`.
    Background,
}

impl CoreUse {
    /// Its key in the file, and its option.
    const fn names(self) -> &'static str {
        match self {
            Self::Shards => "`cores` (--cores)",
            Self::Writer => "`writer_core` (--writer-core)",
            Self::Background => "`background_cores` (--background-cores)",
        }
    }
}

/// Why no plan could be made.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CoreError {
    /// The text is not a list of cores.
    #[error("`{list}` is not a list of cores: {why}; write numbers and ranges such as `0-3,6`, or `all`")]
    BadList {
        /// The text.
        list: String,
        /// What is wrong with it.
        why: String,
    },
    /// Nothing that was asked for is available.
    #[error(
        "none of the cores {asked} is available to this process, which may use {allowed}; widen its cpuset (taskset, cgroup) or change {}",
        .wanted_for.names()
    )]
    NoneAvailable {
        /// Which part of the request it was.
        wanted_for: CoreUse,
        /// What was asked for.
        asked: String,
        /// The cpuset.
        allowed: String,
    },
}

/// The most cores one list may name: the kernel's own limit on x86-64.
const MAX_CORE: usize = 8191;

/// Parses `0-3,6` or `all` (every core of `allowed`), without duplicates, in the order given.
pub fn parse_list(list: &str, allowed: &[usize]) -> Result<Vec<usize>, CoreError> {
    let bad = |why: &str| CoreError::BadList { list: list.to_owned(), why: why.to_owned() };
    if list.trim().eq_ignore_ascii_case("all") {
        return Ok(allowed.to_vec());
    }
    let number = |text: &str| -> Result<usize, CoreError> {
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

/// Writes cores as the shortest list that [`parse_list`] reads back: `0-3,6`.
#[must_use]
pub fn format_list(cores: &[usize]) -> String {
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

/// The processors this process may run on (`sched_getaffinity`), ascending.
#[must_use]
pub fn allowed_cores() -> Vec<usize> {
    let mut cores: Vec<usize> =
        core_affinity::get_core_ids().unwrap_or_default().into_iter().map(|core| core.id).collect();
    cores.sort_unstable();
    if cores.is_empty() { listed_cores().unwrap_or_else(|| vec![0]) } else { cores }
}

/// The same from /proc, as far as threads can be pinned to them: where a kernel has room for more, it refuses the usual call.
fn listed_cores() -> Option<Vec<usize>> {
    let status = std::fs::read_to_string("/proc/thread-self/status").ok()?;
    let mut cores = parse_list(status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"))?, &[]).ok()?;
    cores.retain(|core| *core < libc::CPU_SETSIZE as usize);
    (!cores.is_empty()).then_some(cores)
}

/// Decides who runs where. The last core given is the writer's and the others run a shard each; with one core
/// the shard and the writer share it. With `--writer-core`, every core given runs a shard. Background threads get the cores of the cpuset that were not named, else
/// the writer's: never a shard's when there is another.
pub fn plan(request: &CoreRequest, allowed: &[usize]) -> Result<CorePlan, CoreError> {
    let asked = match &request.cores {
        Some(list) => parse_list(list, allowed)?,
        None => default_cores(allowed),
    };
    let mut unavailable = Vec::new();
    let mut keep = |cores: Vec<usize>| -> Vec<usize> {
        cores
            .into_iter()
            .filter(|core| {
                let there = allowed.contains(core);
                if !there && !unavailable.contains(core) {
                    unavailable.push(*core);
                }
                there
            })
            .collect()
    };
    let none = |wanted_for, asked: &[usize]| CoreError::NoneAvailable {
        wanted_for,
        asked: format_list(asked),
        allowed: format_list(allowed),
    };
    let usable = keep(asked.clone());
    let Some(&last) = usable.last() else { return Err(none(CoreUse::Shards, &asked)) };
    let (writer, shards) = match request.writer_core {
        // A writer placed by hand takes no core from the shards: leave it out of the list to give it one alone.
        Some(core) => (*keep(vec![core]).first().ok_or_else(|| none(CoreUse::Writer, &[core]))?, usable.clone()),
        None if usable.len() == 1 => (last, usable.clone()),
        None => (last, usable.iter().copied().filter(|core| *core != last).collect()),
    };
    let background = match &request.background_cores {
        Some(list) => {
            let asked = parse_list(list, allowed)?;
            let kept = keep(asked.clone());
            if kept.is_empty() {
                return Err(none(CoreUse::Background, &asked));
            }
            kept
        }
        None => {
            let unnamed: Vec<usize> =
                allowed.iter().copied().filter(|core| !usable.contains(core) && *core != writer).collect();
            if unnamed.is_empty() { vec![writer] } else { unnamed }
        }
    };
    Ok(CorePlan { shards, writer, background, unavailable })
}

/// Without `--cores`: up to eight cores of the cpuset, so that an unconfigured broker leaves a large host usable.
fn default_cores(allowed: &[usize]) -> Vec<usize> {
    const MAX_DEFAULT_CORES: usize = 8;
    allowed.iter().copied().take(MAX_DEFAULT_CORES).collect()
}

/// Pins the calling thread; false if the kernel refused.
pub fn pin_current_thread(core: usize) -> bool {
    core_affinity::set_for_current(core_affinity::CoreId { id: core })
}

/// Lets the calling thread (and the threads it starts) run on any of `cores`; false if the kernel refused.
pub fn confine_current_thread(cores: &[usize]) -> bool {
    // SAFETY: `set` is a plain bit set; CPU_SET ignores bits past its size, and the call only reads it.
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

/// Lets the calling thread (and the threads it starts) run on `cores` only. Empty means anywhere. A refusal is logged and
/// ignored: the thread then runs where the system puts it.
pub fn pin_to(cores: &[usize]) {
    if !cores.is_empty() && !confine_current_thread(cores) {
        let error = io::Error::last_os_error();
        tracing::warn!(?cores, %error, "cannot pin the thread; it runs wherever the system puts it");
    }
}

/// How far a thread stands back where it shares a core with a shard or the writer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Distance {
    /// A tenth of a shard's weight: work that has to keep up however long the core is full, or a log would never be moved.
    Near,
    /// A twentieth: replays, which go on however long the core is full, but at the cost of nobody who is live.
    Middle,
    /// The least weight there is: what is served in the time that rows leave. A shard that wakes is never behind in its
    /// share then, and gets the core at once.
    Far,
}

impl Distance {
    /// Each step of niceness is a quarter more or less of the core.
    const fn niceness(self) -> libc::c_int {
        match self {
            Self::Near => 10,
            Self::Middle => 14,
            Self::Far => 19,
        }
    }
}

/// Has the calling thread stand back behind everything that somebody waits for on the same core, by the same distance
/// whatever niceness the process was given. A refusal is no reason not to work.
pub fn stand_back(distance: Distance) {
    // A thread inherits niceness: the first that comes here has that of the process.
    static OF_THE_PROCESS: OnceLock<libc::c_int> = OnceLock::new();
    let given = *OF_THE_PROCESS.get_or_init(niceness);
    // SAFETY: an all-zero sched_attr is valid.
    let mut attributes: libc::sched_attr = unsafe { std::mem::zeroed() };
    attributes.size = size_of::<libc::sched_attr>() as u32;
    // It never takes the core from a thread that just woke.
    attributes.sched_policy = libc::SCHED_BATCH as u32;
    // On Linux every thread has a niceness of its own.
    attributes.sched_nice = (given + distance.niceness()).min(LEAST_NICENESS);
    attributes.sched_runtime = BACKGROUND_SLICE_NS;
    // SAFETY: the call reads `attributes`, whose size is in it; 0 is the calling thread.
    if unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) } != 0 {
        let error = io::Error::last_os_error();
        tracing::debug!(%error, "a background thread does not stand back");
    }
    manner::take_breaks();
}

/// While this is kept, the thread that made it has nine times its weight. A thread that wakes gets its core at once only if it has not
/// just had more than its share, and one that sleeps for microseconds between its pieces of work often has.
#[derive(Debug)]
pub struct Ahead {
    usual: libc::c_int,
    meanwhile: libc::c_int,
}

impl Ahead {
    /// Changes nothing where the system does not allow it (`CAP_SYS_NICE`, `RLIMIT_NICE`), or the thread was told to be nice.
    /// To be dropped by the same thread.
    #[must_use]
    pub fn step() -> Self {
        let usual = niceness();
        if usual <= 0 {
            set_niceness(usual - STEPS_AHEAD);
        }
        Self { usual, meanwhile: niceness() }
    }
}

impl Drop for Ahead {
    fn drop(&mut self) {
        // What an operator has set since then stays.
        if niceness() == self.meanwhile {
            set_niceness(self.usual);
        }
    }
}

/// With five, publishers that wait get 3 to 8 % less through beside a busy program.
const STEPS_AHEAD: libc::c_int = 10;

/// Of the calling thread.
fn niceness() -> libc::c_int {
    // SAFETY: the call touches no memory; 0 is the calling thread.
    unsafe { libc::getpriority(libc::PRIO_PROCESS, 0) }
}

/// A refusal is no reason not to work.
fn set_niceness(niceness: libc::c_int) {
    // SAFETY: the call touches no memory; 0 is the calling thread.
    unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, niceness) };
}

/// Gives the calling thread only the time that nobody else on its core wants; false if the kernel refused.
pub fn only_when_idle() -> bool {
    ask_for_slices(IDLE_SLICE_NS);
    let parameters = libc::sched_param { sched_priority: 0 };
    // SAFETY: the call reads `parameters`; 0 is the calling thread.
    unsafe { libc::sched_setscheduler(0, libc::SCHED_IDLE, &raw const parameters) == 0 }
}

/// The policy counts only within a group of the scheduler. A program of another group interrupts when it wakes only if its own
/// slice is the shorter one, and the usual is up to 3 ms.
const IDLE_SLICE_NS: u64 = 10_000_000;

/// The kernel knows no lower priority.
const LEAST_NICENESS: libc::c_int = 19;

/// How long background work keeps the core in one piece when others wait; the usual is some milliseconds, which a row on
/// its way would wait, too.
const BACKGROUND_SLICE_NS: u64 = 300_000;

/// Asks the scheduler for time slices of `slice_ns`. Short ones get the calling thread the processor soon after waking, even
/// when others compute on the same core. It gets no larger share by them.
///
/// Kernels before 6.12 do not know this and a thread with a real-time policy does not need it: both stay as
/// they are.
pub fn ask_for_slices(slice_ns: u64) {
    let Some(mut attributes) = scheduling().filter(|it| it.sched_policy == libc::SCHED_OTHER as u32) else { return };
    attributes.sched_runtime = slice_ns;
    // SAFETY: `attributes` is what the kernel gave for this thread, but for the slice.
    if unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) } != 0 {
        let error = io::Error::last_os_error();
        tracing::debug!(%error, "the scheduler grants no time slices of that length");
    }
}

/// How the calling thread is scheduled, if the kernel tells.
fn scheduling() -> Option<libc::sched_attr> {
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
            assert_eq!(parse_list(text, &allowed).unwrap(), cores, "{text}");
        }
    }

    #[test]
    fn background_threads_stand_back_from_where_the_process_is() {
        // SAFETY: the call touches no memory; 0 is the calling thread.
        let niceness = || unsafe { libc::getpriority(libc::PRIO_PROCESS, 0) };
        let given = niceness();
        for distance in [Distance::Near, Distance::Middle, Distance::Far] {
            let stood_back = move || {
                stand_back(distance);
                // What it starts inherits that, and does not stand back further.
                let started = std::thread::spawn(move || {
                    stand_back(distance);
                    niceness()
                });
                (niceness(), started.join().unwrap())
            };
            let wanted = (given + distance.niceness()).min(19);
            assert_eq!(std::thread::spawn(stood_back).join().unwrap(), (wanted, wanted));
        }
        assert_eq!(niceness(), given, "nobody else is touched");
    }

    #[test]
    fn bad_lists_name_what_is_wrong() {
        for text in ["", "x", "1-", "-1", "3-1", "1,,2", "99999", "0x1", "1.5"] {
            let error = parse_list(text, &[0]).unwrap_err().to_string();
            assert!(error.contains(&format!("`{text}`")), "{error}");
        }
    }

    #[test]
    fn formatting_is_the_inverse_of_parsing() {
        for cores in [vec![0], vec![0, 1, 2], vec![0, 2, 3, 5], vec![7, 6]] {
            let mut sorted = cores.clone();
            sorted.sort_unstable();
            assert_eq!(parse_list(&format_list(&cores), &[]).unwrap(), sorted);
        }
    }

    fn planned(cores: &str, allowed: &[usize]) -> CorePlan {
        plan(&CoreRequest { cores: Some(cores.to_owned()), ..CoreRequest::default() }, allowed).unwrap()
    }

    #[test]
    fn the_last_core_is_the_writers() {
        let plan = planned("0-3", &[0, 1, 2, 3, 4, 5]);
        assert!(!plan.shares_background());
        assert_eq!((plan.shards, plan.writer, plan.background), (vec![0, 1, 2], 3, vec![4, 5]));
    }

    #[test]
    fn without_a_list_the_first_eight_of_the_cpuset_are_taken() {
        let allowed: Vec<usize> = (2..12).collect();
        let plan = plan(&CoreRequest::default(), &allowed).unwrap();
        assert_eq!((plan.shards, plan.writer, plan.background), (vec![2, 3, 4, 5, 6, 7, 8], 9, vec![10, 11]));
    }

    #[test]
    fn one_core_carries_shard_and_writer() {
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
    fn cores_outside_the_cpuset_are_reported() {
        let plan = planned("0-3", &[0, 1]);
        assert_eq!((plan.shards, plan.writer, plan.unavailable), (vec![0], 1, vec![2, 3]));
        let request = CoreRequest { cores: Some("8-9".into()), ..CoreRequest::default() };
        let error = super::plan(&request, &[0, 1]).unwrap_err().to_string();
        assert!(error.contains("8-9") && error.contains("0-1"), "{error}");
    }

    #[test]
    fn overrides_are_kept() {
        let request =
            CoreRequest { cores: Some("0-2".into()), writer_core: Some(0), background_cores: Some("2".into()) };
        let plan = plan(&request, &[0, 1, 2]).unwrap();
        assert_eq!((plan.shards, plan.writer, plan.background), (vec![0, 1, 2], 0, vec![2]));
    }

    #[test]
    fn what_stands_back_leaves_the_core_soon() {
        std::thread::spawn(|| {
            stand_back(Distance::Near);
            let attributes = scheduling().unwrap();
            assert_eq!(attributes.sched_policy, libc::SCHED_BATCH as u32);
            // Kernels before 6.12 know no slices of a thread's own.
            assert!([0, BACKGROUND_SLICE_NS].contains(&attributes.sched_runtime), "{}", attributes.sched_runtime);
        })
        .join()
        .unwrap();
    }

    #[test]
    fn what_has_the_idle_time_has_long_slices() {
        let attributes = std::thread::spawn(|| only_when_idle().then(scheduling)).join().unwrap().flatten().unwrap();
        assert_eq!(attributes.sched_policy, libc::SCHED_IDLE as u32);
        assert!([0, IDLE_SLICE_NS].contains(&attributes.sched_runtime), "{}", attributes.sched_runtime);
    }

    #[test]
    fn a_thread_is_ahead_only_meanwhile_and_not_if_it_is_to_be_nice() {
        std::thread::spawn(|| {
            let usual = niceness();
            set_niceness(usual - STEPS_AHEAD);
            let allowed = if usual <= 0 { niceness() } else { usual };
            set_niceness(usual);
            let ahead = Ahead::step();
            assert_eq!(niceness(), allowed);
            drop(ahead);
            assert_eq!(niceness(), usual);
            let ahead = Ahead::step();
            set_niceness(LEAST_NICENESS);
            drop(ahead);
            assert_eq!(niceness(), LEAST_NICENESS, "as after `renice`");
            let _ahead = Ahead::step();
            assert_eq!(niceness(), LEAST_NICENESS);
        })
        .join()
        .unwrap();
    }

    #[test]
    fn proc_lists_the_cores_that_the_call_gives() {
        assert_eq!(listed_cores(), Some(allowed_cores()));
    }

    proptest::proptest! {
        #[test]
        fn any_list_is_refused_or_read_back_as_it_is_written(text in "[0-9]{1,2}([-,][0-9]{1,2}|[-, é]|,9{20}){0,4}") {
            if let Ok(mut cores) = parse_list(&text, &[]) {
                cores.sort_unstable();
                assert_eq!(parse_list(&format_list(&cores), &[]).unwrap(), cores);
            }
        }
    }
}
