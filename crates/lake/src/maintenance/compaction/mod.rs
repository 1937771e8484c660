//! Compaction of small Parquet files, and recovery of the write intents that an interrupted rewrite leaves.

pub(crate) mod file_sizes;
pub(crate) mod intent_recovery;
pub(crate) mod merge;
pub(crate) mod plan;
pub(crate) mod pre_publish;
