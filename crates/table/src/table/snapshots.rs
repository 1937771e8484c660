//! Earlier states of a table.

use iceberg::spec::{Operation, SnapshotRef};

use super::commit::is_ours;
use super::live::Table;

impl Table {
    /// How many states have not expired.
    #[must_use]
    pub fn snapshot_count(&self) -> usize {
        self.metadata().snapshots().count()
    }

    /// The newest snapshot that this program has made, if another has made one the current one that is from before rows were added.
    #[must_use]
    pub fn rolled_back_from(&self) -> Option<i64> {
        let current = self.current_snapshot().map(|snapshot| snapshot.sequence_number());
        let mut later = self.ordered_snapshots();
        later.retain(|it| is_ours(it) && Some(it.sequence_number()) > current);
        let has_added = later.iter().any(|it| it.summary().operation == Operation::Append);
        later.last().filter(|_| has_added).map(|it| it.snapshot_id())
    }

    pub(super) fn ordered_snapshots(&self) -> Vec<&SnapshotRef> {
        let mut all: Vec<_> = self.metadata().snapshots().collect();
        all.sort_by_key(|snapshot| (snapshot.sequence_number(), snapshot.timestamp_ms()));
        all
    }
}
