//! Appends data files to an Iceberg table.

use iceberg::spec::{ManifestEntry, ManifestFile, Operation};

use super::commit::{CommitOptions, MAX_ATTEMPTS, PendingIcebergSnapshot, SnapshotChange, TableCommitResult};
use crate::data_file::DataFile;
use crate::iceberg_table::error::TableError;
use crate::iceberg_table::file_index::{AppendOffsetOverlap, SnapshotDataFile};
use crate::iceberg_table::format::manifests;
use crate::iceberg_table::format::manifests::{FULL_MANIFEST_BYTES, MAX_FILES_PER_MANIFEST, NewManifestEntry};
use crate::iceberg_table::handle::IcebergTable;

impl IcebergTable {
    /// Appends `files` after the table's last offset in one commit. Idempotent: files whose offsets are already covered
    /// are skipped. If none remain, only changed properties are committed.
    ///
    /// # Errors
    /// [`TableError::FileConflict`] if files overlap each other or the table, [`TableError::OwnerMismatch`], or a store error.
    /// After a transient error the commit may have succeeded; retry the call.
    pub async fn append(
        &mut self,
        files: &[DataFile],
        commit: &CommitOptions,
    ) -> Result<TableCommitResult, TableError> {
        check_order(&self.location, files)?;
        let _lock = self.lock().await?;
        for _ in 0..MAX_ATTEMPTS {
            self.repair_locked().await?;
            self.check_writer(commit)?;
            let new = self.filter_new_files(files).await?;
            let done = if new.is_empty() {
                self.commit_properties_only(commit).await?
            } else {
                self.try_append(&new, commit).await?
            };
            if let Some(committed) = done {
                return Ok(committed);
            }
        }
        Err(self.contended())
    }

    /// Commits only the changed properties of `commit`. Returns `None` if a concurrent writer committed first.
    pub(crate) async fn commit_properties_only(
        &mut self,
        commit: &CommitOptions,
    ) -> Result<Option<TableCommitResult>, TableError> {
        let changes = self.changed_properties(commit);
        if !changes.is_empty() && !self.commit_properties(&changes, commit.now_ms).await? {
            return Ok(None);
        }
        self.no_op_result().await.map(Some)
    }

    async fn filter_new_files<'a>(&mut self, files: &'a [DataFile]) -> Result<Vec<&'a DataFile>, TableError> {
        let location = self.location.clone();
        let index = self.index().await?;
        let mut new = Vec::new();
        for file in files {
            match index.check_append(file) {
                AppendOffsetOverlap::After => new.push(file),
                AppendOffsetOverlap::Covered => {}
                AppendOffsetOverlap::Conflict(reason) => return Err(file_conflict(&location, file, reason)),
            }
        }
        Ok(new)
    }

    async fn try_append(
        &mut self,
        files: &[&DataFile],
        commit: &CommitOptions,
    ) -> Result<Option<TableCommitResult>, TableError> {
        let mut draft = PendingIcebergSnapshot::new(self.metadata(), commit);
        let added: Vec<SnapshotDataFile> = files.iter().map(|file| SnapshotDataFile::from_data_file(file)).collect();
        let mut new = Vec::with_capacity(files.len());
        for file in files {
            new.push(manifests::to_manifest_entry(&self.location, self.schema(), file)?);
        }
        let index = self.index().await?;
        let (mut listed, mut all) = (index.manifests.clone(), index.files.clone());
        listed.retain(|manifest| manifests::live_file_count(manifest) > 0);
        let mut entries = Vec::new();
        for small in manifests::take_mergeable(&mut listed, new.len()) {
            let existing = manifests::read_manifest(&self.store, &small).await?;
            entries.extend(existing.into_iter().filter(ManifestEntry::is_alive).map(NewManifestEntry::Existing));
        }
        entries.extend(new.into_iter().map(NewManifestEntry::Added));
        listed.extend(self.write_manifests(&mut draft, entries).await?);
        all.extend(added.iter().cloned());
        let range = (added.first().map_or(0, |file| file.start), added.last().map_or(0, |file| file.end));
        let change = SnapshotChange {
            operation: Operation::Append,
            manifests: listed,
            added,
            removed: Vec::new(),
            files: all,
            range,
        };
        self.commit_snapshot(draft, change, commit).await
    }

    /// Writes `entries` to new manifests, splitting at the file count and size limits.
    pub(crate) async fn write_manifests(
        &self,
        draft: &mut PendingIcebergSnapshot,
        entries: Vec<NewManifestEntry>,
    ) -> Result<Vec<ManifestFile>, TableError> {
        let (mut written, mut pending, mut bytes) = (Vec::new(), Vec::new(), 0);
        let mut entries = entries.into_iter().peekable();
        while let Some(entry) = entries.next() {
            bytes += entry.min_encoded_bytes();
            pending.push(entry);
            if pending.len() < MAX_FILES_PER_MANIFEST && bytes < FULL_MANIFEST_BYTES && entries.peek().is_some() {
                continue;
            }
            let uri = draft.manifest_uri(&self.location);
            let (files, snapshot_id) = (std::mem::take(&mut pending), draft.snapshot_id);
            written.push(manifests::write_manifest(&self.store, self.metadata(), snapshot_id, &uri, files).await?);
            bytes = 0;
        }
        Ok(written)
    }
}

/// Checks that `files` are non-empty, ascending and disjoint, with no more rows than offsets.
pub(crate) fn check_order(location: &str, files: &[DataFile]) -> Result<(), TableError> {
    if let Some(empty) = files.iter().find(|file| file.start >= file.end || file.rows == 0) {
        return Err(file_conflict(location, empty, "the file has no rows"));
    }
    if let Some(dense) = files.iter().find(|file| file.rows > file.end.abs_diff(file.start)) {
        return Err(file_conflict(location, dense, "the file has more rows than offsets"));
    }
    match files.windows(2).find(|pair| pair[1].start < pair[0].end) {
        Some(pair) => Err(file_conflict(location, &pair[1], "the file starts before the previous file ends")),
        None => Ok(()),
    }
}

pub(crate) fn file_conflict(location: &str, file: &DataFile, reason: &str) -> TableError {
    TableError::FileConflict {
        uri: file.uri.clone(),
        start: file.start,
        end: file.end,
        location: location.to_owned(),
        reason: reason.to_owned(),
    }
}
