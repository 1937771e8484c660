//! When a shard goes on looking at its sockets for peers that it has just answered.
//!
//! Publishers that wait for each answer come back microseconds apart, and the writer waits for all of them before it commits. On a
//! core that the two share, a shard that passes on what it has and sleeps is woken again for each straggler, and the core changes
//! hands twice every time. So it keeps the core until they are back. The writer says for how many it would wait
//! ([`SharedCoreSignals::awaits`](streamcast_sys::SharedCoreSignals::awaits)), which is none once waiting has not paid.

use std::time::{Duration, Instant};

/// How long after the answers a peer counts as coming back for them: two commits on a quick disk. Later rows come by the clock.
const FRESH: Duration = Duration::from_micros(300);

/// How long the next one is looked for: what being woken for it would cost, several times over.
const APART: Duration = Duration::from_micros(25);

/// The peers that were answered last and have not spoken since.
#[derive(Debug, Default)]
pub(crate) struct Returning {
    awaited: usize,
    answered_at: Option<Instant>,
}

impl Returning {
    /// So many were answered at `now`, and are waited for in place of any before them.
    pub(crate) fn answered(&mut self, peers: usize, now: Instant) {
        *self = Self { awaited: peers, answered_at: Some(now) };
    }

    /// Bytes have come. They are taken for those of an awaited peer: if they were not, the looks only end early.
    pub(crate) fn heard(&mut self) {
        self.awaited = self.awaited.saturating_sub(1);
    }

    /// Whether to look once more at `now`, when the last one has spoken at `heard_at`. A no holds until the next answers.
    pub(crate) fn looks(&mut self, heard_at: Instant, now: Instant) -> bool {
        if now >= heard_at + APART || self.answered_at.is_none_or(|at| now >= at + FRESH) {
            self.awaited = 0;
        }
        self.awaited > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Answers `peers`, of which some speak so many microseconds later; when the looks end that the first of them begins.
    fn looks_end_us(peers: usize, speak_us: &[u64]) -> u64 {
        let (mut returning, answered_at) = (Returning::default(), Instant::now());
        returning.answered(peers, answered_at);
        let mut heard_at = answered_at;
        let ends = |us: &u64| {
            let now = answered_at + Duration::from_micros(*us);
            if speak_us.contains(us) {
                returning.heard();
                heard_at = now;
            }
            !returning.looks(heard_at, now)
        };
        (speak_us[0]..10_000).find(ends).expect("the looks end")
    }

    #[test]
    fn the_looks_end_with_the_last_one_so_one_alone_has_none() {
        assert_eq!(looks_end_us(4, &[40, 48, 70, 90]), 90);
        assert_eq!(looks_end_us(1, &[40]), 40);
        assert_eq!(looks_end_us(0, &[40]), 40);
    }

    #[test]
    fn one_that_stays_away_costs_the_others_25_microseconds() {
        assert_eq!(looks_end_us(4, &[40, 48, 56]), 81);
    }

    #[test]
    fn nobody_is_looked_for_long_after_the_answers() {
        assert_eq!(looks_end_us(4, &[1_000]), 1_000);
        assert_eq!(looks_end_us(64, &Vec::from_iter((1..=64).map(|peer| 20 * peer))), 300);
    }

    #[test]
    fn who_was_given_up_is_not_looked_for_again() {
        let (mut returning, now) = (Returning::default(), Instant::now());
        returning.answered(8, now);
        assert!(returning.looks(now, now) && !returning.looks(now, now + APART));
        returning.heard();
        assert!(!returning.looks(now + APART, now + APART));
    }
}
