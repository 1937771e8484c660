//! Conversions between catalog table rows and Rust values.

use std::path::{Path, PathBuf};

use rusqlite::Row;
use streamcast_proto::json;
use streamcast_table::DataFile;

use super::log_view::{ParquetFileEntry, ParquetFileOrigin};

/// Column list of the `files` table in the order that [`file_from_row`] expects.
pub(super) const FILE_COLUMNS: &str = "start_offset, end_offset, row_count, size_bytes, min_ts_us, max_ts_us, uri, \
                                       path, local, published, tier, created_us";

pub(super) fn file_from_row(root: &Path, row: &Row<'_>) -> rusqlite::Result<ParquetFileEntry> {
    Ok(ParquetFileEntry {
        start: row.get(0)?,
        end: row.get(1)?,
        rows: row.get::<_, i64>(2)?.max(0) as u64,
        size_bytes: row.get::<_, i64>(3)?.max(0) as u64,
        ts_us: (row.get(4)?, row.get(5)?),
        uri: row.get(6)?,
        path: row.get::<_, Option<String>>(7)?.map(|path| absolute_path(root, &path)),
        local: row.get(8)?,
        published: row.get(9)?,
        tier: ParquetFileOrigin::parse(row.get_ref(10)?.as_str()?),
        created_us: row.get(11)?,
    })
}

/// Converts a path to its stored form: relative if it is inside the data root, so the root can be moved, else absolute.
/// Returns `None` if the path is not UTF-8.
pub(super) fn relative_path<'a>(root: &Path, path: &'a Path) -> Option<&'a str> {
    path.strip_prefix(root).unwrap_or(path).to_str()
}

pub(super) fn absolute_path(root: &Path, path: &str) -> PathBuf {
    root.join(path)
}

/// Serializes the file statistics that an Iceberg manifest entry needs. The catalog keeps them only until the file is
/// published.
pub(super) fn encode_description(file: &DataFile) -> String {
    // Serializing numbers and strings cannot fail.
    serde_json::to_string(file).unwrap_or_default()
}

pub(super) fn decode_description(text: &str) -> Option<DataFile> {
    json::deserialize(text).ok()
}
