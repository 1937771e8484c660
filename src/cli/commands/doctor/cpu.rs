//! CPU checks: core assignment, SMT siblings, shared cache, isolation, governor, cgroup quota and steal time.

use streamcast_sys::{
    CgroupCpuQuota, CpuAffinityOptions, ThreadCpuAssignment, cgroup_cpu_quota, format_core_list, parse_core_list,
    plan_cores,
};

use super::host::ProcSysfsReader;
use super::report::DoctorCheckResult;

pub(super) fn check(host: &ProcSysfsReader, request: &CpuAffinityOptions, allowed: &[usize]) -> Vec<DoctorCheckResult> {
    let plan = match plan_cores(request, allowed) {
        Ok(plan) => plan,
        Err(error) => {
            return vec![DoctorCheckResult::from_error(
                "cores",
                &error,
                "choose other cores, or allow isolated ones with taskset -c",
            )];
        }
    };
    let busy = busy(&plan);
    vec![
        cores(&plan, allowed),
        siblings(host, &busy),
        cache(host, &busy),
        isolation(host, &busy),
        governor(host, &busy),
        quota(host),
        stolen(host, &busy),
    ]
}

/// The latency-sensitive cores: those of the shards and the writer.
fn busy(plan: &ThreadCpuAssignment) -> Vec<usize> {
    let mut busy = plan.shards.clone();
    if !busy.contains(&plan.writer) {
        busy.push(plan.writer);
    }
    busy
}

fn cores(plan: &ThreadCpuAssignment, allowed: &[usize]) -> DoctorCheckResult {
    let (shards, background) = (format_core_list(&plan.shards), format_core_list(&plan.background));
    let found = format!("shards on {shards}, writer on {}, background on {background}", plan.writer);
    if !plan.unavailable.is_empty() {
        let missing = format_core_list(&plan.unavailable);
        let fix =
            format!("widen the cpuset, which is {} (taskset, systemd AllowedCPUs=, cgroup)", format_core_list(allowed));
        return DoctorCheckResult::warn("cores", format!("{found}; {missing} not available"), fix);
    }
    if plan.shards.contains(&plan.writer) {
        let fix = "give the broker a second core, so that commits and fan-out run in parallel";
        return DoctorCheckResult::warn("cores", found, fix);
    }
    DoctorCheckResult::ok("cores", found)
}

fn siblings(host: &ProcSysfsReader, busy: &[usize]) -> DoctorCheckResult {
    for core in busy {
        let file = format!("sys/devices/system/cpu/cpu{core}/topology/thread_siblings_list");
        let Some(sharing) = host.cores(&file) else { return DoctorCheckResult::ok("siblings", "unknown") };
        let others: Vec<usize> = busy.iter().copied().filter(|other| other > core && sharing.contains(other)).collect();
        if !others.is_empty() {
            let found = format!("core {core} and {} are SMT siblings", format_core_list(&others));
            return DoctorCheckResult::warn("siblings", found, "pass one thread of each physical core to --cores");
        }
    }
    DoctorCheckResult::ok("siblings", "no two cores are SMT siblings")
}

/// Checks that the shard and writer cores share a last-level cache. A socket send took 1.7 times as long when the
/// reading core did not share one.
fn cache(host: &ProcSysfsReader, busy: &[usize]) -> DoctorCheckResult {
    let Some((first, others)) = busy.split_first().filter(|(_, others)| !others.is_empty()) else {
        return DoctorCheckResult::ok("cache", "only one core is used");
    };
    // Search the core's sysfs cache entries from the highest index down, because the highest one is the last-level
    // cache.
    let file = |level| format!("sys/devices/system/cpu/cpu{first}/cache/index{level}/shared_cpu_list");
    let Some(sharing) = (0..8).rev().find_map(|level| host.cores(&file(level))) else {
        return DoctorCheckResult::ok("cache", "unknown");
    };
    let outside: Vec<usize> = others.iter().copied().filter(|core| !sharing.contains(core)).collect();
    if outside.is_empty() {
        return DoctorCheckResult::ok("cache", format!("cores {} share a cache", format_core_list(busy)));
    }
    let found = format!("core {first} shares no cache with {}", format_core_list(&outside));
    if sharing.len() < busy.len() {
        return DoctorCheckResult::ok("cache", format!("{found}; no cache is shared by {} cores", busy.len()));
    }
    DoctorCheckResult::warn(
        "cache",
        found,
        format!("choose --cores that share a cache, such as {}", format_core_list(&sharing)),
    )
}

fn isolation(host: &ProcSysfsReader, busy: &[usize]) -> DoctorCheckResult {
    let list = |path: &str| -> Vec<usize> {
        host.read(path).and_then(|text| parse_core_list(&text, &[]).ok()).unwrap_or_default()
    };
    let isolated = list("sys/devices/system/cpu/isolated");
    let tickless = list("sys/devices/system/cpu/nohz_full");
    let without = |have: &[usize]| busy.iter().copied().filter(|core| !have.contains(core)).collect::<Vec<_>>();
    let (shared, ticking) = (without(&isolated), without(&tickless));
    if shared.is_empty() && ticking.is_empty() {
        return DoctorCheckResult::ok(
            "isolation",
            format!("cores {} are isolated and tickless", format_core_list(busy)),
        );
    }
    let found = if shared.is_empty() {
        format!("cores {} are isolated, and {} have a timer tick", format_core_list(busy), format_core_list(&ticking))
    } else {
        format!("cores {} are shared with other processes", format_core_list(&shared))
    };
    let cores = format_core_list(busy);
    if host.cores("sys/devices/system/cpu/online").is_some_and(|online| online.iter().all(|core| busy.contains(core))) {
        let fix = "for the lowest latency, leave a core to other processes: pass fewer to --cores, then isolate those";
        return DoctorCheckResult::warn("isolation", found, fix);
    }
    let fix = format!(
        "for the lowest latency, boot with isolcpus={cores} nohz_full={cores} rcu_nocbs={cores}, and start with \
         taskset -c or CPUAffinity="
    );
    DoctorCheckResult::warn("isolation", found, fix)
}

fn governor(host: &ProcSysfsReader, busy: &[usize]) -> DoctorCheckResult {
    let read = |core: &usize| host.read(&format!("sys/devices/system/cpu/cpu{core}/cpufreq/scaling_governor"));
    let slow: Vec<(usize, String)> =
        busy.iter().filter_map(|core| Some((*core, read(core)?))).filter(|(_, name)| name != "performance").collect();
    match slow.first() {
        Some((_, name)) => {
            let cores: Vec<usize> = slow.iter().map(|(core, _)| *core).collect();
            let found =
                format!("`{name}` on {}: idle cores take time to reach full frequency", format_core_list(&cores));
            DoctorCheckResult::warn("governor", found, "cpupower frequency-set -g performance")
        }
        None if busy.iter().any(|core| read(core).is_some()) => DoctorCheckResult::ok("governor", "performance"),
        None => DoctorCheckResult::ok("governor", "none, as in most virtual machines"),
    }
}

fn quota(host: &ProcSysfsReader) -> DoctorCheckResult {
    let Some(CgroupCpuQuota { cores, file }) = cgroup_cpu_quota(host.root()) else {
        return DoctorCheckResult::ok("quota", "no CPU quota");
    };
    let found = format!(
        "{} sets a CPU quota of {cores:.2} cores: the broker is throttled when it exceeds the quota",
        file.display()
    );
    let fix = "assign cores (cpuset, systemd AllowedCPUs=) instead of a quota (CPUQuota=, docker --cpus, Kubernetes \
               limits.cpu)";
    DoctorCheckResult::warn("quota", found, fix)
}

/// Checks the CPU time that the hypervisor has stolen since boot. Some hypervisors charge disk I/O to the VM's CPU
/// budget and then pause all its cores during heavy commits.
fn stolen(host: &ProcSysfsReader, busy: &[usize]) -> DoctorCheckResult {
    let stat = host.read("proc/stat").unwrap_or_default();
    let (mut worked, mut stolen) = (0, 0);
    for core in busy {
        let name = format!("cpu{core}");
        let line = stat.lines().find_map(|line| line.strip_prefix(&name)?.strip_prefix(' ')).unwrap_or_default();
        let ticks: Vec<u64> = line.split_ascii_whitespace().map(|ticks| ticks.parse().unwrap_or(0)).collect();
        // Columns of /proc/stat: user nice system idle iowait irq softirq steal.
        worked += [0, 1, 2, 5, 6].iter().filter_map(|at| ticks.get(*at)).sum::<u64>();
        stolen += ticks.get(7).copied().unwrap_or(0);
    }
    let percent = 100.0 * stolen as f64 / (worked + stolen).max(1) as f64;
    let found = format!("the hypervisor stole {percent:.1} % of these cores' busy time since boot");
    if percent < STEAL_WARN_PERCENT {
        return DoctorCheckResult::ok("steal", found);
    }
    let fix = "use dedicated vCPUs with headroom; disk and network I/O may count against the VM's CPU budget";
    DoctorCheckResult::warn("steal", found, fix)
}

/// Share of stolen CPU time from which steal affects p99 latency.
const STEAL_WARN_PERCENT: f64 = 1.0;

#[cfg(test)]
mod tests {
    use super::super::host::fake_host;
    use super::super::report::DoctorCheckSeverity;
    use super::*;

    fn levels(files: &[(&str, &str)], cores: &str, allowed: &[usize]) -> Vec<(&'static str, DoctorCheckSeverity)> {
        let (_directory, host) = fake_host(files);
        let request = CpuAffinityOptions { cores: Some(cores.to_owned()), ..CpuAffinityOptions::default() };
        check(&host, &request, allowed).into_iter().map(|finding| (finding.name, finding.level)).collect()
    }

    #[test]
    fn tuned_host_passes() {
        let files = [
            ("sys/devices/system/cpu/isolated", "2-3\n"),
            ("sys/devices/system/cpu/nohz_full", "2-3\n"),
            ("sys/devices/system/cpu/cpu2/cpufreq/scaling_governor", "performance\n"),
            ("sys/devices/system/cpu/cpu3/cpufreq/scaling_governor", "performance\n"),
            ("sys/devices/system/cpu/cpu2/topology/thread_siblings_list", "2,6\n"),
        ];
        let found = levels(&files, "2-3", &[0, 1, 2, 3]);
        assert!(found.iter().all(|(_, level)| *level == DoctorCheckSeverity::Ok), "{found:?}");
    }

    #[test]
    fn shared_and_throttled_cores_warn() {
        let files = [
            ("sys/devices/system/cpu/isolated", "\n"),
            ("sys/devices/system/cpu/cpu0/cpufreq/scaling_governor", "powersave\n"),
            ("sys/devices/system/cpu/cpu0/topology/thread_siblings_list", "0-1\n"),
            ("proc/self/cgroup", "0::/broker\n"),
            ("proc/self/mountinfo", "29 1 0:26 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw\n"),
            ("sys/fs/cgroup/broker/cpu.max", "150000 100000\n"),
            (
                "proc/stat",
                "cpu  0\ncpu0 50 0 30 900 0 5 5 2 0 0\ncpu1 50 0 30 900 0 5 5 3 0 0\ncpu10 1 0 0 0 0 0 0 99 0 0\n",
            ),
        ];
        let found = levels(&files, "0-1", &[0, 1]);
        let expected = [
            ("cores", DoctorCheckSeverity::Ok),
            ("siblings", DoctorCheckSeverity::Warn),
            ("cache", DoctorCheckSeverity::Ok),
            ("isolation", DoctorCheckSeverity::Warn),
            ("governor", DoctorCheckSeverity::Warn),
            ("quota", DoctorCheckSeverity::Warn),
            ("steal", DoctorCheckSeverity::Warn),
        ];
        assert_eq!(found, expected);
        let little = [("proc/stat", "cpu0 500 0 300 900 0 50 50 2\ncpu10 1 0 0 0 0 0 0 99\n")];
        assert_eq!(levels(&little, "0", &[0, 1]).last(), Some(&("steal", DoctorCheckSeverity::Ok)));
        assert_eq!(levels(&[], "0", &[0, 1])[0], ("cores", DoctorCheckSeverity::Warn));
        assert_eq!(levels(&[], "0-3", &[0, 1])[0], ("cores", DoctorCheckSeverity::Warn));
        assert_eq!(levels(&[], "8", &[0, 1]), [("cores", DoctorCheckSeverity::Fail)]);
    }

    #[test]
    fn cores_without_a_shared_cache_warn_if_avoidable() {
        let files = [
            ("sys/devices/system/cpu/cpu0/cache/index2/shared_cpu_list", "0\n"),
            ("sys/devices/system/cpu/cpu0/cache/index3/shared_cpu_list", "0-3\n"),
        ];
        let allowed: Vec<usize> = (0..8).collect();
        let level = |cores| levels(&files, cores, &allowed).into_iter().find(|(name, _)| *name == "cache").unwrap().1;
        assert_eq!(level("0-3"), DoctorCheckSeverity::Ok);
        assert_eq!(level("0,4"), DoctorCheckSeverity::Warn);
        // No cache is shared by five cores, so a warning would have no fix.
        assert_eq!(level("0-4"), DoctorCheckSeverity::Ok);
        assert_eq!(level("0"), DoctorCheckSeverity::Ok);
    }
}
