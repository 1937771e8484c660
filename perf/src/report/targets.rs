//! Whether targets were met.

use crate::report::number;
use crate::results::{Run, median};
use crate::scenario::Target;

/// One target and what came of it.
#[derive(Debug, Clone, PartialEq)]
pub struct Verdict {
    pub case: String,
    pub peer: String,
    pub figure: String,
    /// The bound in words.
    pub wanted: String,
    /// The figure that was reached, if it was measured.
    pub reached: Option<f64>,
    pub standing: Standing,
}

/// Whether a target was met.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    Met,
    Missed,
    /// The figures would do, but something went wrong while they were taken, or those that they are compared with.
    InDoubt,
    /// Something it needs was not measured.
    NotMeasured,
}

impl Standing {
    /// As reports say it.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Met => "met",
            Self::Missed => "missed",
            Self::InDoubt => "in doubt",
            Self::NotMeasured => "not measured",
        }
    }
}

/// Judges every target of a run by the medians of its repeats. What is compared with something else is compared repeat by repeat,
/// because machines change from one to the next, and the median of the ratios is what counts.
#[must_use]
pub fn verdicts(run: &Run) -> Vec<Verdict> {
    run.scenario.targets.iter().filter_map(|target| judge(run, target)).collect()
}

fn judge(run: &Run, target: &Target) -> Option<Verdict> {
    let peer = target.peer.clone().or_else(|| run.scenario.peers.first().cloned())?;
    let mut reached = run.figure(&target.case, &peer, &target.figure);
    // What a bound is multiplied by; and what it is compared with, in words.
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
    let standing = match met {
        None => Standing::NotMeasured,
        Some(false) => Standing::Missed,
        Some(true) if is_in_doubt => Standing::InDoubt,
        Some(true) => Standing::Met,
    };
    Some(Verdict {
        case: target.case.clone(),
        peer,
        figure: target.figure.clone(),
        wanted: wanted.join(", "),
        reached,
        standing,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::Host;
    use crate::results::{Outcome, RunSettings};
    use crate::scenario::Scenario;

    /// A run with these figures of the server and of another one, repeat by repeat.
    fn run(figures: &[(f64, f64)]) -> Run {
        let text = "name = \"x\"\ntitle = \"x\"\npeers = [\"ours\", \"other\"]\n
            [[case]]\nkind = \"fanout\"\nname = \"c\"\nsubscribers = 1\nrate = 1.0\n
            [[target]]\ncase = \"c\"\nfigure = \"p50_ms\"\nat_most = 0.75\nrelative_to = { peer = \"other\" }";
        let mut outcomes = Vec::new();
        for (index, (ours, other)) in figures.iter().enumerate() {
            for (peer, figure) in [("ours", ours), ("other", other)] {
                let mut outcome = Outcome::new("c", peer);
                outcome.repeat = index as u32 + 1;
                outcome.set("p50_ms", *figure);
                outcomes.push(outcome);
            }
        }
        Run {
            format: 1,
            started_s: 0,
            command: String::new(),
            settings: RunSettings {
                server_cores: vec![0],
                generator_cores: vec![1],
                spin: true,
                read_bytes: 1,
                time_scale: 1.0,
            },
            host: Host::look(std::path::Path::new(".")),
            generator_host: None,
            scenario: Scenario::parse(text, "x".to_owned()).unwrap(),
            outcomes,
            skipped: Vec::new(),
        }
    }

    fn verdict(figures: &[(f64, f64)]) -> (String, Option<f64>, Standing) {
        let verdict = verdicts(&run(figures)).remove(0);
        (verdict.wanted, verdict.reached, verdict.standing)
    }

    #[test]
    fn others_are_compared_repeat_by_repeat() {
        assert_eq!(verdict(&[]), ("≤ 0.75 × other (not measured)".to_owned(), None, Standing::NotMeasured));
        assert_eq!(verdict(&[(3.0, 4.0)]), ("≤ 0.75 × other = 3.00".to_owned(), Some(3.0), Standing::Met));
        // The machine was three times as slow in the second repeat, and in half of the third.
        let repeats = [(2.0, 4.0), (6.0, 12.0), (2.0, 12.0)];
        assert_eq!(verdict(&repeats), ("≤ 0.75 × other, median of 3 ratios".to_owned(), Some(0.5), Standing::Met));
        assert_eq!(verdict(&[(4.0, 4.0), (1.0, 9.0), (9.0, 9.0)]).2, Standing::Missed);
    }

    #[test]
    fn nothing_is_met_where_either_side_has_gone_wrong() {
        for (ours, side, standing) in
            [(1.0, 0, Standing::InDoubt), (1.0, 1, Standing::InDoubt), (9.0, 1, Standing::Missed)]
        {
            let mut run = run(&[(ours, 4.0)]);
            run.outcomes[side].problems.push("the server ended".to_owned());
            assert_eq!(verdicts(&run)[0].standing, standing);
        }
    }

    #[test]
    fn nothing_is_met_by_the_repeats_that_are_left_of_some() {
        let mut run = run(&[(1.0, 4.0)]);
        let (case, peer) = (run.outcomes[0].case.clone(), run.outcomes[0].peer.clone());
        run.skipped.push(crate::results::Skipped { case, peer, why: "it did not greet".to_owned() });
        assert_eq!(verdicts(&run)[0].standing, Standing::InDoubt);
    }

    #[test]
    fn a_floor_that_falls_behind_is_no_yardstick() {
        let mut run = run(&[]);
        run.scenario = Scenario::parse(include_str!("../../scenarios/a.toml"), "a".to_owned()).unwrap();
        run.outcomes = vec![Outcome::new("floor", "floor"), Outcome::new("fanout", "streamcast-uring")];
        run.outcomes.iter_mut().for_each(|outcome| outcome.set("cpu_us_per_frame", 3.0));
        for (deliveries_per_s, standing) in [(199e3, Standing::Met), (140e3, Standing::InDoubt)] {
            run.outcomes[0].set("deliveries_per_s", deliveries_per_s);
            assert_eq!(verdicts(&run)[0].standing, standing);
        }
    }

    #[test]
    fn choosing_peers_does_not_change_who_is_judged() {
        let mut run = run(&[(3.0, 4.0)]);
        run.scenario.choose_peers(vec!["other".to_owned(), "ours".to_owned()]);
        assert_eq!(verdicts(&run)[0].reached, Some(3.0));
    }
}
