//! What the system lets the process have: descriptors and locked memory.

use super::error::BrokerError;

/// The limit of locked memory without which the executor of a shard does not start, however little is locked.
const LEAST_LOCKED_BYTES: u64 = 512 << 10;

/// What a shard locks: a buffer of 64 KiB that three rings know, and the rings themselves, which newer kernels count as well.
const SHARD_LOCKED_BYTES: u64 = 340 << 10;

/// What a shard has open: five rings, a listener, three things to wake it, the file that it sends from, and a connection too many.
const SHARD_DESCRIPTORS: u64 = 11;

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
    raise_one(libc::RLIMIT_NOFILE);
    match raise_one(libc::RLIMIT_MEMLOCK) {
        Some(limit_bytes) if limit_bytes < LEAST_LOCKED_BYTES => {
            Err(BrokerError::LockedMemory { limit_bytes, needed_bytes: locked_bytes_needed(shards) })
        }
        _ => Ok(()),
    }
}

/// How many connections leave descriptors for the journal, for files and for buckets; nothing if the system does not tell.
pub(super) fn connections(shards: usize) -> Option<usize> {
    raise_one(libc::RLIMIT_NOFILE).map(|descriptors| connections_within(descriptors, shards))
}

fn connections_within(descriptors: u64, shards: usize) -> usize {
    let left = descriptors.saturating_sub((shards as u64 - 1) * SHARD_DESCRIPTORS);
    // However few there are: with a single connection nobody could publish to anybody.
    left.saturating_sub((left / 8).clamp(64, 1_024)).max(left / 8).max(1) as usize
}

/// Raises a limit as far as it goes; nothing if the system does not tell how far that is.
fn raise_one(resource: libc::__rlimit_resource_t) -> Option<u64> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: the call only writes the struct it is given.
    if unsafe { libc::getrlimit(resource, &mut limit) } != 0 {
        return None;
    }
    let raised = libc::rlimit { rlim_cur: limit.rlim_max, ..limit };
    // SAFETY: the call only reads the struct it is given.
    let has_more = limit.rlim_cur < limit.rlim_max && unsafe { libc::setrlimit(resource, &raised) } == 0;
    Some(if has_more { limit.rlim_max } else { limit.rlim_cur })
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
