//! The kinds of benchmark (fan-out, publish, replay and others) that a TOML scenario file can list, and the parameters
//! of each.

use serde::{Deserialize, Serialize};

use super::lake::{
    IngestBenchmark, MaintenanceBenchmark, MaintenanceConfigOverrides, SteadyStateBenchmark, TableStartupBenchmark,
};

/// One `[[case]]` of a scenario file, selected by its `kind` key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum BenchmarkCase {
    /// Delivery latency and CPU cost at a fixed publish rate.
    Fanout(FanoutBenchmark),
    /// Highest delivery rate within a p99 latency limit.
    Ladder(MaxRateBenchmark),
    /// Closed-loop publish throughput without subscribers.
    Publish(PublishBenchmark),
    /// Throughput of replaying a stream from the beginning.
    Replay(ReplayBenchmark),
    /// Startup time, idle memory and connection rate.
    Idle(IdleServerBenchmark),
    /// Fan-out latency with and without interfering clients.
    Disturb(InterferenceBenchmark),
    /// Baseline cost of socket sends on this machine.
    Floor(SocketSendBenchmark),
    /// Baseline cost of fdatasync on the data root's filesystem.
    Fsync(FsyncBenchmark),
    /// Benchmark of bulk-loading a file into a stream while no server is running.
    Ingest(IngestBenchmark),
    /// Disk usage, memory and table lag during a long run.
    Steady(SteadyStateBenchmark),
    /// Fan-out latency with and without maintenance.
    Moving(MaintenanceBenchmark),
    /// Startup, replay and restore of a table with many files.
    Open(TableStartupBenchmark),
}

macro_rules! defaults {
    ($($name:ident: $kind:ty = $value:expr;)*) => { $(pub(super) fn $name() -> $kind { $value })* };
}

defaults! {
    one: usize = 1;
    one_row: u32 = 1;
    every: u64 = 1;
    warm: f64 = 2.0;
    measure: f64 = 10.0;
    drain: f64 = 5.0;
    short_warm: f64 = 0.7;
    short_measure: f64 = 2.5;
    short_drain: f64 = 2.0;
    p99_limit: f64 = 50.0;
    growth: f64 = 1.5;
    refinements: u32 = 2;
    thin: u64 = 101;
    five: u32 = 5;
    parallel: usize = 64;
}

/// Parameters of a `fanout` case: a fixed publish rate to many subscribers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FanoutBenchmark {
    /// Case name, unique within the scenario.
    pub name: String,
    /// Number of subscriber connections.
    pub subscribers: usize,
    /// Number of publisher connections. Default 1.
    #[serde(default = "one")]
    pub publishers: usize,
    /// Publish frames per second, in total over all publishers.
    pub rate: f64,
    /// Rows per frame. Default 1.
    #[serde(default = "one_row")]
    pub batch: u32,
    /// Server-side filters for the subscribers. Unfiltered if absent.
    pub filter: Option<SubscriberFilterSpec>,
    /// Settings for the server's background maintenance (sealing, compaction, Iceberg commits) in this benchmark; they
    /// override those in the scenario's `[stream]` section.
    pub lake: Option<MaintenanceConfigOverrides>,
    /// Warm-up before the measurement, in seconds. Default 2.
    #[serde(default = "warm")]
    pub warm_s: f64,
    /// Length of the measurement window in seconds. Default 10.
    #[serde(default = "measure")]
    pub measure_s: f64,
    /// Seconds to wait for outstanding messages after the window. Default 5.
    #[serde(default = "drain")]
    pub drain_s: f64,
    /// Latency is sampled from one in this many messages. Default 1.
    #[serde(default = "every")]
    pub sample_every: u64,
}

/// Rule that generates the subscribers' row filters in a fan-out benchmark. Filter `k` accepts `members` consecutive
/// integers in column number `k / of`, starting at `k % of` and wrapping around.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SubscriberFilterSpec {
    /// Names of the columns that subscribers filter on. Each must be a generated column of cycling integers (`fill =
    /// "cycle"`).
    pub columns: Vec<String>,
    /// Number of distinct values in each column that the subscribers filter on.
    pub of: u64,
    /// Number of column values that each subscriber's filter accepts. Default 1.
    #[serde(default = "every")]
    pub members: u64,
}

impl SubscriberFilterSpec {
    /// Number of distinct subscriber filters that this specification generates.
    #[must_use]
    pub fn distinct(&self) -> u64 {
        self.columns.len() as u64 * self.of
    }

    /// Returns the filter of subscriber `number`: a column name and the values it accepts.
    #[must_use]
    pub fn subscriber_predicate(&self, number: u64) -> (&str, Vec<u64>) {
        let predicate = number % self.distinct();
        let values = (0..self.members).map(|at| (predicate + at) % self.of).collect();
        (&self.columns[(predicate / self.of) as usize], values)
    }

    /// Returns subscriber `number`'s predicate as JSON for the `where` query parameter.
    #[must_use]
    pub fn json(&self, number: u64) -> String {
        let (column, values) = self.subscriber_predicate(number);
        let values: Vec<String> = values.iter().map(u64::to_string).collect();
        match &values[..] {
            [only] => format!("{{\"{column}\":{only}}}"),
            many => format!("{{\"{column}\":[{}]}}", many.join(",")),
        }
    }
}

/// Parameters of a `ladder` case: a search for the highest sustained delivery rate.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MaxRateBenchmark {
    /// Case name, unique within the scenario.
    pub name: String,
    /// Number of subscriber connections.
    pub subscribers: usize,
    /// Rows per frame. Default 1.
    #[serde(default = "one_row")]
    pub batch: u32,
    /// Delivery rate, in messages per second, at which the search for the highest sustained rate starts.
    pub from: f64,
    /// Maximum offered deliveries per second.
    pub to: f64,
    /// Factor by which the offered rate grows after each measurement, until the server fails to sustain it. Default
    /// 1.5.
    #[serde(default = "growth")]
    pub growth: f64,
    /// Number of bisection steps between the last sustained and the first failed rate. Default 2.
    #[serde(default = "refinements")]
    pub refinements: u32,
    /// Highest p99 latency in milliseconds at which a delivery rate counts as sustained. Default 50.
    #[serde(default = "p99_limit")]
    pub p99_limit_ms: f64,
    /// Warm-up before each rate is measured, in seconds. Default 0.7.
    #[serde(default = "short_warm")]
    pub warm_s: f64,
    /// Duration of the measurement at each rate, in seconds. Default 2.5.
    #[serde(default = "short_measure")]
    pub measure_s: f64,
    /// Seconds to wait for outstanding messages after measuring each rate. Default 2.
    #[serde(default = "short_drain")]
    pub drain_s: f64,
    /// Latency is sampled from one in this many messages. Default 101, a prime, to avoid aliasing with batch sizes.
    #[serde(default = "thin")]
    pub sample_every: u64,
}

/// Parameters of a `publish` case: closed-loop publishing without subscribers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PublishBenchmark {
    /// Case name, unique within the scenario.
    pub name: String,
    /// Servers to run this benchmark case on. If empty, the scenario's server list applies.
    #[serde(default)]
    pub peers: Vec<String>,
    /// Number of publisher connections. Default 1.
    #[serde(default = "one")]
    pub publishers: usize,
    /// Maximum unacknowledged frames per publisher.
    pub window: usize,
    /// Rows per frame. Default 1.
    #[serde(default = "one_row")]
    pub batch: u32,
    /// Warm-up before the measurement, in seconds. Default 2.
    #[serde(default = "warm")]
    pub warm_s: f64,
    /// Length of the measurement window in seconds. Default 10.
    #[serde(default = "measure")]
    pub measure_s: f64,
}

/// Parameters of a `replay` case: subscribers read a stream from the beginning.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplayBenchmark {
    /// Case name, unique within the scenario.
    pub name: String,
    /// Number of rows to publish and then replay.
    pub rows: u64,
    /// Number of subscriber connections.
    pub subscribers: usize,
    /// Whether to flush all rows to Parquet files first, so that none is read from the journal.
    #[serde(default)]
    pub sealed: bool,
    /// Number of times the replay is measured. Default 5.
    #[serde(default = "five")]
    pub rounds: u32,
    /// Seconds to pause between repeated replays, so that the server's replay cache expires. Not affected by
    /// `--time-scale`.
    #[serde(default)]
    pub rest_s: f64,
}

/// Parameters of an `idle` case: startup time, idle memory and connection rate.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IdleServerBenchmark {
    /// Case name, unique within the scenario.
    pub name: String,
    /// Number of server starts for measuring the time to the first greeting. Default 5.
    #[serde(default = "five")]
    pub starts: u32,
    /// Number of subscribers that receive no rows.
    pub idle: usize,
    /// Number of subscribers that receive rows, in addition to the idle ones.
    #[serde(default)]
    pub active: usize,
    /// Rows per second published to the active subscribers' stream. Default 100.
    #[serde(default = "hundred")]
    pub rate: f64,
    /// Duration of the connection rate measurement, in seconds. Default 5.
    #[serde(default = "drain")]
    pub connect_s: f64,
    /// Concurrent connection attempts during the connection rate measurement. Default 64.
    #[serde(default = "parallel")]
    pub parallel: usize,
}

fn hundred() -> f64 {
    100.0
}

/// Parameters of a `disturb` case: fan-out latency in alternating windows with and without interfering clients.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InterferenceBenchmark {
    /// Case name, unique within the scenario.
    pub name: String,
    /// Servers to run this benchmark case on. If empty, the scenario's server list applies.
    #[serde(default)]
    pub peers: Vec<String>,
    /// Number of subscriber connections.
    pub subscribers: usize,
    /// Rows published per second.
    pub rate: f64,
    /// Number of rows published before the measurement, for the interfering replay to read.
    pub stored_rows: u64,
    /// Whether the interfering load includes a subscriber that stops reading.
    pub stall: bool,
    /// Whether the interfering load includes a concurrent replay of the stored rows.
    pub replay: bool,
    /// Number of HTTP readers in the interfering load; half use server-sent events and half long polling.
    #[serde(default)]
    pub http_readers: usize,
    /// Number of clients in the interfering load that continuously create, start, stop and delete streams.
    #[serde(default)]
    pub storms: usize,
    /// Number of pairs of measurement windows, one without and one with the interfering load. Default 3.
    #[serde(default = "pairs")]
    pub pairs: u32,
    /// Length of each measurement window in seconds. Default 5.
    #[serde(default = "five_seconds")]
    pub window_s: f64,
}

fn pairs() -> u32 {
    3
}

fn five_seconds() -> f64 {
    5.0
}

/// Parameters of a `floor` benchmark case, which measures the machine's baseline cost of sending prebuilt frames to
/// sockets.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SocketSendBenchmark {
    /// Case name, unique within the scenario.
    pub name: String,
    /// Number of subscriber connections.
    pub subscribers: usize,
    /// Frames written per send call.
    pub frames_per_send: u32,
    /// Frame size in bytes, including the header. Default 120.
    #[serde(default = "frame_bytes")]
    pub frame_bytes: u32,
    /// Sends per second to each subscriber.
    pub rate: f64,
    /// TCP congestion control algorithm of the sender; the system default if absent.
    pub congestion: Option<String>,
    /// Warm-up before the measurement, in seconds. Default 2.
    #[serde(default = "warm")]
    pub warm_s: f64,
    /// Length of the measurement window in seconds. Default 10.
    #[serde(default = "measure")]
    pub measure_s: f64,
    /// Latency is sampled from one in this many messages. Default 1.
    #[serde(default = "every")]
    pub sample_every: u64,
}

fn frame_bytes() -> u32 {
    120
}

/// Parameters of an `fsync` case: the latency of a write plus fdatasync.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FsyncBenchmark {
    /// Case name, unique within the scenario.
    pub name: String,
    /// Number of bytes that the fsync benchmark writes before each fdatasync.
    pub bytes: u32,
    /// Whether the fsync benchmark overwrites existing file blocks instead of appending.
    #[serde(default)]
    pub overwrite: bool,
    /// Duration of the measurement in seconds. Default 5.
    #[serde(default = "five_seconds")]
    pub measure_s: f64,
}

impl BenchmarkCase {
    /// Returns the case's name.
    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            Self::Fanout(case) => &case.name,
            Self::Ladder(case) => &case.name,
            Self::Publish(case) => &case.name,
            Self::Replay(case) => &case.name,
            Self::Idle(case) => &case.name,
            Self::Disturb(case) => &case.name,
            Self::Floor(case) => &case.name,
            Self::Fsync(case) => &case.name,
            Self::Ingest(case) => &case.name,
            Self::Steady(case) => &case.name,
            Self::Moving(case) => &case.name,
            Self::Open(case) => &case.name,
        }
    }

    /// Returns the servers to run this benchmark case on: its own list if it has one, otherwise the default list
    /// `scenario`.
    #[must_use]
    pub fn peers<'s>(&'s self, scenario: &'s [String]) -> &'s [String] {
        match self {
            Self::Publish(PublishBenchmark { peers, .. }) | Self::Disturb(InterferenceBenchmark { peers, .. })
                if !peers.is_empty() =>
            {
                peers
            }
            _ => scenario,
        }
    }

    /// Whether the benchmark case measures a server, as opposed to the machine's raw socket or fsync cost.
    #[must_use]
    pub fn needs_peer(&self) -> bool {
        !matches!(self, Self::Floor(_) | Self::Fsync(_))
    }

    /// Returns a message describing the first invalid parameter, if any.
    pub(super) fn validation_error(&self) -> Option<String> {
        let rate = |rate: f64| (!(1e-3..=1e8).contains(&rate)).then(|| "`rate` must be from 0.001 to 1e8".to_owned());
        let count = |what: &str, count: u64, most: u64| {
            (!(1..=most).contains(&count)).then(|| format!("`{what}` must be from 1 to {most}"))
        };
        let seconds = |seconds: &[f64]| {
            let fits = seconds.iter().all(|seconds| (0.0..=3600.0).contains(seconds));
            (!fits).then(|| "times must be from 0 to 3600 seconds".to_owned())
        };
        match self {
            Self::Fanout(case) => rate(case.rate)
                .or(count("subscribers", case.subscribers as u64, 60_000))
                .or(count("publishers", case.publishers as u64, 1_000))
                .or(count("batch", case.batch.into(), 10_000))
                .or(count("sample_every", case.sample_every, 1_000_000))
                .or(seconds(&[case.warm_s, case.measure_s, case.drain_s]))
                .or_else(|| case.filter.as_ref().and_then(SubscriberFilterSpec::validation_error)),
            Self::Ladder(case) => count("subscribers", case.subscribers as u64, 60_000)
                .or(count("batch", case.batch.into(), 10_000))
                .or(count("sample_every", case.sample_every, 1_000_000))
                .or(seconds(&[case.warm_s, case.measure_s, case.drain_s]))
                .or((case.from < 1.0 || case.to < case.from || case.to > 1e10)
                    .then(|| "`from` and `to` must satisfy 1 <= from <= to <= 1e10".to_owned()))
                .or((!(1.01..=10.0).contains(&case.growth)).then(|| "`growth` must be from 1.01 to 10".to_owned())),
            Self::Publish(case) => count("publishers", case.publishers as u64, 1_000)
                .or(count("window", case.window as u64, 100_000))
                .or(count("batch", case.batch.into(), 100_000))
                .or(seconds(&[case.warm_s, case.measure_s])),
            Self::Replay(case) => count("rows", case.rows, 100_000_000)
                .or(count("subscribers", case.subscribers as u64, 1_000))
                .or(count("rounds", case.rounds.into(), 1_000))
                .or(seconds(&[case.rest_s])),
            Self::Idle(case) => rate(case.rate)
                .or(count("idle", case.idle as u64, 60_000))
                .or(count("starts", case.starts.into(), 100))
                .or(count("parallel", case.parallel as u64, 10_000))
                .or(seconds(&[case.connect_s])),
            Self::Disturb(case) => rate(case.rate)
                .or(count("subscribers", case.subscribers as u64, 60_000))
                .or((case.http_readers > 4_000 || case.storms > 100)
                    .then(|| "`http_readers` must be up to 4000, `storms` up to 100".to_owned()))
                .or(count("pairs", case.pairs.into(), 100))
                .or(seconds(&[case.window_s])),
            Self::Floor(case) => rate(case.rate)
                .or(count("subscribers", case.subscribers as u64, 60_000))
                .or(count("frames_per_send", case.frames_per_send.into(), 10_000))
                .or(count("sample_every", case.sample_every, 1_000_000))
                .or((!(64..=65_536).contains(&case.frame_bytes)).then(|| "`frame_bytes` must be 64 to 65536".into()))
                .or(seconds(&[case.warm_s, case.measure_s])),
            Self::Fsync(case) => count("bytes", case.bytes.into(), 1 << 24).or(seconds(&[case.measure_s])),
            Self::Ingest(case) => {
                count("rows", case.rows, 1_000_000_000).or(count("rounds", case.rounds.into(), 1_000))
            }
            Self::Steady(case) => rate(case.rate)
                .or(count("batch", case.batch.into(), 10_000))
                .or(seconds(&[case.measure_s]))
                .or((!(0.1..=60.0).contains(&case.look_every_s))
                    .then(|| "`look_every_s` must be from 0.1 to 60".to_owned())),
            Self::Moving(case) => rate(case.rate)
                .or(count("subscribers", case.subscribers as u64, 30_000))
                .or(count("batch", case.batch.into(), 10_000))
                .or(count("sample_every", case.sample_every, 1_000_000))
                .or(count("pairs", case.pairs.into(), 100))
                .or(seconds(&[case.lead_s, case.window_s, case.drain_s]))
                .or((!(0.1..=20.0).contains(&case.rest_s)).then(|| "`rest_s` must be from 0.1 to 20".to_owned())),
            Self::Open(case) => count("rows", case.rows, 100_000_000)
                .or(count("files", case.files, 1_000_000))
                .or(count("rounds", case.rounds.into(), 1_000)),
        }
    }
}

impl SubscriberFilterSpec {
    fn validation_error(&self) -> Option<String> {
        let fits = !self.columns.is_empty() && (1..=10_000).contains(&self.of) && (1..=self.of).contains(&self.members);
        (!fits).then(|| "a filter needs `columns`, `of` from 1 to 10000 and `members` from 1 to `of`".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn predicates_wrap_around() {
        let members = SubscriberFilterSpec { columns: vec!["bucket".into()], of: 100, members: 3 };
        assert_eq!(members.distinct(), 100);
        assert_eq!(members.json(98), r#"{"bucket":[98,99,0]}"#);
        assert_eq!(members.json(198), members.json(98));
        let equal = SubscriberFilterSpec { columns: vec!["a".into(), "b".into()], of: 10, members: 1 };
        assert_eq!(equal.json(13), r#"{"b":3}"#);
        assert_eq!(equal.json(20), r#"{"a":0}"#);
    }
}
