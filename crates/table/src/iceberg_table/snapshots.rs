//! Queries over a table's snapshots.

use iceberg::spec::{Operation, SnapshotRef};

use super::handle::IcebergTable;
use super::write::commit::is_our_snapshot;

impl IcebergTable {
    /// Returns the number of snapshots in the current metadata version.
    #[must_use]
    pub fn snapshot_count(&self) -> usize {
        self.metadata().snapshots().count()
    }

    /// If another program rolled the table back past rows that the broker appended, returns the id of the broker's
    /// newest snapshot.
    #[must_use]
    pub fn rolled_back_from(&self) -> Option<i64> {
        let current = self.current_snapshot().map(|snapshot| snapshot.sequence_number());
        let mut later = self.ordered_snapshots();
        later.retain(|it| is_our_snapshot(it) && Some(it.sequence_number()) > current);
        let has_added = later.iter().any(|it| it.summary().operation == Operation::Append);
        later.last().filter(|_| has_added).map(|it| it.snapshot_id())
    }

    pub(crate) fn ordered_snapshots(&self) -> Vec<&SnapshotRef> {
        let mut all: Vec<_> = self.metadata().snapshots().collect();
        all.sort_by_key(|snapshot| (snapshot.sequence_number(), snapshot.timestamp_ms()));
        all
    }
}
