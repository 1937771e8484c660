//! `cargo xtask test`: selects suites, runs them and prints the totals.

use std::process::ExitCode;
use std::time::Instant;

use crate::checks::{CHECKS, CargoCheckGroup};
use crate::job::{Result, SubprocessJob, TaskError};
use crate::report::TestRunReport;
use crate::{pytest, setup};

/// Prints all suites with their descriptions.
pub(crate) fn list() -> Result {
    let python = pytest::discover()?;
    let checks = CHECKS.iter().map(|check| (check.name, check.about, check.group == CargoCheckGroup::OptIn));
    let suites = checks.chain(python.iter().map(|suite| (suite.name.as_str(), suite.about.as_str(), suite.opt_in)));
    let (opt_in, default): (Vec<_>, Vec<_>) = suites.partition(|&(_, _, opt_in)| opt_in);
    for (heading, suites) in [("Default suites:", default), ("\nRun only when named:", opt_in)] {
        println!("{heading}");
        for (name, about, _) in suites {
            println!("  {name:<14} {about}");
        }
    }
    Ok(())
}

/// Runs the named suites, or all default suites if `names` is empty. The name `lint` selects all lint checks.
pub(crate) fn run(names: &[&str], full: bool) -> Result<ExitCode> {
    let mut python = pytest::discover()?;
    let exists = |name| CHECKS.iter().any(|check| check.name == name) || python.iter().any(|suite| suite.name == name);
    if let Some(unknown) = names.iter().find(|&&name| name != "lint" && !exists(name)) {
        return Err(TaskError::Failed(format!("unknown suite `{unknown}`; see `cargo xtask test --list`")));
    }
    let is_selected = |name: &str, opt_in: bool| if names.is_empty() { !opt_in } else { names.contains(&name) };

    setup::raise_open_file_limit();
    let started = Instant::now();
    let mut report = TestRunReport::default();
    for check in CHECKS {
        let in_lint = check.group == CargoCheckGroup::Lint && names.contains(&"lint");
        if in_lint || is_selected(check.name, check.group == CargoCheckGroup::OptIn) {
            let job = SubprocessJob::logged(check.name, check.timeout_minutes)?;
            let result = (check.run)(&job);
            report.record(check.name, job.elapsed(), result)?;
        }
    }
    python.retain(|suite| is_selected(&suite.name, suite.opt_in));
    if !python.is_empty() {
        pytest::run(&python, full, &mut report)?;
    }

    let seconds = started.elapsed().as_secs();
    println!("{} min {} s", seconds / 60, seconds % 60);
    println!("{}", report.total);
    Ok(if report.total.failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
