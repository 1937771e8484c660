//! Markdown report.

use std::fmt::Write;

use super::figures::{label, labels_for};
use super::format::number;
use super::targets::{PerformanceTargetResult, PerformanceTargetStatus, verdicts};
use crate::results::{BenchmarkRunResult, STOLEN};
use crate::scenario::BenchmarkCase;

/// Renders all runs as Markdown without a top-level heading. `picture` returns the link to a run's plot image, if any.
#[must_use]
pub(crate) fn document(runs: &[BenchmarkRunResult], picture: impl Fn(&BenchmarkRunResult) -> Option<String>) -> String {
    let mut out = String::new();
    summary(&mut out, runs);
    machine(&mut out, runs);
    for run in runs {
        let other_processor =
            Some(run.host.processor.as_str()).filter(|processor| *processor != runs[0].host.processor);
        scenario(&mut out, run, other_processor, picture(run));
    }
    out
}

/// Writes a summary table with one row per performance target of every benchmark run.
fn summary(out: &mut String, runs: &[BenchmarkRunResult]) {
    let all: Vec<(&BenchmarkRunResult, PerformanceTargetResult)> =
        runs.iter().flat_map(|run| verdicts(run).into_iter().map(move |verdict| (run, verdict))).collect();
    if all.is_empty() {
        return;
    }
    let met = all.iter().filter(|(_, verdict)| verdict.status == PerformanceTargetStatus::Met).count();
    let _ = writeln!(out, "{met} of {} targets are met.\n", all.len());
    let _ = writeln!(out, "| | target | bound | measured | |\n|---|---|---|---|---|");
    for (run, verdict) in &all {
        let _ = writeln!(out, "| {} | {}", run.scenario.name, line(run, verdict));
    }
    out.push('\n');
}

fn machine(out: &mut String, runs: &[BenchmarkRunResult]) {
    let Some(run) = runs.first() else { return };
    let host = &run.host;
    let virtual_machine = if host.hypervisor { ", a virtual machine" } else { "" };
    let _ = writeln!(out, "| machine | |\n|---|---|");
    let _ = writeln!(out, "| processor | {}, {} cores{virtual_machine} |", host.processor, host.cores);
    let _ = writeln!(out, "| memory | {} GiB |", host.memory_gib);
    let _ = writeln!(out, "| kernel | {} |", host.kernel);
    let _ = writeln!(out, "| data on | `{}` |", host.filesystem);
    for (name, value) in &host.settings {
        let _ = writeln!(out, "| {name} | `{value}` |");
    }
    let range = |figure| {
        let outcomes = runs.iter().flat_map(|run| &run.outcomes);
        let all = outcomes.filter_map(|outcome| outcome.figures.get(figure).map(|&value| (value, value)));
        all.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)))
    };
    if let Some((least, most)) = range(STOLEN).filter(|_| host.hypervisor) {
        let _ = writeln!(out, "| CPU steal time | {least:.1} to {most:.1} % |");
    }
    let settings = &run.settings;
    let polling = if settings.spin { "busy-polls its sockets" } else { "sleeps between messages" };
    let _ = writeln!(
        out,
        "| cores | server {:?}, generator {:?}, which {polling} |\n",
        settings.server_cores, settings.generator_cores
    );
}

/// Writes the report section for one benchmark scenario. `other_processor` is set if it ran on a different CPU model
/// than the report's first scenario.
fn scenario(out: &mut String, run: &BenchmarkRunResult, other_processor: Option<&str>, picture: Option<String>) {
    let _ = writeln!(out, "### {}: {}\n", run.scenario.name, run.scenario.title);
    let _ = writeln!(out, "`{}`\n", run.command);
    if let Some(processor) = other_processor {
        let _ = writeln!(out, "On another machine: {processor}.\n");
    }
    if let Some(host) = &run.generator_host {
        let _ = writeln!(out, "Over a network, from {}.\n", host.summary());
    }
    if run.settings.time_scale < 1.0 {
        let _ = writeln!(out, "Shortened run: durations are scaled by {}.\n", run.settings.time_scale);
    }
    if let Some(address) = picture {
        let _ = writeln!(out, "![Plots of the tables below]({address})\n");
    }
    for case_spec in &run.scenario.cases {
        case(out, run, case_spec);
    }
    targets(out, run);
    let remarks = remarks(run);
    if !remarks.is_empty() {
        let _ = writeln!(out, "- {}\n", remarks.join("\n- "));
    }
}

fn case(out: &mut String, run: &BenchmarkRunResult, case_spec: &BenchmarkCase) {
    let peers = peers_for(run, case_spec.name());
    if peers.is_empty() {
        return;
    }
    let _ = writeln!(out, "**{}**\n", case_spec.name());
    let _ = writeln!(out, "| | {} |", peers.join(" | "));
    let _ = writeln!(out, "|---|{}", "---|".repeat(peers.len()));
    for (figure, label) in labels_for(case_spec) {
        let values: Vec<Option<f64>> = peers.iter().map(|peer| run.figure(case_spec.name(), peer, figure)).collect();
        if values.iter().any(Option::is_some) {
            let cells: Vec<String> = values.iter().map(|value| value.map_or("–".to_owned(), number)).collect();
            let _ = writeln!(out, "| {label} | {} |", cells.join(" | "));
        }
    }
    out.push('\n');
}

/// Returns the names of the servers that have results for a benchmark case, in measurement order.
pub(super) fn peers_for<'r>(run: &'r BenchmarkRunResult, case: &str) -> Vec<&'r str> {
    let mut peers: Vec<&str> = Vec::new();
    for outcome in run.outcomes.iter().filter(|outcome| outcome.case == case) {
        if !peers.contains(&outcome.peer.as_str()) {
            peers.push(&outcome.peer);
        }
    }
    peers
}

fn targets(out: &mut String, run: &BenchmarkRunResult) {
    let verdicts = verdicts(run);
    if verdicts.is_empty() {
        return;
    }
    let _ = writeln!(out, "| target | bound | measured | |\n|---|---|---|---|");
    for verdict in verdicts {
        let _ = writeln!(out, "| {}", line(run, &verdict));
    }
    out.push('\n');
}

/// Formats the report table cells for a performance target: label, required bound, measured value and whether it was
/// met.
fn line(run: &BenchmarkRunResult, verdict: &PerformanceTargetResult) -> String {
    let case_spec = run.scenario.cases.iter().find(|case_spec| case_spec.name() == verdict.case);
    let label = case_spec.map_or(verdict.figure.as_str(), |case_spec| label(case_spec, &verdict.figure));
    let met = match verdict.status {
        PerformanceTargetStatus::Missed => "**missed**",
        other => other.word(),
    };
    let reached = verdict.reached.map_or("–".to_owned(), number);
    format!("{}: {label} | {} | {reached} | {met} |", verdict.case, verdict.wanted)
}

/// Returns a run's problems, bottleneck warnings and skipped cases, one line each.
pub(super) fn remarks(run: &BenchmarkRunResult) -> Vec<String> {
    let problems_of = run.outcomes.iter().flat_map(|outcome| {
        let problems = run.problems_of(outcome).map(str::to_owned).chain(outcome.bottleneck_warnings());
        problems.map(move |problem| format!("{}, {}: {problem}", outcome.case, outcome.peer))
    });
    let skipped = run.skipped.iter().map(|skipped| format!("{}, {}: {}", skipped.case, skipped.peer, skipped.why));
    // Remove duplicates, since repeats often report the same problem.
    let mut seen = std::collections::HashSet::new();
    problems_of.chain(skipped).filter(|remark| seen.insert(remark.clone())).collect()
}

const BEGIN: &str = "<!-- measured: begin -->";
const END: &str = "<!-- measured: end -->";

/// Replaces the text between the begin and end markers in `document` with `tables`. Returns `None` if a marker is
/// missing.
#[must_use]
pub(crate) fn replace_between_markers(document: &str, tables: &str) -> Option<String> {
    let begin = document.find(BEGIN)? + BEGIN.len();
    let end = begin + document[begin..].find(END)?;
    Some(format!("{}\n\n{}\n\n{}", &document[..begin], tables.trim(), &document[end..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marked_text_is_replaced() {
        let before = format!("a\n{BEGIN}\nold\n{END}\nb");
        let after = replace_between_markers(&before, "new\n").unwrap();
        assert_eq!(after, format!("a\n{BEGIN}\n\nnew\n\n{END}\nb"));
        assert_eq!(replace_between_markers(&after, "new").unwrap(), after);
        assert_eq!(replace_between_markers("no marks", "x"), None);
    }
}
