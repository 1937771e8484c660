//! The bounds on memory. Those that nobody has chosen are fitted into what the broker may have (docs/tuning.md, "Memory").

use super::error::ConfigError;
use super::table::Table;

/// With less than this, merging files and what every broker needs may not fit, however small the bounds are.
const LEAST_MEMORY_BYTES: u64 = 256 << 20;

/// The keys as they are written, in bytes. The methods of the same names tell what holds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Memory {
    /// What the broker may have in all, 0 for any amount. `None`: the limit of its control group.
    pub max_memory_bytes: Option<u64>,
    /// What one feed may hold for subscribers that lag.
    pub max_backlog_bytes: Option<u64>,
    /// What all feeds of one shard may hold together.
    pub max_shard_backlog_bytes: Option<u64>,
    /// For what the connections of one shard have read and not passed on, and again for their replays and replies.
    pub max_shard_buffer_bytes: Option<u64>,
    /// For the filters of one shard's subscribers. Beyond it long ones are refused.
    pub max_shard_filter_bytes: Option<u64>,
    /// Rows that may wait for the writer, over all streams. Sockets of publishers are not read meanwhile.
    pub max_inbound_bytes: Option<u64>,
    /// Among how many shards it is divided; 0 until that is known.
    pub shards: usize,
}

impl Memory {
    pub(super) fn read(top: &mut Table<'_>) -> Result<Self, ConfigError> {
        Ok(Self {
            max_memory_bytes: top.whole("max_memory_bytes", 0..=1 << 50, "bytes")?,
            max_backlog_bytes: top.whole("max_backlog_bytes", 1 << 20..=1 << 40, "bytes")?,
            max_shard_backlog_bytes: top.whole("max_shard_backlog_bytes", 4 << 20..=1 << 42, "bytes")?,
            max_shard_buffer_bytes: top.whole("max_shard_buffer_bytes", 1 << 20..=1 << 40, "bytes")?,
            max_shard_filter_bytes: top.whole("max_shard_filter_bytes", 1 << 20..=1 << 40, "bytes")?,
            max_inbound_bytes: top.whole("max_inbound_bytes", 1 << 20..=1 << 40, "bytes")?,
            shards: 0,
        })
    }

    /// The same for a broker of so many shards, whose control group may have `group_bytes`.
    #[must_use]
    pub fn within(&self, group_bytes: Option<u64>, shards: usize) -> Self {
        Self { max_memory_bytes: self.max_memory_bytes.or(group_bytes), shards, ..self.clone() }
    }

    /// What the broker may have, if that is bounded.
    #[must_use]
    pub fn max_memory_bytes(&self) -> Option<u64> {
        self.max_memory_bytes.filter(|bytes| *bytes > 0)
    }

    /// What is chosen, or a sixteenth for one feed on every shard, but room for two of the largest inserts.
    #[must_use]
    pub fn max_backlog_bytes(&self) -> u64 {
        self.max_backlog_bytes.unwrap_or_else(|| self.share(16 * self.shards, 16, 256))
    }

    /// What is chosen, or an eighth for all shards, but room for four feeds of a size that is chosen.
    #[must_use]
    pub fn max_shard_backlog_bytes(&self) -> u64 {
        let usual = || self.share(8 * self.shards, 16, 1024).max(4 * self.max_backlog_bytes.unwrap_or(0));
        self.max_shard_backlog_bytes.unwrap_or_else(usual)
    }

    /// What is chosen, or a sixteenth for all shards.
    #[must_use]
    pub fn max_shard_buffer_bytes(&self) -> u64 {
        self.max_shard_buffer_bytes.unwrap_or_else(|| self.share(16 * self.shards, 4, 512))
    }

    /// What is chosen, or a sixteenth for all shards.
    #[must_use]
    pub fn max_shard_filter_bytes(&self) -> u64 {
        self.max_shard_filter_bytes.unwrap_or_else(|| self.share(16 * self.shards, 1, 1024))
    }

    /// What is chosen, or a thirty-second.
    #[must_use]
    pub fn max_inbound_bytes(&self) -> u64 {
        self.max_inbound_bytes.unwrap_or_else(|| self.share(32, 4, 64))
    }

    /// For rows on their way from the writer to a shard that is late. Shards that are late with the same stream share them.
    #[must_use]
    pub fn max_inbox_bytes(&self) -> u64 {
        self.share(8, 16, 256)
    }

    /// For the bodies of HTTP requests, and as much again for the rows that these become, for answers, and for filters.
    #[must_use]
    pub fn max_http_bytes(&self) -> u64 {
        self.share(16, 4, 256)
    }

    /// For decoded rows of the files that replays keep open, and twice that for the rows that those keep which have none.
    #[must_use]
    pub fn max_replay_file_bytes(&self) -> u64 {
        self.share(32, 4, 512)
    }

    /// For a row group of a file that is written.
    #[must_use]
    pub fn max_row_group_bytes(&self) -> u64 {
        self.share(32, 4, 64)
    }

    /// What the bounds come to together.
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

    /// With less than this the broker may run out of memory before its bounds are reached.
    #[must_use]
    pub fn needed_bytes(&self) -> u64 {
        self.sum_bytes().max(LEAST_MEMORY_BYTES)
    }

    /// One of so many `parts` of what the broker may have; `usual_mib` where that is more, or has no bound.
    fn share(&self, parts: usize, least_mib: u64, usual_mib: u64) -> u64 {
        let part = self.max_memory_bytes().and_then(|bytes| bytes.checked_div(parts as u64));
        part.unwrap_or(u64::MAX).clamp(least_mib << 20, usual_mib << 20)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mib(memory: &Memory) -> [u64; 8] {
        let bounds = [
            Memory::max_backlog_bytes,
            Memory::max_shard_backlog_bytes,
            Memory::max_shard_buffer_bytes,
            Memory::max_shard_filter_bytes,
            Memory::max_inbound_bytes,
            Memory::max_http_bytes,
            Memory::max_replay_file_bytes,
            Memory::max_row_group_bytes,
        ];
        bounds.map(|bound| bound(memory) >> 20)
    }

    #[test]
    fn bounds_are_parts_of_the_limit_between_their_least_and_their_usual_size() {
        let usual = [256, 1024, 512, 1024, 64, 256, 512, 64];
        for (group_bytes, shards, expected) in [
            (None, 7, usual),
            (Some(16 << 30), 1, usual),
            (Some(1 << 30), 1, [64, 128, 64, 64, 32, 64, 32, 32]),
            (Some(1 << 30), 4, [16, 32, 16, 16, 32, 64, 32, 32]),
            (Some(1), 1, [16, 16, 4, 1, 4, 4, 4, 4]),
        ] {
            assert_eq!(mib(&Memory::default().within(group_bytes, shards)), expected, "{group_bytes:?}, {shards}");
        }
    }

    #[test]
    fn bounds_leave_a_part_of_the_limit_unless_there_are_too_many_shards() {
        let sum_mib = |mib: u64, shards| Memory::default().within(Some(mib << 20), shards).sum_bytes() >> 20;
        assert_eq!([sum_mib(256, 1), sum_mib(1024, 7), sum_mib(256, 7)], [232, 927, 335]);
    }

    #[test]
    fn what_is_chosen_holds_whatever_the_limit_is() {
        let within = |memory: Memory| mib(&memory.within(Some(256 << 20), 1));
        let chosen =
            Memory { max_backlog_bytes: Some(256 << 20), max_inbound_bytes: Some(1 << 30), ..Memory::default() };
        assert_eq!(within(chosen), [256, 1024, 16, 16, 1024, 16, 8, 8]);
        assert_eq!(within(Memory { max_memory_bytes: Some(0), ..Memory::default() }), mib(&Memory::default()));
        assert_eq!(within(Memory { max_memory_bytes: Some(1 << 30), ..Memory::default() })[0], 64);
    }
}
