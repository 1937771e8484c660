//! Process resource limits: file descriptors, locked memory and threads.

use std::sync::RwLock;
use std::thread;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use streamcast_config::BrokerConfig;
use streamcast_shards::ConnectionLimit;
use streamcast_sys::ThreadCpuAssignment;

use crate::broker::error::BrokerError;

/// Lowest `RLIMIT_MEMLOCK` with which a glommio executor starts, however little it locks.
const MIN_LOCKED_BYTES: u64 = 512 << 10;

/// Locked memory (`RLIMIT_MEMLOCK`) that one shard needs: a 64 KiB buffer registered with each of its three io_uring
/// rings, plus the rings themselves, which newer kernels also count.
const SHARD_LOCKED_BYTES: u64 = 340 << 10;

/// File descriptors reserved for one shard thread: five io_uring rings, a listener, three wake-up descriptors, the
/// `sendfile` buffer, and one connection beyond the connection limit.
const SHARD_DESCRIPTORS: u64 = 11;

/// Threads per shard: the executor and glommio's blocking thread.
const SHARD_THREADS: usize = 2;

/// Default number of replay reader threads, given enough background cores.
const DEFAULT_MAX_READERS: usize = 2;

/// Number of threads that a broker needs besides its shards and replay readers, for the thread limit check. About two
/// thirds are permanent; the rest are spawned for blocking work.
const OTHER_THREADS: usize = 24;

/// Stack size of the idle threads that probe the thread limit.
const PROBE_STACK_BYTES: usize = 64 << 10;

/// The `RLIMIT_MEMLOCK`, in bytes, that a broker with `shards` shards needs.
#[must_use]
pub(crate) fn locked_bytes_needed(shards: usize) -> u64 {
    (shards as u64 * SHARD_LOCKED_BYTES).max(MIN_LOCKED_BYTES)
}

/// Raises the soft limits on file descriptors and locked memory to the hard limits.
pub(crate) fn raise_rlimits() {
    for resource in [Resource::Nofile, Resource::Memlock] {
        let Rlimit { current, maximum } = getrlimit(resource);
        if current != maximum {
            // The broker adapts to the limit that remains.
            let _ = setrlimit(resource, Rlimit { current: maximum, maximum });
        }
    }
}

/// Checks the soft limit on locked memory.
///
/// # Errors
/// Fails if the locked-memory limit is too low for any shard to start. Above that minimum, the kernel decides.
pub(crate) fn check_locked_memory(shards: usize) -> Result<(), BrokerError> {
    match getrlimit(Resource::Memlock).current {
        Some(limit_bytes) if limit_bytes < MIN_LOCKED_BYTES => {
            Err(BrokerError::LockedMemory { limit_bytes, needed_bytes: locked_bytes_needed(shards) })
        }
        _ => Ok(()),
    }
}

/// Number of replay reader threads.
pub(crate) fn reader_threads(config: &BrokerConfig, plan: &ThreadCpuAssignment) -> usize {
    config
        .reader_threads
        .map_or_else(|| plan.background.len().clamp(1, DEFAULT_MAX_READERS), |threads| threads as usize)
}

/// Checks that all of the broker's threads can exist at once, by spawning that many.
///
/// The remaining quota cannot be computed: it depends on the user's other processes and on every ancestor cgroup.
/// glommio and tokio panic if a spawn fails, in some cases only when a request arrives.
///
/// # Errors
/// [`BrokerError::ThreadLimit`] if a thread cannot be spawned.
pub(crate) fn check_thread_limit(config: &BrokerConfig, plan: &ThreadCpuAssignment) -> Result<(), BrokerError> {
    let needed = plan.shards.len() * SHARD_THREADS + reader_threads(config, plan) + OTHER_THREADS;
    let gate = RwLock::new(());
    thread::scope(|scope| {
        let closed = gate.write();
        let start = |_| thread::Builder::new().stack_size(PROBE_STACK_BYTES).spawn_scoped(scope, || drop(gate.read()));
        let started: Vec<_> = (0..needed).map(start).collect();
        drop(closed);
        // Join the probe threads explicitly: a thread scope can return before the OS has released them, and they would
        // still count against the thread limit.
        started.into_iter().try_for_each(|thread| thread.map(|thread| drop(thread.join())))
    })
    .map_err(|source| BrokerError::ThreadLimit { needed, source })
}

/// The effective connection limit: `max_connections`, lowered to leave file descriptors for the journal, Parquet
/// files, object stores and health checks.
pub(crate) fn max_connections(config: &BrokerConfig, shards: usize) -> usize {
    ConnectionLimit::effective_max(config.max_connections as usize, possible_connections(shards))
}

/// The most connections that the file descriptor limit allows.
pub(crate) fn possible_connections(shards: usize) -> usize {
    getrlimit(Resource::Nofile).current.map_or(usize::MAX, |descriptors| connections_within(descriptors, shards))
}

fn connections_within(descriptors: u64, shards: usize) -> usize {
    let left = descriptors.saturating_sub((shards as u64 - 1) * SHARD_DESCRIPTORS);
    // Even under a tiny open-file limit, leave an eighth of the descriptors for connections, so that a publisher and a
    // subscriber can both connect.
    left.saturating_sub((left / 8).clamp(64, 1_024)).max(left / 8).max(1) as usize
}

/// `RLIMIT_AS` in bytes, or `None` if unlimited.
pub(crate) fn address_space_limit() -> Option<u64> {
    getrlimit(Resource::As).current
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptors_are_reserved_for_files() {
        assert_eq!([50, 100, 1_024, 20_000].map(|limit| connections_within(limit, 1)), [6, 36, 896, 18_976]);
        assert_eq!([2, 15, 255].map(|shards| connections_within(1_024, shards)), [887, 762, 1]);
        assert_eq!(connections_within(128, 7), 7);
    }

    #[test]
    fn locked_memory_has_a_minimum() {
        assert_eq!([1, 2, 8].map(|shards| locked_bytes_needed(shards) >> 10), [512, 680, 2_720]);
    }
}
