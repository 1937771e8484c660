//! Cores: which the broker would use, and what else uses them.

use streamcast_sys::cores::{CorePlan, CoreRequest, format_list, parse_list, plan};
use streamcast_sys::quota::{CpuQuota, cpu_quota};

use super::host::Host;
use super::report::Finding;

pub fn check(host: &Host, request: &CoreRequest, allowed: &[usize]) -> Vec<Finding> {
    let plan = match plan(request, allowed) {
        Ok(plan) => plan,
        Err(error) => {
            let advice = "name others, or reach isolated ones with taskset -c";
            return vec![Finding::fail("cores", error.to_string(), advice)];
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

/// Cores of shards and writer: the ones that mind company.
fn busy(plan: &CorePlan) -> Vec<usize> {
    let mut busy = plan.shards.clone();
    if !busy.contains(&plan.writer) {
        busy.push(plan.writer);
    }
    busy
}

fn cores(plan: &CorePlan, allowed: &[usize]) -> Finding {
    let (shards, background) = (format_list(&plan.shards), format_list(&plan.background));
    let found = format!("shards on {shards}, writer on {}, background on {background}", plan.writer);
    if !plan.unavailable.is_empty() {
        let missing = format_list(&plan.unavailable);
        let fix =
            format!("widen the cpuset, which is {} (taskset, systemd AllowedCPUs=, cgroup)", format_list(allowed));
        return Finding::warn("cores", format!("{found}; {missing} not available"), fix);
    }
    if plan.shards.contains(&plan.writer) {
        let fix = "give it a second core, so that commits and fan-out do not wait for each other";
        return Finding::warn("cores", found, fix);
    }
    Finding::ok("cores", found)
}

fn siblings(host: &Host, busy: &[usize]) -> Finding {
    for core in busy {
        let file = format!("sys/devices/system/cpu/cpu{core}/topology/thread_siblings_list");
        let Some(together) = host.cores(&file) else { return Finding::ok("siblings", "not told by this machine") };
        let others: Vec<usize> =
            busy.iter().copied().filter(|other| other > core && together.contains(other)).collect();
        if !others.is_empty() {
            let found = format!("core {core} and {} are threads of one physical core", format_list(&others));
            return Finding::warn("siblings", found, "name one thread of each physical core with --cores");
        }
    }
    Finding::ok("siblings", "every core is a physical core of its own")
}

/// Whether what goes from core to core stays in a cache: a send to a socket that is read on a core without one in common
/// took 1.7 times as long (perf/README.md, "Near cores").
fn cache(host: &Host, busy: &[usize]) -> Finding {
    let Some((first, others)) = busy.split_first().filter(|(_, others)| !others.is_empty()) else {
        return Finding::ok("cache", "there is one busy core");
    };
    // Cores that share the last level, which has the highest number.
    let file = |level| format!("sys/devices/system/cpu/cpu{first}/cache/index{level}/shared_cpu_list");
    let Some(together) = (0..8).rev().find_map(|level| host.cores(&file(level))) else {
        return Finding::ok("cache", "not told by this machine");
    };
    let apart: Vec<usize> = others.iter().copied().filter(|core| !together.contains(core)).collect();
    if apart.is_empty() {
        return Finding::ok("cache", format!("{} have one in common", format_list(busy)));
    }
    let found = format!("core {first} has none in common with {}", format_list(&apart));
    if together.len() < busy.len() {
        return Finding::ok("cache", format!("{found}; no {} cores here have", busy.len()));
    }
    Finding::warn("cache", found, format!("choose --cores within one of them, such as {}", format_list(&together)))
}

fn isolation(host: &Host, busy: &[usize]) -> Finding {
    let list =
        |path: &str| -> Vec<usize> { host.read(path).and_then(|text| parse_list(&text, &[]).ok()).unwrap_or_default() };
    let isolated = list("sys/devices/system/cpu/isolated");
    let tickless = list("sys/devices/system/cpu/nohz_full");
    let without = |have: &[usize]| busy.iter().copied().filter(|core| !have.contains(core)).collect::<Vec<_>>();
    let (shared, ticking) = (without(&isolated), without(&tickless));
    if shared.is_empty() && ticking.is_empty() {
        return Finding::ok("isolation", format!("cores {} are isolated and tickless", format_list(busy)));
    }
    let found = if shared.is_empty() {
        format!("cores {} are isolated, and {} have a timer tick", format_list(busy), format_list(&ticking))
    } else {
        format!("cores {} are shared with whatever else runs", format_list(&shared))
    };
    let cores = format_list(busy);
    if host.cores("sys/devices/system/cpu/online").is_some_and(|online| online.iter().all(|core| busy.contains(core))) {
        let fix =
            "for the lowest latency leave a core to everything else: choose fewer with --cores, then isolate those";
        return Finding::warn("isolation", found, fix);
    }
    let fix = format!(
        "for the lowest latency boot with isolcpus={cores} nohz_full={cores} rcu_nocbs={cores}, and start with taskset -c or CPUAffinity="
    );
    Finding::warn("isolation", found, fix)
}

fn governor(host: &Host, busy: &[usize]) -> Finding {
    let read = |core: &usize| host.read(&format!("sys/devices/system/cpu/cpu{core}/cpufreq/scaling_governor"));
    let slow: Vec<(usize, String)> =
        busy.iter().filter_map(|core| Some((*core, read(core)?))).filter(|(_, name)| name != "performance").collect();
    match slow.first() {
        Some((_, name)) => {
            let cores: Vec<usize> = slow.iter().map(|(core, _)| *core).collect();
            let found = format!("`{name}` on {}: a core that slept takes time to speed up", format_list(&cores));
            Finding::warn("governor", found, "cpupower frequency-set -g performance")
        }
        None if busy.iter().any(|core| read(core).is_some()) => Finding::ok("governor", "performance"),
        None => Finding::ok("governor", "none here, as in most virtual machines"),
    }
}

fn quota(host: &Host) -> Finding {
    let Some(CpuQuota { cores, file }) = cpu_quota(host.root()) else {
        return Finding::ok("quota", "processor time has none");
    };
    let found = format!(
        "{} has a quota, the time of {cores:.2} cores: whoever has used it up stands still until the next period, and the \
         writer's core is not kept awake",
        file.display()
    );
    let fix =
        "give it cores (cpuset, systemd AllowedCPUs=) and no quota (CPUQuota=, docker --cpus, Kubernetes limits.cpu)";
    Finding::warn("quota", found, fix)
}

/// What the host of a virtual machine keeps of its cores. A host may give a machine a budget that also pays for its disk, and then
/// all of its cores stand still for some milliseconds in every hundred while commits keep the disk busy.
fn stolen(host: &Host, busy: &[usize]) -> Finding {
    let stat = host.read("proc/stat").unwrap_or_default();
    let (mut worked, mut stolen) = (0, 0);
    for core in busy {
        let name = format!("cpu{core}");
        let line = stat.lines().find_map(|line| line.strip_prefix(&name)?.strip_prefix(' ')).unwrap_or_default();
        let ticks: Vec<u64> = line.split_ascii_whitespace().map(|ticks| ticks.parse().unwrap_or(0)).collect();
        // user nice system idle iowait irq softirq steal
        worked += [0, 1, 2, 5, 6].iter().filter_map(|at| ticks.get(*at)).sum::<u64>();
        stolen += ticks.get(7).copied().unwrap_or(0);
    }
    let part = 100.0 * stolen as f64 / (worked + stolen).max(1) as f64;
    let found = format!("of the time that these cores had work since the start, {part:.1} % was kept by a host");
    if part < STOLEN_PCT {
        return Finding::ok("steal", found);
    }
    let fix =
        "ask the host for whole processors, and for more than these need by themselves: its disk and network may count";
    Finding::warn("steal", found, fix)
}

/// From here on a row in a hundred or more waits for the host.
const STOLEN_PCT: f64 = 1.0;

#[cfg(test)]
mod tests {
    use super::super::host::made_up;
    use super::super::report::Level;
    use super::*;

    fn levels(files: &[(&str, &str)], cores: &str, allowed: &[usize]) -> Vec<(&'static str, Level)> {
        let (_kept, host) = made_up(files);
        let request = CoreRequest { cores: Some(cores.to_owned()), ..CoreRequest::default() };
        check(&host, &request, allowed).into_iter().map(|finding| (finding.name, finding.level)).collect()
    }

    #[test]
    fn a_tuned_host_is_fine() {
        let files = [
            ("sys/devices/system/cpu/isolated", "2-3\n"),
            ("sys/devices/system/cpu/nohz_full", "2-3\n"),
            ("sys/devices/system/cpu/cpu2/cpufreq/scaling_governor", "performance\n"),
            ("sys/devices/system/cpu/cpu3/cpufreq/scaling_governor", "performance\n"),
            ("sys/devices/system/cpu/cpu2/topology/thread_siblings_list", "2,6\n"),
        ];
        let found = levels(&files, "2-3", &[0, 1, 2, 3]);
        assert!(found.iter().all(|(_, level)| *level == Level::Ok), "{found:?}");
    }

    #[test]
    fn company_is_told() {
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
            ("cores", Level::Ok),
            ("siblings", Level::Warn),
            ("cache", Level::Ok),
            ("isolation", Level::Warn),
            ("governor", Level::Warn),
            ("quota", Level::Warn),
            ("steal", Level::Warn),
        ];
        assert_eq!(found, expected);
        let little = [("proc/stat", "cpu0 500 0 300 900 0 50 50 2\ncpu10 1 0 0 0 0 0 0 99\n")];
        assert_eq!(levels(&little, "0", &[0, 1]).last(), Some(&("steal", Level::Ok)));
        assert_eq!(levels(&[], "0", &[0, 1])[0], ("cores", Level::Warn));
        assert_eq!(levels(&[], "0-3", &[0, 1])[0], ("cores", Level::Warn));
        assert_eq!(levels(&[], "8", &[0, 1]), [("cores", Level::Fail)]);
    }

    #[test]
    fn cores_without_a_cache_in_common_are_told_if_others_have_one() {
        let files = [
            ("sys/devices/system/cpu/cpu0/cache/index2/shared_cpu_list", "0\n"),
            ("sys/devices/system/cpu/cpu0/cache/index3/shared_cpu_list", "0-3\n"),
        ];
        let allowed: Vec<usize> = (0..8).collect();
        let level = |cores| levels(&files, cores, &allowed).into_iter().find(|(name, _)| *name == "cache").unwrap().1;
        assert_eq!(level("0-3"), Level::Ok);
        assert_eq!(level("0,4"), Level::Warn);
        // Five cores have to be apart.
        assert_eq!(level("0-4"), Level::Ok);
        assert_eq!(level("0"), Level::Ok);
    }
}
