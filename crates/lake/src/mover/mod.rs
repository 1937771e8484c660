//! Table maintenance: sealing journal rows into Parquet files, publishing them to Iceberg, compaction, purging and
//! garbage collection (docs/internals/storage-format.md#maintenance).

mod acknowledge;
mod background;
mod clean;
mod compact;
mod due;
mod error;
mod evict;
mod find;
mod finished;
mod gather;
mod holes;
mod in_step;
mod lake;
mod later;
mod plan;
mod publish;
mod purge;
mod recall;
mod remains;
mod repair;
mod replay;
mod seal;
mod settings;
mod shared;
mod source;
mod stop;
mod stream;
mod tasks;

pub use error::MaintenanceError;
pub use lake::{FlushOutcome, LakeService};
pub use later::find_newer_file;
pub use settings::{LakeSettings, MaintenanceSettings};
pub use stop::UnflushedStream;
pub use stream::StreamRegistration;

#[cfg(test)]
mod tests;
