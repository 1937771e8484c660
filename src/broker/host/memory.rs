//! Memory limits derived from the cgroup, and glibc malloc arena tuning.

use std::path::Path;

use streamcast_sys::{allowed_cores, cgroup_memory_limit};

use super::limits;
use crate::config::{BrokerConfig, MemoryConfig};

/// Address space that glibc reserves per malloc arena, however little is used.
const ARENA_BYTES: u64 = 64 << 20;

/// glibc's default number of malloc arenas per core.
const DEFAULT_ARENAS_PER_CORE: u64 = 8;

/// The configured memory limits, with unset values scaled to fit the cgroup's limit.
pub(crate) fn effective_limits(config: &BrokerConfig, shards: usize) -> MemoryConfig {
    config.memory.within(cgroup_memory_limit(Path::new("/")).map(|limit| limit.bytes), shards)
}

/// Lets glibc give every thread its own malloc arena, unless the operator has set the arena count or limited the
/// address space. Call this before spawning threads.
///
/// By default threads share arenas beyond eight per core. A shard could then block in `malloc` on a lock held by a
/// low-priority reader thread.
pub(crate) fn configure_malloc_arenas() {
    let is_tuned = std::env::var("GLIBC_TUNABLES").is_ok_and(|tunables| tunables.contains("glibc.malloc.arena_max"));
    if !is_tuned && std::env::var_os("MALLOC_ARENA_MAX").is_none() {
        let max_arenas = limits::address_space_limit().map_or(libc::c_int::MAX, arenas_within);
        // SAFETY: `mallopt` takes no pointers and sets the value under the allocator's lock.
        unsafe { libc::mallopt(libc::M_ARENA_MAX, max_arenas) };
    }
}

/// glibc's default number of malloc arenas, capped so that they use at most a quarter of the address space limit.
/// Without a cap, glibc creates arenas until no addresses are left for a new thread's stack.
fn arenas_within(address_bytes: u64) -> libc::c_int {
    let default = allowed_cores().len() as u64 * DEFAULT_ARENAS_PER_CORE;
    (address_bytes / 4 / ARENA_BYTES).min(default).max(1) as libc::c_int
}

/// Logs the memory limit and the buffer limits derived from it.
pub(crate) fn log_limits(memory: &MemoryConfig) {
    let Some(max_memory_bytes) = memory.max_memory_bytes() else { return };
    tracing::info!(
        max_memory_bytes,
        max_backlog_bytes = memory.max_backlog_bytes(),
        max_shard_backlog_bytes = memory.max_shard_backlog_bytes(),
        max_shard_buffer_bytes = memory.max_shard_buffer_bytes(),
        max_shard_filter_bytes = memory.max_shard_filter_bytes(),
        max_inbound_bytes = memory.max_inbound_bytes(),
        "memory is limited; unset buffer limits were scaled to fit"
    );
    let needed_bytes = memory.needed_bytes();
    if max_memory_bytes < needed_bytes {
        tracing::warn!(
            max_memory_bytes,
            needed_bytes,
            "the buffer limits exceed the memory limit; add memory, use fewer shards or lower the limits"
        );
    }
}
