//! Memory limits derived from the cgroup, and glibc malloc arena tuning.

use streamcast_config::MemoryConfig;
use streamcast_sys::{SharedMemoryBudget, allowed_cores};

use super::limits;

/// Address space that glibc reserves per malloc arena, however little is used.
const ARENA_BYTES: u64 = 64 << 20;

/// glibc's default number of malloc arenas per core.
const DEFAULT_ARENAS_PER_CORE: u64 = 8;

/// Under a memory limit, allocations above this fraction of it are unmapped when they are freed. The maximum is what
/// glibc adjusts its threshold to.
const MMAP_THRESHOLD_DIVISOR: u64 = 2048;
const MIN_MMAP_THRESHOLD_BYTES: u64 = 128 << 10;
const MAX_MMAP_THRESHOLD_BYTES: u64 = 32 << 20;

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

/// Makes glibc return freed memory to the kernel. By default each arena, and so each thread, keeps up to 64 MiB.
fn limit_malloc_retention(max_memory_bytes: u64) {
    let mmap_bytes = (max_memory_bytes / MMAP_THRESHOLD_DIVISOR).max(MIN_MMAP_THRESHOLD_BYTES);
    if mmap_bytes < MAX_MMAP_THRESHOLD_BYTES {
        // SAFETY: `mallopt` takes no pointers and sets the values under the allocator's lock.
        unsafe {
            libc::mallopt(libc::M_MMAP_THRESHOLD, mmap_bytes as libc::c_int);
            libc::mallopt(libc::M_TRIM_THRESHOLD, 8 * mmap_bytes as libc::c_int);
        }
    }
}

/// Applies the memory limit, if any, to the shared budget and, in a dedicated process, to the allocator. Logs the buffer
/// limits derived from it.
pub(crate) fn apply_limit(memory: &MemoryConfig, budget: &SharedMemoryBudget, is_dedicated_process: bool) {
    let Some(max_memory_bytes) = memory.max_memory_bytes() else { return };
    budget.set_process_limit(max_memory_bytes);
    if is_dedicated_process {
        limit_malloc_retention(max_memory_bytes);
    }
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
