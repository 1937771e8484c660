//! `cargo xtask test`: selects suites, runs them and prints the totals.

use std::process::ExitCode;
use std::time::Instant;

use crate::checks::CHECKS;
use crate::job::{Result, SubprocessJob, TaskError};
use crate::report::TestRunReport;
use crate::{pytest, setup};

/// When a suite runs without being named on the command line.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum SuiteGroup {
    /// The suite runs in both `cargo xtask lint` and `cargo xtask test`.
    Lint,
    /// The suite runs in `cargo xtask test`.
    Test,
    /// The suite runs in `cargo xtask test --full`.
    Full,
    /// The suite runs only when it is named.
    OptIn,
}

/// The suites that a command line asks for.
struct SuiteSelection<'a> {
    names: &'a [&'a str],
    full: bool,
}

impl SuiteSelection<'_> {
    fn contains(&self, name: &str, group: SuiteGroup) -> bool {
        if !self.names.is_empty() {
            return self.names.contains(&name) || (group == SuiteGroup::Lint && self.names.contains(&"lint"));
        }
        match group {
            SuiteGroup::Lint | SuiteGroup::Test => true,
            SuiteGroup::Full => self.full,
            SuiteGroup::OptIn => false,
        }
    }
}

/// Prints all suites with their descriptions.
pub(crate) fn list() -> Result {
    let python = pytest::discover()?;
    let checks = CHECKS.iter().map(|check| (check.name, check.about, check.group));
    let suites = checks.chain(python.iter().map(|suite| (suite.name.as_str(), suite.about.as_str(), suite.group)));
    let sections: [(&str, &[SuiteGroup]); _] = [
        ("Default suites:", &[SuiteGroup::Lint, SuiteGroup::Test]),
        ("\nRun with --full, or when named:", &[SuiteGroup::Full]),
        ("\nRun only when named:", &[SuiteGroup::OptIn]),
    ];
    for (heading, groups) in sections {
        println!("{heading}");
        for (name, about, _) in suites.clone().filter(|(_, _, group)| groups.contains(group)) {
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
    let selection = SuiteSelection { names, full };

    setup::raise_open_file_limit();
    let started = Instant::now();
    let mut report = TestRunReport::default();
    for check in CHECKS {
        if selection.contains(check.name, check.group) {
            let job = SubprocessJob::logged(check.name, check.timeout_minutes)?;
            let result = (check.run)(&job);
            report.record(check.name, job.elapsed(), result)?;
        }
    }
    python.retain(|suite| selection.contains(&suite.name, suite.group));
    if !python.is_empty() {
        pytest::run(&python, full, &mut report)?;
    }

    let seconds = started.elapsed().as_secs();
    println!("{} min {} s", seconds / 60, seconds % 60);
    println!("{}", report.total);
    Ok(if report.total.failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_suites_need_the_flag_or_their_name() {
        let is_selected = |names, full| SuiteSelection { names, full }.contains("fuzz", SuiteGroup::Full);
        assert!(!is_selected(&[], false));
        assert!(is_selected(&[], true));
        assert!(is_selected(&["fuzz"], false));
        assert!(!is_selected(&["lint"], true));
    }
}
