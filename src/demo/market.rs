//! A simulated market with realistic statistics: bursty arrivals, volatility clustering, persistent trade signs,
//! heavy-tailed sizes and tick-aligned prices.
//!
//! The same seed, start time and rate produce the same sequence of trades.

mod arrivals;
mod instruments;
mod price;
mod quotes;
mod random;

use std::fmt::Write as _;

use self::arrivals::TradeArrivalProcess;
use self::instruments::{INSTRUMENTS, TradedInstrument, VENUES};
use self::price::SimulatedPrice;
pub(crate) use self::quotes::DemoQuotes;
use self::random::MarketSimulationRng;
use super::publisher::DemoRowGenerator;

/// Probability that a trade repeats the side of the instrument's previous trade; otherwise the side is random.
const SIGN_PERSISTENCE: f64 = 0.72;
/// Pareto exponent of trade sizes. At 1.6 the mean is finite and the variance is not.
const SIZE_TAIL: f64 = 1.6;
/// Largest trade size, as a multiple of the median.
const MAX_SIZE_MEDIANS: f64 = 5_000.0;

/// One trade of the simulated market.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct SimulatedTrade {
    /// Time of the trade, in Unix microseconds.
    pub event_us: i64,
    /// Symbol of the instrument, such as `BTC-USD`.
    pub symbol: &'static str,
    /// Name of the fictional exchange on which the simulated trade took place.
    pub venue: &'static str,
    /// Price of the simulated trade, a multiple of the instrument's tick size.
    pub price: f64,
    /// Quantity, a multiple of the instrument's lot size.
    pub amount: f64,
    /// 1 if the buyer was the aggressor, -1 if the seller was.
    pub side: i32,
    /// The best bid and ask just before the trade, which has one of these prices.
    pub quote: (f64, f64),
}

/// Deterministic generator of trades for several instruments.
pub(crate) struct DemoMarketSimulator {
    random: MarketSimulationRng,
    arrivals: TradeArrivalProcess,
    books: Vec<SimulatedInstrument>,
    /// Market-wide Brownian factor with which all instruments correlate.
    common: f64,
    common_at_s: f64,
    start_us: i64,
    next_at_s: f64,
}

/// Price path and last trade side of one instrument.
struct SimulatedInstrument {
    instrument: &'static TradedInstrument,
    path: SimulatedPrice,
    common_before: f64,
    last_side: i32,
}

impl DemoMarketSimulator {
    /// Creates a market that opens at `start_us` (Unix microseconds) and averages `rate_rows_per_s` trades per second.
    #[must_use]
    pub(crate) fn new(seed: u64, start_us: i64, rate_rows_per_s: f64) -> Self {
        let mut random = MarketSimulationRng::new(seed ^ start_us.unsigned_abs());
        let books = INSTRUMENTS.iter().map(|instrument| SimulatedInstrument::new(instrument, &mut random)).collect();
        let mut arrivals = TradeArrivalProcess::new(rate_rows_per_s);
        let next_at_s = arrivals.next(&mut random);
        Self { random, arrivals, books, common: 0.0, common_at_s: 0.0, start_us, next_at_s }
    }

    /// Time of the next trade, in Unix microseconds.
    #[must_use]
    pub(crate) fn next_at_us(&self) -> i64 {
        self.start_us.saturating_add((self.next_at_s * 1e6) as i64)
    }

    /// Generates the next trade.
    pub(crate) fn next_trade(&mut self) -> SimulatedTrade {
        let (at_s, event_us) = (self.next_at_s, self.next_at_us());
        let random = &mut self.random;
        self.common += (at_s - self.common_at_s).max(0.0).sqrt() * random.normal();
        self.common_at_s = at_s;
        let book = random.weighted(&mut self.books, |book| book.instrument.weight);
        let trade = book.trade(random, at_s, event_us, self.common, self.arrivals.stress());
        self.next_at_s = self.arrivals.next(random);
        trade
    }
}

impl SimulatedInstrument {
    fn new(instrument: &'static TradedInstrument, random: &mut MarketSimulationRng) -> Self {
        let path = SimulatedPrice::new(instrument.price, instrument.daily_volatility, random);
        Self { instrument, path, common_before: 0.0, last_side: random.sign() }
    }

    fn trade(
        &mut self,
        random: &mut MarketSimulationRng,
        at_s: f64,
        event_us: i64,
        common: f64,
        stress: f64,
    ) -> SimulatedTrade {
        let moved = common - std::mem::replace(&mut self.common_before, common);
        self.path.advance(random, at_s, moved * self.instrument.common_share, self.instrument.common_share, stress);
        if random.uniform() > SIGN_PERSISTENCE {
            self.last_side = random.sign();
        }
        let amount = self.amount(random);
        let tick = self.instrument.tick();
        let half_spread = self.path.half_spread(tick);
        let [bid, ask] =
            [-half_spread, half_spread].map(|distance| self.instrument.to_tick(self.path.price() + distance));
        self.path.apply_impact(f64::from(self.last_side), amount / self.instrument.median_amount);
        SimulatedTrade {
            event_us,
            symbol: self.instrument.symbol,
            venue: random.weighted_index(&self.instrument.venue_weights).map_or(VENUES[0], |index| VENUES[index]),
            price: if self.last_side > 0 { ask } else { bid },
            quote: (bid, ask),
            amount,
            side: self.last_side,
        }
    }

    /// Draws a trade size from a mix of round lots, a Pareto tail and a log-normal body.
    fn amount(&self, random: &mut MarketSimulationRng) -> f64 {
        let instrument = self.instrument;
        let medians = if random.uniform() < 0.2 {
            [0.5, 1.0, 2.0, 5.0, 10.0, 20.0][random.below(6)]
        } else if random.uniform() < 0.06 {
            4.0 * random.uniform().max(1e-9).powf(-1.0 / SIZE_TAIL)
        } else {
            (0.9 * random.normal()).exp()
        };
        instrument.to_lot(medians.min(MAX_SIZE_MEDIANS) * instrument.median_amount)
    }
}

impl DemoRowGenerator for DemoMarketSimulator {
    fn due_us(&self) -> i64 {
        self.next_at_us()
    }

    fn write_row(&mut self, out: &mut String) {
        let trade = self.next_trade();
        // Symbols and venues are constants that need no escaping.
        let _ = write!(
            out,
            r#"{{"time":"{}","symbol":"{}","venue":"{}","price":"{:.5}","amount":"{:.4}","side":{}}}"#,
            rfc3339(trade.event_us),
            trade.symbol,
            trade.venue,
            trade.price,
            trade.amount,
            trade.side
        );
    }

    fn skip_to(&mut self, now_us: i64) {
        let late_us = now_us.saturating_sub(self.next_at_us()).max(0);
        self.start_us = self.start_us.saturating_add(late_us);
    }
}

fn rfc3339(unix_us: i64) -> impl std::fmt::Display {
    chrono::DateTime::from_timestamp_micros(unix_us).unwrap_or_default().format("%Y-%m-%dT%H:%M:%S%.6fZ")
}

#[cfg(test)]
mod tests;
