//! Reads a server's disk usage and Iceberg table state directly from the filesystem.

use std::fs;
use std::path::Path;

use serde_json::Value;

/// File counts and sizes of a data root and its Iceberg table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct DiskUsage {
    /// Total size of the files directly in the data root: the journal, its WAL and the catalog.
    pub journal_bytes: u64,
    /// Number of files under the table's `data` directory.
    pub data_files: u64,
    pub data_bytes: u64,
    /// Number of files under the table's `metadata` directory.
    pub metadata_files: u64,
    pub metadata_bytes: u64,
}

impl DiskUsage {
    /// Scans a data root and its table. Files deleted during the scan are skipped.
    #[must_use]
    pub(crate) fn of(root: &Path, table: Option<&Path>) -> Self {
        let mut disk = Self::default();
        for entry in fs::read_dir(root).into_iter().flatten().flatten() {
            if let Ok(metadata) = entry.metadata()
                && metadata.is_file()
            {
                disk.journal_bytes += metadata.len();
            }
        }
        if let Some(table) = table {
            (disk.data_files, disk.data_bytes) = directory_usage(&table.join("data"));
            (disk.metadata_files, disk.metadata_bytes) = directory_usage(&table.join("metadata"));
        }
        disk
    }
}

/// Returns the number and total size of the files under `directory`, recursively.
fn directory_usage(directory: &Path) -> (u64, u64) {
    let (mut files, mut bytes) = (0, 0);
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => {
                let (more, longer) = directory_usage(&entry.path());
                (files, bytes) = (files + more, bytes + longer);
            }
            Ok(metadata) => (files, bytes) = (files + 1, bytes + metadata.len()),
            Err(_) => {}
        }
    }
    (files, bytes)
}

/// Row, file and commit counts of an Iceberg table's current snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct IcebergTableStats {
    pub rows: u64,
    pub files: u64,
    /// Sequence number of the last commit, which equals the number of commits.
    pub commits: u64,
    /// Sequence numbers of the retained `replace` (compaction) snapshots.
    pub replaced: Vec<u64>,
}

impl IcebergTableStats {
    /// Reads the metadata file named by `version-hint.text`. Returns `None` if it is unreadable or has no snapshot.
    #[must_use]
    pub(crate) fn read(table: &Path) -> Option<Self> {
        let metadata = table.join("metadata");
        let hint = fs::read_to_string(metadata.join("version-hint.text")).ok()?;
        let text = fs::read(metadata.join(format!("{}.metadata.json", hint.trim()))).ok()?;
        let version: Value = serde_json::from_slice(&text).ok()?;
        let current = version["current-snapshot-id"].as_i64()?;
        let snapshots = version["snapshots"].as_array()?;
        let snapshot = snapshots.iter().find(|snapshot| snapshot["snapshot-id"].as_i64() == Some(current))?;
        let count = |name: &str| snapshot["summary"][name].as_str()?.parse().ok();
        let replaces = |snapshot: &&Value| snapshot["summary"]["operation"] == "replace";
        let number = |snapshot: &Value| snapshot["sequence-number"].as_u64();
        Some(Self {
            rows: count("total-records")?,
            files: count("total-data-files")?,
            commits: version["last-sequence-number"].as_u64()?,
            replaced: snapshots.iter().filter(replaces).filter_map(number).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_table_state_and_disk_usage() {
        let directory = tempfile::tempdir().unwrap();
        let (root, table) = (directory.path(), directory.path().join("t"));
        fs::create_dir_all(table.join("data/sealed")).unwrap();
        fs::create_dir_all(table.join("metadata")).unwrap();
        assert_eq!(IcebergTableStats::read(&table), None);
        fs::write(root.join("journal.db"), [0; 100]).unwrap();
        fs::write(table.join("data/sealed/a.parquet"), [0; 10]).unwrap();
        fs::write(table.join("metadata/version-hint.text"), "00002-x\n").unwrap();
        let version = r#"{"current-snapshot-id": 7, "last-sequence-number": 9, "snapshots": [
            {"snapshot-id": 6, "sequence-number": 8,
             "summary": {"operation": "append", "total-records": "1", "total-data-files": "1"}},
            {"snapshot-id": 7, "sequence-number": 9,
             "summary": {"operation": "replace", "total-records": "20", "total-data-files": "3"}}]}"#;
        fs::write(table.join("metadata/00002-x.metadata.json"), version).unwrap();
        assert_eq!(
            IcebergTableStats::read(&table),
            Some(IcebergTableStats { rows: 20, files: 3, commits: 9, replaced: vec![9] })
        );
        let disk = DiskUsage::of(root, Some(&table));
        assert_eq!((disk.journal_bytes, disk.data_files, disk.data_bytes, disk.metadata_files), (100, 1, 10, 2));
    }
}
