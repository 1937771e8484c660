//! Tables in Markdown.

use std::fmt::Write;

use super::figures::{label, shown};
use super::format::number;
use super::targets::{Standing, Verdict, verdicts};
use crate::results::{CORE_ROUND_TRIP, Run, STOLEN};
use crate::scenario::Work;

/// All runs as one document, without a heading of its own. `picture` gives the address of a scenario's plots, if it has any.
#[must_use]
pub fn document(runs: &[Run], picture: impl Fn(&Run) -> Option<String>) -> String {
    let mut out = String::new();
    summary(&mut out, runs);
    machine(&mut out, runs);
    for run in runs {
        let elsewhere = Some(run.host.processor.as_str()).filter(|processor| *processor != runs[0].host.processor);
        scenario(&mut out, run, elsewhere, picture(run));
    }
    out
}

/// Every target of every run, a line each.
fn summary(out: &mut String, runs: &[Run]) {
    let all: Vec<(&Run, Verdict)> =
        runs.iter().flat_map(|run| verdicts(run).into_iter().map(move |verdict| (run, verdict))).collect();
    if all.is_empty() {
        return;
    }
    let met = all.iter().filter(|(_, verdict)| verdict.standing == Standing::Met).count();
    let _ = writeln!(out, "{met} of {} targets are met.\n", all.len());
    let _ = writeln!(out, "| | target | wanted | reached | |\n|---|---|---|---|---|");
    for (run, verdict) in &all {
        let _ = writeln!(out, "| {} | {}", run.scenario.name, line(run, verdict));
    }
    out.push('\n');
}

fn machine(out: &mut String, runs: &[Run]) {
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
    if let Some((nearest, farthest)) = range(CORE_ROUND_TRIP) {
        let _ = writeln!(out, "| a cache line from core to core and back | {nearest:.0} to {farthest:.0} ns |");
    }
    if let Some((least, most)) = range(STOLEN).filter(|_| host.hypervisor) {
        let _ = writeln!(out, "| time that the host kept from these cores | {least:.1} to {most:.1} % |");
    }
    let settings = &run.settings;
    let looking = if settings.spin { "looks at its sockets all the time" } else { "sleeps between messages" };
    let _ = writeln!(
        out,
        "| cores | server {:?}, generator {:?}, which {looking} |\n",
        settings.server_cores, settings.generator_cores
    );
}

/// `elsewhere` is the processor, where that is not the one in the table of the machine.
fn scenario(out: &mut String, run: &Run, elsewhere: Option<&str>, picture: Option<String>) {
    let _ = writeln!(out, "### {}: {}\n", run.scenario.name, run.scenario.title);
    let _ = writeln!(out, "`{}`\n", run.command);
    if let Some(processor) = elsewhere {
        let _ = writeln!(out, "On another machine: {processor}.\n");
    }
    if let Some(host) = &run.generator_host {
        let _ = writeln!(out, "Over a network, from {}.\n", host.in_short());
    }
    if run.settings.time_scale < 1.0 {
        let _ = writeln!(out, "A quick look: all times are {} of the scenario's.\n", run.settings.time_scale);
    }
    if let Some(address) = picture {
        let _ = writeln!(out, "![Plots of the tables below]({address})\n");
    }
    for work in &run.scenario.cases {
        case(out, run, work);
    }
    targets(out, run);
    let remarks = remarks(run);
    if !remarks.is_empty() {
        let _ = writeln!(out, "- {}\n", remarks.join("\n- "));
    }
}

fn case(out: &mut String, run: &Run, work: &Work) {
    let peers = peers_of(run, work.name());
    if peers.is_empty() {
        return;
    }
    let _ = writeln!(out, "**{}**\n", work.name());
    let _ = writeln!(out, "| | {} |", peers.join(" | "));
    let _ = writeln!(out, "|---|{}", "---|".repeat(peers.len()));
    for (figure, label) in shown(work) {
        let values: Vec<Option<f64>> = peers.iter().map(|peer| run.figure(work.name(), peer, figure)).collect();
        if values.iter().any(Option::is_some) {
            let cells: Vec<String> = values.iter().map(|value| value.map_or("–".to_owned(), number)).collect();
            let _ = writeln!(out, "| {label} | {} |", cells.join(" | "));
        }
    }
    out.push('\n');
}

/// The peers that were measured in a case, in the order they were.
pub(super) fn peers_of<'r>(run: &'r Run, case: &str) -> Vec<&'r str> {
    let mut peers: Vec<&str> = Vec::new();
    for outcome in run.outcomes.iter().filter(|outcome| outcome.case == case) {
        if !peers.contains(&outcome.peer.as_str()) {
            peers.push(&outcome.peer);
        }
    }
    peers
}

fn targets(out: &mut String, run: &Run) {
    let verdicts = verdicts(run);
    if verdicts.is_empty() {
        return;
    }
    let _ = writeln!(out, "| target | wanted | reached | |\n|---|---|---|---|");
    for verdict in verdicts {
        let _ = writeln!(out, "| {}", line(run, &verdict));
    }
    out.push('\n');
}

/// What was wanted, what was reached, and whether that is enough: the cells of a row.
fn line(run: &Run, verdict: &Verdict) -> String {
    let work = run.scenario.cases.iter().find(|work| work.name() == verdict.case);
    let label = work.map_or(verdict.figure.as_str(), |work| label(work, &verdict.figure));
    let met = match verdict.standing {
        Standing::Missed => "**missed**",
        other => other.word(),
    };
    let reached = verdict.reached.map_or("–".to_owned(), number);
    format!("{}: {label} | {} | {reached} | {met} |", verdict.case, verdict.wanted)
}

/// What is to be said of a run beside its figures: what went wrong, what was not measured, and why.
pub(super) fn remarks(run: &Run) -> Vec<String> {
    let doubts = run.outcomes.iter().flat_map(|outcome| {
        let problems = run.doubts(outcome).map(str::to_owned).chain(outcome.limits());
        problems.map(move |problem| format!("{}, {}: {problem}", outcome.case, outcome.peer))
    });
    let skipped = run.skipped.iter().map(|skipped| format!("{}, {}: {}", skipped.case, skipped.peer, skipped.why));
    // Repeats tend to say the same.
    let mut said = std::collections::HashSet::new();
    doubts.chain(skipped).filter(|remark| said.insert(remark.clone())).collect()
}

const BEGIN: &str = "<!-- measured: begin -->";
const END: &str = "<!-- measured: end -->";

/// `document` with what is between its two marks replaced by `tables`; `None` without the marks.
#[must_use]
pub fn put_between_marks(document: &str, tables: &str) -> Option<String> {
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
        let after = put_between_marks(&before, "new\n").unwrap();
        assert_eq!(after, format!("a\n{BEGIN}\n\nnew\n\n{END}\nb"));
        assert_eq!(put_between_marks(&after, "new").unwrap(), after);
        assert_eq!(put_between_marks("no marks", "x"), None);
    }
}
