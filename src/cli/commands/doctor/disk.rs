//! Checks of the data root's disk: file system type, free space and `fdatasync` latency.

use std::fs::{File, OpenOptions};
use std::io::{self, Seek, SeekFrom, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use super::report::DoctorCheckResult;
use crate::broker::{nearest_directory, with_signals_blocked};

/// Number of `fdatasync` calls timed for appends, and again for overwrites.
const SYNC_SAMPLES: usize = 200;
/// Bytes that the disk latency check writes before each `fdatasync`, about the size of a small group commit.
const WRITE_BYTES: usize = 4_096;
/// Time limit of one series of `fdatasync` samples; a slow disk yields fewer samples.
const MAX_MEASURE_TIME: Duration = Duration::from_secs(5);

pub(super) fn check(root: &Path) -> Vec<DoctorCheckResult> {
    let directory = match nearest_directory(root) {
        Ok(directory) => directory,
        Err(error) => {
            let found = format!("{}: {error}", root.display());
            return vec![DoctorCheckResult::fail("data root", found, "pass a directory on a local disk to --root")];
        }
    };
    let mut findings = match space(&directory) {
        Ok(space) => [file_system_finding(&space), free_space_finding(&space)]
            .into_iter()
            .chain(space.free_inodes.and_then(inodes))
            .collect(),
        Err(error) => vec![DoctorCheckResult::warn("disk", format!("unknown: {error}"), "check the disk with df")],
    };
    findings.extend(match with_signals_blocked(|| measure(&directory)) {
        Ok(measured) => {
            vec![
                latency_finding("fdatasync append", &measured.append),
                latency_finding("fdatasync overwrite", &measured.overwrite),
            ]
        }
        Err(error) => {
            let found = format!("cannot write to {}: {error}", directory.display());
            let fix = match error.kind() {
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                    "free up space and inodes on that disk (`df`, `df -i`)".to_owned()
                }
                io::ErrorKind::ReadOnlyFilesystem => {
                    "mount the file system read-write, or pass another directory to --root".to_owned()
                }
                _ => format!("make the directory writable for the broker's user: chown or mkdir -p {}", root.display()),
            };
            vec![DoctorCheckResult::fail("data root", found, fix)]
        }
    });
    findings
}

struct FileSystemStats {
    magic: i64,
    free_bytes: u64,
    total_bytes: u64,
    /// Free inodes; `None` on file systems that allocate inodes dynamically.
    free_inodes: Option<u64>,
}

fn space(directory: &Path) -> io::Result<FileSystemStats> {
    let found = rustix::fs::statfs(directory)?;
    let block = u64::try_from(found.f_bsize).unwrap_or(0);
    Ok(FileSystemStats {
        magic: found.f_type,
        free_bytes: found.f_bavail.saturating_mul(block),
        total_bytes: found.f_blocks.saturating_mul(block),
        free_inodes: (found.f_files > 0).then_some(found.f_ffree),
    })
}

/// Rates the durability of the file system by its statfs(2) magic number.
fn file_system_finding(space: &FileSystemStats) -> DoctorCheckResult {
    const NAME: &str = "file system";
    const LOCAL: &str = "put the data root on a local disk, ext4 or xfs";
    match space.magic {
        0x0102_1994 => DoctorCheckResult::fail(NAME, "tmpfs: data is lost on power failure", LOCAL),
        0x8584_58f6 => DoctorCheckResult::fail(NAME, "ramfs: data is lost on power failure", LOCAL),
        0x6969 => DoctorCheckResult::warn(NAME, "nfs: locks and syncs depend on the server", LOCAL),
        0xff53_4d42 | 0xfe53_4d42 => DoctorCheckResult::warn(NAME, "smb: locks and syncs depend on the server", LOCAL),
        0x6573_5546 => DoctorCheckResult::warn(NAME, "fuse: syncs depend on the FUSE driver", LOCAL),
        0x794c_7630 => DoctorCheckResult::warn(
            NAME,
            "overlayfs, as in a container's own layer",
            "mount a volume for the data root",
        ),
        0xef53 => DoctorCheckResult::ok(NAME, "ext4"),
        0x5846_5342 => DoctorCheckResult::ok(NAME, "xfs"),
        0x9123_683e => {
            DoctorCheckResult::warn(NAME, "btrfs: copy-on-write slows every commit", "chattr +C on the empty data root")
        }
        0x2fc1_2fc1 => DoctorCheckResult::ok(NAME, "zfs"),
        0xf2f5_2010 => DoctorCheckResult::ok(NAME, "f2fs"),
        other => DoctorCheckResult::ok(NAME, format!("type {other:#x}")),
    }
}

fn free_space_finding(space: &FileSystemStats) -> DoctorCheckResult {
    let gib = |bytes: u64| bytes as f64 / f64::from(1 << 30);
    let found = format!("{:.1} of {:.1} GiB free", gib(space.free_bytes), gib(space.total_bytes));
    const FIX: &str = "free up space or move the data root; on a full disk, commits fail and publishers are blocked";
    match space.free_bytes {
        bytes if bytes < 256 << 20 => DoctorCheckResult::fail("free space", found, FIX),
        bytes if bytes < 4 << 30 || bytes < space.total_bytes / 50 => DoctorCheckResult::warn("free space", found, FIX),
        _ => DoctorCheckResult::ok("free space", found),
    }
}

/// Checks the free inodes of the data root's file system. Returns a warning or failure if they are low, otherwise
/// nothing.
fn inodes(free_inodes: u64) -> Option<DoctorCheckResult> {
    const FIX: &str = "delete files on that disk (`df -i`); without free inodes, rows cannot be sealed or published";
    match free_inodes {
        0..100 => Some(DoctorCheckResult::fail("free inodes", free_inodes.to_string(), FIX)),
        100..10_000 => Some(DoctorCheckResult::warn("free inodes", free_inodes.to_string(), FIX)),
        _ => None,
    }
}

/// Measured write-plus-`fdatasync` latencies, each list in ascending order.
struct FdatasyncLatencySamples {
    append: Vec<Duration>,
    overwrite: Vec<Duration>,
}

/// Times `fdatasync` on a temporary file. The file stays linked until the end, because ZFS skips syncs of unlinked
/// files.
fn measure(directory: &Path) -> io::Result<FdatasyncLatencySamples> {
    let path = directory.join(format!(".streamcast-doctor-{}", uuid::Uuid::new_v4().simple()));
    let mut file = OpenOptions::new().write(true).create_new(true).open(&path)?;
    let append = times(&mut file);
    let overwrite = append.is_ok().then(|| file.seek(SeekFrom::Start(0)).and_then(|_| times(&mut file)));
    std::fs::remove_file(&path)?;
    Ok(FdatasyncLatencySamples { append: append?, overwrite: overwrite.unwrap_or_else(|| Ok(Vec::new()))? })
}

fn times(file: &mut File) -> io::Result<Vec<Duration>> {
    let bytes = [0x5a; WRITE_BYTES];
    let started = Instant::now();
    let mut times = Vec::with_capacity(SYNC_SAMPLES);
    while times.len() < SYNC_SAMPLES && started.elapsed() < MAX_MEASURE_TIME {
        let start = Instant::now();
        file.write_all(&bytes)?;
        file.sync_data()?;
        times.push(start.elapsed());
    }
    times.sort_unstable();
    Ok(times)
}

fn latency_finding(name: &'static str, times: &[Duration]) -> DoctorCheckResult {
    let at = |quantile: f64| {
        let index = (times.len() as f64 * quantile) as usize;
        times.get(index.min(times.len().saturating_sub(1))).copied().unwrap_or_default()
    };
    let (p50, p99) = (at(0.5), at(0.99));
    let ms = |time: Duration| time.as_secs_f64() * 1e3;
    let found = format!("p50 {:.3} ms, p99 {:.3} ms, {} samples", ms(p50), ms(p99), times.len());
    if p50 > Duration::from_millis(5) {
        let fix = "every commit waits this long: use a disk with power-loss protection, or a battery-backed cache";
        return DoctorCheckResult::warn(name, found, fix);
    }
    if p99 > Duration::from_millis(50) {
        return DoctorCheckResult::warn(
            name,
            found,
            "other I/O competes for the disk; give the data root a dedicated one",
        );
    }
    if p50 < Duration::from_micros(5) {
        let fix =
            "check that the disk honours flushes; a volatile write cache loses acknowledged rows on power failure";
        return DoctorCheckResult::warn(name, found, fix);
    }
    DoctorCheckResult::ok(name, found)
}

#[cfg(test)]
mod tests {
    use super::super::report::DoctorCheckSeverity;
    use super::*;

    #[test]
    fn missing_root_is_measured_in_its_nearest_ancestor() {
        let directory = tempfile::tempdir().expect("a directory");
        let findings = check(&directory.path().join("a/b"));
        let names: Vec<_> = findings.iter().map(|finding| finding.name).collect();
        assert_eq!(names, ["file system", "free space", "fdatasync append", "fdatasync overwrite"]);
        assert_eq!(std::fs::read_dir(directory.path()).map(Iterator::count).ok(), Some(0), "nothing is left behind");
    }

    #[test]
    fn root_at_or_below_a_file_fails() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        for root in [file.path().to_owned(), file.path().join("below")] {
            let findings = check(&root);
            assert!(findings.iter().any(|finding| finding.level == DoctorCheckSeverity::Fail), "{findings:?}");
        }
    }

    #[test]
    fn disk_findings_follow_thresholds() {
        let space =
            |magic, free_bytes, total_bytes| FileSystemStats { magic, free_bytes, total_bytes, free_inodes: None };
        assert_eq!(file_system_finding(&space(0xef53, 0, 0)).level, DoctorCheckSeverity::Ok);
        assert_eq!(file_system_finding(&space(0x0102_1994, 0, 0)).level, DoctorCheckSeverity::Fail);
        for (free_bytes, total, level) in [
            (100 << 20, 1 << 40, DoctorCheckSeverity::Fail),
            (1 << 30, 1 << 32, DoctorCheckSeverity::Warn),
            (10 << 30, 1 << 40, DoctorCheckSeverity::Warn),
            (100 << 30, 1 << 40, DoctorCheckSeverity::Ok),
        ] {
            assert_eq!(free_space_finding(&space(0xef53, free_bytes, total)).level, level, "{free_bytes}");
        }
        assert_eq!(
            [0, 100, 10_000].map(|free_space_finding| inodes(free_space_finding).map(|it| it.level)),
            [Some(DoctorCheckSeverity::Fail), Some(DoctorCheckSeverity::Warn), None]
        );
        let of = |micros: u64| vec![Duration::from_micros(micros); 100];
        for (times, level) in [
            (of(300), DoctorCheckSeverity::Ok),
            (of(9_000), DoctorCheckSeverity::Warn),
            (of(1), DoctorCheckSeverity::Warn),
            (vec![], DoctorCheckSeverity::Warn),
        ] {
            assert_eq!(latency_finding("x", &times).level, level);
        }
        let mut spiky = of(300);
        spiky[99] = Duration::from_millis(80);
        assert_eq!(latency_finding("x", &spiky).level, DoctorCheckSeverity::Warn);
    }
}
