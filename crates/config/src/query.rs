//! The `[query]` section: resource limits of SQL queries.

use std::time::Duration;

use serde::Deserialize;

use super::memory::MemoryConfig;
use super::values::{BoundedBytes, BoundedInt, WholeSeconds};

/// Upper bound of the default spill limit.
const MAX_DEFAULT_SPILL_BYTES: u64 = 4 << 30;

/// Resource limits of SQL queries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueryConfig {
    /// Memory for all running queries together, in bytes. `None` derives it from the broker's memory limit.
    pub max_memory_bytes: Option<u64>,
    /// Disk space for sorts and aggregations that exceed the memory limit; 0 disables spilling. `None` derives it from
    /// the size of the disk.
    pub max_spill_bytes: Option<u64>,
    /// Time limit of a query, including sending its result.
    pub timeout: Duration,
    /// Maximum number of running queries.
    pub max_concurrent: u32,
}

impl Default for QueryConfig {
    fn default() -> Self {
        Self { max_memory_bytes: None, max_spill_bytes: None, timeout: Duration::from_secs(300), max_concurrent: 4 }
    }
}

impl QueryConfig {
    /// The memory limit of queries. Defaults to 1/16 of the broker's limit, within 16 MiB to 1 GiB, which the default
    /// budgets of `memory` leave free.
    #[must_use]
    pub fn max_memory_bytes(self, memory: &MemoryConfig) -> u64 {
        self.max_memory_bytes.unwrap_or_else(|| memory.share(16, 16, 1024))
    }

    /// The spill limit on a disk of `total_bytes`. The default is below the default low watermark.
    #[must_use]
    pub fn max_spill_bytes(self, total_bytes: u64) -> u64 {
        self.max_spill_bytes.unwrap_or((total_bytes / 16).min(MAX_DEFAULT_SPILL_BYTES))
    }
}

/// The `[query]` section, as written.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct QueryTomlSection {
    max_memory_bytes: Option<BoundedBytes<{ 1 << 20 }, { 1 << 42 }>>,
    max_spill_bytes: Option<BoundedBytes<0, { 1 << 50 }>>,
    timeout_s: Option<WholeSeconds<3_600>>,
    max_concurrent: Option<BoundedInt<1, 256>>,
}

impl QueryTomlSection {
    pub(super) fn resolve(self, default: QueryConfig) -> QueryConfig {
        QueryConfig {
            max_memory_bytes: self.max_memory_bytes.map(BoundedInt::get),
            max_spill_bytes: self.max_spill_bytes.map(BoundedInt::get),
            timeout: self.timeout_s.map_or(default.timeout, WholeSeconds::get),
            max_concurrent: self.max_concurrent.map_or(default.max_concurrent, BoundedInt::as_u32),
        }
    }
}
