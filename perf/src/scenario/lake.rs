//! Parameters of the benchmarks that exercise the server's Parquet files and Iceberg tables.

use serde::{Deserialize, Serialize};

/// Maintenance settings passed through to the server, with the keys of streamcast-uring's `[lake]` table.
pub type MaintenanceConfigOverrides = serde_json::Map<String, serde_json::Value>;

/// Parameters of the `ingest` benchmark, which bulk-loads a file into a stream while no server is running.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IngestBenchmark {
    /// Case name, unique within the scenario.
    pub name: String,
    /// Number of rows in the generated input file.
    pub rows: u64,
    /// Format of the input file.
    pub format: IngestFileFormat,
    /// Number of times the bulk load is repeated, each time into a new data root. Default 3.
    #[serde(default = "three")]
    pub rounds: u32,
}

/// File format of the input of a bulk load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum IngestFileFormat {
    /// Parquet with zstd compression.
    Parquet,
    /// Arrow IPC file format.
    Arrow,
}

impl IngestFileFormat {
    /// Returns the format's name, which is also the file extension.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Parquet => "parquet",
            Self::Arrow => "arrow",
        }
    }
}

/// Parameters of the `steady` benchmark, which publishes at a fixed rate for a long time and samples disk usage, memory
/// and how far the Iceberg table lags behind.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SteadyStateBenchmark {
    /// Case name, unique within the scenario.
    pub name: String,
    /// Publish frames per second.
    pub rate: f64,
    /// Rows per frame. Default 100.
    #[serde(default = "hundred_rows")]
    pub batch: u32,
    /// Publishing duration in seconds.
    pub measure_s: f64,
    /// Sampling interval in seconds. Default 1.
    #[serde(default = "one_second")]
    pub look_every_s: f64,
    /// Settings for the server's background maintenance (sealing, compaction, Iceberg commits) in this benchmark; they
    /// override those in the scenario's `[stream]` section.
    pub lake: Option<MaintenanceConfigOverrides>,
}

/// Parameters of a `moving` benchmark case, which compares fan-out latency with and without background maintenance
/// (sealing, compaction and Iceberg commits).
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MaintenanceBenchmark {
    /// Case name, unique within the scenario.
    pub name: String,
    /// Number of subscribers on each of the benchmark's two streams, one with and one without maintenance.
    pub subscribers: usize,
    /// Publish frames per second, sent to one stream at a time.
    pub rate: f64,
    /// Rows per frame. Default 100.
    #[serde(default = "hundred_rows")]
    pub batch: u32,
    /// Latency is sampled from one in this many messages. Default 1.
    #[serde(default = "super::case::every")]
    pub sample_every: u64,
    /// Number of pairs of measurement windows, one with and one without background maintenance.
    pub pairs: u32,
    /// Seconds of publishing before each measurement window, to let background maintenance reach a steady state.
    pub lead_s: f64,
    /// Length of each measurement window in seconds. It should be long enough for the server to seal rows, compact
    /// files and commit to the Iceberg table.
    pub window_s: f64,
    /// Seconds to wait for outstanding messages after a window. Default 5.
    #[serde(default = "super::case::drain")]
    pub drain_s: f64,
    /// Seconds for which the server must be idle before the next measurement window. `--time-scale` does not apply,
    /// because it does not scale the server's own timers.
    pub rest_s: f64,
    /// Maintenance settings for the one of the benchmark's two streams that has maintenance enabled.
    pub lake: MaintenanceConfigOverrides,
}

/// Parameters of the `open` benchmark, which measures server startup, replay and restore when the Iceberg table has
/// many files.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TableStartupBenchmark {
    /// Case name, unique within the scenario.
    pub name: String,
    /// Number of rows to publish before the measurement.
    pub rows: u64,
    /// Minimum number of data files that the Iceberg table must have for the benchmark result to be valid.
    pub files: u64,
    /// Number of times the benchmark repeats the server restart, the replay and the restore. Default 3.
    #[serde(default = "three")]
    pub rounds: u32,
    /// Maintenance settings, chosen so that the Iceberg table ends up with at least `files` data files.
    pub lake: MaintenanceConfigOverrides,
}

fn three() -> u32 {
    3
}

fn hundred_rows() -> u32 {
    100
}

fn one_second() -> f64 {
    1.0
}
