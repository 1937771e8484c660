//! Judges whether this node can commit, and tells a hung disk from a slow one.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::thread::JoinHandle;
use std::time::Duration;

use streamcast_config::DiskConfig;
use streamcast_replication::Fitness;
use streamcast_sys::{COMMIT_STALL_TIME, CommitFault, DiskSpace, NodeRole, ProcessState, WriterActivity};

/// CPU time that counts as progress of a writer that does no I/O.
const PROGRESS_CPU_TIME: Duration = Duration::from_millis(100);

/// Duration after which a step of the writer counts as hung, whatever it does.
const MAX_STEP_TIME: Duration = Duration::from_secs(60);

/// Interval at which the disk of a leader is probed.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the fitness of a running node. `is_hung` is the verdict of its detectors.
pub(super) fn of_process(process: &ProcessState, is_hung: bool) -> Fitness {
    if is_hung || process.commits.fault() == Some(CommitFault::Failing) {
        return Fitness::Broken;
    }
    // A leader keeps its role for as long as it accepts all rows.
    let is_serving_all = process.node.get().role == NodeRole::Leader && !process.disk.is_refusing.load(Relaxed);
    match process.disk.headroom_bytes.load(Relaxed) {
        0 => Fitness::Full,
        u64::MAX => Fitness::Healthy,
        _ if is_serving_all => Fitness::Healthy,
        _ => Fitness::LowOnSpace,
    }
}

/// Returns the fitness of a node that has not started, from the free space of its data root.
pub(super) fn of_disk(root: &Path, config: DiskConfig) -> Fitness {
    let Ok(space) = DiskSpace::measure(root) else { return Fitness::Healthy };
    let needed_bytes = config.reserve_bytes(space.total_bytes, 0).saturating_sub(space.reserve_bytes);
    match space.free_bytes.saturating_sub(needed_bytes) {
        headroom if space.total_bytes == 0 || headroom >= config.low_bytes(space.total_bytes) => Fitness::Healthy,
        0 => Fitness::Full,
        _ => Fitness::LowOnSpace,
    }
}

/// Detects a writer that neither computes nor gets an answer from its disk.
///
/// Time is the sum of the nominal intervals between samples, so a pause of the whole process does not count.
#[derive(Default)]
pub(super) struct WriterHangDetector {
    /// The sample that last showed progress.
    progress: WriterActivity,
    since_progress: Duration,
    since_step_began: Duration,
}

impl WriterHangDetector {
    /// Takes the sample that follows the last one by `interval`, and returns whether the writer hangs.
    pub(super) fn observe(&mut self, activity: Option<WriterActivity>, interval: Duration) -> bool {
        let Some(activity) = activity.filter(|activity| activity.step == self.progress.step) else {
            *self = Self { progress: activity.unwrap_or_default(), ..Self::default() };
            return false;
        };
        self.since_step_began += interval;
        self.since_progress += interval;
        let has_computed = activity.cpu_time >= self.progress.cpu_time + PROGRESS_CPU_TIME;
        if has_computed || activity.io_calls != self.progress.io_calls {
            self.progress = activity;
            self.since_progress = Duration::ZERO;
        }
        self.since_progress >= COMMIT_STALL_TIME || self.since_step_began >= MAX_STEP_TIME
    }
}

/// Detects a leader's hung disk outside the writer, where takeovers, loads and other operations block.
pub(super) struct DiskProbe {
    root: PathBuf,
    running: Option<JoinHandle<std::io::Result<()>>>,
    /// Time since the last probe began, or since probes became necessary.
    elapsed: Duration,
}

impl DiskProbe {
    pub(super) fn new(root: PathBuf) -> Self {
        Self { root, running: None, elapsed: Duration::ZERO }
    }

    /// Advances the time by `interval`, and returns whether a probe hangs. Whatever uses the disk reports its errors.
    pub(super) fn observe(&mut self, has_claimed: bool, interval: Duration) -> bool {
        if !has_claimed {
            self.elapsed = Duration::ZERO;
            return false;
        }
        self.elapsed += interval;
        if self.running.as_ref().is_some_and(|probe| !probe.is_finished()) {
            return self.elapsed >= COMMIT_STALL_TIME;
        }
        if self.elapsed >= PROBE_INTERVAL {
            self.elapsed = Duration::ZERO;
            let root = self.root.clone();
            self.running = std::thread::Builder::new().name("disk-probe".to_owned()).spawn(move || probe(&root)).ok();
        }
        false
    }
}

fn probe(root: &Path) -> std::io::Result<()> {
    let mut file = tempfile::tempfile_in(root)?;
    file.write_all(&[0])?;
    file.sync_data()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Samples a writer once a second, and returns the first second in which it counts as hung.
    fn hangs_at(activity: impl Fn(u64) -> Option<WriterActivity>) -> Option<u64> {
        let mut detector = WriterHangDetector::default();
        (0..100).find(|second| detector.observe(activity(*second), Duration::from_secs(1)))
    }

    fn sample(step: u64, io_calls: u64, cpu_ms: u64) -> WriterActivity {
        WriterActivity { step, io_calls, cpu_time: Duration::from_millis(cpu_ms) }
    }

    #[test]
    fn a_writer_hangs_only_without_progress() {
        assert_eq!(hangs_at(|second| Some(sample(1, 7, second))), Some(5));
        assert_eq!(hangs_at(|_| None), None, "it is idle, or waits for the log");
        assert_eq!(hangs_at(|second| Some(sample(1 + second / 4, 0, 0))), None, "each commit is slow");
    }

    #[test]
    fn a_long_step_gets_a_minute() {
        assert_eq!(hangs_at(|second| Some(sample(1, second / 4, 0))), Some(60), "on a slow disk");
        assert_eq!(hangs_at(|second| Some(sample(1, 0, second * 30))), Some(60), "on a busy machine");
    }
}
