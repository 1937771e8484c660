//! Metrics of a relay.

use streamcast_sys::{RelayCounters, UpstreamLinks};

use super::{MetricFamilies, total};

impl MetricFamilies {
    pub(super) fn relay(&mut self, upstreams: &UpstreamLinks, counters: &RelayCounters) {
        let links = upstreams.links();
        let lag = links.iter().map(|link| link.lag()).max().unwrap_or_default();
        let help = "Largest lag behind the origin: the age of a stream's newest row on arrival, or the time without \
                    contact if the stream is stale.";
        self.gauge("streamcast_relay_lag_seconds", help, lag.as_secs_f64());
        self.gauge("streamcast_relay_streams", "Relayed streams.", links.len() as f64);
        let help = "Relayed streams that are cut off from their origin.";
        self.gauge("streamcast_relay_stale_streams", help, upstreams.stale_streams() as f64);
        for (name, help, value) in [
            (
                "streamcast_relay_subscriptions_total",
                "Upstream subscriptions opened or resumed.",
                &counters.subscriptions_total,
            ),
            (
                "streamcast_relay_resets_total",
                "Times that a stream could not be resumed upstream, which closes its subscribers.",
                &counters.resets_total,
            ),
            (
                "streamcast_relay_fetches_total",
                "Upstream requests for replays, ranges and snapshots.",
                &counters.fetches_total,
            ),
            (
                "streamcast_relay_fetched_rows_total",
                "Rows fetched upstream for replays and snapshots.",
                &counters.fetched_rows_total,
            ),
            (
                "streamcast_relay_refused_streams_total",
                "Subscribers refused because too many streams are relayed.",
                &counters.refused_streams_total,
            ),
        ] {
            self.counter(name, help, total(value));
        }
    }
}
