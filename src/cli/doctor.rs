//! `doctor`: what this machine gives the broker, and the fix for what it does not.

mod bucket;
mod cpu;
mod disk;
mod host;
mod kernel;
mod limits;
mod network;
mod report;

use host::Host;
use report::{Finding, Level};
use streamcast_sys::cores;

use super::common::CoreArgs;
use super::exit::Exit;
use super::place::PlaceArgs;
use super::tell::tell;
use crate::config::Config;

/// Check kernel, limits, cores, network, the data root's disk and buckets, with the fix for each finding
///
/// Levels: ok; warn: the broker runs, but slower or with less room than it could; fail: it does not run, or loses what
/// it promises. Ends with 1 if anything fails. The disk is measured with a small temporary file in the data root, or where
/// that is going to be. Where the configuration publishes to a bucket, a small object is written and deleted again.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    place: PlaceArgs,
    #[command(flatten)]
    cores: CoreArgs,
    /// One JSON document instead of text
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub fn run(args: Args) -> Exit {
    let mut config = match args.place.config() {
        Ok(config) => config,
        Err(exit) => return exit,
    };
    args.cores.apply(&mut config.cores);
    let findings = examine(&Host::new("/"), &config);
    let told = if args.json { tell(report::as_json(&findings)) } else { tell(report::as_text(&findings)) };
    match report::worst(&findings) {
        Level::Fail => Exit::Failed,
        Level::Ok | Level::Warn => told,
    }
}

fn examine(host: &Host, config: &Config) -> Vec<Finding> {
    let allowed = cores::allowed_cores();
    let mut findings = kernel::check(host);
    // Where the cores are wrong, the next finding says so.
    findings.extend(limits::check(host, config, cores::plan(&config.cores, &allowed).ok().as_ref()));
    findings.extend(cpu::check(host, &config.cores, &allowed));
    findings.extend(network::check(host));
    findings.extend(disk::check(&config.root));
    // Last: it may leave threads, which would take the signals that have to wait while the disk is measured.
    findings.extend(bucket::check(config));
    findings
}
