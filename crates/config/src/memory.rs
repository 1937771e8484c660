//! Memory budgets. A budget that is not configured is derived from the broker's total memory limit
//! (docs/guides/tuning.md).

/// Least memory that a broker needs for compaction and fixed overhead, however small its configured buffer limits are.
const MIN_MEMORY_BYTES: u64 = 256 << 20;

/// Memory budgets as configured, in bytes. The methods of the same names return the effective values.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemoryConfig {
    /// Total memory limit of the broker; 0 means unlimited, and `None` uses the cgroup limit.
    pub max_memory_bytes: Option<u64>,
    /// Budget for encoded rows that slow subscribers have not received yet, per feed (a shard's buffer for the
    /// subscribers of one stream and filter).
    pub max_backlog_bytes: Option<u64>,
    /// Budget for encoded rows that slow subscribers have not received yet, summed over all streams on one shard.
    pub max_shard_backlog_bytes: Option<u64>,
    /// Budget of one shard for inbound connection buffers; replays and replies get the same amount again.
    pub max_shard_buffer_bytes: Option<u64>,
    /// Budget of one shard for subscriber filters. Once it is used up, large filters are rejected.
    pub max_shard_filter_bytes: Option<u64>,
    /// Budget for rows queued for the writer, across all streams. Once it is used up, publisher sockets are not read.
    pub max_inbound_bytes: Option<u64>,
    /// Number of shards among which the memory limit is divided; 0 until the CPU cores are assigned.
    pub shards: usize,
}

impl MemoryConfig {
    /// These limits, with unset values scaled to fit the memory limit of this process's cgroup.
    #[must_use]
    pub fn within_cgroup(&self, shards: usize) -> Self {
        self.within(streamcast_sys::cgroup_memory_limit(std::path::Path::new("/")).map(|limit| limit.bytes), shards)
    }

    /// Resolves the budgets for a broker with `shards` shards and a cgroup memory limit of `cgroup_bytes`.
    #[must_use]
    pub fn within(&self, cgroup_bytes: Option<u64>, shards: usize) -> Self {
        Self { max_memory_bytes: self.max_memory_bytes.or(cgroup_bytes), shards, ..self.clone() }
    }

    /// The total memory limit, or `None` if memory is unlimited.
    #[must_use]
    pub fn max_memory_bytes(&self) -> Option<u64> {
        self.max_memory_bytes.filter(|bytes| *bytes > 0)
    }

    /// Budget for the unsent rows of one feed (a shard's buffer for the subscribers of one stream and filter). Defaults
    /// to 1/16 of the memory limit divided among the shards, within 16 to 256 MiB; the minimum holds two of the largest
    /// inserts.
    #[must_use]
    pub fn max_backlog_bytes(&self) -> u64 {
        self.max_backlog_bytes.unwrap_or_else(|| self.share(16 * self.shards, 16, 256))
    }

    /// Backlog budget of one shard. Defaults to 1/8 of the memory limit divided among the shards, and at least four
    /// times a configured `max_backlog_bytes`.
    #[must_use]
    pub fn max_shard_backlog_bytes(&self) -> u64 {
        let default = || self.share(8 * self.shards, 16, 1024).max(4 * self.max_backlog_bytes.unwrap_or(0));
        self.max_shard_backlog_bytes.unwrap_or_else(default)
    }

    /// Buffer budget of one shard. Defaults to 1/16 of the memory limit divided among the shards, within 4 to 512 MiB.
    #[must_use]
    pub fn max_shard_buffer_bytes(&self) -> u64 {
        self.max_shard_buffer_bytes.unwrap_or_else(|| self.share(16 * self.shards, 4, 512))
    }

    /// Filter budget of one shard. Defaults to 1/16 of the memory limit divided among the shards, within 1 MiB to 1
    /// GiB.
    #[must_use]
    pub fn max_shard_filter_bytes(&self) -> u64 {
        self.max_shard_filter_bytes.unwrap_or_else(|| self.share(16 * self.shards, 1, 1024))
    }

    /// Budget for rows queued for the writer. Defaults to 1/32 of the memory limit, within 4 to 64 MiB.
    #[must_use]
    pub fn max_inbound_bytes(&self) -> u64 {
        self.max_inbound_bytes.unwrap_or_else(|| self.share(32, 4, 64))
    }

    /// Budget for committed rows in the inbox of a lagging shard. Shards that lag on the same stream share those rows.
    #[must_use]
    pub fn max_inbox_bytes(&self) -> u64 {
        self.share(8, 16, 256)
    }

    /// Budget for HTTP request bodies. Parsed rows, responses and filters each get the same amount again.
    #[must_use]
    pub fn max_http_bytes(&self) -> u64 {
        self.share(16, 4, 256)
    }

    /// Budget for decoded rows of the Parquet files that replays hold open. Replays without an open file get twice as
    /// much for their buffered rows.
    #[must_use]
    pub fn max_replay_file_bytes(&self) -> u64 {
        self.share(32, 4, 512)
    }

    /// Maximum in-memory size of a Parquet row group that is being written.
    #[must_use]
    pub fn max_row_group_bytes(&self) -> u64 {
        self.share(32, 4, 64)
    }

    /// Worst-case memory use, in bytes, if every buffer budget of every shard is fully used.
    #[must_use]
    pub fn sum_bytes(&self) -> u64 {
        let shard = self.max_shard_backlog_bytes() + 2 * self.max_shard_buffer_bytes() + self.max_shard_filter_bytes();
        let files = 3 * self.max_replay_file_bytes() + 3 * self.max_row_group_bytes();
        shard * self.shards as u64
            + self.max_inbound_bytes()
            + self.max_inbox_bytes()
            + 4 * self.max_http_bytes()
            + files
    }

    /// Memory that the broker needs in order to reach its budgets without running out.
    #[must_use]
    pub fn needed_bytes(&self) -> u64 {
        self.sum_bytes().max(MIN_MEMORY_BYTES)
    }

    /// Computes a default memory budget: the broker's memory limit divided by `parts`, clamped to `min_mib..=max_mib`.
    /// Without a limit, returns `max_mib`.
    pub(super) fn share(&self, parts: usize, min_mib: u64, max_mib: u64) -> u64 {
        let part = self.max_memory_bytes().and_then(|bytes| bytes.checked_div(parts as u64));
        part.unwrap_or(u64::MAX).clamp(min_mib << 20, max_mib << 20)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mib(memory: &MemoryConfig) -> [u64; 8] {
        let bounds = [
            MemoryConfig::max_backlog_bytes,
            MemoryConfig::max_shard_backlog_bytes,
            MemoryConfig::max_shard_buffer_bytes,
            MemoryConfig::max_shard_filter_bytes,
            MemoryConfig::max_inbound_bytes,
            MemoryConfig::max_http_bytes,
            MemoryConfig::max_replay_file_bytes,
            MemoryConfig::max_row_group_bytes,
        ];
        bounds.map(|bound| bound(memory) >> 20)
    }

    #[test]
    fn default_budgets_are_clamped_shares_of_the_limit() {
        let default = [256, 1024, 512, 1024, 64, 256, 512, 64];
        for (cgroup_bytes, shards, expected) in [
            (None, 7, default),
            (Some(16 << 30), 1, default),
            (Some(1 << 30), 1, [64, 128, 64, 64, 32, 64, 32, 32]),
            (Some(1 << 30), 4, [16, 32, 16, 16, 32, 64, 32, 32]),
            (Some(1), 1, [16, 16, 4, 1, 4, 4, 4, 4]),
        ] {
            assert_eq!(
                mib(&MemoryConfig::default().within(cgroup_bytes, shards)),
                expected,
                "{cgroup_bytes:?}, {shards}"
            );
        }
    }

    #[test]
    fn budgets_fit_the_limit_unless_there_are_too_many_shards() {
        let sum_mib = |mib: u64, shards| MemoryConfig::default().within(Some(mib << 20), shards).sum_bytes() >> 20;
        assert_eq!([sum_mib(256, 1), sum_mib(1024, 7), sum_mib(256, 7)], [232, 927, 335]);
    }

    #[test]
    fn explicit_budgets_ignore_the_limit() {
        let within = |memory: MemoryConfig| mib(&memory.within(Some(256 << 20), 1));
        let explicit = MemoryConfig {
            max_backlog_bytes: Some(256 << 20),
            max_inbound_bytes: Some(1 << 30),
            ..MemoryConfig::default()
        };
        assert_eq!(within(explicit), [256, 1024, 16, 16, 1024, 16, 8, 8]);
        assert_eq!(
            within(MemoryConfig { max_memory_bytes: Some(0), ..MemoryConfig::default() }),
            mib(&MemoryConfig::default())
        );
        assert_eq!(within(MemoryConfig { max_memory_bytes: Some(1 << 30), ..MemoryConfig::default() })[0], 64);
    }
}
