//! Limits of the process.

use rustix::process::{Resource, getrlimit};
use streamcast_journal::RootLock;
use streamcast_sys::cores::CorePlan;
use streamcast_sys::quota::{MemoryLimit, memory_limit};

use super::host::Host;
use super::report::Finding;
use crate::broker::{locked_bytes_needed, try_threads};
use crate::config::{Config, Memory};

/// Descriptors that make room for many subscribers.
const PLENTY_OF_FILES: u64 = 65_536;

/// The broker raises its own limits to the hard ones.
pub fn check(host: &Host, config: &Config, plan: Option<&CorePlan>) -> Vec<Finding> {
    let shards = plan.map_or(1, |plan| plan.shards.len());
    let memory = memory(&config.memory, memory_limit(host.root()), shards);
    let limits = [files(hard_limit(Resource::Nofile)), locked(hard_limit(Resource::Memlock), shards), memory];
    limits.into_iter().chain(plan.map(|plan| threads(config, plan))).collect()
}

fn threads(config: &Config, plan: &CorePlan) -> Finding {
    // It may count against the same limit, and need what is left of that.
    if RootLock::is_held(&config.root) {
        return Finding::ok("threads", "not tried beside the process that has the data root");
    }
    let Err(error) = try_threads(config, plan) else {
        return Finding::ok("threads", "there is room for those of a broker");
    };
    let error = error.to_string();
    let (found, fix) = error.rsplit_once("; ").unwrap_or((&error, "raise the limit on processes"));
    Finding::fail("threads", found, fix)
}

fn memory(chosen: &Memory, group: Option<MemoryLimit>, shards: usize) -> Finding {
    let bounds = chosen.within(group.as_ref().map(|group| group.bytes), shards);
    let Some(bytes) = bounds.max_memory_bytes() else { return Finding::ok("memory", "no limit is heeded") };
    let by = group.filter(|_| chosen.max_memory_bytes.is_none());
    let by = by.map_or_else(|| "max_memory_bytes".to_owned(), |group| group.file.display().to_string());
    let found = format!("{by} allows {} MiB, and bounds that are not set are fitted into that", bytes >> 20);
    if bytes >= bounds.needed_bytes() {
        return Finding::ok("memory", found);
    }
    let fix = format!(
        "give it {} MiB or more (max_memory_bytes, MemoryMax=, docker --memory, Kubernetes limits.memory), fewer shards, or lower bounds",
        bounds.needed_bytes().div_ceil(1 << 20)
    );
    Finding::warn("memory", found, fix)
}

fn files(hard: u64) -> Finding {
    const FIX: &str = "LimitNOFILE=1048576 in the systemd unit, or ulimit -Hn 1048576 in the shell that starts it";
    let found = format!("up to {} descriptors, one a connection", shown(hard));
    match hard {
        0..1_024 => Finding::fail("nofile", found, FIX),
        1_024..PLENTY_OF_FILES => Finding::warn("nofile", found, FIX),
        _ => Finding::ok("nofile", found),
    }
}

fn locked(hard: u64, shards: usize) -> Finding {
    let found = format!("up to {} bytes of locked memory, {} needed", shown(hard), locked_bytes_needed(shards));
    const FIX: &str = "LimitMEMLOCK=64M in the systemd unit, or ulimit -l 65536";
    if hard < locked_bytes_needed(1) {
        Finding::fail("memlock", found, FIX)
    } else if hard < locked_bytes_needed(shards) {
        // A privileged process may lock more.
        Finding::warn("memlock", found, FIX)
    } else {
        Finding::ok("memlock", found)
    }
}

fn shown(limit: u64) -> String {
    if limit == libc::RLIM_INFINITY { "unlimited".to_owned() } else { limit.to_string() }
}

fn hard_limit(resource: Resource) -> u64 {
    getrlimit(resource).maximum.unwrap_or(libc::RLIM_INFINITY)
}

#[cfg(test)]
mod tests {
    use super::super::report::Level;
    use super::*;

    #[test]
    fn limits_are_judged() {
        for (hard, level) in
            [(256, Level::Fail), (4_096, Level::Warn), (1 << 20, Level::Ok), (libc::RLIM_INFINITY, Level::Ok)]
        {
            assert_eq!(files(hard).level, level, "{hard}");
        }
        for (hard, shards, level) in [
            (64 << 10, 1, Level::Fail),
            (512 << 10, 1, Level::Ok),
            (512 << 10, 2, Level::Warn),
            (libc::RLIM_INFINITY, 256, Level::Ok),
        ] {
            assert_eq!(locked(hard, shards).level, level, "{hard} {shards}");
        }
        for (bytes, level) in [(None, Level::Ok), (Some(256 << 20), Level::Ok), (Some(128 << 20), Level::Warn)] {
            let group = bytes.map(|bytes| MemoryLimit { bytes, file: "/memory.max".into() });
            assert_eq!(memory(&Memory::default(), group, 1).level, level);
            assert_eq!(memory(&Memory { max_memory_bytes: bytes, ..Memory::default() }, None, 1).level, level);
        }
        let soft = getrlimit(Resource::Nofile).current.expect("descriptors have a limit");
        assert!(soft > 0 && soft <= hard_limit(Resource::Nofile));
    }
}
