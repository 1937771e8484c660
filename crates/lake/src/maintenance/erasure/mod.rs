//! Erasure support: finds matching rows in Parquet files and purges erased rows from them.

pub(crate) mod finished_logs;
pub(crate) mod purging;
pub(crate) mod search;
