//! Price model: a jump diffusion with GARCH-like variance and weak mean reversion to the opening price.

use super::random::MarketSimulationRng;

const DAY_S: f64 = 86_400.0;
/// Rate per second at which a simulated price's variance reverts to its baseline.
const VARIANCE_REVERSION_PER_S: f64 = 1.0 / 240.0;
const VARIANCE_OF_VARIANCE: f64 = 0.06;
/// Lower and upper bound of a simulated price's variance, as multiples of its baseline.
const VARIANCE_BOUNDS: (f64, f64) = (0.08, 40.0);
/// Mean number of price jumps per second.
const JUMPS_PER_S: f64 = 1.0 / 900.0;
const JUMP_MINUTE_DEVIATIONS: (f64, f64) = (2.0, 6.0);
/// Rate per second at which a simulated price reverts to its opening value.
const PRICE_REVERSION_PER_S: f64 = 1.0 / (8.0 * 3_600.0);
/// Longest simulated time step, in seconds.
const MAX_STEP_S: f64 = 30.0;

/// State of one instrument's price at the time of its last trade.
pub(super) struct SimulatedPrice {
    opening_log: f64,
    log_price: f64,
    at_s: f64,
    /// Long-run variance of the log price per second.
    baseline_variance: f64,
    variance: f64,
}

impl SimulatedPrice {
    /// Creates a simulated price that opens at `price`, with a random initial variance.
    pub(super) fn new(price: f64, daily_volatility: f64, random: &mut MarketSimulationRng) -> Self {
        let baseline_variance = daily_volatility * daily_volatility / DAY_S;
        let variance = baseline_variance * (0.5 * random.normal()).exp();
        Self { opening_log: price.ln(), log_price: price.ln(), at_s: 0.0, baseline_variance, variance }
    }

    /// Advances the price to time `at_s`. `common` is this instrument's share of the market-wide Brownian increment,
    /// `common_share` its correlation with the market, and `stress` scales the variance up during news.
    pub(super) fn advance(
        &mut self,
        random: &mut MarketSimulationRng,
        at_s: f64,
        common: f64,
        common_share: f64,
        stress: f64,
    ) {
        let passed_s = (at_s - self.at_s).max(0.0);
        self.at_s = at_s;
        let seconds = passed_s.min(MAX_STEP_S);
        let own = (1.0 - common_share * common_share).max(0.0).sqrt() * seconds.sqrt() * random.normal();
        let shock = common.clamp(-4.0 * MAX_STEP_S.sqrt(), 4.0 * MAX_STEP_S.sqrt()) + own;
        self.log_price += (self.variance * (1.0 + stress)).sqrt() * shock;
        self.log_price += (self.opening_log - self.log_price) * (1.0 - (-PRICE_REVERSION_PER_S * passed_s).exp());
        if random.uniform() < JUMPS_PER_S * seconds {
            let (least, most) = JUMP_MINUTE_DEVIATIONS;
            let deviations = f64::from(random.sign()) * (least + (most - least) * random.uniform());
            self.log_price += deviations * (60.0 * self.baseline_variance).sqrt();
            self.variance += 4.0 * self.baseline_variance;
        }
        // Volatility clustering, as in GARCH: a price move larger than expected raises the variance, and a smaller one
        // lowers it.
        let surprise = if seconds > 0.0 { (shock * shock / seconds).min(16.0) - 1.0 } else { 0.0 };
        self.variance += VARIANCE_REVERSION_PER_S * (self.baseline_variance - self.variance) * seconds
            + VARIANCE_OF_VARIANCE * self.variance * surprise * seconds.sqrt();
        self.variance =
            self.variance.clamp(self.baseline_variance * VARIANCE_BOUNDS.0, self.baseline_variance * VARIANCE_BOUNDS.1);
    }

    /// The simulated mid price, halfway between bid and ask.
    pub(super) fn price(&self) -> f64 {
        self.log_price.exp()
    }

    /// Half the bid-ask spread: at least half a tick, and wider when volatility is high.
    pub(super) fn half_spread(&self, tick: f64) -> f64 {
        (tick / 2.0).max(0.25 * self.price() * self.variance.sqrt())
    }

    /// Moves the simulated price in the direction of a trade whose size is `medians` times the median trade size.
    pub(super) fn apply_impact(&mut self, side: f64, medians: f64) {
        self.log_price += side * 0.02 * self.baseline_variance.sqrt() * medians.min(100.0).sqrt();
    }
}
