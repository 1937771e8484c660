//! Description of the benchmark machine, stored in every result file.

use std::fs;

use serde::{Deserialize, Serialize};

/// Hardware, kernel version and kernel settings of a benchmark machine.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct HostInfo {
    /// CPU model name, family and model number.
    pub processor: String,
    /// Number of logical CPUs.
    pub cores: usize,
    /// Total memory in GiB.
    pub memory_gib: f64,
    /// Kernel release.
    pub kernel: String,
    /// Whether the machine is a virtual machine.
    pub hypervisor: bool,
    /// Kernel settings as name and value, such as `net.ipv4.tcp_rmem` or the clock source.
    pub settings: Vec<(String, String)>,
    /// Filesystem of the data root: device, mount point, type and options.
    pub filesystem: String,
}

impl HostInfo {
    /// Reads this machine's details from `/proc` and `/sys`; `data` selects the filesystem to describe.
    #[must_use]
    pub fn detect(data: &std::path::Path) -> Self {
        let processors = read("/proc/cpuinfo");
        let field = |key: &str| {
            let line = processors.lines().find(|line| line.starts_with(key));
            line.and_then(|line| line.split_once(':')).map(|(_, value)| value.trim().to_owned()).unwrap_or_default()
        };
        let memory = read("/proc/meminfo");
        let kib: f64 = memory.split_ascii_whitespace().nth(1).and_then(|word| word.parse().ok()).unwrap_or_default();
        let files = [
            ("clock source", "/sys/devices/system/clocksource/clocksource0/current_clocksource"),
            ("governor", "/sys/devices/system/cpu/cpu0/cpufreq/scaling_governor"),
            ("net.core.somaxconn", "/proc/sys/net/core/somaxconn"),
            ("net.ipv4.tcp_rmem", "/proc/sys/net/ipv4/tcp_rmem"),
            ("net.ipv4.tcp_wmem", "/proc/sys/net/ipv4/tcp_wmem"),
            ("net.ipv4.tcp_congestion_control", "/proc/sys/net/ipv4/tcp_congestion_control"),
            ("transparent huge pages", "/sys/kernel/mm/transparent_hugepage/enabled"),
            ("isolated cores", "/sys/devices/system/cpu/isolated"),
        ];
        let settings = files
            .iter()
            .map(|(name, path)| ((*name).to_owned(), read(path).split_ascii_whitespace().collect::<Vec<_>>().join(" ")))
            .filter(|(_, value)| !value.is_empty())
            .collect();
        Self {
            processor: format!("{} (family {}, model {})", field("model name"), field("cpu family"), field("model\t")),
            cores: processors.lines().filter(|line| line.starts_with("processor")).count(),
            memory_gib: (kib / 1024.0 / 1024.0 * 10.0).round() / 10.0,
            kernel: read("/proc/sys/kernel/osrelease").trim().to_owned(),
            hypervisor: field("flags").split_ascii_whitespace().any(|flag| flag == "hypervisor"),
            settings,
            filesystem: filesystem(data),
        }
    }

    /// Whether the data root is on tmpfs or ramfs, where fsync does nothing.
    #[must_use]
    pub fn has_data_in_memory(&self) -> bool {
        matches!(self.filesystem.split(' ').nth(2), Some("tmpfs" | "ramfs"))
    }

    /// Returns the processor, core count and kernel version on one line.
    #[must_use]
    pub fn summary(&self) -> String {
        format!("{}, {} cores, Linux {}", self.processor, self.cores, self.kernel)
    }
}

fn read(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// Returns the `/proc/self/mounts` entry with the longest mount point that contains `path`.
fn filesystem(path: &std::path::Path) -> String {
    // The path may not exist yet, so use its nearest existing ancestor.
    let path = std::path::absolute(path).unwrap_or_default();
    let path = path.ancestors().find_map(|ancestor| ancestor.canonicalize().ok()).unwrap_or_default();
    let mounts = read("/proc/self/mounts");
    let of = |line: &str| {
        let words: Vec<&str> = line.split_ascii_whitespace().take(4).collect();
        let point = words.get(1).copied()?;
        path.starts_with(point).then(|| (point.len(), words.join(" ")))
    };
    mounts.lines().filter_map(of).max_by_key(|(length, _)| *length).map(|(_, line)| line).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_cores_memory_and_filesystem() {
        let host = HostInfo::detect(std::path::Path::new("."));
        assert!(host.cores >= 1 && host.memory_gib > 0.1);
        assert!(!host.kernel.is_empty() && !host.filesystem.is_empty());
    }

    #[test]
    fn detects_tmpfs_for_a_path_that_does_not_exist() {
        let detect = |path: &str| HostInfo::detect(std::path::Path::new(path));
        assert_eq!(detect("not/made").filesystem, detect(".").filesystem);
        assert!(detect("/dev/shm/not/made").has_data_in_memory() && !detect("/proc").has_data_in_memory());
    }
}
