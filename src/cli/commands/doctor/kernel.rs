//! Kernel checks: version, io_uring, kernel TLS, clock and transparent huge pages.

use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_session::KernelTls;
use streamcast_shards::{IoUringProbeError, probe_io_uring};

use super::host::ProcSysfsReader;
use super::report::DoctorCheckResult;

/// Oldest Linux version with every io_uring feature that the shards use.
const MIN_KERNEL_VERSION: (u32, u32) = (5, 19);

pub(super) fn check(host: &ProcSysfsReader) -> Vec<DoctorCheckResult> {
    let probed = probe_io_uring();
    vec![version(host), io_uring(host, probed), kernel_tls(), clock_source(host), clock_sync(), huge_pages(host)]
}

fn version(host: &ProcSysfsReader) -> DoctorCheckResult {
    let Some(found) = host.sysctl("kernel.osrelease") else {
        return DoctorCheckResult::ok("kernel", "unknown");
    };
    let mut numbers = found.split(|c: char| !c.is_ascii_digit()).map(|number| number.parse().unwrap_or(0));
    let version: (u32, u32) = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
    if version >= MIN_KERNEL_VERSION {
        return DoctorCheckResult::ok("kernel", format!("Linux {found}"));
    }
    let (major, minor) = MIN_KERNEL_VERSION;
    DoctorCheckResult::warn("kernel", format!("Linux {found}"), format!("boot Linux {major}.{minor} or newer"))
}

fn io_uring(host: &ProcSysfsReader, probed: Result<(), IoUringProbeError>) -> DoctorCheckResult {
    let disabled = host.sysctl("kernel.io_uring_disabled");
    match (probed, disabled.as_deref()) {
        (Ok(()), Some("1")) => DoctorCheckResult::warn(
            "io_uring",
            "available to this user only, kernel.io_uring_disabled is 1",
            "run the broker as this user too, or: sysctl -w kernel.io_uring_disabled=0",
        ),
        (Ok(()), _) => DoctorCheckResult::ok("io_uring", "available"),
        (Err(_), Some("2")) => DoctorCheckResult::warn(
            "io_uring",
            "disabled, kernel.io_uring_disabled is 2, so shards use epoll",
            "sysctl -w kernel.io_uring_disabled=0, and persist it in /etc/sysctl.d",
        ),
        (Err(error), _) => DoctorCheckResult::warn(
            "io_uring",
            format!("{}, so shards use epoll", error.coded()),
            error.help_text().unwrap_or_else(|| "use a kernel with io_uring".to_owned()),
        ),
    }
}

/// Reports kernel TLS support. Never a warning, because shards can encrypt in user space.
fn kernel_tls() -> DoctorCheckResult {
    match KernelTls::probe() {
        Ok(kernel) => DoctorCheckResult::ok("kernel tls", format!("{kernel}; used with `tls.kernel = \"auto\"`")),
        Err(error) => {
            DoctorCheckResult::ok("kernel tls", format!("unavailable, so shards encrypt in user space: {error}"))
        }
    }
}

fn clock_source(host: &ProcSysfsReader) -> DoctorCheckResult {
    const FILE: &str = "sys/devices/system/clocksource/clocksource0/current_clocksource";
    let found = host.read(FILE).unwrap_or_else(|| "unknown".to_owned());
    // Warn about kernel clock sources that lack vDSO support, with which every clock read is a slow system call.
    if matches!(found.as_str(), "hpet" | "acpi_pm" | "jiffies" | "xen") {
        let fix = format!("boot with clocksource=tsc tsc=reliable, or: echo tsc > /{FILE}");
        return DoctorCheckResult::warn("clock source", found, fix);
    }
    DoctorCheckResult::ok("clock source", found)
}

fn clock_sync() -> DoctorCheckResult {
    // SAFETY: an all-zero `timex` is valid; its `modes` of 0 only queries the clock state.
    let state = unsafe { libc::adjtimex(&mut std::mem::zeroed()) };
    clock_sync_finding(state)
}

fn clock_sync_finding(state: i32) -> DoctorCheckResult {
    match state {
        libc::TIME_ERROR => DoctorCheckResult::warn(
            "clock sync",
            "the clock is not synchronised; row timestamps come from it",
            "run chrony or systemd-timesyncd",
        ),
        state if state < 0 => DoctorCheckResult::ok("clock sync", "unknown, adjtimex is not permitted"),
        _ => DoctorCheckResult::ok("clock sync", "synchronised"),
    }
}

fn huge_pages(host: &ProcSysfsReader) -> DoctorCheckResult {
    let found = host.read("sys/kernel/mm/transparent_hugepage/enabled").unwrap_or_default();
    let chosen = found.split(['[', ']']).nth(1).unwrap_or("unknown").to_owned();
    if chosen == "always" {
        let fix = "echo madvise > /sys/kernel/mm/transparent_hugepage/enabled";
        return DoctorCheckResult::warn("huge pages", "always: small buffers take 2 MiB of memory each", fix);
    }
    DoctorCheckResult::ok("huge pages", chosen)
}

#[cfg(test)]
mod tests {
    use super::super::host::fake_host;
    use super::super::report::DoctorCheckSeverity;
    use super::*;

    #[test]
    fn kernel_version_is_checked() {
        for (release, level) in [
            ("6.18.4-generic\n", DoctorCheckSeverity::Ok),
            ("5.19.0", DoctorCheckSeverity::Ok),
            ("10.0", DoctorCheckSeverity::Ok),
            ("5.15.0-91", DoctorCheckSeverity::Warn),
            ("4.9", DoctorCheckSeverity::Warn),
            ("", DoctorCheckSeverity::Warn),
        ] {
            let (_directory, host) = fake_host(&[("proc/sys/kernel/osrelease", release)]);
            assert_eq!(version(&host).level, level, "{release}");
        }
        assert_eq!(version(&fake_host(&[]).1).level, DoctorCheckSeverity::Ok, "/proc may hide it");
    }

    #[test]
    fn io_uring_finding_names_the_restriction() {
        let forbidden = || Err(IoUringProbeError::Forbidden);
        for (setting, probed, level, found) in [
            ("0", Ok(()), DoctorCheckSeverity::Ok, "available"),
            ("1", Ok(()), DoctorCheckSeverity::Warn, "available to this user only"),
            ("2", forbidden(), DoctorCheckSeverity::Warn, "disabled"),
            ("0", forbidden(), DoctorCheckSeverity::Warn, "io_uring is forbidden"),
        ] {
            let (_directory, host) = fake_host(&[("proc/sys/kernel/io_uring_disabled", setting)]);
            let finding = io_uring(&host, probed);
            assert_eq!(finding.level, level);
            assert!(finding.found.starts_with(found), "{finding:?}");
        }
    }

    #[test]
    fn clock_and_huge_page_findings() {
        let clock = "sys/devices/system/clocksource/clocksource0/current_clocksource";
        let pages = "sys/kernel/mm/transparent_hugepage/enabled";
        for (source, huge, levels) in [
            ("tsc\n", "always [madvise] never\n", (DoctorCheckSeverity::Ok, DoctorCheckSeverity::Ok)),
            ("hpet", "[always] madvise never", (DoctorCheckSeverity::Warn, DoctorCheckSeverity::Warn)),
            ("kvm-clock", "", (DoctorCheckSeverity::Ok, DoctorCheckSeverity::Ok)),
        ] {
            let (_directory, host) = fake_host(&[(clock, source), (pages, huge)]);
            assert_eq!((clock_source(&host).level, huge_pages(&host).level), levels, "{source}");
        }
        assert_eq!(clock_sync_finding(libc::TIME_ERROR).level, DoctorCheckSeverity::Warn);
        assert_eq!(clock_sync_finding(libc::TIME_OK).level, DoctorCheckSeverity::Ok);
    }
}
