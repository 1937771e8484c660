//! Findings of `doctor`, and their text and JSON output.

use miette::Diagnostic;
use serde_json::{Value, json};
use streamcast_proto::DiagnosticDisplayExt as _;

/// Severity of a `doctor` finding, in ascending order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DoctorCheckSeverity {
    /// The `doctor` check passed; no action is needed.
    Ok,
    /// The `doctor` check warns: the broker can run, but slower or with less capacity than it could.
    Warn,
    /// The `doctor` check failed: the broker cannot run on this host, or cannot guarantee durability.
    Fail,
}

impl DoctorCheckSeverity {
    fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warn => "warn",
            Self::Fail => "fail",
        }
    }
}

/// Result of one `doctor` check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DoctorCheckResult {
    /// Name of the check, such as `memlock`.
    pub name: &'static str,
    /// Whether the `doctor` check passed, warned or failed.
    pub level: DoctorCheckSeverity,
    /// Description of what the check observed on this host.
    pub found: String,
    /// Suggested fix; empty if the check passed.
    pub fix: String,
}

impl DoctorCheckResult {
    /// Creates the finding of a `doctor` check that passed.
    pub(super) fn ok(name: &'static str, found: impl Into<String>) -> Self {
        Self { name, level: DoctorCheckSeverity::Ok, found: found.into(), fix: String::new() }
    }

    /// Creates a `doctor` warning with its suggested fix.
    pub(super) fn warn(name: &'static str, found: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { name, level: DoctorCheckSeverity::Warn, found: found.into(), fix: fix.into() }
    }

    /// A check that failed with `error`. The fix is the error's own advice, or `default_fix` if it has none.
    pub(super) fn from_error(name: &'static str, error: &dyn Diagnostic, default_fix: &str) -> Self {
        Self::fail(name, error.coded().to_string(), error.help_text().unwrap_or_else(|| default_fix.to_owned()))
    }

    /// Creates the finding of a failed `doctor` check, with its suggested fix.
    pub(super) fn fail(name: &'static str, found: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { name, level: DoctorCheckSeverity::Fail, found: found.into(), fix: fix.into() }
    }
}

/// The highest severity among the findings; `Ok` if there are none.
pub(super) fn worst(findings: &[DoctorCheckResult]) -> DoctorCheckSeverity {
    findings.iter().map(|finding| finding.level).max().unwrap_or(DoctorCheckSeverity::Ok)
}

/// Formats the findings as aligned text: one line each, plus a `fix:` line where there is a fix.
pub(super) fn as_text(findings: &[DoctorCheckResult]) -> String {
    let width = findings.iter().map(|finding| finding.name.len()).max().unwrap_or(0);
    let mut text = String::new();
    for DoctorCheckResult { name, level, found, fix } in findings {
        text.push_str(&format!("{:<5} {name:<width$}  {found}\n", level.as_str()));
        if !fix.is_empty() {
            text.push_str(&format!("{:<5} {:<width$}  fix: {fix}\n", "", ""));
        }
    }
    text
}

/// Formats the findings as the JSON document of `doctor --json`.
pub(super) fn as_json(findings: &[DoctorCheckResult]) -> Value {
    let entry = |finding: &DoctorCheckResult| {
        let fix = if finding.fix.is_empty() { Value::Null } else { finding.fix.clone().into() };
        json!({ "name": finding.name, "level": finding.level.as_str(), "found": finding.found, "fix": fix })
    };
    json!({ "level": worst(findings).as_str(), "checks": findings.iter().map(entry).collect::<Vec<_>>() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_level_is_the_worst_finding() {
        let findings = [DoctorCheckResult::ok("a", "fine"), DoctorCheckResult::warn("bcd", "so so", "do this")];
        assert_eq!(
            (worst(&findings), worst(&findings[..1]), worst(&[])),
            (DoctorCheckSeverity::Warn, DoctorCheckSeverity::Ok, DoctorCheckSeverity::Ok)
        );
        assert_eq!(as_text(&findings), "ok    a    fine\nwarn  bcd  so so\n           fix: do this\n");
        let json = r#"{"level":"warn","checks":[{"name":"a","level":"ok","found":"fine","fix":null},{"name":"bcd","level":"warn","found":"so so","fix":"do this"}]}"#;
        assert_eq!(as_json(&findings).to_string(), json);
    }
}
