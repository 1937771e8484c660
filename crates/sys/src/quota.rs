//! How much processor time and memory the process may have: the bounds of its control group, or of one above it.

use std::path::{Path, PathBuf};

/// The older hierarchy tells of no limit by a number near the largest.
const NO_MEMORY_LIMIT: u64 = 1 << 60;

/// A bound on processor time.
#[derive(Debug, Clone, PartialEq)]
pub struct CpuQuota {
    /// The time that a second has for the process, in cores.
    pub cores: f64,
    /// The file that says so.
    pub file: PathBuf,
}

/// A bound on memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemoryLimit {
    /// Beyond so many the process is killed, or held up.
    pub bytes: u64,
    /// The file that says so.
    pub file: PathBuf,
}

/// The smallest quota that holds for this process; `None` where nothing bounds it. `root` is `/`, or a made-up tree.
#[must_use]
pub fn cpu_quota(root: &Path) -> Option<CpuQuota> {
    let quotas = groups(root, "cpu").into_iter().filter_map(|directory| {
        let (file, cores) = unified(root, &directory).or_else(|| legacy(root, &directory))?;
        Some(CpuQuota { cores, file: Path::new("/").join(file) })
    });
    quotas.min_by(|a, b| a.cores.total_cmp(&b.cores))
}

/// The smallest limit that holds for this process; `None` where there is none. `root` is `/`, or a made-up tree.
#[must_use]
pub fn memory_limit(root: &Path) -> Option<MemoryLimit> {
    let names = ["memory.max", "memory.high", "memory.limit_in_bytes"];
    let files = groups(root, "memory").into_iter().flat_map(|directory| names.map(|name| directory.join(name)));
    let limits = files.filter_map(|file| {
        let bytes = std::fs::read_to_string(root.join(&file)).ok()?.trim().parse().ok()?;
        (1..NO_MEMORY_LIMIT).contains(&bytes).then(|| MemoryLimit { bytes, file: Path::new("/").join(file) })
    });
    limits.min_by_key(|limit| limit.bytes)
}

/// The directories below `root` of the process's groups and of those above them, in hierarchies that may have `controller`.
fn groups(root: &Path, controller: &str) -> Vec<PathBuf> {
    // The name of any mount point may be no UTF-8.
    let read = |path: &str| String::from_utf8_lossy(&std::fs::read(root.join(path)).unwrap_or_default()).into_owned();
    let (groups, mounts) = (read("proc/self/cgroup"), read("proc/self/mountinfo"));
    let found = mounts.lines().filter_map(|line| Mount::parse(line, controller)).filter_map(|mount| {
        let group = groups.lines().find_map(|line| mount.group(line, controller))?;
        Some(mount.upwards(group))
    });
    found.flatten().collect()
}

/// A hierarchy of control groups.
struct Mount<'a> {
    /// The group that is seen at the mount point.
    top: &'a str,
    /// Where it is, below the root.
    point: &'a str,
    /// Version 2, which is one hierarchy for everything.
    unified: bool,
}

impl<'a> Mount<'a> {
    /// Reads a line of `/proc/self/mountinfo`.
    fn parse(line: &'a str, controller: &str) -> Option<Self> {
        let (mount, kind) = line.split_once(" - ")?;
        let (mut mount, mut kind) = (mount.split(' ').skip(3), kind.split(' '));
        let (top, point) = (mount.next()?, mount.next()?.trim_start_matches('/'));
        let unified = match kind.next()? {
            "cgroup2" => true,
            "cgroup" => false,
            _ => return None,
        };
        let options = kind.nth(1).unwrap_or_default();
        (unified || options.split(',').any(|option| option == controller)).then_some(Self { top, point, unified })
    }

    /// The group of the process, if this line of `/proc/self/cgroup` is about this hierarchy.
    fn group<'b>(&self, line: &'b str, controller: &str) -> Option<&'b str> {
        let (number, rest) = line.split_once(':')?;
        let (controllers, group) = rest.split_once(':')?;
        let ours = match self.unified {
            true => number == "0" && controllers.is_empty(),
            false => controllers.split(',').any(|named| named == controller),
        };
        ours.then_some(group)
    }

    /// The directories from that of the process's group up to the top of what is mounted.
    fn upwards(&self, group: &str) -> Vec<PathBuf> {
        // In a container the path may be the host's and the mount the container's own: then only the top is seen.
        let below = Path::new(group).strip_prefix(self.top).unwrap_or(Path::new(""));
        let plain = !below.components().any(|part| part == std::path::Component::ParentDir);
        let below = if plain { below } else { Path::new("") };
        below.ancestors().map(|group| Path::new(self.point).join(group)).collect()
    }
}

/// `cpu.max`: the time of a period or `max`, and the period, in microseconds.
fn unified(root: &Path, directory: &Path) -> Option<(PathBuf, f64)> {
    let file = directory.join("cpu.max");
    let text = std::fs::read_to_string(root.join(&file)).ok()?;
    let (time, period) = text.trim().split_once(' ')?;
    Some((file, cores(time, period)?))
}

/// The same in two files, with -1 for no quota.
fn legacy(root: &Path, directory: &Path) -> Option<(PathBuf, f64)> {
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

    const UNIFIED: &str = "29 1 0:26 / /sys/fs/cgroup rw,nosuid - cgroup2 cgroup2 rw,nsdelegate\n";
    const LEGACY: &str = "30 1 0:27 / /sys/fs/cgroup/cpu,cpuacct rw shared:9 - cgroup cgroup rw,cpu,cpuacct\n\
                          31 1 0:28 / /sys/fs/cgroup/cpuset rw - cgroup cgroup rw,cpuset\n";

    fn quota(group: &str, mounts: &str, files: &[(&str, &str)]) -> Option<(f64, String)> {
        made_up(group, mounts, files, cpu_quota).map(|quota| (quota.cores, quota.file.display().to_string()))
    }

    fn made_up<T>(group: &str, mounts: &str, files: &[(&str, &str)], read: fn(&Path) -> T) -> T {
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
    fn the_smallest_of_a_group_and_those_above_it_counts() {
        let files = [
            ("sys/fs/cgroup/a/b/cpu.max", "max 100000\n"),
            ("sys/fs/cgroup/a/cpu.max", "150000 100000\n"),
            ("sys/fs/cgroup/cpu.max", "800000 100000\n"),
        ];
        assert_eq!(quota("0::/a/b\n", UNIFIED, &files), of(1.5, "/sys/fs/cgroup/a/cpu.max"));
        assert_eq!(quota("0::/\n", UNIFIED, &files), of(8.0, "/sys/fs/cgroup/cpu.max"), "a container of its own");
        assert_eq!(quota("0::/../c\n", UNIFIED, &files[2..]), of(8.0, "/sys/fs/cgroup/cpu.max"));
        assert_eq!(quota("0::/a/b\n", UNIFIED, &files[..1]), None);
        assert_eq!(quota("0::/a/b\n", UNIFIED, &[]), None);
    }

    #[test]
    fn the_older_hierarchy_of_processor_time_counts_as_well() {
        let files = [
            ("sys/fs/cgroup/cpu,cpuacct/a/cpu.cfs_quota_us", "50000\n"),
            ("sys/fs/cgroup/cpu,cpuacct/a/cpu.cfs_period_us", "100000\n"),
            ("sys/fs/cgroup/cpu,cpuacct/cpu.cfs_quota_us", "-1\n"),
            ("sys/fs/cgroup/cpu,cpuacct/cpu.cfs_period_us", "100000\n"),
        ];
        let groups = "5:cpuset:/x\n4:cpu,cpuacct:/a\n0::/a\n";
        let file = "/sys/fs/cgroup/cpu,cpuacct/a/cpu.cfs_quota_us";
        assert_eq!(quota(groups, LEGACY, &files), of(0.5, file));
        assert_eq!(quota("4:cpu,cpuacct:/\n0::/a\n", LEGACY, &files), None);
        // The path is the host's, and the container sees its own group at the mount point.
        let inside = LEGACY.replacen(" / ", " /docker/17 ", 1);
        assert_eq!(quota("4:cpu,cpuacct:/docker/17/a\n", &inside, &files), of(0.5, file));
        let top = [
            ("sys/fs/cgroup/cpu,cpuacct/cpu.cfs_quota_us", "300000"),
            ("sys/fs/cgroup/cpu,cpuacct/cpu.cfs_period_us", "100000"),
        ];
        let file = "/sys/fs/cgroup/cpu,cpuacct/cpu.cfs_quota_us";
        assert_eq!(quota("4:cpu,cpuacct:/docker/17\n", LEGACY, &top), of(3.0, file));
    }

    #[test]
    fn the_smallest_limit_of_memory_counts_in_either_hierarchy() {
        let limit = |group, mounts, files: &[(&str, &str)]| made_up(group, mounts, files, memory_limit);
        let of = |bytes, file: &str| Some(MemoryLimit { bytes, file: Path::new("/").join(file) });
        let files = [
            ("sys/fs/cgroup/a/b/memory.max", "max\n"),
            ("sys/fs/cgroup/a/memory.max", "2000\n"),
            ("sys/fs/cgroup/a/b/memory.high", "1000\n"),
        ];
        assert_eq!(limit("0::/a/b\n", UNIFIED, &files), of(1000, files[2].0));
        assert_eq!(limit("0::/a/b\n", UNIFIED, &files[..2]), of(2000, files[1].0));
        assert_eq!(limit("0::/a/b\n", UNIFIED, &files[..1]), None);
        let mounts = "32 1 0:29 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n";
        let files = [
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n"),
            ("sys/fs/cgroup/memory/a/memory.limit_in_bytes", "3000\n"),
        ];
        assert_eq!(limit("5:cpu:/\n4:memory:/a\n", mounts, &files), of(3000, files[1].0));
        assert_eq!(limit("5:cpu:/a\n4:memory:/\n", mounts, &files), None);
    }

    #[test]
    fn nonsense_is_no_quota() {
        for text in ["", "max", "0 100000", "100000 0", "-1 100000", "x y"] {
            assert_eq!(quota("0::/\n", UNIFIED, &[("sys/fs/cgroup/cpu.max", text)]), None, "{text:?}");
        }
        assert_eq!(quota("", "", &[]), None);
        assert_eq!(cpu_quota(Path::new("/no/such/root")), None);
    }

    #[test]
    fn a_mount_point_in_another_encoding_hides_no_limit() {
        let limit = made_up("0::/\n", "", &[("sys/fs/cgroup/memory.max", "2000\n")], |root| {
            let mounts = [b"28 1 0:25 / /caf\xe9 rw - tmpfs none rw\n", UNIFIED.as_bytes()].concat();
            std::fs::write(root.join("proc/self/mountinfo"), mounts).expect("a file");
            memory_limit(root)
        });
        assert_eq!(limit.map(|limit| limit.bytes), Some(2000));
    }
}
