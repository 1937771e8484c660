//! The instruments and venues of the simulated market.

/// Names of fictional exchanges.
pub(super) const VENUES: [&str; 4] = ["NORTH", "HARBOR", "MERIDIAN", "DELTA"];

/// Simulation parameters of one traded instrument.
pub(super) struct TradedInstrument {
    pub symbol: &'static str,
    /// Price of the instrument at the start of the market simulation.
    pub price: f64,
    /// Tick size, in units of the price's last decimal place.
    pub tick_units: i64,
    pub price_decimals: i32,
    pub amount_decimals: i32,
    pub median_amount: f64,
    /// Volatility of the simulated instrument: the standard deviation of its daily return.
    pub daily_volatility: f64,
    /// Correlation of the instrument's price moves with those of the whole simulated market, from 0 to 1.
    pub common_share: f64,
    /// How often the simulation trades this instrument, relative to the others.
    pub weight: f64,
    pub venue_weights: [f64; VENUES.len()],
}

impl TradedInstrument {
    /// The tick size: the smallest price increment.
    pub(super) fn tick(&self) -> f64 {
        self.tick_units as f64 / 10f64.powi(self.price_decimals)
    }

    /// Rounds a price to the nearest tick, and to at least one tick.
    pub(super) fn to_tick(&self, price: f64) -> f64 {
        let ticks = (price / self.tick()).round().max(1.0);
        // Compute the rounded price with a single division of whole numbers, which yields the float nearest to the
        // decimal value, so that it prints without rounding noise.
        ticks * self.tick_units as f64 / 10f64.powi(self.price_decimals)
    }

    /// Rounds a quantity to the nearest lot, and to at least one lot.
    pub(super) fn to_lot(&self, amount: f64) -> f64 {
        let scale = 10f64.powi(self.amount_decimals);
        (amount * scale).round().max(1.0) / scale
    }
}

/// The simulated instruments. Arguments follow the order of the fields of [`TradedInstrument`].
#[rustfmt::skip]
pub(super) const INSTRUMENTS: [TradedInstrument; 8] = [
    instrument("BTC-USD", 64_250.0,  (5, 1), (4, 0.05),     0.030,  0.75, 30.0, [5.0, 3.0, 2.0, 1.0]),
    instrument("ETH-USD", 3_180.0,   (1, 2), (3, 0.6),      0.036,  0.75, 22.0, [3.0, 4.0, 2.0, 1.0]),
    instrument("SOL-USD", 148.0,     (1, 2), (2, 8.0),      0.050,  0.65, 14.0, [2.0, 4.0, 1.0, 2.0]),
    instrument("XRP-USD", 0.5210,    (1, 4), (0, 400.0),    0.045,  0.60,  8.0, [1.0, 3.0, 1.0, 3.0]),
    instrument("EUR-USD", 1.08420,   (5, 5), (0, 20_000.0), 0.0045, 0.20, 12.0, [1.0, 1.0, 6.0, 2.0]),
    instrument("USD-JPY", 156.320,   (5, 3), (0, 20_000.0), 0.0055, 0.15,  8.0, [1.0, 0.5, 6.0, 2.0]),
    instrument("XAU-USD", 2_340.00,  (1, 2), (2, 1.5),      0.009,  0.10,  4.0, [2.0, 1.0, 3.0, 3.0]),
    instrument("OIL-USD", 78.40,     (1, 2), (0, 25.0),     0.020,  0.15,  2.0, [1.0, 1.0, 1.0, 5.0]),
];

#[expect(clippy::too_many_arguments, reason = "a row of the table above")]
const fn instrument(
    symbol: &'static str,
    price: f64,
    (tick_units, price_decimals): (i64, i32),
    (amount_decimals, median_amount): (i32, f64),
    daily_volatility: f64,
    common_share: f64,
    weight: f64,
    venue_weights: [f64; VENUES.len()],
) -> TradedInstrument {
    TradedInstrument {
        symbol,
        price,
        tick_units,
        price_decimals,
        amount_decimals,
        median_amount,
        daily_volatility,
        common_share,
        weight,
        venue_weights,
    }
}
