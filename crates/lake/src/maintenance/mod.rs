//! Table maintenance: sealing journal rows into Parquet files, publishing them to Iceberg, compaction, purging and
//! garbage collection (docs/internals/storage-format.md#maintenance).

pub(crate) mod compaction;
pub(crate) mod consistency;
pub(crate) mod context;
pub(crate) mod dirty_flag;
mod disk_pressure;
pub(crate) mod erasure;
pub(crate) mod error;
pub(crate) mod failure_domain;
pub(crate) mod file_source;
pub(crate) mod gc;
pub(crate) mod pipeline;
pub(crate) mod replay_archive;
mod replay_history;
mod replication;
pub(crate) mod runtime;
pub(crate) mod scheduler;
pub(crate) mod service;
pub(crate) mod settings;
pub(crate) mod shutdown;
pub(crate) mod stream_state;
mod stream_table;
pub(crate) mod tasks;

pub(crate) use consistency::newer_files::find_newer_file;
pub use error::MaintenanceError;
pub use failure_domain::external_table_prefix;
pub use replication::ReplicationBarrier;
pub use service::{FlushOutcome, StreamLogs, TableMaintenanceService};
pub use settings::{MaintenanceRuntimeSettings, MaintenanceSettings};
pub use shutdown::UnflushedStream;
pub use stream_state::StreamMaintenanceParams;

#[cfg(test)]
mod tests;
