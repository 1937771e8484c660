//! What the system lets the process have: descriptors, locked memory and threads.

use std::sync::RwLock;
use std::thread;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use streamcast_sys::cores::CorePlan;

use super::error::BrokerError;
use crate::config::Config;

/// The limit of locked memory without which the executor of a shard does not start, however little is locked.
const LEAST_LOCKED_BYTES: u64 = 512 << 10;

/// What a shard locks: a buffer of 64 KiB that three rings know, and the rings themselves, which newer kernels count as well.
const SHARD_LOCKED_BYTES: u64 = 340 << 10;

/// What a shard has open: five rings, a listener, three things to wake it, the file that it sends from, and a connection too many.
const SHARD_DESCRIPTORS: u64 = 11;

/// The executor of a shard, and the thread that glommio keeps beside it.
const SHARD_THREADS: usize = 2;

/// Threads for replays where nobody says how many and there are as many cores for them.
const MOST_READERS: usize = 2;

/// The threads beside those of shards and readers: two thirds are always there, the others come for work that blocks.
const OTHER_THREADS: usize = 22;

/// Enough for a thread that only waits.
const WAITING_STACK_BYTES: usize = 64 << 10;

/// The limit of locked memory that a process with this many shards needs.
#[must_use]
pub fn locked_bytes_needed(shards: usize) -> u64 {
    (shards as u64 * SHARD_LOCKED_BYTES).max(LEAST_LOCKED_BYTES)
}

/// Takes what the hard limits give: every connection is a descriptor, and every shard has its rings.
///
/// # Errors
/// When no shard can start with the memory that may be locked. With more than that, the kernel decides.
pub(super) fn raise(shards: usize) -> Result<(), BrokerError> {
    raise_one(Resource::Nofile);
    match raise_one(Resource::Memlock) {
        Some(limit_bytes) if limit_bytes < LEAST_LOCKED_BYTES => {
            Err(BrokerError::LockedMemory { limit_bytes, needed_bytes: locked_bytes_needed(shards) })
        }
        _ => Ok(()),
    }
}

/// How many threads read for replays.
pub(super) fn readers(config: &Config, plan: &CorePlan) -> usize {
    config.reader_threads.map_or_else(|| plan.background.len().clamp(1, MOST_READERS), |threads| threads as usize)
}

/// Makes sure that the threads of a broker can be there at once, by starting as many: what is left of a limit depends on the user's
/// other processes and on every control group above. glommio and tokio panic where they get no thread, some of them only at a request.
///
/// # Errors
/// When they cannot.
pub fn try_threads(config: &Config, plan: &CorePlan) -> Result<(), BrokerError> {
    let needed = plan.shards.len() * SHARD_THREADS + readers(config, plan) + OTHER_THREADS;
    let gate = RwLock::new(());
    thread::scope(|scope| {
        let closed = gate.write();
        let start =
            |_| thread::Builder::new().stack_size(WAITING_STACK_BYTES).spawn_scoped(scope, || drop(gate.read()));
        let started: Vec<_> = (0..needed).map(start).collect();
        drop(closed);
        // A scope does not wait until the system has its threads back.
        started.into_iter().try_for_each(|thread| thread.map(|thread| drop(thread.join())))
    })
    .map_err(|source| BrokerError::Threads { needed, source })
}

/// How many connections may be open: `max_connections`, or as many as leave descriptors for the journal, for files and for buckets.
pub(super) fn connections(config: &Config, shards: usize) -> usize {
    possible_connections(shards).min(config.max_connections as usize)
}

/// How many connections leave these descriptors.
pub(super) fn possible_connections(shards: usize) -> usize {
    raise_one(Resource::Nofile).map_or(usize::MAX, |descriptors| connections_within(descriptors, shards))
}

fn connections_within(descriptors: u64, shards: usize) -> usize {
    let left = descriptors.saturating_sub((shards as u64 - 1) * SHARD_DESCRIPTORS);
    // However few there are: with a single connection nobody could publish to anybody.
    left.saturating_sub((left / 8).clamp(64, 1_024)).max(left / 8).max(1) as usize
}

/// The limit on the size of the address space, if there is one.
pub(super) fn address_bytes() -> Option<u64> {
    getrlimit(Resource::As).current
}

/// Raises a limit as far as it goes; nothing if there is none then.
fn raise_one(resource: Resource) -> Option<u64> {
    let Rlimit { current, maximum } = getrlimit(resource);
    let has_more = current != maximum && setrlimit(resource, Rlimit { current: maximum, maximum }).is_ok();
    if has_more { maximum } else { current }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_do_not_get_the_last_descriptors() {
        assert_eq!([50, 100, 1_024, 20_000].map(|most| connections_within(most, 1)), [6, 36, 896, 18_976]);
        assert_eq!([2, 15, 255].map(|shards| connections_within(1_024, shards)), [887, 762, 1]);
        assert_eq!(connections_within(128, 7), 7);
    }

    #[test]
    fn few_shards_need_what_one_does() {
        assert_eq!([1, 2, 8].map(|shards| locked_bytes_needed(shards) >> 10), [512, 680, 2_720]);
    }
}
