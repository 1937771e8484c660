//! Replaces or removes Iceberg data files in a single snapshot, so that readers never see rows go missing temporarily.

use std::collections::HashSet;
use std::ops::Range;

use iceberg::spec::{ManifestEntry, ManifestFile, Operation};

use super::append::{check_order, file_conflict};
use super::commit::{CommitOptions, MAX_ATTEMPTS, PendingIcebergSnapshot, SnapshotChange, TableCommitResult};
use crate::data_file::DataFile;
use crate::iceberg_table::error::TableError;
use crate::iceberg_table::file_index::{SnapshotDataFile, SnapshotFileIndex};
use crate::iceberg_table::format::manifests;
use crate::iceberg_table::format::manifests::NewManifestEntry;
use crate::iceberg_table::handle::IcebergTable;

/// Function that checks whether new data files may replace old ones in a table. Arguments: table location (for errors),
/// offset range, old files, new files.
pub(crate) type FileReplacementValidator =
    fn(&str, &Range<i64>, &[SnapshotDataFile], &[DataFile]) -> Result<(), TableError>;

impl IcebergTable {
    /// Replaces all files within `range` with `files`, which must have the same offset range and row count, in one
    /// commit. Idempotent.
    ///
    /// # Errors
    /// [`TableError::FileConflict`] if an old file straddles the range or the new files do not match the old;
    /// [`TableError::OwnerMismatch`]; or a store error.
    pub async fn replace(
        &mut self,
        range: Range<i64>,
        files: &[DataFile],
        commit: &CommitOptions,
    ) -> Result<TableCommitResult, TableError> {
        self.swap_files(Operation::Replace, range, files, check_replacement, commit).await
    }

    /// Replaces the data files within the offsets `range` with `files` in one Iceberg snapshot of type `operation`, if
    /// `check` accepts them. Adds no snapshot if `files` are already in the table.
    pub(crate) async fn swap_files(
        &mut self,
        operation: Operation,
        range: Range<i64>,
        files: &[DataFile],
        check: FileReplacementValidator,
        commit: &CommitOptions,
    ) -> Result<TableCommitResult, TableError> {
        check_order(&self.location, files)?;
        let _lock = self.lock().await?;
        for _ in 0..MAX_ATTEMPTS {
            self.repair_locked().await?;
            self.check_writer(commit)?;
            let location = self.location.clone();
            let index = self.index().await?;
            let old = &index.files[index.overlapping(&range)];
            let same = old.iter().map(|file| &*file.uri).eq(files.iter().map(|file| file.uri.as_str()));
            let done = if same {
                self.commit_properties_only(commit).await?
            } else {
                check(&location, &range, old, files)?;
                self.try_swap(operation.clone(), range.clone(), files, commit).await?
            };
            if let Some(committed) = done {
                return Ok(committed);
            }
        }
        Err(self.contended())
    }

    /// Removes all files that end at or before `floor` in one commit. Files are not split, so the first remaining
    /// offset may be below `floor`.
    ///
    /// # Errors
    /// [`TableError::OwnerMismatch`] or a store error.
    pub async fn truncate(&mut self, floor: i64, commit: &CommitOptions) -> Result<TableCommitResult, TableError> {
        let _lock = self.lock().await?;
        for _ in 0..MAX_ATTEMPTS {
            self.repair_locked().await?;
            self.check_writer(commit)?;
            let index = self.index().await?;
            let removed_count = index.files.partition_point(|file| file.end <= floor);
            let range = index.files[..removed_count]
                .first()
                .zip(index.files[..removed_count].last())
                .map(|(a, b)| a.start..b.end);
            let done = match range {
                Some(range) => self.try_swap(Operation::Delete, range, &[], commit).await?,
                None => self.commit_properties_only(commit).await?,
            };
            if let Some(committed) = done {
                return Ok(committed);
            }
        }
        Err(self.contended())
    }

    async fn try_swap(
        &mut self,
        operation: Operation,
        range: Range<i64>,
        files: &[DataFile],
        commit: &CommitOptions,
    ) -> Result<Option<TableCommitResult>, TableError> {
        let mut draft = PendingIcebergSnapshot::new(self.metadata(), commit);
        let added: Vec<SnapshotDataFile> = files.iter().map(SnapshotDataFile::from_data_file).collect();
        let mut new = Vec::with_capacity(files.len());
        for file in files {
            new.push((
                file.start,
                NewManifestEntry::Added(manifests::to_manifest_entry(&self.location, self.schema(), file)?),
            ));
        }
        let index = self.index().await?.clone();
        let removed: Vec<SnapshotDataFile> = index.files[index.overlapping(&range)].to_vec();
        let mut after = SnapshotFileIndex { files: index.files, manifests: Vec::new() };
        after.splice(&range, added.iter().cloned());
        let (kept, mut entries) = self.split_manifests(index.manifests, &removed, new.len()).await?;
        entries.extend(new);
        entries.sort_by_key(|(start, _)| *start);
        let written = self.write_manifests(&mut draft, entries.into_iter().map(|(_, entry)| entry).collect()).await?;
        let listed = kept.into_iter().chain(written).collect();
        let change = SnapshotChange {
            operation,
            manifests: listed,
            added,
            removed,
            files: after.files,
            range: (range.start, range.end),
        };
        self.commit_snapshot(draft, change, commit).await
    }

    /// For a commit that replaces data files, returns the Iceberg manifests to keep and the manifest entries to
    /// rewrite. A manifest is rewritten if it lists a removed file or is small enough to merge
    /// ([`manifests::take_mergeable`]).
    async fn split_manifests(
        &mut self,
        listed: Vec<ManifestFile>,
        removed: &[SnapshotDataFile],
        new: usize,
    ) -> Result<(Vec<ManifestFile>, Vec<(i64, NewManifestEntry)>), TableError> {
        let removed_uris: HashSet<&str> = removed.iter().map(|file| &*file.uri).collect();
        let (mut kept, mut entries, mut found) = (Vec::new(), Vec::new(), 0);
        let uris: HashSet<&String> = listed.iter().map(|manifest| &manifest.manifest_path).collect();
        self.manifest_spans.retain(|uri, _| uris.contains(uri));
        let may_have = |(first, last): &(i64, i64)| removed.iter().any(|file| (*first..=*last).contains(&file.start));
        // Search the manifests for the removed files newest first, since compaction mostly removes recent files. For
        // old files, as in a purge, each manifest's cached offset range avoids reading most manifests.
        for manifest in listed.into_iter().rev().filter(|manifest| manifests::live_file_count(manifest) > 0) {
            if found == removed_uris.len() || !self.manifest_spans.get(&manifest.manifest_path).is_none_or(may_have) {
                kept.push(manifest);
                continue;
            }
            let existing = manifests::read_manifest(&self.store, &manifest).await?;
            let removed_here =
                existing.iter().filter(|it| it.is_alive() && removed_uris.contains(it.file_path())).count();
            if removed_here == 0 {
                let mut span = (i64::MAX, i64::MIN);
                for entry in existing.iter().filter(|it| it.is_alive()) {
                    let start = manifests::to_live_file(self.metadata(), &entry.data_file)?.start;
                    span = (span.0.min(start), span.1.max(start));
                }
                self.manifest_spans.insert(manifest.manifest_path.clone(), span);
                kept.push(manifest);
                continue;
            }
            found += removed_here;
            self.collect_entries(existing, &removed_uris, &mut entries)?;
        }
        if found < removed_uris.len() {
            let reason = format!("the manifests list only {found} of the {} files to remove", removed_uris.len());
            return Err(TableError::Corrupt { uri: self.metadata_uri(), reason });
        }
        kept.reverse();
        for small in manifests::take_mergeable(&mut kept, entries.len() - found + new) {
            let existing = manifests::read_manifest(&self.store, &small).await?;
            self.collect_entries(existing, &removed_uris, &mut entries)?;
        }
        Ok((kept, entries))
    }

    fn collect_entries(
        &self,
        existing: Vec<ManifestEntry>,
        removed_uris: &HashSet<&str>,
        entries: &mut Vec<(i64, NewManifestEntry)>,
    ) -> Result<(), TableError> {
        for entry in existing.into_iter().filter(ManifestEntry::is_alive) {
            let start = manifests::to_live_file(self.metadata(), &entry.data_file)?.start;
            let is_removed = removed_uris.contains(entry.file_path());
            entries.push((
                start,
                if is_removed { NewManifestEntry::Deleted(entry) } else { NewManifestEntry::Existing(entry) },
            ));
        }
        Ok(())
    }
}

fn check_replacement(
    location: &str,
    range: &Range<i64>,
    old: &[SnapshotDataFile],
    new: &[DataFile],
) -> Result<(), TableError> {
    if let Some(straddling) = old.iter().find(|file| file.start < range.start || file.end > range.end) {
        return Err(file_conflict(location, &straddling.to_data_file(), "the file straddles the replaced range"));
    }
    let Some(first) = new.first() else {
        let reason = "no replacement files were given";
        return old.first().map_or(Ok(()), |file| Err(file_conflict(location, &file.to_data_file(), reason)));
    };
    let (Some(old_first), Some(old_last)) = (old.first(), old.last()) else {
        return Err(file_conflict(location, first, "the replaced range has no files"));
    };
    let spans = first.start == old_first.start && new.last().is_some_and(|last| last.end == old_last.end);
    let rows = (old.iter().map(|file| file.rows).sum::<u64>(), new.iter().map(|file| file.rows).sum::<u64>());
    if !spans || rows.0 != rows.1 {
        let reason = format!(
            "the replaced files have {} rows from {} to {}, the new files {} from {} to {}",
            rows.0,
            old_first.start,
            old_last.end,
            rows.1,
            first.start,
            new.last().map_or(first.end, |last| last.end)
        );
        return Err(file_conflict(location, first, &reason));
    }
    check_new_uris(location, old, new)
}

/// Checks that no new file reuses the URI of a file it replaces.
pub(crate) fn check_new_uris(location: &str, old: &[SnapshotDataFile], new: &[DataFile]) -> Result<(), TableError> {
    match new.iter().find(|file| old.iter().any(|old| *old.uri == file.uri)) {
        Some(same) => Err(file_conflict(location, same, "the file has the same URI as a file it replaces")),
        None => Ok(()),
    }
}
