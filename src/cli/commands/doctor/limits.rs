//! Checks of process limits: open files, locked memory, memory and threads.

use rustix::process::{Resource, getrlimit};
use streamcast_config::{BrokerConfig, MemoryConfig};
use streamcast_journal::DataRootLock;
use streamcast_sys::{CgroupMemoryLimit, ThreadCpuAssignment, cgroup_memory_limit};

use super::host::ProcSysfsReader;
use super::report::DoctorCheckResult;
use crate::broker::{check_thread_limit, locked_bytes_needed};

/// Open-file limit below which `doctor` warns; each connection takes one descriptor.
const RECOMMENDED_NOFILE: u64 = 65_536;

/// Checks the host's limits on open files, memory and threads. Hard rlimits are checked rather than soft ones, because
/// the broker raises its soft limits to them at startup.
pub(super) fn check(
    host: &ProcSysfsReader,
    config: &BrokerConfig,
    plan: Option<&ThreadCpuAssignment>,
) -> Vec<DoctorCheckResult> {
    let shards = plan.map_or(1, |plan| plan.shards.len());
    let memory = memory(&config.memory, cgroup_memory_limit(host.root()), shards);
    let limits = [files(hard_limit(Resource::Nofile)), locked(hard_limit(Resource::Memlock), shards), memory];
    limits.into_iter().chain(plan.map(|plan| threads(config, plan))).collect()
}

fn threads(config: &BrokerConfig, plan: &ThreadCpuAssignment) -> DoctorCheckResult {
    // Skip the thread limit check if a broker is running: the check spawns threads, which could use up a limit that it
    // shares with that broker.
    if DataRootLock::is_held(&config.root) {
        return DoctorCheckResult::ok("threads", "not checked, because another process holds the data root");
    }
    let Err(error) = check_thread_limit(config, plan) else {
        return DoctorCheckResult::ok("threads", "the limit allows all of the broker's threads");
    };
    DoctorCheckResult::from_error("threads", &error, "raise the process limit")
}

fn memory(configured: &MemoryConfig, cgroup: Option<CgroupMemoryLimit>, shards: usize) -> DoctorCheckResult {
    let budgets = configured.within(cgroup.as_ref().map(|cgroup| cgroup.bytes), shards);
    let Some(bytes) = budgets.max_memory_bytes() else { return DoctorCheckResult::ok("memory", "no limit") };
    let source = cgroup.filter(|_| configured.max_memory_bytes.is_none());
    let source = source.map_or_else(|| "max_memory_bytes".to_owned(), |cgroup| cgroup.file.display().to_string());
    let found = format!("{source} allows {} MiB, and default budgets are scaled to fit", bytes >> 20);
    if bytes >= budgets.needed_bytes() {
        return DoctorCheckResult::ok("memory", found);
    }
    let fix = format!(
        "allow {} MiB or more (max_memory_bytes, MemoryMax=, docker --memory, Kubernetes limits.memory), use fewer \
         shards, or lower the budgets",
        budgets.needed_bytes().div_ceil(1 << 20)
    );
    DoctorCheckResult::warn("memory", found, fix)
}

fn files(hard: u64) -> DoctorCheckResult {
    const FIX: &str =
        "LimitNOFILE=1048576 in the systemd unit, or ulimit -Hn 1048576 in the shell that starts the broker";
    let found = format!("up to {} descriptors, one per connection", format_limit(hard));
    match hard {
        0..1_024 => DoctorCheckResult::fail("nofile", found, FIX),
        1_024..RECOMMENDED_NOFILE => DoctorCheckResult::warn("nofile", found, FIX),
        _ => DoctorCheckResult::ok("nofile", found),
    }
}

fn locked(hard: u64, shards: usize) -> DoctorCheckResult {
    let found = format!("up to {} bytes of locked memory, {} needed", format_limit(hard), locked_bytes_needed(shards));
    const FIX: &str = "LimitMEMLOCK=64M in the systemd unit, or ulimit -l 65536";
    if hard < locked_bytes_needed(shards) {
        // This is not a failure, because shards fall back to epoll.
        DoctorCheckResult::warn("memlock", found, FIX)
    } else {
        DoctorCheckResult::ok("memlock", found)
    }
}

fn format_limit(limit: u64) -> String {
    if limit == libc::RLIM_INFINITY { "unlimited".to_owned() } else { limit.to_string() }
}

fn hard_limit(resource: Resource) -> u64 {
    getrlimit(resource).maximum.unwrap_or(libc::RLIM_INFINITY)
}

#[cfg(test)]
mod tests {
    use super::super::report::DoctorCheckSeverity;
    use super::*;

    #[test]
    fn limit_findings_follow_thresholds() {
        for (hard, level) in [
            (256, DoctorCheckSeverity::Fail),
            (4_096, DoctorCheckSeverity::Warn),
            (1 << 20, DoctorCheckSeverity::Ok),
            (libc::RLIM_INFINITY, DoctorCheckSeverity::Ok),
        ] {
            assert_eq!(files(hard).level, level, "{hard}");
        }
        for (hard, shards, level) in [
            (64 << 10, 1, DoctorCheckSeverity::Warn),
            (512 << 10, 1, DoctorCheckSeverity::Ok),
            (512 << 10, 2, DoctorCheckSeverity::Warn),
            (libc::RLIM_INFINITY, 256, DoctorCheckSeverity::Ok),
        ] {
            assert_eq!(locked(hard, shards).level, level, "{hard} {shards}");
        }
        for (bytes, level) in [
            (None, DoctorCheckSeverity::Ok),
            (Some(256 << 20), DoctorCheckSeverity::Ok),
            (Some(128 << 20), DoctorCheckSeverity::Warn),
        ] {
            let cgroup = bytes.map(|bytes| CgroupMemoryLimit { bytes, file: "/memory.max".into() });
            assert_eq!(memory(&MemoryConfig::default(), cgroup, 1).level, level);
            assert_eq!(
                memory(&MemoryConfig { max_memory_bytes: bytes, ..MemoryConfig::default() }, None, 1).level,
                level
            );
        }
        let soft = getrlimit(Resource::Nofile).current.expect("descriptors have a limit");
        assert!(soft > 0 && soft <= hard_limit(Resource::Nofile));
    }
}
