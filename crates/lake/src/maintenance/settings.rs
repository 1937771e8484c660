//! Maintenance settings: intervals, file sizes and local retention (docs/internals/storage-format.md#maintenance).

use std::sync::Arc;
use std::time::Duration;

use streamcast_store::StoreConfig;

use super::replication::ReplicationBarrier;

/// Maintenance settings of one stream.
#[derive(Debug, Clone, PartialEq)]
pub struct MaintenanceSettings {
    /// Whether to seal, publish, compact and clean up in the background.
    pub maintain: bool,
    /// Whether to purge erased rows and publish `holes.json` in the background.
    pub purge: bool,
    /// Interval at which all rows are sealed, even if they do not fill a file. With `None`, only full files are sealed.
    pub flush_every: Option<Duration>,
    /// Maximum number of streams flushed per `flush_every`, among those with the same two settings. The others take
    /// turns in later intervals.
    pub max_flush_streams: usize,
    /// Interval between checks for enough rows to fill a file.
    pub seal_every: Duration,
    /// Interval between table commits of sealed files.
    pub publish_every: Duration,
    /// Interval between checks for files to compact.
    pub compact_every: Duration,
    /// Interval between garbage collection passes.
    pub clean_every: Duration,
    /// Target size of a sealed file, in uncompressed Arrow bytes.
    pub target_seal_bytes: u64,
    /// Optional row limit of a sealed file.
    pub target_seal_rows: Option<u64>,
    /// Target file size for compaction and bulk loads, in bytes on disk.
    pub target_compact_bytes: u64,
    /// Minimum number of similar-sized files per merge. Values below 2 count as 2.
    pub compact_min_files: usize,
    /// Size limit of the local tier, in bytes. Only files published to a bucket are evicted.
    pub local_max_bytes: Option<u64>,
    /// Maximum age of a local file, measured from its newest row. Only files published to a bucket are evicted.
    pub local_retention: Option<Duration>,
    /// Time for which a superseded Iceberg snapshot stays readable.
    pub snapshot_retention: Duration,
}

impl Default for MaintenanceSettings {
    fn default() -> Self {
        Self {
            maintain: true,
            purge: true,
            flush_every: Some(Duration::from_secs(60)),
            max_flush_streams: 128,
            seal_every: Duration::from_millis(250),
            publish_every: Duration::from_secs(10),
            compact_every: Duration::from_secs(10),
            clean_every: Duration::from_secs(10),
            target_seal_bytes: 8 << 20,
            target_seal_rows: None,
            target_compact_bytes: 512 << 20,
            compact_min_files: 8,
            local_max_bytes: Some(4 << 30),
            local_retention: None,
            snapshot_retention: Duration::from_secs(3600),
        }
    }
}

/// Settings shared by all streams of a [`TableMaintenanceService`](crate::maintenance::TableMaintenanceService).
#[derive(Debug, Clone, Default)]
pub struct MaintenanceRuntimeSettings {
    /// Object store endpoint and credentials.
    pub store: StoreConfig,
    /// CPU cores for maintenance threads. Unpinned if empty.
    pub cores: Vec<usize>,
    /// Whether a shard or the writer also runs on one of `cores`.
    pub shares_cores: bool,
    /// Limit on decoded rows cached between replay pages, in bytes. `None` selects the default.
    pub max_replay_file_bytes: Option<usize>,
    /// Upper limit on a Parquet row group, in Arrow bytes, for machines with little memory.
    pub max_row_group_bytes: Option<u64>,
    /// Names of streams that are exempt from retention.
    pub guarded_streams: Vec<String>,
    /// The replication log that table commits wait for, in a replicated data root.
    pub replication: Option<Arc<dyn ReplicationBarrier>>,
}
