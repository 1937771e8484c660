//! Maintenance rules for a data root whose disk is low on space. Offline commands ignore them.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use streamcast_table::PendingRetentionDeletion;

use super::context::SharedMaintenanceResources;
use super::stream_state::StreamMaintenanceState;

/// Longest wait at each step of deleting expired files, when their space is needed soon.
const SHORT_GRACE: Duration = Duration::from_secs(60);

/// A compaction may use at most the headroom divided by this number, because its inputs are deleted much later.
const HEADROOM_PER_COMPACTION: u64 = 8;

impl SharedMaintenanceResources {
    /// Free space that the stream's new files may use; `u64::MAX` unless they are written to a disk that is low.
    pub(crate) fn headroom_bytes(&self, stream: &StreamMaintenanceState) -> u64 {
        let process = self.process.get().filter(|_| stream.seals_in_data_root);
        process.map_or(u64::MAX, |process| process.disk.headroom_bytes.load(Relaxed))
    }

    /// Whether the disk has room to compact files of `input_bytes`.
    pub(crate) fn may_compact(&self, stream: &StreamMaintenanceState, input_bytes: u64) -> bool {
        input_bytes < self.headroom_bytes(stream) / HEADROOM_PER_COMPACTION
    }

    /// Whether publishers are refused for lack of space that deleting the stream's expired files would free.
    pub(crate) fn needs_space_of(&self, stream: &StreamMaintenanceState) -> bool {
        let has_limit = stream.retention_us.load(Relaxed) > 0 || stream.retention_bytes.load(Relaxed) < u64::MAX;
        has_limit
            && stream.seals_in_data_root
            && self.process.get().is_some_and(|process| process.disk.is_refusing.load(Relaxed))
    }

    /// Delay between expiring rows and removing their files from the table. It is always short under a size limit,
    /// because the stream keeps growing meanwhile.
    pub(crate) fn retention_grace(&self, stream: &StreamMaintenanceState) -> Duration {
        if stream.retention_bytes.load(Relaxed) < u64::MAX || self.needs_space_of(stream) {
            SHORT_GRACE.min(stream.settings.snapshot_retention)
        } else {
            PendingRetentionDeletion::GRACE
        }
    }

    /// Time for which a superseded snapshot of the stream's table, and with it any expired file, is kept.
    pub(crate) fn snapshot_retention(&self, stream: &StreamMaintenanceState) -> Duration {
        let configured = stream.settings.snapshot_retention;
        if stream.is_local() && self.needs_space_of(stream) { SHORT_GRACE.min(configured) } else { configured }
    }
}
