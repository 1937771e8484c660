//! Finished files get their names, and last.

use std::fs;
use std::path::{Path, PathBuf};

use streamcast_sys::disk::sync_directory;

use super::error::ColumnsError;
use crate::DataFile;

/// A finished file that has no name yet.
#[must_use = "a file without a name is deleted"]
#[derive(Debug)]
pub struct Unnamed {
    directory: PathBuf,
    temporary: PathBuf,
    file: DataFile,
    placed: bool,
}

impl Unnamed {
    pub(super) fn new(directory: PathBuf, temporary: PathBuf, file: DataFile) -> Self {
        Self { directory, temporary, file, placed: false }
    }

    /// What it holds. It has no URI yet.
    #[must_use]
    pub fn file(&self) -> &DataFile {
        &self.file
    }

    /// Where it is until it has its name.
    pub(super) fn temporary(&self) -> &Path {
        &self.temporary
    }

    /// Gives the file its name, `name` in its directory. Afterwards it survives a crash.
    ///
    /// # Errors
    /// When the file system refuses.
    pub fn place(mut self, name: &str) -> Result<DataFile, ColumnsError> {
        let path = self.directory.join(name);
        self.file.uri = file_uri(&path)?;
        fs::rename(&self.temporary, &path).map_err(ColumnsError::io("rename to", &path))?;
        self.placed = true;
        sync(&self.directory)?;
        Ok(self.file.clone())
    }
}

impl Drop for Unnamed {
    fn drop(&mut self) {
        if !self.placed {
            remove(&self.temporary);
        }
    }
}

/// The raw URI of a file, as tables name it.
fn file_uri(path: &Path) -> Result<String, ColumnsError> {
    let absolute = std::path::absolute(path).map_err(ColumnsError::io("name", path))?;
    match absolute.to_str() {
        Some(text) => Ok(format!("file://{text}")),
        None => Err(ColumnsError::file(&path.display().to_string(), "its path is not utf-8")),
    }
}

/// Best effort: the next start removes what is left.
pub(super) fn remove(path: &Path) {
    if let Err(error) = fs::remove_file(path) {
        tracing::warn!("cannot remove the unfinished file {}: {error}", path.display());
    }
}

fn sync(directory: &Path) -> Result<(), ColumnsError> {
    let synced = sync_directory(directory);
    synced.map_err(ColumnsError::io("sync the directory", directory))
}
