//! Tuning parameters of the journal.

/// Tuning parameters of the journal. The defaults were chosen by measurement and rarely need changing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JournalSettings {
    /// SQLite page size for a new journal. An existing journal keeps its page size.
    pub page_size_bytes: u32,
    /// Size of the SQLite page cache of the writer's connection.
    pub cache_bytes: u64,
    /// Size to which the WAL is preallocated after startup.
    pub wal_reserve_bytes: u64,
    /// WAL growth that triggers a background checkpoint.
    pub wal_step_bytes: u64,
    /// WAL size at which the WAL is checkpointed completely so that SQLite can reset it.
    pub wal_checkpoint_bytes: u64,
    /// WAL size at which commits block until a checkpoint has run.
    pub wal_limit_bytes: u64,
    /// Row count at which a transaction accepts no further frames.
    pub max_group_rows: u32,
    /// Bytes of rows at which a transaction accepts no further frames.
    pub max_group_bytes: usize,
    /// Maximum bytes of rows per SQL row. A larger batch is split.
    pub max_batch_bytes: usize,
    /// Maximum number of unique keys that one stream remembers.
    pub max_unique_keys: usize,
    /// Maximum time that a commit waits for a database lock held by another process.
    pub busy_timeout_ms: u64,
    /// Whether the writer runs on a CPU core that no shard uses.
    pub has_own_core: bool,
    /// Whether the writer spins instead of sleeping while it waits for jobs.
    pub busy_poll: bool,
    /// CPU cores on which the checkpoint thread may run; empty means any.
    pub checkpoint_cores: Vec<usize>,
}

impl Default for JournalSettings {
    fn default() -> Self {
        Self {
            page_size_bytes: 2048,
            cache_bytes: 16 << 20,
            wal_reserve_bytes: 20 << 20,
            wal_step_bytes: 4 << 20,
            wal_checkpoint_bytes: 16 << 20,
            wal_limit_bytes: 256 << 20,
            max_group_rows: 10_000,
            max_group_bytes: 8 << 20,
            max_batch_bytes: 256 << 10,
            max_unique_keys: 4_000_000,
            busy_timeout_ms: 2000,
            has_own_core: false,
            busy_poll: false,
            checkpoint_cores: Vec::new(),
        }
    }
}
