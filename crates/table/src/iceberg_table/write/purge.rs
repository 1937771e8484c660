//! Purging: replaces data files with copies that omit erased rows, and finds the old files that still contain them.

use std::collections::HashSet;
use std::ops::Range;

use iceberg::spec::Operation;

use super::append::file_conflict;
use super::commit::{CommitOptions, TableCommitResult};
use super::replace::check_new_uris;
use crate::data_file::DataFile;
use crate::iceberg_table::error::TableError;
use crate::iceberg_table::file_index::SnapshotDataFile;
use crate::iceberg_table::format::manifests;
use crate::iceberg_table::handle::IcebergTable;
use crate::stream_table::STREAM_TABLE_DIRECTORY;

impl IcebergTable {
    /// Replaces all files within `range` with `files`, which may have fewer rows, in one overwrite snapshot (a delete
    /// snapshot if `files` is empty). Idempotent.
    ///
    /// # Errors
    /// [`TableError::FileConflict`] if an old file straddles the range, or the new files lie outside it or have more
    /// rows; [`TableError::OwnerMismatch`]; or a store error.
    pub async fn purge(
        &mut self,
        range: Range<i64>,
        files: &[DataFile],
        commit: &CommitOptions,
    ) -> Result<TableCommitResult, TableError> {
        let operation = if files.is_empty() { Operation::Delete } else { Operation::Overwrite };
        self.swap_files(operation, range, files, check_purge, commit).await
    }

    /// Lists the files under the table that may contain row values or bounds and that the current snapshot does not
    /// reference.
    ///
    /// # Errors
    /// If the table cannot be read or listed.
    pub async fn superseded_files(&mut self) -> Result<Vec<String>, TableError> {
        self.refresh().await?;
        let list = self.current_snapshot().map(|snapshot| snapshot.manifest_list().to_owned());
        let index = self.index().await?;
        let mut needed: HashSet<String> = index.files.iter().map(|file| file.uri.to_string()).collect();
        needed.extend(index.manifests.iter().map(|manifest| manifest.manifest_path.clone()));
        needed.extend(list);
        // A purge cleans this directory with `remove_outdated_copies`.
        let derived = format!("{}/{STREAM_TABLE_DIRECTORY}", self.location);
        let is_superseded =
            |uri: &str| manifests::may_contain_row_values(uri) && !needed.contains(uri) && !uri.starts_with(&derived);
        let (listing, mut found) = (self.store.list(&self.location)?, Vec::new());
        listing.for_each(|object| found.extend(is_superseded(&object.uri).then_some(object.uri))).await?;
        Ok(found)
    }
}

fn check_purge(
    location: &str,
    range: &Range<i64>,
    old: &[SnapshotDataFile],
    new: &[DataFile],
) -> Result<(), TableError> {
    if let Some(straddling) = old.iter().find(|file| file.start < range.start || file.end > range.end) {
        return Err(file_conflict(location, &straddling.to_data_file(), "the file straddles the purged range"));
    }
    let Some(first) = new.first() else { return Ok(()) };
    let (before, after) =
        (old.iter().map(|file| file.rows).sum::<u64>(), new.iter().map(|file| file.rows).sum::<u64>());
    if after > before {
        let reason = format!("the new files have {after} rows, the replaced files only {before}");
        return Err(file_conflict(location, first, &reason));
    }
    if let Some(outside) = new.iter().find(|file| file.start < range.start || file.end > range.end) {
        return Err(file_conflict(location, outside, "the file is outside the purged range"));
    }
    check_new_uris(location, old, new)
}
