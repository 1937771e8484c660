//! Cooperative scheduling between a shard and the journal writer when they share a core.
//!
//! The kernel lets a waking thread preempt only if it has not just exceeded its fair share, and decides this once.
//! Otherwise the thread waits until the shard sleeps or the next timer tick, 1 to 10 ms later. For the writer that
//! meant waiting out a fan-out pass: at 200 subscribers and 1,000 rows per second, half of all rows waited over 0.25 ms
//! before their fsync started. The shard therefore yields between send batches while the writer has work.

use std::sync::OnceLock;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64, fence};
use std::thread::Thread;
use std::time::Duration;

/// Flags through which a shard and the journal writer on the same core coordinate.
#[derive(Debug, Default)]
pub struct ShardWriterYieldFlags {
    writer_busy: AtomicBool,
    commit_pending: AtomicBool,
    /// Number of send batches that the shard has completed. Only the shard thread updates it.
    batches: AtomicU64,
    writer: OnceLock<Thread>,
    is_writer_parked: AtomicBool,
}

impl ShardWriterYieldFlags {
    /// Puts the writer to sleep for up to `timeout`, unless `poll` finds work, which is returned. May return early.
    /// Only one thread may ever call this.
    ///
    /// A channel's own wake-up is sent under a lock. On a shared core the woken writer preempts the sender and then
    /// blocks on that lock, which costs two more context switches and three system calls.
    pub fn park_writer<T>(&self, timeout: Duration, poll: impl FnOnce() -> Option<T>) -> Option<T> {
        self.writer.get_or_init(std::thread::current);
        self.is_writer_parked.store(true, SeqCst);
        // With the fence in `wake_writer`, either the writer sees the work or the sender sees the flag.
        fence(SeqCst);
        let work = poll();
        if work.is_none() {
            std::thread::park_timeout(timeout);
        }
        self.is_writer_parked.store(false, Relaxed);
        work
    }

    /// Ends [`Self::park_writer`]. Call it after queueing work. Makes a system call only if the writer sleeps.
    #[inline]
    pub fn wake_writer(&self) {
        fence(SeqCst);
        if self.is_writer_parked.load(SeqCst)
            && let Some(writer) = self.writer.get()
        {
            writer.unpark();
        }
    }

    /// Flags that the journal writer has work, even if it is still asleep, so that a shard on the same CPU core yields
    /// to it.
    #[inline]
    pub fn set_writer_busy(&self) {
        // The busy flag is usually set already; skipping the redundant store avoids invalidating the cache line on
        // other cores.
        if !self.writer_busy.load(Relaxed) {
            self.writer_busy.store(true, Relaxed);
        }
    }

    /// Flags that the journal writer is idle, so that a shard on the same CPU core stops yielding to it.
    #[inline]
    pub fn set_writer_idle(&self) {
        self.writer_busy.store(false, Relaxed);
    }

    /// Signals to a shard that the journal writer has just sent it newly committed rows. The shard then interrupts its
    /// fan-out, so that subscribers not yet served get the old and the new rows in one socket write.
    #[inline]
    pub fn signal_commit(&self) {
        self.commit_pending.store(true, Relaxed);
    }

    /// Returns whether the writer has signalled a commit since the last call, and clears the flag.
    #[must_use]
    #[inline]
    pub fn take_commit(&self) -> bool {
        self.commit_pending.load(Relaxed) && self.commit_pending.swap(false, Relaxed)
    }

    /// Returns whether the writer has work.
    #[must_use]
    #[inline]
    pub fn is_writer_busy(&self) -> bool {
        self.writer_busy.load(Relaxed)
    }

    /// Called by the shard between send batches. Yields the core if the writer has work.
    #[inline]
    pub fn yield_to_writer(&self) {
        self.batches.store(self.batches.load(Relaxed).wrapping_add(1), Relaxed);
        if self.is_writer_busy() {
            std::thread::yield_now();
        }
    }

    /// Returns the number of calls to [`Self::yield_to_writer`]. The writer uses it to distinguish the shard from other
    /// processes that compete for the core.
    #[must_use]
    #[inline]
    pub fn batches(&self) -> u64 {
        self.batches.load(Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Number of involuntary context switches of the calling thread, which includes yields.
    fn switches() -> i64 {
        // SAFETY: an all-zero rusage is valid; the kernel fills it in.
        let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
        // SAFETY: `usage` is writable.
        assert_eq!(unsafe { libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage) }, 0);
        usage.ru_nivcsw
    }

    #[test]
    fn signals_are_visible_to_the_other_side() {
        let core = ShardWriterYieldFlags::default();
        assert!(!core.is_writer_busy() && core.batches() == 0);
        core.set_writer_busy();
        core.set_writer_busy();
        assert!(core.is_writer_busy() && core.batches() == 0);
        core.yield_to_writer();
        assert!(core.is_writer_busy() && core.batches() == 1);
        core.signal_commit();
        assert!(core.take_commit() && !core.take_commit());
        core.set_writer_idle();
        assert!(!core.is_writer_busy() && core.batches() == 1);
    }

    #[test]
    fn shard_yields_only_while_writer_is_busy() {
        let core = std::sync::Arc::new(ShardWriterYieldFlags::default());
        let cpu = crate::cores::allowed_cores()[0];
        let ends = std::sync::Arc::new(AtomicBool::new(false));
        let barrier = std::sync::Arc::new(std::sync::Barrier::new(2));
        let other = std::thread::spawn({
            let (ends, barrier) = (ends.clone(), barrier.clone());
            move || {
                crate::cores::try_pin_current_thread(&[cpu]);
                barrier.wait();
                while !ends.load(Relaxed) {
                    std::thread::yield_now();
                }
            }
        });
        let shard = std::thread::spawn(move || {
            crate::cores::try_pin_current_thread(&[cpu]);
            barrier.wait();
            let count_switches = |core: &ShardWriterYieldFlags| {
                let before = switches();
                (0..1000).for_each(|_| core.yield_to_writer());
                switches() - before
            };
            let idle = count_switches(&core);
            core.set_writer_busy();
            (idle, count_switches(&core))
        });
        let (idle, busy) = shard.join().unwrap();
        ends.store(true, Relaxed);
        other.join().unwrap();
        assert!(idle < 100 && busy > 300, "{idle} switches while idle, {busy} while busy, in 1,000 calls");
    }
}
