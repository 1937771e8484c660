//! Self-contained HTML report with tables and inline SVG plots.

use std::fmt::Write;

use super::figures::{label, labels_for};
use super::format::number;
use super::markdown::{peers_for, remarks};
use super::plots;
use super::svg::{colour, escape};
use super::targets::{PerformanceTargetStatus, verdicts};
use crate::results::BenchmarkRunResult;
use crate::scenario::BenchmarkCase;

const STYLE: &str = "
:root{color-scheme:light dark;--line:#8884}
body{font:15px/1.5 system-ui,sans-serif;max-width:1080px;margin:2rem auto;padding:0 1rem}
table{border-collapse:collapse;margin:.6rem 0}
td,th{padding:.2rem .7rem;border-bottom:1px solid var(--line);text-align:right}
td:first-child,th:first-child{text-align:left}
svg{width:min(100%,640px);height:auto;font:12px system-ui,sans-serif;fill:currentColor;display:block;margin:.6rem 0}
svg .title{font-weight:600;font-size:13px}
svg .grid{stroke:var(--line)}
.plots{display:flex;flex-wrap:wrap;gap:1rem}.plots svg{flex:0 1 520px}
.met{color:#2f9e62;font-weight:600}.missed{color:#d0417e;font-weight:600}
code{font-size:13px}
";

/// Renders all runs as one HTML page.
#[must_use]
pub(crate) fn page(runs: &[BenchmarkRunResult]) -> String {
    let mut out = format!(
        "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\"><meta name=\"viewport\" content=\"width=device-width\">\
         <title>Benchmark results</title><style>{STYLE}</style><h1>Benchmark results</h1>"
    );
    if let Some(run) = runs.first() {
        let host = &run.host;
        let _ = write!(
            out,
            "<p>{}, {} cores{}, {} GiB, Linux {}; data on <code>{}</code>; server on cores {:?}, generator on {:?}.</p>",
            escape(&host.processor),
            host.cores,
            if host.hypervisor { " of a virtual machine" } else { "" },
            host.memory_gib,
            escape(&host.kernel),
            escape(&host.filesystem),
            run.settings.server_cores,
            run.settings.generator_cores
        );
    }
    for run in runs {
        scenario(&mut out, run);
    }
    out.push_str("</html>\n");
    out
}

fn scenario(out: &mut String, run: &BenchmarkRunResult) {
    let _ = write!(
        out,
        "<h2 id=\"{0}\">{0}: {1}</h2><p><code>{2}</code></p>",
        escape(&run.scenario.name),
        escape(&run.scenario.title),
        escape(&run.command)
    );
    if let Some(host) = &run.generator_host {
        let _ = write!(out, "<p>Over a network, from {}.</p>", escape(&host.summary()));
    }
    for case_spec in &run.scenario.cases {
        case(out, run, case_spec);
    }
    targets(out, run);
    let remarks: Vec<String> = remarks(run).iter().map(|text| format!("<li>{}</li>", escape(text))).collect();
    if !remarks.is_empty() {
        let _ = write!(out, "<ul>{}</ul>", remarks.concat());
    }
}

fn case(out: &mut String, run: &BenchmarkRunResult, case_spec: &BenchmarkCase) {
    let peers = peers_for(run, case_spec.name());
    if peers.is_empty() {
        return;
    }
    let _ = write!(out, "<h3>{}</h3><table><tr><th></th>", escape(case_spec.name()));
    for (at, peer) in peers.iter().enumerate() {
        let _ = write!(out, "<th style=\"border-bottom:3px solid {}\">{}</th>", colour(peer, at), escape(peer));
    }
    out.push_str("</tr>");
    for (figure, label) in labels_for(case_spec) {
        let values: Vec<Option<f64>> = peers.iter().map(|peer| run.figure(case_spec.name(), peer, figure)).collect();
        if values.iter().all(Option::is_none) {
            continue;
        }
        let _ = write!(out, "<tr><td>{}</td>", escape(label));
        for value in values {
            let _ = write!(out, "<td>{}</td>", value.map_or("–".to_owned(), number));
        }
        out.push_str("</tr>");
    }
    let plots: String = plots::case_plots(run, case_spec).iter().map(|plot| plot.element("")).collect();
    let _ = write!(out, "</table><div class=\"plots\">{plots}</div>");
}

fn targets(out: &mut String, run: &BenchmarkRunResult) {
    let verdicts = verdicts(run);
    if verdicts.is_empty() {
        return;
    }
    out.push_str("<table><tr><th>target</th><th>bound</th><th>measured</th><th></th></tr>");
    for verdict in verdicts {
        let case_spec = run.scenario.cases.iter().find(|case_spec| case_spec.name() == verdict.case);
        let label = case_spec.map_or(verdict.figure.as_str(), |case_spec| label(case_spec, &verdict.figure));
        let word = verdict.status.word();
        let class = if matches!(verdict.status, PerformanceTargetStatus::Met | PerformanceTargetStatus::Missed) {
            word
        } else {
            ""
        };
        let _ = write!(
            out,
            "<tr><td>{}: {}</td><td>{}</td><td>{}</td><td class=\"{class}\">{word}</td></tr>",
            escape(&verdict.case),
            escape(label),
            escape(&verdict.wanted),
            verdict.reached.map_or("–".to_owned(), number)
        );
    }
    out.push_str("</table>");
}
