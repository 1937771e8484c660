//! Finished Parquet files that still have a temporary name.

use std::fs;
use std::path::{Path, PathBuf};

use streamcast_sys::sync_directory;

use crate::DataFile;
use crate::codec::error::ParquetCodecError;

/// A complete, synced Parquet file under a temporary name. Deleted on drop unless [`StagedParquetFile::persist`] renames it.
#[must_use = "a staged file is deleted unless it is persisted"]
#[derive(Debug)]
pub struct StagedParquetFile {
    directory: PathBuf,
    temp_path: PathBuf,
    file: DataFile,
    is_persisted: bool,
}

impl StagedParquetFile {
    pub(crate) fn new(directory: PathBuf, temp_path: PathBuf, file: DataFile) -> Self {
        Self { directory, temp_path, file, is_persisted: false }
    }

    /// Returns the staged Parquet file's offset range, size and statistics. Its `uri` is empty until the file gets its
    /// final name.
    #[must_use]
    pub fn file(&self) -> &DataFile {
        &self.file
    }

    /// Returns the path of the Parquet file before it is renamed to its final name.
    #[must_use]
    pub fn temp_path(&self) -> &Path {
        &self.temp_path
    }

    /// Renames the file to `name` within its directory and syncs the directory, making the file durable.
    ///
    /// # Errors
    /// If the rename or the sync fails.
    pub fn persist(mut self, name: &str) -> Result<DataFile, ParquetCodecError> {
        let path = self.directory.join(name);
        self.file.uri = file_uri(&path)?;
        fs::rename(&self.temp_path, &path).map_err(ParquetCodecError::io("rename to", &path))?;
        self.is_persisted = true;
        sync(&self.directory)?;
        Ok(self.file.clone())
    }
}

impl Drop for StagedParquetFile {
    fn drop(&mut self) {
        if !self.is_persisted {
            remove_temp_file(&self.temp_path);
        }
    }
}

/// Returns the `file://` URI of a path, without percent-encoding.
fn file_uri(path: &Path) -> Result<String, ParquetCodecError> {
    let absolute = std::path::absolute(path).map_err(ParquetCodecError::io("name", path))?;
    match absolute.to_str() {
        Some(text) => Ok(format!("file://{text}")),
        None => Err(ParquetCodecError::file(&path.display().to_string(), "the path is not UTF-8")),
    }
}

/// Deletes a temporary file, logging any failure. Leftovers are removed at the next startup.
pub(crate) fn remove_temp_file(path: &Path) {
    if let Err(error) = fs::remove_file(path) {
        tracing::warn!("cannot remove temporary file {}: {error}", path.display());
    }
}

fn sync(directory: &Path) -> Result<(), ParquetCodecError> {
    let synced = sync_directory(directory);
    synced.map_err(ParquetCodecError::io("sync directory", directory))
}
