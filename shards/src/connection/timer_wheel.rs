//! A timer wheel with one-second slots and O(1) insertion.
//!
//! The wheel stores only keys. Owners keep the actual deadline and re-insert a key that fires early.

/// Number of one-second slots in the timer wheel. A timer set further ahead fires early and must be set again.
const SLOTS: usize = 64;

/// Hashed timer wheel of keys, with one-second resolution.
#[derive(Debug)]
pub(crate) struct TimerWheel<K> {
    slots: Vec<Vec<K>>,
    /// The timer wheel's current time, in seconds since it was created.
    now_s: u32,
}

impl<K> Default for TimerWheel<K> {
    fn default() -> Self {
        Self { slots: (0..SLOTS).map(|_| Vec::new()).collect(), now_s: 0 }
    }
}

impl<K> TimerWheel<K> {
    /// Returns the wheel's current time in seconds.
    #[must_use]
    pub(crate) fn now_s(&self) -> u32 {
        self.now_s
    }

    /// Schedules `key` for second `at_s`, but no earlier than the next second.
    pub(crate) fn set(&mut self, key: K, at_s: u32) {
        let ahead = at_s.saturating_sub(self.now_s).clamp(1, SLOTS as u32 - 1);
        self.slots[(self.now_s + ahead) as usize % SLOTS].push(key);
    }

    /// Advances to second `now_s` and returns the keys that fired.
    pub(crate) fn advance(&mut self, now_s: u32) -> Vec<K> {
        let mut due = Vec::new();
        let steps = now_s.saturating_sub(self.now_s);
        for _ in 0..steps.min(SLOTS as u32) {
            self.now_s += 1;
            due.append(&mut self.slots[self.now_s as usize % SLOTS]);
        }
        self.now_s = self.now_s.max(now_s);
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_fire_on_time_or_at_wheel_horizon() {
        let mut wheel = TimerWheel::default();
        wheel.set("past", 0);
        wheel.set("three", 3);
        wheel.set("far", 500);
        assert_eq!(wheel.advance(1), ["past"]);
        assert_eq!(wheel.advance(2), [""; 0]);
        assert_eq!(wheel.advance(40), ["three"]);
        assert_eq!(wheel.advance(63), ["far"], "fires early at the wheel's horizon");
    }

    #[test]
    fn a_long_pause_fires_everything_once() {
        let mut wheel = TimerWheel::default();
        for key in 0..200 {
            wheel.set(key, key);
        }
        let mut due = wheel.advance(10_000);
        due.sort_unstable();
        assert_eq!(due, (0..200).collect::<Vec<_>>());
        assert_eq!(wheel.now_s(), 10_000);
    }
}
