//! How much memory the broker may have on this host, and where its threads get it from.

use std::path::Path;

use streamcast_sys::cores::allowed_cores;
use streamcast_sys::quota::memory_limit;

use super::limits;
use crate::config::{Config, Memory};

/// The addresses that glibc takes for an arena, however little is in it.
const ARENA_BYTES: u64 = 64 << 20;

/// How many arenas glibc makes for each core when left alone.
const USUAL_ARENAS_PER_CORE: u64 = 8;

/// The bounds of a configuration within the limit of the process's control group.
pub(super) fn bounds(config: &Config, shards: usize) -> Memory {
    config.memory.within(memory_limit(Path::new("/")).map(|limit| limit.bytes), shards)
}

/// Has glibc give every thread an arena of its own, unless the operator has chosen their number or limited the addresses.
/// To be called before there are many.
///
/// Left alone it makes eight a core and then lets threads share them, lock and all: a shard would wait in `malloc` for a reader
/// that gets a twentieth of its core.
pub(super) fn keep_arenas_apart() {
    let is_tuned = std::env::var("GLIBC_TUNABLES").is_ok_and(|tunables| tunables.contains("glibc.malloc.arena_max"));
    if !is_tuned && std::env::var_os("MALLOC_ARENA_MAX").is_none() {
        let most = limits::address_bytes().map_or(libc::c_int::MAX, arenas_within);
        // SAFETY: the call takes no pointers, and sets the number under the allocator's lock.
        unsafe { libc::mallopt(libc::M_ARENA_MAX, most) };
    }
}

/// The usual number of arenas, as far as they fit into a quarter of the addresses. glibc would make them until none are left for
/// the stack of the next thread.
fn arenas_within(address_bytes: u64) -> libc::c_int {
    let usual = allowed_cores().len() as u64 * USUAL_ARENAS_PER_CORE;
    (address_bytes / 4 / ARENA_BYTES).min(usual).max(1) as libc::c_int
}

/// Tells the log of a limit, and what follows from it.
pub(super) fn report(memory: &Memory) {
    let Some(max_memory_bytes) = memory.max_memory_bytes() else { return };
    tracing::info!(
        max_memory_bytes,
        max_backlog_bytes = memory.max_backlog_bytes(),
        max_shard_backlog_bytes = memory.max_shard_backlog_bytes(),
        max_shard_buffer_bytes = memory.max_shard_buffer_bytes(),
        max_shard_filter_bytes = memory.max_shard_filter_bytes(),
        max_inbound_bytes = memory.max_inbound_bytes(),
        "memory has a limit: bounds that are not set are fitted into it"
    );
    let needed_bytes = memory.needed_bytes();
    if max_memory_bytes < needed_bytes {
        tracing::warn!(
            max_memory_bytes,
            needed_bytes,
            "the broker may run out of memory before its bounds are reached: give it more, fewer shards, or lower bounds"
        );
    }
}
