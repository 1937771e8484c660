//! The `doctor` command: checks whether this host can run a broker well, and suggests fixes.

mod bucket;
mod cpu;
mod disk;
mod etcd;
mod host;
mod kernel;
mod limits;
mod network;
mod report;

use streamcast_config::BrokerConfig;
use streamcast_sys::{allowed_cores, plan_cores};

use self::host::ProcSysfsReader;
use self::report::{DoctorCheckResult, DoctorCheckSeverity};
use crate::cli::data_root::DataRootArgs;
use crate::cli::exit::{CliExitCode, CliResult};
use crate::cli::help::examples;
use crate::cli::options::CpuCoreArgs;
use crate::cli::print::print_stdout;

/// Check the kernel, limits, cores, network, disk, buckets and etcd
///
/// Each finding is ok, warn (the broker runs slower or with less capacity) or fail (it cannot run, or is not durable).
/// Exits with 1 if a check fails. Writes and deletes a small file in the data root and a small object in each
/// configured bucket.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["doctor --root /var/lib/streamcast --cores 0-7"]))]
pub(crate) struct DoctorCommandArgs {
    #[command(flatten)]
    location: DataRootArgs,
    #[command(flatten)]
    cores: CpuCoreArgs,
    /// Print one JSON document
    #[arg(long)]
    json: bool,
}

/// Runs `doctor` and prints the findings.
pub(crate) fn run(args: DoctorCommandArgs) -> CliResult {
    let mut config = args.location.config()?;
    args.cores.apply(&mut config.cores);
    let findings = run_checks(&ProcSysfsReader::new("/"), &config);
    let printed =
        if args.json { print_stdout(report::as_json(&findings)) } else { print_stdout(report::as_text(&findings)) };
    match report::worst(&findings) {
        DoctorCheckSeverity::Fail => Err(CliExitCode::Failed),
        DoctorCheckSeverity::Ok | DoctorCheckSeverity::Warn => printed,
    }
}

fn run_checks(host: &ProcSysfsReader, config: &BrokerConfig) -> Vec<DoctorCheckResult> {
    let allowed = allowed_cores();
    let mut findings = kernel::check(host);
    // Ignore an invalid core list here; the CPU checks of `doctor` report it.
    findings.extend(limits::check(host, config, plan_cores(&config.cores, &allowed).ok().as_ref()));
    findings.extend(cpu::check(host, &config.cores, &allowed));
    findings.extend(network::check(host));
    findings.extend(disk::check(&config.root));
    // Check buckets last: the S3 client may leave threads running, which would receive the signals that are blocked
    // during the disk measurement.
    findings.extend(bucket::check(config));
    findings
}
