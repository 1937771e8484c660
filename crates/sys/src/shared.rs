//! What a shard and a thread that has work on the shard's core know of each other.
//!
//! The kernel lets a thread that wakes take the core only if that thread has not just had more than its share, and it
//! looks at that once: whoever is refused waits until the shard sleeps or the clock ticks, 1 to 10 ms apart. A thread that
//! was interrupted by the shard it has woken waits as long. For the journal's writer that was the rest of a pass over all
//! subscribers, whenever a row was read in the middle of one or the disk was done with a part of a sync: at 200
//! subscribers and 1,000 rows a second half of all rows waited for over 0.25 ms before their sync began, and one in
//! twenty for 0.9. So a shard gives way between two batches of sends while that thread has work.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

/// One core, a shard on it, and another thread that works there for the shard.
#[derive(Debug, Default)]
pub struct SharedCore {
    working: AtomicBool,
    answered: AtomicBool,
    awaited: AtomicUsize,
    /// Only the shard counts.
    batches: AtomicU64,
    stored_bytes: AtomicU64,
}

impl SharedCore {
    /// There is work for the other thread, which may be asleep.
    pub fn works(&self) {
        // Most often somebody has said so already, and the shard has it in its cache.
        if !self.working.load(Relaxed) {
            self.working.store(true, Relaxed);
        }
    }

    /// The other thread has done its work and waits for more.
    pub fn rests(&self) {
        self.working.store(false, Relaxed);
    }

    /// The other thread has sent the shard something that should not wait for the end of a pass: it can still go out with
    /// the rest of it. It has stored `bytes` of rows for that.
    pub fn answered(&self, bytes: u64) {
        self.answered.store(true, Relaxed);
        self.stored_bytes.fetch_add(bytes, Relaxed);
    }

    /// The other thread is about to answer `peers`, and will wait for what they send next.
    pub fn awaits(&self, peers: usize) {
        self.awaited.store(peers, Relaxed);
    }

    /// For how many peers the other thread has begun to wait since the last call, if for any.
    #[must_use]
    pub fn take_awaited(&self) -> Option<usize> {
        (self.awaited.load(Relaxed) > 0).then(|| self.awaited.swap(0, Relaxed))
    }

    /// Bytes of rows that the other thread has stored so far.
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        self.stored_bytes.load(Relaxed)
    }

    /// Whether there is something new from the other thread since the last call.
    #[must_use]
    pub fn take_answer(&self) -> bool {
        self.answered.load(Relaxed) && self.answered.swap(false, Relaxed)
    }

    /// Whether the other thread has work.
    #[must_use]
    pub fn is_working(&self) -> bool {
        self.working.load(Relaxed)
    }

    /// The shard is between two batches: the other thread gets the core if it has work and can go on.
    pub fn give_way(&self) {
        self.batches.store(self.batches.load(Relaxed).wrapping_add(1), Relaxed);
        if self.is_working() {
            std::thread::yield_now();
        }
    }

    /// How often the shard has given way, each time in the middle of rows for many subscribers. Whoever has the core when it
    /// does so again, and does not need it, should leave it at once.
    #[must_use]
    pub fn batches(&self) -> u64 {
        self.batches.load(Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How often the calling thread was off its core without having waited for anything.
    fn switches() -> i64 {
        // SAFETY: an all-zero rusage is valid; the kernel fills it in.
        let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
        // SAFETY: `usage` is writable.
        assert_eq!(unsafe { libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage) }, 0);
        usage.ru_nivcsw
    }

    #[test]
    fn each_is_told_of_the_other() {
        let core = SharedCore::default();
        assert!(!core.is_working() && core.batches() == 0);
        core.works();
        core.works();
        assert!(core.is_working() && core.batches() == 0);
        core.give_way();
        assert!(core.is_working() && core.batches() == 1);
        core.answered(100);
        assert_eq!(core.stored_bytes(), 100);
        assert!(core.take_answer() && !core.take_answer());
        core.awaits(8);
        assert_eq!([core.take_awaited(), core.take_awaited()], [Some(8), None]);
        core.rests();
        assert!(!core.is_working() && core.batches() == 1);
    }

    #[test]
    fn the_core_is_given_to_who_works_and_kept_otherwise() {
        let core = std::sync::Arc::new(SharedCore::default());
        let place = crate::cores::allowed_cores()[0];
        let ends = std::sync::Arc::new(AtomicBool::new(false));
        let begun = std::sync::Arc::new(std::sync::Barrier::new(2));
        let other = std::thread::spawn({
            let (ends, begun) = (ends.clone(), begun.clone());
            move || {
                crate::cores::pin_to(&[place]);
                begun.wait();
                while !ends.load(Relaxed) {
                    std::thread::yield_now();
                }
            }
        });
        let shard = std::thread::spawn(move || {
            crate::cores::pin_to(&[place]);
            begun.wait();
            let given = |core: &SharedCore| {
                let before = switches();
                (0..1000).for_each(|_| core.give_way());
                switches() - before
            };
            let kept = given(&core);
            core.works();
            (kept, given(&core))
        });
        let (kept, given) = shard.join().unwrap();
        ends.store(true, Relaxed);
        other.join().unwrap();
        assert!(kept < 100 && given > 300, "{kept} and {given} of 1,000");
    }
}
