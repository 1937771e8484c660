//! Scheduler time slices of the journal's threads.

/// Time slice that the writer requests, which is the kernel's minimum of 0.1 ms.
pub(super) const WRITER_SLICE_NS: u64 = 100_000;

/// Time slice of the checkpoint thread. It is below the roughly 1 ms that a checkpoint takes, so that threads on the
/// same core do not wait for all of it. It is above the writer's, because a waking thread preempts only a thread with a
/// longer slice.
pub(super) const CHECKPOINT_SLICE_NS: u64 = 300_000;

#[cfg(test)]
mod tests {
    use streamcast_sys::{request_time_slice, try_pin_current_thread};

    use super::*;

    fn allowed() -> Vec<usize> {
        // SAFETY: an all-zero cpu_set_t is a valid empty set.
        let mut set: libc::cpu_set_t = unsafe { std::mem::zeroed() };
        // SAFETY: the size passed is that of `set`, which outlives the call; pid 0 is the calling thread.
        assert_eq!(unsafe { libc::sched_getaffinity(0, size_of::<libc::cpu_set_t>(), &raw mut set) }, 0);
        // SAFETY: `set` is a valid set and every index is below CPU_SETSIZE.
        (0..libc::CPU_SETSIZE as usize).filter(|core| unsafe { libc::CPU_ISSET(*core, &set) }).collect()
    }

    #[test]
    fn pinning_ignores_nonexistent_cores() {
        std::thread::spawn(|| {
            let before = allowed();
            try_pin_current_thread(&[]);
            try_pin_current_thread(&[libc::CPU_SETSIZE as usize - 1]);
            try_pin_current_thread(&[usize::MAX]);
            assert_eq!(allowed(), before);
            let last = *before.last().expect("at least one core is allowed");
            try_pin_current_thread(&[last]);
            request_time_slice(WRITER_SLICE_NS);
            assert_eq!(allowed(), [last]);
        })
        .join()
        .expect("lock is not poisoned");
    }
}
