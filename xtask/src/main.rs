//! Development tasks, run as `cargo xtask COMMAND`.
//!
//! This crate must not depend on the server crates: it has to compile in seconds on a fresh clone.

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "a development tool")]

mod cargo;
mod checks;
mod cluster;
mod dist;
mod job;
mod pytest;
mod report;
mod scripts;
mod setup;
mod test;

use std::process::ExitCode;

use job::{Result, SubprocessJob, TaskError};

const USAGE: &str = "\
Usage: cargo xtask COMMAND

  test [--full] [NAME...]   Run the named suites, or lint and all default suites.
                            --full selects the long versions, and adds the slowest suites.
  test --list               List the suites.
  lint                      Run rustfmt, clippy, rustdoc, the dependency checks, and the linters
                            and type checkers for Python and JavaScript.
  docs [--check]            Regenerate docs/reference and check the API documentation.
                            --check fails on an outdated page instead of rewriting it.
  cluster [--mode MODE]     Run three replicated nodes behind HAProxy on loopback until Ctrl-C.
                            MODE is etcd (default) or bucket.
  dist                      Build a tarball and a .deb in target/dist.";

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    match run(&args) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::from(if matches!(error, TaskError::Interrupted) { 130 } else { 1 })
        }
    }
}

fn run(args: &[&str]) -> Result<ExitCode> {
    std::env::set_current_dir(setup::repository())?;
    job::catch_interrupts();
    match args {
        ["test", "--list"] => test::list()?,
        ["test", rest @ ..] => {
            let names: Vec<&str> = rest.iter().copied().filter(|&arg| arg != "--full").collect();
            return test::run(&names, rest.contains(&"--full"));
        }
        ["lint"] => return test::run(&["lint"], false),
        ["docs"] => checks::docs(&SubprocessJob::interactive(), true)?,
        ["docs", "--check"] => checks::docs(&SubprocessJob::interactive(), false)?,
        ["cluster", options @ ..] => cluster::run(options)?,
        ["dist"] => dist::run()?,
        ["help" | "--help" | "-h"] => println!("{USAGE}"),
        _ => {
            eprintln!("{USAGE}");
            return Ok(ExitCode::from(2));
        }
    }
    Ok(ExitCode::SUCCESS)
}
