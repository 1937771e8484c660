//! Reads the CPU and memory limits of the process's cgroup and its ancestors (cgroup v1 and v2).

use std::path::{Path, PathBuf};

/// Memory limits of this size or more are treated as no limit, because cgroup v1 reports "unlimited" as a value near
/// `i64::MAX`.
const NO_MEMORY_LIMIT: u64 = 1 << 60;

/// CPU bandwidth limit of a cgroup.
#[derive(Debug, Clone, PartialEq)]
pub struct CgroupCpuQuota {
    /// Quota divided by period, in cores.
    pub cores: f64,
    /// Path of the cgroup control file from which the CPU quota was read.
    pub file: PathBuf,
}

/// Memory limit of a cgroup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CgroupMemoryLimit {
    /// The cgroup's memory limit in bytes, above which the process is OOM-killed or throttled.
    pub bytes: u64,
    /// Path of the cgroup control file from which the memory limit was read.
    pub file: PathBuf,
}

/// Returns the smallest CPU quota that applies to this process, if any. `root` is `/`, or a fake tree in tests.
#[must_use]
pub fn cgroup_cpu_quota(root: &Path) -> Option<CgroupCpuQuota> {
    let quotas = cgroup_directories(root, "cpu").into_iter().filter_map(|directory| {
        let (file, cores) = read_v2_quota(root, &directory).or_else(|| read_v1_quota(root, &directory))?;
        Some(CgroupCpuQuota { cores, file: Path::new("/").join(file) })
    });
    quotas.min_by(|a, b| a.cores.total_cmp(&b.cores))
}

/// Returns the smallest memory limit that applies to this process, if any. `root` is `/`, or a fake tree in tests.
#[must_use]
pub fn cgroup_memory_limit(root: &Path) -> Option<CgroupMemoryLimit> {
    let names = ["memory.max", "memory.high", "memory.limit_in_bytes"];
    let files =
        cgroup_directories(root, "memory").into_iter().flat_map(|directory| names.map(|name| directory.join(name)));
    let limits = files.filter_map(|file| {
        let bytes = std::fs::read_to_string(root.join(&file)).ok()?.trim().parse().ok()?;
        (1..NO_MEMORY_LIMIT).contains(&bytes).then(|| CgroupMemoryLimit { bytes, file: Path::new("/").join(file) })
    });
    limits.min_by_key(|limit| limit.bytes)
}

/// Directories of the process's cgroups and their ancestors, relative to `root`, in hierarchies that may have
/// `controller`.
fn cgroup_directories(root: &Path, controller: &str) -> Vec<PathBuf> {
    // Decode the `/proc` files lossily, so that a mount point whose name is not UTF-8 does not make the read fail.
    let read = |path: &str| String::from_utf8_lossy(&std::fs::read(root.join(path)).unwrap_or_default()).into_owned();
    let (memberships, mounts) = (read("proc/self/cgroup"), read("proc/self/mountinfo"));
    let found = mounts.lines().filter_map(|line| CgroupMount::parse(line, controller)).filter_map(|mount| {
        let group = memberships.lines().find_map(|line| mount.group(line, controller))?;
        Some(mount.ancestor_directories(group))
    });
    found.flatten().collect()
}

/// A mounted cgroup hierarchy.
struct CgroupMount<'a> {
    /// Path, within the cgroup hierarchy, of the cgroup that is the root of this mount.
    root_group: &'a str,
    /// Mount point without the leading slash.
    mount_point: &'a str,
    /// Whether this is the unified (v2) hierarchy.
    is_v2: bool,
}

impl<'a> CgroupMount<'a> {
    /// Parses a line of `/proc/self/mountinfo`.
    fn parse(line: &'a str, controller: &str) -> Option<Self> {
        let (mount, kind) = line.split_once(" - ")?;
        let (mut mount, mut kind) = (mount.split(' ').skip(3), kind.split(' '));
        let (root_group, mount_point) = (mount.next()?, mount.next()?.trim_start_matches('/'));
        let is_v2 = match kind.next()? {
            "cgroup2" => true,
            "cgroup" => false,
            _ => return None,
        };
        let options = kind.nth(1).unwrap_or_default();
        (is_v2 || options.split(',').any(|option| option == controller)).then_some(Self {
            root_group,
            mount_point,
            is_v2,
        })
    }

    /// Returns the process's cgroup path if this line of `/proc/self/cgroup` refers to this hierarchy.
    fn group<'b>(&self, line: &'b str, controller: &str) -> Option<&'b str> {
        let (number, rest) = line.split_once(':')?;
        let (controllers, group) = rest.split_once(':')?;
        let ours = match self.is_v2 {
            true => number == "0" && controllers.is_empty(),
            false => controllers.split(',').any(|named| named == controller),
        };
        ours.then_some(group)
    }

    /// Directories from the process's cgroup up to the mount point.
    fn ancestor_directories(&self, group: &str) -> Vec<PathBuf> {
        // In a container, the process's cgroup path may lie outside the mounted part of the hierarchy. In that case,
        // read the limits from the mount point only.
        let below = Path::new(group).strip_prefix(self.root_group).unwrap_or(Path::new(""));
        let plain = !below.components().any(|part| part == std::path::Component::ParentDir);
        let below = if plain { below } else { Path::new("") };
        below.ancestors().map(|group| Path::new(self.mount_point).join(group)).collect()
    }
}

/// Reads `cpu.max`: the quota (or `max`) and the period, in microseconds.
fn read_v2_quota(root: &Path, directory: &Path) -> Option<(PathBuf, f64)> {
    let file = directory.join("cpu.max");
    let text = std::fs::read_to_string(root.join(&file)).ok()?;
    let (time, period) = text.trim().split_once(' ')?;
    Some((file, cores(time, period)?))
}

/// Reads `cpu.cfs_quota_us` (-1 for unlimited) and `cpu.cfs_period_us`.
fn read_v1_quota(root: &Path, directory: &Path) -> Option<(PathBuf, f64)> {
    let file = directory.join("cpu.cfs_quota_us");
    let time = std::fs::read_to_string(root.join(&file)).ok()?;
    let period = std::fs::read_to_string(root.join(directory).join("cpu.cfs_period_us")).ok()?;
    Some((file, cores(time.trim(), period.trim())?))
}

fn cores(time: &str, period: &str) -> Option<f64> {
    let (time, period): (u64, u64) = (time.parse().ok()?, period.parse().ok()?);
    (time > 0 && period > 0).then(|| time as f64 / period as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    const V2_MOUNTS: &str = "29 1 0:26 / /sys/fs/cgroup rw,nosuid - cgroup2 cgroup2 rw,nsdelegate\n";
    const V1_MOUNTS: &str = "30 1 0:27 / /sys/fs/cgroup/cpu,cpuacct rw shared:9 - cgroup cgroup rw,cpu,cpuacct\n\
                          31 1 0:28 / /sys/fs/cgroup/cpuset rw - cgroup cgroup rw,cpuset\n";

    fn quota(group: &str, mounts: &str, files: &[(&str, &str)]) -> Option<(f64, String)> {
        with_fake_root(group, mounts, files, cgroup_cpu_quota)
            .map(|quota| (quota.cores, quota.file.display().to_string()))
    }

    fn with_fake_root<T>(group: &str, mounts: &str, files: &[(&str, &str)], read: fn(&Path) -> T) -> T {
        let root = std::env::temp_dir().join(format!("quota-{}-{:?}", std::process::id(), std::thread::current().id()));
        let own = [("proc/self/cgroup", group), ("proc/self/mountinfo", mounts)];
        for (path, text) in own.iter().chain(files) {
            let path = root.join(path);
            std::fs::create_dir_all(path.parent().expect("a parent")).expect("directories");
            std::fs::write(path, text).expect("a file");
        }
        let found = read(&root);
        std::fs::remove_dir_all(&root).expect("removed");
        found
    }

    fn of(cores: f64, file: &str) -> Option<(f64, String)> {
        Some((cores, file.to_owned()))
    }

    #[test]
    fn smallest_quota_among_ancestors_applies() {
        let files = [
            ("sys/fs/cgroup/a/b/cpu.max", "max 100000\n"),
            ("sys/fs/cgroup/a/cpu.max", "150000 100000\n"),
            ("sys/fs/cgroup/cpu.max", "800000 100000\n"),
        ];
        assert_eq!(quota("0::/a/b\n", V2_MOUNTS, &files), of(1.5, "/sys/fs/cgroup/a/cpu.max"));
        assert_eq!(
            quota("0::/\n", V2_MOUNTS, &files),
            of(8.0, "/sys/fs/cgroup/cpu.max"),
            "container with its own cgroup namespace"
        );
        assert_eq!(quota("0::/../c\n", V2_MOUNTS, &files[2..]), of(8.0, "/sys/fs/cgroup/cpu.max"));
        assert_eq!(quota("0::/a/b\n", V2_MOUNTS, &files[..1]), None);
        assert_eq!(quota("0::/a/b\n", V2_MOUNTS, &[]), None);
    }

    #[test]
    fn cgroup_v1_cpu_quota_is_read() {
        let files = [
            ("sys/fs/cgroup/cpu,cpuacct/a/cpu.cfs_quota_us", "50000\n"),
            ("sys/fs/cgroup/cpu,cpuacct/a/cpu.cfs_period_us", "100000\n"),
            ("sys/fs/cgroup/cpu,cpuacct/cpu.cfs_quota_us", "-1\n"),
            ("sys/fs/cgroup/cpu,cpuacct/cpu.cfs_period_us", "100000\n"),
        ];
        let groups = "5:cpuset:/x\n4:cpu,cpuacct:/a\n0::/a\n";
        let file = "/sys/fs/cgroup/cpu,cpuacct/a/cpu.cfs_quota_us";
        assert_eq!(quota(groups, V1_MOUNTS, &files), of(0.5, file));
        assert_eq!(quota("4:cpu,cpuacct:/\n0::/a\n", V1_MOUNTS, &files), None);
        // The cgroup path is the host's, and the container sees its own cgroup at the mount point.
        let inside = V1_MOUNTS.replacen(" / ", " /docker/17 ", 1);
        assert_eq!(quota("4:cpu,cpuacct:/docker/17/a\n", &inside, &files), of(0.5, file));
        let root_group = [
            ("sys/fs/cgroup/cpu,cpuacct/cpu.cfs_quota_us", "300000"),
            ("sys/fs/cgroup/cpu,cpuacct/cpu.cfs_period_us", "100000"),
        ];
        let file = "/sys/fs/cgroup/cpu,cpuacct/cpu.cfs_quota_us";
        assert_eq!(quota("4:cpu,cpuacct:/docker/17\n", V1_MOUNTS, &root_group), of(3.0, file));
    }

    #[test]
    fn smallest_memory_limit_applies_in_v1_and_v2() {
        let limit = |group, mounts, files: &[(&str, &str)]| with_fake_root(group, mounts, files, cgroup_memory_limit);
        let of = |bytes, file: &str| Some(CgroupMemoryLimit { bytes, file: Path::new("/").join(file) });
        let files = [
            ("sys/fs/cgroup/a/b/memory.max", "max\n"),
            ("sys/fs/cgroup/a/memory.max", "2000\n"),
            ("sys/fs/cgroup/a/b/memory.high", "1000\n"),
        ];
        assert_eq!(limit("0::/a/b\n", V2_MOUNTS, &files), of(1000, files[2].0));
        assert_eq!(limit("0::/a/b\n", V2_MOUNTS, &files[..2]), of(2000, files[1].0));
        assert_eq!(limit("0::/a/b\n", V2_MOUNTS, &files[..1]), None);
        let mounts = "32 1 0:29 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n";
        let files = [
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n"),
            ("sys/fs/cgroup/memory/a/memory.limit_in_bytes", "3000\n"),
        ];
        assert_eq!(limit("5:cpu:/\n4:memory:/a\n", mounts, &files), of(3000, files[1].0));
        assert_eq!(limit("5:cpu:/a\n4:memory:/\n", mounts, &files), None);
    }

    #[test]
    fn malformed_quota_is_ignored() {
        for text in ["", "max", "0 100000", "100000 0", "-1 100000", "x y"] {
            assert_eq!(quota("0::/\n", V2_MOUNTS, &[("sys/fs/cgroup/cpu.max", text)]), None, "{text:?}");
        }
        assert_eq!(quota("", "", &[]), None);
        assert_eq!(cgroup_cpu_quota(Path::new("/no/such/root")), None);
    }

    #[test]
    fn non_utf8_mount_point_does_not_hide_limit() {
        let limit = with_fake_root("0::/\n", "", &[("sys/fs/cgroup/memory.max", "2000\n")], |root| {
            let mounts = [b"28 1 0:25 / /caf\xe9 rw - tmpfs none rw\n", V2_MOUNTS.as_bytes()].concat();
            std::fs::write(root.join("proc/self/mountinfo"), mounts).expect("a file");
            cgroup_memory_limit(root)
        });
        assert_eq!(limit.map(|limit| limit.bytes), Some(2000));
    }
}
