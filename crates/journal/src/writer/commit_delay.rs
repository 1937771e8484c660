//! Adaptive group-commit delay for closed-loop publishers.
//!
//! A publisher with one frame in flight sends its next frame when the previous one is acknowledged. If several such
//! publishers miss the start of the next transaction, they split into groups that alternate, and each sync carries only
//! some of them. So before it starts a transaction, the writer briefly waits for the connections that it has just
//! acknowledged. The delay never exceeds its expected gain, and is switched off while it does not pay.
//!
//! The caller supplies the time, so the logic is testable without a clock.

use std::time::{Duration, Instant};

/// Maximum number of publisher connections whose next frames a group commit waits for. With more publishers,
/// transactions are large enough without a delay.
const MAX_AWAITED: usize = 64;

/// Upper limit on a measured commit duration, so that one slow commit cannot cause long group-commit delays.
const MAX_COMMIT_TIME: Duration = Duration::from_millis(5);

/// Upper limit of the score that enables the group-commit delay. The score rises by one whenever delaying a commit
/// saved more latency than it added, and commits are delayed while it is positive.
const MAX_CREDIT: u8 = 8;

/// Penalty for a commit delay that did not save more latency than it added. It is subtracted from the score that
/// enables the adaptive group-commit delay.
const MISS_PENALTY: u8 = 2;

/// While the adaptive group-commit delay is switched off for being ineffective, it is retried after this many skipped
/// delays, to detect a change in the workload.
const PROBE_INTERVAL: u8 = 64;

/// State of the adaptive group-commit delay: the connections to wait for, and whether waiting has paid off.
#[derive(Debug)]
pub(crate) struct GroupCommitDelay {
    /// Connections with frames in the transaction being collected.
    current: Vec<u64>,
    /// Publisher connections that the next group commit may wait for: they were acknowledged by the last transaction
    /// and have not sent another frame yet.
    awaited: Vec<u64>,
    acknowledged_at: Option<Instant>,
    /// Exponentially weighted moving average of the commit duration.
    commit_time: Duration,
    /// The group-commit delay that is in progress, if the writer is currently waiting for more frames.
    wait: Option<ActiveGroupCommitDelay>,
    credit: u8,
    /// Number of group-commit delays skipped in a row because recent delays did not pay off.
    skipped_waits: u8,
}

/// A group-commit delay in progress.
#[derive(Debug)]
struct ActiveGroupCommitDelay {
    began: Instant,
    initial_frames: usize,
    frames: usize,
    last_arrival: Instant,
}

impl Default for GroupCommitDelay {
    fn default() -> Self {
        Self {
            current: Vec::new(),
            awaited: Vec::new(),
            acknowledged_at: None,
            commit_time: Duration::ZERO,
            wait: None,
            credit: MAX_CREDIT / 2,
            skipped_waits: 0,
        }
    }
}

impl GroupCommitDelay {
    /// Records that a frame from connection `token` joined the transaction.
    pub(crate) fn record_frame(&mut self, token: u64) {
        if self.current.last() == Some(&token) {
            return;
        }
        if let Some(at) = self.awaited.iter().position(|awaited| *awaited == token) {
            self.awaited.swap_remove(at);
        }
        if self.current.len() <= MAX_AWAITED && !self.current.contains(&token) {
            self.current.push(token);
        }
    }

    /// Returns the time until which the writer should delay the commit for another frame, given `frames` collected so
    /// far and an empty queue; `None` to commit now.
    pub(crate) fn deadline(&mut self, frames: usize, now: Instant) -> Option<Instant> {
        if self.awaited.is_empty() || self.current.is_empty() {
            return None;
        }
        let limit = self.acknowledged_at? + 2 * self.commit_time;
        if limit <= now {
            return None;
        }
        if self.wait.is_none() {
            if self.credit == 0 && self.skipped_waits < PROBE_INTERVAL {
                self.skipped_waits += 1;
                self.awaited.clear();
                return None;
            }
            self.skipped_waits = 0;
            self.wait = Some(ActiveGroupCommitDelay { began: now, initial_frames: frames, frames, last_arrival: now });
        }
        let wait = self.wait.as_mut()?;
        if wait.frames != frames {
            wait.frames = frames;
            wait.last_arrival = now;
        }
        // Limit the group-commit delay to the point where its cost equals its gain: waiting delays every frame already
        // collected, while a frame that misses this transaction is delayed by one whole commit.
        let break_even = self.commit_time * self.awaited.len() as u32 / frames.max(1) as u32;
        Some(limit.min(wait.last_arrival + break_even.min(self.commit_time))).filter(|until| *until > now)
    }

    /// Ends the group-commit delay when a transaction with `frames` publish frames starts. Raises the score that
    /// enables future delays if this delay saved more latency than it added, and lowers it otherwise.
    pub(crate) fn on_begin(&mut self, frames: usize, now: impl FnOnce() -> Instant) {
        self.awaited.clear();
        let Some(wait) = self.wait.take() else { return };
        let saved = self.commit_time * frames.saturating_sub(wait.initial_frames) as u32;
        let cost = now().saturating_duration_since(wait.began) * wait.initial_frames as u32;
        self.credit =
            if saved > cost { MAX_CREDIT.min(self.credit + 1) } else { self.credit.saturating_sub(MISS_PENALTY) };
    }

    /// Records a commit that took `elapsed` and was acknowledged at `now`. The next group commit may wait for further
    /// frames from the same publishers.
    pub(crate) fn on_acknowledged(&mut self, elapsed: Duration, now: Instant) {
        std::mem::swap(&mut self.awaited, &mut self.current);
        self.current.clear();
        if self.awaited.len() > MAX_AWAITED {
            self.awaited.clear();
        }
        let elapsed = elapsed.min(MAX_COMMIT_TIME);
        self.commit_time = if self.commit_time.is_zero() { elapsed } else { (self.commit_time * 7 + elapsed) / 8 };
        self.acknowledged_at = Some(now);
    }

    /// Forgets the publisher connections that the next group commit would wait for, after a transaction that failed or
    /// wrote nothing.
    pub(crate) fn on_abort(&mut self) {
        self.current.clear();
        self.awaited.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMMIT: Duration = Duration::from_micros(200);

    /// Simulates closed-loop publishers with the given round-trip times and commits that take [`COMMIT`]. Returns the
    /// transaction sizes.
    fn simulate(delay: &mut GroupCommitDelay, round_trips: &[Duration], commits: usize) -> Vec<usize> {
        let begin = Instant::now();
        let mut now = begin;
        // Arrival time of each publisher's next frame; the first frames are staggered.
        let mut due: Vec<Instant> =
            (0..round_trips.len()).map(|at| begin + Duration::from_micros(90 * at as u64)).collect();
        let mut sizes = Vec::new();
        while sizes.len() < commits {
            now = now.max(*due.iter().min().expect("at least one publisher"));
            let mut group = Vec::new();
            loop {
                for (at, due) in due.iter().enumerate() {
                    if *due <= now && !group.contains(&at) {
                        delay.record_frame(at as u64);
                        group.push(at);
                    }
                }
                let Some(until) = delay.deadline(group.len(), now) else { break };
                assert!(until > now);
                let next = (0..due.len()).filter(|at| !group.contains(at)).map(|at| due[at]).min();
                match next.filter(|next| *next <= until) {
                    Some(next) => now = next,
                    None => {
                        now = until;
                        break;
                    }
                }
            }
            delay.on_begin(group.len(), || now);
            now += COMMIT;
            delay.on_acknowledged(COMMIT, now);
            for at in &group {
                due[*at] = now + round_trips[*at];
            }
            sizes.push(group.len());
        }
        sizes
    }

    #[test]
    fn closed_loop_publishers_converge_on_one_transaction() {
        let round_trips: Vec<_> = (0..8).map(|at| Duration::from_micros(20 + 10 * at)).collect();
        let sizes = simulate(&mut GroupCommitDelay::default(), &round_trips, 40);
        assert!(sizes[10..].iter().all(|size| *size == 8), "{sizes:?}");
    }

    #[test]
    fn without_delay_publishers_split_across_transactions() {
        let mut never = GroupCommitDelay { credit: 0, ..GroupCommitDelay::default() };
        let round_trips: Vec<_> = (0..8).map(|at| Duration::from_micros(20 + 10 * at)).collect();
        let sizes = simulate(&mut never, &round_trips, 40);
        assert!(sizes.iter().all(|size| *size < 8), "{sizes:?}");
    }

    #[test]
    fn single_publisher_is_never_delayed() {
        let mut delay = GroupCommitDelay::default();
        let now = Instant::now();
        for _ in 0..3 {
            delay.record_frame(1);
            delay.record_frame(1);
            assert_eq!(delay.deadline(2, now), None);
            delay.on_begin(2, || now);
            delay.on_acknowledged(COMMIT, now);
        }
    }

    #[test]
    fn unproductive_delays_are_disabled() {
        let mut delay = GroupCommitDelay::default();
        let mut now = Instant::now();
        let mut waits = 0;
        // Every frame comes from a new connection that never sends again.
        for round in 0..1000 {
            delay.record_frame(round);
            if let Some(until) = delay.deadline(1, now) {
                assert!(until <= now + 2 * COMMIT);
                now = until;
                waits += 1;
            }
            delay.on_begin(1, || now);
            now += COMMIT;
            delay.on_acknowledged(COMMIT, now);
        }
        assert!((2..=20).contains(&waits), "{waits} waits");
    }

    #[test]
    fn late_frame_is_not_delayed() {
        let mut delay = GroupCommitDelay::default();
        let now = Instant::now();
        for token in 0..2 {
            delay.record_frame(token);
        }
        delay.on_acknowledged(COMMIT, now);
        delay.record_frame(0);
        assert_eq!(delay.deadline(1, now + 2 * COMMIT), None);
        assert!(delay.deadline(1, now + COMMIT).is_some());
    }

    #[test]
    fn delay_is_bounded_by_the_break_even_time() {
        let mut delay = GroupCommitDelay::default();
        let now = Instant::now();
        for token in 0..8 {
            delay.record_frame(token);
        }
        delay.on_acknowledged(COMMIT, now);
        for token in 0..7 {
            delay.record_frame(token);
        }
        assert_eq!(delay.deadline(7, now), Some(now + COMMIT / 7));
    }

    #[test]
    fn large_groups_are_not_awaited() {
        let mut delay = GroupCommitDelay::default();
        let now = Instant::now();
        for token in 0..1000 {
            delay.record_frame(token);
        }
        delay.on_acknowledged(COMMIT, now);
        assert!(delay.current.capacity() <= 4 * MAX_AWAITED && delay.awaited.is_empty());
        delay.record_frame(0);
        assert_eq!(delay.deadline(1, now), None);
    }
}
