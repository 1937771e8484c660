//! The quotes of the simulated market's venues.

use std::collections::{HashMap, VecDeque};
use std::fmt::Write as _;

use super::instruments::VENUES;
use super::{DemoMarketSimulator, rfc3339};
use crate::demo::publisher::DemoRowGenerator;

/// Time from a quote to the trade against it.
const QUOTE_LEAD_US: i64 = 20;

#[derive(Debug, Clone, Copy)]
struct VenueQuote {
    event_us: i64,
    symbol: &'static str,
    venue: &'static str,
    bid: f64,
    ask: f64,
}

/// The quotes of a market. With the same seed and start as the trades, each trade follows a quote of its venue.
///
/// The other venues first withdraw any price that this quote would cross, so the best bid is never above the best ask.
pub(crate) struct DemoQuotes {
    market: DemoMarketSimulator,
    /// The latest quote by symbol and venue.
    standing: HashMap<(&'static str, &'static str), VenueQuote>,
    pending: VecDeque<VenueQuote>,
}

impl DemoQuotes {
    pub(crate) fn new(market: DemoMarketSimulator) -> Self {
        Self { market, standing: HashMap::new(), pending: VecDeque::new() }
    }

    fn next_quote(&mut self) -> VenueQuote {
        loop {
            if let Some(quote) = self.pending.pop_front() {
                self.standing.insert((quote.symbol, quote.venue), quote);
                return quote;
            }
            self.quote_next_trade();
        }
    }

    fn quote_next_trade(&mut self) {
        let trade = self.market.next_trade();
        let (bid, ask) = trade.quote;
        let event_us = trade.event_us - QUOTE_LEAD_US;
        let quote = VenueQuote { event_us, symbol: trade.symbol, venue: trade.venue, bid, ask };
        for venue in VENUES.into_iter().filter(|venue| *venue != trade.venue) {
            match self.standing.get(&(trade.symbol, venue)) {
                // Every venue quotes at the start, which replaces its quote from an earlier run on the same root.
                None => self.pending.push_back(VenueQuote { venue, ..quote }),
                Some(old) if old.bid >= ask || old.ask <= bid => {
                    self.pending.push_back(VenueQuote { venue, bid: old.bid.min(bid), ask: old.ask.max(ask), ..quote });
                }
                Some(_) => {}
            }
        }
        self.pending.push_back(quote);
    }
}

impl DemoRowGenerator for DemoQuotes {
    fn due_us(&self) -> i64 {
        self.pending.front().map_or_else(|| self.market.due_us() - QUOTE_LEAD_US, |quote| quote.event_us)
    }

    fn write_row(&mut self, out: &mut String) {
        let VenueQuote { event_us, symbol, venue, bid, ask } = self.next_quote();
        let time = rfc3339(event_us);
        let _ = write!(
            out,
            r#"{{"time":"{time}","symbol":"{symbol}","venue":"{venue}","bid":"{bid:.5}","ask":"{ask:.5}"}}"#
        );
    }

    fn skip_to(&mut self, now_us: i64) {
        self.pending.clear();
        self.market.skip_to(now_us);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_bid_is_above_the_ask_of_any_venue() {
        let mut quotes = DemoQuotes::new(DemoMarketSimulator::new(3, 1_795_000_000_000_000, 200.0));
        for _ in 0..20_000 {
            let quote = quotes.next_quote();
            for other in quotes.standing.values().filter(|other| other.symbol == quote.symbol) {
                assert!(quote.bid <= other.ask && other.bid <= quote.ask, "{quote:?} crosses {other:?}");
            }
        }
    }
}
