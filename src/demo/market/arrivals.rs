//! Trade arrival times: a self-exciting (Hawkes) point process with a varying base rate.
//!
//! The rate is `base * (activity + news) + excitement`. Activity is the exponential of an Ornstein-Uhlenbeck process,
//! news is decaying shot noise, and every trade adds to the excitement. `base` is chosen so that the long-run mean
//! equals the requested rate.

use super::random::MarketSimulationRng;

/// Time step of the trade arrival simulation, in seconds. The market's activity level and news intensity are constant
/// within a step.
const STEP_S: f64 = 0.05;
/// Standard deviation of the logarithm of the simulated market's activity level, which scales the trade rate.
const ACTIVITY_STDDEV: f64 = 0.45;
const ACTIVITY_DECAY_S: f64 = 30.0;
/// Mean number of news events per second.
const NEWS_PER_S: f64 = 0.08;
const NEWS_SIZE: f64 = 5.0;
const NEWS_DECAY_S: f64 = 1.2;
/// Mean number of further trades that one trade triggers.
const BRANCHING_RATIO: f64 = 0.45;

/// Random process that generates the times of the demo's simulated trades; holds its state as of the last trade.
pub(super) struct TradeArrivalProcess {
    base_per_s: f64,
    now_s: f64,
    step_ends_s: f64,
    log_activity: f64,
    news: f64,
    excitement_per_s: f64,
    decay_per_s: f64,
}

impl TradeArrivalProcess {
    /// Creates a process with a mean of `rate_per_s` trades per second.
    pub(super) fn new(rate_per_s: f64) -> Self {
        let mean_news = NEWS_PER_S * NEWS_SIZE * NEWS_DECAY_S;
        Self {
            base_per_s: rate_per_s * (1.0 - BRANCHING_RATIO) / (1.0 + mean_news),
            now_s: 0.0,
            step_ends_s: STEP_S,
            log_activity: 0.0,
            news: 0.0,
            excitement_per_s: 0.0,
            // A trade triggers further trades within about three mean inter-trade intervals. The decay rate is clamped
            // so that bursts are visible on a chart.
            decay_per_s: (rate_per_s / 3.0).clamp(0.5, 50.0),
        }
    }

    /// Advances the simulation to the next trade and returns its time, in seconds since the simulation began.
    pub(super) fn next(&mut self, random: &mut MarketSimulationRng) -> f64 {
        loop {
            // Draw the next trade time by thinning (rejection sampling). The trade rate only decays within a time step,
            // so the current rate is an upper bound.
            let bound_per_s = self.steady_per_s() + self.excitement_per_s;
            let wait_s = random.exponential() / bound_per_s;
            if self.now_s + wait_s >= self.step_ends_s {
                self.advance(self.step_ends_s - self.now_s);
                self.step(random);
                continue;
            }
            self.advance(wait_s);
            if random.uniform() * bound_per_s <= self.steady_per_s() + self.excitement_per_s {
                self.excitement_per_s += BRANCHING_RATIO * self.decay_per_s;
                return self.now_s;
            }
        }
    }

    /// Current intensity of simulated news events, which raise the trade rate and volatility; near 0 in a quiet market.
    pub(super) fn stress(&self) -> f64 {
        self.news
    }

    fn steady_per_s(&self) -> f64 {
        let activity = (self.log_activity - ACTIVITY_STDDEV * ACTIVITY_STDDEV / 2.0).exp();
        self.base_per_s * (activity + self.news)
    }

    fn advance(&mut self, seconds: f64) {
        self.now_s += seconds;
        self.excitement_per_s *= (-seconds * self.decay_per_s).exp();
    }

    fn step(&mut self, random: &mut MarketSimulationRng) {
        self.now_s = self.step_ends_s;
        self.step_ends_s += STEP_S;
        let kept = (-STEP_S / ACTIVITY_DECAY_S).exp();
        self.log_activity = self.log_activity * kept + ACTIVITY_STDDEV * (1.0 - kept * kept).sqrt() * random.normal();
        self.news *= (-STEP_S / NEWS_DECAY_S).exp();
        if random.uniform() < NEWS_PER_S * STEP_S {
            self.news += NEWS_SIZE * random.exponential();
        }
    }
}
