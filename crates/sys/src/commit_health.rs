//! Whether the journal writer makes progress, as other threads can see it without waiting for the writer.

use std::cell::RefCell;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use crate::clock::read_cpu_clock;

/// Duration of one step of the writer after which commits count as stalled.
pub const COMMIT_STALL_TIME: Duration = Duration::from_secs(5);

/// Time for which every commit must fail before commits count as failing.
const FAILING_AFTER: Duration = Duration::from_secs(2);

/// Time after which a failed commit is forgotten. A node that is not ready may get no rows that would prove it healthy.
const FAILURE_EXPIRY: Duration = Duration::from_secs(5);

thread_local! {
    /// The counter of finished I/O calls, if this thread is a journal writer.
    static IO_CALLS: RefCell<Option<Arc<AtomicU64>>> = const { RefCell::new(None) };
}

/// Records that an I/O call on a journal has returned. Has no effect outside the writer's thread.
pub fn record_writer_io() {
    // The counter is gone if a connection is closed while its thread exits.
    let _ = IO_CALLS.try_with(|calls| calls.borrow().as_ref().map(|calls| calls.fetch_add(1, Relaxed)));
}

/// The reason why a journal commits nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommitFault {
    /// A step of the writer has lasted for [`COMMIT_STALL_TIME`].
    Stalled,
    /// The writer has waited for the replication log for [`COMMIT_STALL_TIME`].
    WaitingForLog,
    /// Commits end with errors.
    Failing,
}

/// A sample of the work that the writer has done. Two equal samples mean that it has done none in between.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WriterActivity {
    /// Identifies the step under way.
    pub step: u64,
    /// Number of reads, writes and syncs of the WAL that have returned.
    pub io_calls: u64,
    /// CPU time of the writer's thread.
    pub cpu_time: Duration,
}

/// The progress of a journal writer. Only the writer's thread changes it.
///
/// Times are microseconds since `created`, and 0 stands for none.
#[derive(Debug)]
pub struct CommitHealth {
    created: Instant,
    step_began_us: AtomicU64,
    is_waiting_for_log: AtomicBool,
    is_blocked: AtomicBool,
    /// The first and the last of the failed commits since the last successful one.
    first_failure_us: AtomicU64,
    last_failure_us: AtomicU64,
    io_calls: Arc<AtomicU64>,
    cpu_clock: OnceLock<libc::clockid_t>,
}

impl Default for CommitHealth {
    fn default() -> Self {
        Self {
            created: Instant::now(),
            step_began_us: AtomicU64::new(0),
            is_waiting_for_log: AtomicBool::new(false),
            is_blocked: AtomicBool::new(false),
            first_failure_us: AtomicU64::new(0),
            last_failure_us: AtomicU64::new(0),
            io_calls: Arc::default(),
            cpu_clock: OnceLock::new(),
        }
    }
}

impl CommitHealth {
    /// Makes the calling thread the writer whose activity is measured.
    pub fn register_writer(&self) {
        IO_CALLS.set(Some(Arc::clone(&self.io_calls)));
        let mut clock = 0;
        // SAFETY: the calling thread is alive, and `clock` is valid for writes.
        if unsafe { libc::pthread_getcpuclockid(libc::pthread_self(), &raw mut clock) } == 0 {
            self.cpu_clock.get_or_init(|| clock);
        }
    }

    /// Records that the writer begins a commit or another step of its work.
    pub fn begin_step(&self) {
        self.step_began_us.store(self.now_us(), Relaxed);
    }

    /// Records that the writer waits for work.
    pub fn set_idle(&self) {
        self.step_began_us.store(0, Relaxed);
    }

    /// Runs `wait`, during which the writer waits for the replication log instead of its disk.
    pub fn while_waiting_for_log<T>(&self, wait: impl FnOnce() -> T) -> T {
        self.is_waiting_for_log.store(true, Relaxed);
        let result = wait();
        // A journal also calls its log before the writer has started.
        if self.step_began_us.load(Relaxed) != 0 {
            self.begin_step();
        }
        self.is_waiting_for_log.store(false, Relaxed);
        result
    }

    /// Records a successful commit of rows.
    pub fn record_commit(&self) {
        self.first_failure_us.store(0, Relaxed);
    }

    /// Records a commit of rows that the journal could not store.
    pub fn record_failure(&self) {
        self.record_failure_at(self.now_us());
    }

    /// Records whether a failed commit that could not be rolled back blocks all others.
    pub fn set_blocked(&self, is_blocked: bool) {
        self.is_blocked.store(is_blocked, Relaxed);
    }

    /// The reason why nothing is committed, if there is one.
    #[must_use]
    pub fn fault(&self) -> Option<CommitFault> {
        self.fault_at(self.now_us())
    }

    /// Samples the writer's work. Returns `None` while it waits for a job or for the replication log.
    #[must_use]
    pub fn activity(&self) -> Option<WriterActivity> {
        let step = self.step_began_us.load(Relaxed);
        if step == 0 || self.is_waiting_for_log.load(Relaxed) {
            return None;
        }
        let cpu_time = self.cpu_clock.get().map_or(Duration::ZERO, |clock| read_cpu_clock(*clock));
        Some(WriterActivity { step, io_calls: self.io_calls.load(Relaxed), cpu_time })
    }

    fn now_us(&self) -> u64 {
        self.created.elapsed().as_micros() as u64 + 1
    }

    fn record_failure_at(&self, now_us: u64) {
        let previous_us = self.last_failure_us.swap(now_us, Relaxed);
        if self.first_failure_us.load(Relaxed) == 0 || between(previous_us, now_us) >= FAILURE_EXPIRY {
            self.first_failure_us.store(now_us, Relaxed);
        }
    }

    fn fault_at(&self, now_us: u64) -> Option<CommitFault> {
        let first_us = self.first_failure_us.load(Relaxed);
        let last_us = self.last_failure_us.load(Relaxed);
        let keeps_failing =
            first_us != 0 && between(first_us, last_us) >= FAILING_AFTER && between(last_us, now_us) < FAILURE_EXPIRY;
        if keeps_failing || self.is_blocked.load(Relaxed) {
            return Some(CommitFault::Failing);
        }
        let began_us = self.step_began_us.load(Relaxed);
        if began_us == 0 || between(began_us, now_us) < COMMIT_STALL_TIME {
            return None;
        }
        Some(if self.is_waiting_for_log.load(Relaxed) { CommitFault::WaitingForLog } else { CommitFault::Stalled })
    }
}

fn between(earlier_us: u64, later_us: u64) -> Duration {
    Duration::from_micros(later_us.saturating_sub(earlier_us))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_US: u64 = 1_000_000;

    #[test]
    fn only_lasting_and_recent_failures_are_a_fault() {
        let health = CommitHealth::default();
        let fails_at = |second: u64| {
            health.record_failure_at(second * SECOND_US);
            health.fault_at(second * SECOND_US) == Some(CommitFault::Failing)
        };
        assert_eq!([1, 2, 3].map(fails_at), [false, false, true]);
        assert_eq!(health.fault_at(8 * SECOND_US), None);
        assert_eq!([9, 11].map(fails_at), [false, true]);
        health.record_commit();
        assert!(!fails_at(12));
    }

    #[test]
    fn a_wait_for_the_log_is_not_blamed_on_the_disk() {
        let health = CommitHealth::default();
        let fault_later = || health.fault_at(health.now_us() + 5 * SECOND_US);
        health.while_waiting_for_log(|| ());
        assert_eq!((fault_later(), health.activity()), (None, None));
        health.begin_step();
        let waiting = health.while_waiting_for_log(|| (fault_later(), health.activity()));
        assert_eq!(waiting, (Some(CommitFault::WaitingForLog), None));
        assert_eq!(fault_later(), Some(CommitFault::Stalled));
    }

    #[test]
    fn only_the_io_of_the_writer_counts() {
        let health = CommitHealth::default();
        health.register_writer();
        health.begin_step();
        record_writer_io();
        std::thread::scope(|scope| drop(scope.spawn(record_writer_io)));
        assert_eq!(health.activity().map(|activity| activity.io_calls), Some(1));
    }
}
