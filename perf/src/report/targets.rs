//! Evaluates a scenario's performance targets against its results.

use crate::report::number;
use crate::results::{BenchmarkRunResult, median};
use crate::scenario::PerformanceTarget;

/// The result of evaluating one performance target.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct PerformanceTargetResult {
    pub case: String,
    pub peer: String,
    pub figure: String,
    /// The bound that the performance target requires, formatted for display.
    pub wanted: String,
    /// The measured value, or its median ratio to the baseline, that was checked against the performance target; `None`
    /// if not measured.
    pub reached: Option<f64>,
    pub status: PerformanceTargetStatus,
}

/// Whether a performance target was met.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PerformanceTargetStatus {
    Met,
    Missed,
    /// Inconclusive: the performance target was met, but the measurement or its baseline is unreliable, for example
    /// because messages were lost.
    InDoubt,
    /// The performance target could not be evaluated, because its metric or its baseline is missing from the benchmark
    /// results.
    NotMeasured,
}

impl PerformanceTargetStatus {
    /// Returns the label used in reports.
    #[must_use]
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Met => "met",
            Self::Missed => "missed",
            Self::InDoubt => "in doubt",
            Self::NotMeasured => "not measured",
        }
    }
}

/// Checks every performance target of a benchmark run against the median over its repeats. A target relative to a
/// baseline uses the median of the per-repeat ratios, because machine speed drifts between repeats.
#[must_use]
pub(crate) fn verdicts(run: &BenchmarkRunResult) -> Vec<PerformanceTargetResult> {
    run.scenario.targets.iter().filter_map(|target| evaluate(run, target)).collect()
}

fn evaluate(run: &BenchmarkRunResult, target: &PerformanceTarget) -> Option<PerformanceTargetResult> {
    let peer = target.peer.clone().or_else(|| run.scenario.peers.first().cloned())?;
    let mut reached = run.figure(&target.case, &peer, &target.figure);
    // `unit` scales the performance target's bounds and is 1 for an absolute target. For a target relative to another
    // measurement, `compared` holds the report text that names that baseline.
    let mut unit = Some(1.0);
    let mut compared = None;
    let mut is_in_doubt = run.is_in_doubt(&target.case, &peer);
    if let Some((case, other, figure)) = target.reference() {
        is_in_doubt |= run.is_in_doubt(case, other);
        let ratios = run.ratios((&target.case, &peer, &target.figure), (case, other, figure));
        if ratios.len() > 1 {
            compared = Some((other, format!(", median of {} ratios", ratios.len())));
            reached = median(ratios);
        } else {
            unit = run.figure(case, other, figure);
            compared = Some((other, unit.map_or(" (not measured)".to_owned(), |_| String::new())));
        }
    }
    let mut wanted = Vec::new();
    let mut met = reached.zip(unit).map(|_| true);
    for (sign, bound) in [("≤", target.at_most), ("≥", target.at_least)] {
        let Some(bound) = bound else { continue };
        wanted.push(match (&compared, unit) {
            (None, _) => format!("{sign} {}", number(bound)),
            (Some((peer, how)), Some(unit)) if how.is_empty() => {
                format!("{sign} {bound} × {peer} = {}", number(bound * unit))
            }
            (Some((peer, how)), _) => format!("{sign} {bound} × {peer}{how}"),
        });
        if let (Some(reached), Some(unit)) = (reached, unit) {
            let holds = if sign == "≤" { reached <= bound * unit } else { reached >= bound * unit };
            met = met.map(|before| before && holds);
        }
    }
    let status = match met {
        None => PerformanceTargetStatus::NotMeasured,
        Some(false) => PerformanceTargetStatus::Missed,
        Some(true) if is_in_doubt => PerformanceTargetStatus::InDoubt,
        Some(true) => PerformanceTargetStatus::Met,
    };
    Some(PerformanceTargetResult {
        case: target.case.clone(),
        peer,
        figure: target.figure.clone(),
        wanted: wanted.join(", "),
        reached,
        status,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::HostInfo;
    use crate::results::{BenchmarkCaseResult, BenchmarkRunSettings};
    use crate::scenario::BenchmarkScenario;

    /// Builds a run from one (our p50, other peer's p50) pair per repeat.
    fn run(figures: &[(f64, f64)]) -> BenchmarkRunResult {
        let text = "name = \"x\"\ntitle = \"x\"\npeers = [\"ours\", \"other\"]\n
            [[case]]\nkind = \"fanout\"\nname = \"c\"\nsubscribers = 1\nrate = 1.0\n
            [[target]]\ncase = \"c\"\nfigure = \"p50_ms\"\nat_most = 0.75\nrelative_to = { peer = \"other\" }";
        let mut outcomes = Vec::new();
        for (index, (ours, other)) in figures.iter().enumerate() {
            for (peer, figure) in [("ours", ours), ("other", other)] {
                let mut outcome = BenchmarkCaseResult::new("c", peer);
                outcome.repeat = index as u32 + 1;
                outcome.set("p50_ms", *figure);
                outcomes.push(outcome);
            }
        }
        BenchmarkRunResult {
            format: 1,
            started_s: 0,
            command: String::new(),
            settings: BenchmarkRunSettings {
                server_cores: vec![0],
                generator_cores: vec![1],
                spin: true,
                read_bytes: 1,
                time_scale: 1.0,
            },
            host: HostInfo::detect(std::path::Path::new(".")),
            generator_host: None,
            scenario: BenchmarkScenario::parse(text, "x".to_owned()).unwrap(),
            outcomes,
            skipped: Vec::new(),
        }
    }

    fn verdict(figures: &[(f64, f64)]) -> (String, Option<f64>, PerformanceTargetStatus) {
        let verdict = verdicts(&run(figures)).remove(0);
        (verdict.wanted, verdict.reached, verdict.status)
    }

    #[test]
    fn relative_targets_use_per_repeat_ratios() {
        assert_eq!(
            verdict(&[]),
            ("≤ 0.75 × other (not measured)".to_owned(), None, PerformanceTargetStatus::NotMeasured)
        );
        assert_eq!(
            verdict(&[(3.0, 4.0)]),
            ("≤ 0.75 × other = 3.00".to_owned(), Some(3.0), PerformanceTargetStatus::Met)
        );
        // Simulates a machine that is three times slower in the second repeat and in half of the third.
        let repeats = [(2.0, 4.0), (6.0, 12.0), (2.0, 12.0)];
        assert_eq!(
            verdict(&repeats),
            ("≤ 0.75 × other, median of 3 ratios".to_owned(), Some(0.5), PerformanceTargetStatus::Met)
        );
        assert_eq!(verdict(&[(4.0, 4.0), (1.0, 9.0), (9.0, 9.0)]).2, PerformanceTargetStatus::Missed);
    }

    #[test]
    fn target_is_not_met_if_either_peer_had_a_problem() {
        for (ours, side, status) in [
            (1.0, 0, PerformanceTargetStatus::InDoubt),
            (1.0, 1, PerformanceTargetStatus::InDoubt),
            (9.0, 1, PerformanceTargetStatus::Missed),
        ] {
            let mut run = run(&[(ours, 4.0)]);
            run.outcomes[side].problems.push("the server ended".to_owned());
            assert_eq!(verdicts(&run)[0].status, status);
        }
    }

    #[test]
    fn target_is_not_met_if_a_repeat_was_skipped() {
        let mut run = run(&[(1.0, 4.0)]);
        let (case, peer) = (run.outcomes[0].case.clone(), run.outcomes[0].peer.clone());
        run.skipped.push(crate::results::SkippedBenchmarkCase { case, peer, why: "it did not greet".to_owned() });
        assert_eq!(verdicts(&run)[0].status, PerformanceTargetStatus::InDoubt);
    }

    #[test]
    fn overloaded_send_baseline_puts_the_target_in_doubt() {
        let mut run = run(&[]);
        run.scenario = BenchmarkScenario::parse(include_str!("../../scenarios/a.toml"), "a".to_owned()).unwrap();
        run.outcomes =
            vec![BenchmarkCaseResult::new("floor", "floor"), BenchmarkCaseResult::new("fanout", "streamcast-uring")];
        run.outcomes.iter_mut().for_each(|outcome| outcome.set("cpu_us_per_frame", 3.0));
        for (deliveries_per_s, status) in
            [(199e3, PerformanceTargetStatus::Met), (140e3, PerformanceTargetStatus::InDoubt)]
        {
            run.outcomes[0].set("deliveries_per_s", deliveries_per_s);
            assert_eq!(verdicts(&run)[0].status, status);
        }
    }

    #[test]
    fn choosing_peers_keeps_the_target_peer() {
        let mut run = run(&[(3.0, 4.0)]);
        run.scenario.choose_peers(vec!["other".to_owned(), "ours".to_owned()]);
        assert_eq!(verdicts(&run)[0].reached, Some(3.0));
    }
}
