//! Warms up the local tier after a restore by downloading the log's newest Parquet files, so replays can read them
//! locally.

use std::fs;
use std::path::{Path, PathBuf};

use futures_util::future::ready;
use futures_util::stream::{self, StreamExt as _};
use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_store::StoreError;
use streamcast_table::{DataFile, LiveLogMetadata};

use crate::catalog::{NewParquetFileEntry, ParquetFileOrigin};
use crate::lifecycle::context::DataRootStorageHandles;
use crate::metadata::{data_directory, file_uri_to_path};

/// Size at which a Parquet file counts as fully compacted. A restore downloads only the files newer than the newest
/// such file.
const FULL_FILE_BYTES: u64 = 512 << 20;

/// Maximum bytes downloaded per stream.
const MAX_COPIED_BYTES: u64 = 2 << 30;

/// Maximum number of files downloaded per stream, so an uncompacted table does not slow the restore.
const MAX_COPIED_FILES: usize = 256;

/// Maximum number of concurrent downloads.
const MAX_CONCURRENT_DOWNLOADS: usize = 16;

/// Downloads the newest table files within the limits and returns catalog entries for all `files`. A local table needs
/// no downloads and has no limits.
///
/// Best effort: the first file that cannot be fetched, and all older ones, stay outside the local tier.
pub(crate) async fn warm_local_tier(
    storage: DataRootStorageHandles<'_>,
    stream: &str,
    live: &LiveLogMetadata,
    location: &str,
    files: Vec<DataFile>,
) -> Vec<NewParquetFileEntry> {
    let data = data_directory(storage.root, stream, &live.name, location);
    let selected = selected(location, &files);
    let copies = files.iter().rev().zip(&selected).map(|(file, (origin, name))| {
        let to = data.join(origin.as_str()).join(name);
        async move {
            fetch_file(storage, file, to).await.unwrap_or_else(|error| {
                tracing::warn!(
                    stream,
                    uri = file.uri,
                    error = %error.coded(),
                    help = error.help_text(),
                    "cannot download a published file to the local tier"
                );
                None
            })
        }
    });
    // Stop at the first failed download. Files that concurrent downloads leave behind are deleted later as orphans.
    let local_paths: Vec<PathBuf> = stream::iter(copies)
        .buffered(MAX_CONCURRENT_DOWNLOADS)
        .take_while(|path| ready(path.is_some()))
        .filter_map(ready)
        .collect()
        .await;
    let mut local_paths = local_paths.into_iter().zip(selected.iter().map(|(origin, _)| *origin));
    let mut new: Vec<NewParquetFileEntry> = Vec::with_capacity(files.len());
    for file in files.into_iter().rev() {
        let (path, origin) =
            local_paths.next().map_or((None, ParquetFileOrigin::Ingested), |(path, origin)| (Some(path), origin));
        new.push(NewParquetFileEntry { file, local: path.is_some(), path, tier: origin, published: true });
    }
    new.reverse();
    new
}

/// Returns the origin and name of each file that belongs in the local tier, newest first.
fn selected(location: &str, files: &[DataFile]) -> Vec<(ParquetFileOrigin, String)> {
    let (mut copied, mut copied_bytes) = (0, 0);
    let mut selected = Vec::new();
    for file in files.iter().rev() {
        if file_uri_to_path(&file.uri).is_none() {
            copied += 1;
            copied_bytes += file.size_bytes;
            if file.size_bytes >= FULL_FILE_BYTES || copied > MAX_COPIED_FILES || copied_bytes > MAX_COPIED_BYTES {
                break;
            }
        }
        let Some((origin, name)) = parse_file_uri(location, &file.uri) else { break };
        selected.push((origin, name.to_owned()));
    }
    selected
}

/// Splits a URI of the form `<location>/data/<origin>/<name>`. Returns `None` for any other URI.
fn parse_file_uri<'a>(location: &str, uri: &'a str) -> Option<(ParquetFileOrigin, &'a str)> {
    let (directory, name) = uri.strip_prefix(location)?.strip_prefix("/data/")?.split_once('/')?;
    let origin = [ParquetFileOrigin::Sealed, ParquetFileOrigin::Compacted, ParquetFileOrigin::Ingested]
        .into_iter()
        .find(|origin| origin.as_str() == directory)?;
    let is_plain = !name.is_empty() && !name.contains('/') && !name.starts_with('.');
    is_plain.then_some((origin, name))
}

/// Returns the local path of `file`, downloading it to `to` if needed. Returns `None` if the local file is missing or
/// has the wrong size.
async fn fetch_file(
    storage: DataRootStorageHandles<'_>,
    file: &DataFile,
    to: PathBuf,
) -> Result<Option<PathBuf>, StoreError> {
    if let Some(path) = file_uri_to_path(&file.uri) {
        let is_intact = has_size(&path, file.size_bytes);
        if !is_intact {
            tracing::warn!(
                uri = file.uri,
                help = "Restore the file from a backup. Replays of its rows and earlier ones need `replay_published`.",
                "table file is missing or corrupt"
            );
        }
        return Ok(is_intact.then_some(path));
    }
    if has_size(&to, file.size_bytes) {
        return Ok(Some(to));
    }
    let size_bytes = storage.store.download(&file.uri, &to).await?;
    Ok((size_bytes == file.size_bytes).then_some(to))
}

fn has_size(path: &Path, size_bytes: u64) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.is_file() && metadata.len() == size_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(uri: String, size_bytes: u64) -> DataFile {
        DataFile {
            uri,
            start: 1,
            end: 2,
            rows: 1,
            size_bytes,
            ts_us: (0, 0),
            split_offsets: Vec::new(),
            columns: Vec::new(),
        }
    }

    fn sealed(location: &str, sizes: impl IntoIterator<Item = u64>) -> Vec<DataFile> {
        let named = |(n, size)| file(format!("{location}/data/sealed/{n}.parquet"), size);
        sizes.into_iter().enumerate().map(named).collect()
    }

    #[test]
    fn newest_files_are_selected_within_limits() {
        let s3 = "s3://b/p/r/r";
        let count = |location: &str, sizes: &[u64]| selected(location, &sealed(location, sizes.iter().copied())).len();
        assert_eq!(count(s3, &[10; 1_000]), MAX_COPIED_FILES);
        assert_eq!(count(s3, &[MAX_COPIED_BYTES / 8; 20]), 8);
        assert_eq!(count(s3, &[10, FULL_FILE_BYTES, 10, 10]), 2, "a full file is not downloaded");
        assert_eq!(
            selected(s3, &sealed(s3, [10; 3]))[0],
            (ParquetFileOrigin::Sealed, "2.parquet".to_owned()),
            "the newest first"
        );
        let local_paths = "file:///root/r/r";
        assert_eq!(count(local_paths, &[FULL_FILE_BYTES; 1_000]), 1_000, "nothing is copied");
        let mut mixed = sealed(s3, [10; 3]);
        mixed[1].uri = "s3://b/p/r/r/data/1.parquet".to_owned();
        assert_eq!(selected(s3, &mixed).len(), 1, "a file outside the log's directories ends the selection");
    }

    #[test]
    fn only_files_in_the_log_directories_are_selected() {
        let location = "s3://b/p/r/r";
        let uri = |rest: &str| format!("{location}{rest}");
        assert_eq!(
            parse_file_uri(location, &uri("/data/sealed/1-2-a.parquet")),
            Some((ParquetFileOrigin::Sealed, "1-2-a.parquet"))
        );
        assert_eq!(
            parse_file_uri(location, &uri("/data/compacted/1.parquet")),
            Some((ParquetFileOrigin::Compacted, "1.parquet"))
        );
        for rest in
            ["/data/1.parquet", "/data/other/1.parquet", "/data/sealed/", "/data/sealed/../x", "-v2/data/sealed/1"]
        {
            assert_eq!(parse_file_uri(location, &uri(rest)), None, "{rest}");
        }
        assert_eq!(parse_file_uri(location, "s3://c/p/r/r/data/sealed/1.parquet"), None);
    }
}
