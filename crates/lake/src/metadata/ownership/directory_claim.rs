//! The directory claim: a `.claim` file that records which stream owns a local table directory outside the data root.
//!
//! The claim also locates that stream's metadata copy. On disk the copy has its own subdirectory, unlike in a bucket,
//! because the table directory may be inside another data root that keeps its primary metadata there.

use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use streamcast_proto::{JournalStreamMetadata, json};
use streamcast_sys::remove_durable;
use streamcast_table::{AdvisoryFileLockGuard, check_mounted, host_name, put_file_if_absent};

use super::relocation::is_inside;
use crate::metadata::error::MetadataError;
use crate::metadata::files;
use crate::metadata::model::StreamMetadata;
use crate::metadata::store::MetadataStore;
use crate::metadata::uri::file_uri_to_path;

/// Name of the claim file in `<prefix>/<stream>`. It cannot collide with a log name.
const CLAIM_FILE: &str = ".claim";

/// Contents of the `.claim` file. Ownership is decided by `stream_id` alone, because data roots move and paths are
/// reused.
#[derive(Debug, Deserialize)]
struct TableDirectoryOwner {
    stream_id: String,
    /// Host of the stream that owns the table directory. Like `data_root`, used only in error messages.
    host: String,
    data_root: PathBuf,
}

fn read_claim(path: &Path) -> Result<Option<TableDirectoryOwner>, MetadataError> {
    let corrupt =
        |error| MetadataError::Corrupt { path: path.to_owned(), reason: format!("invalid directory claim: {error}") };
    files::read(path)?.map(|bytes| json::deserialize(&bytes).map_err(corrupt)).transpose()
}

/// Returns the directory of a stream's local metadata copy. The name includes the UUID, so the leftovers of an earlier
/// stream are never mistaken for it.
pub(crate) fn metadata_copy_dir(directory: &Path, stream_id: &str) -> PathBuf {
    directory.join(format!("{}{}", files::COPY_DIR_PREFIX, stream_id.replace('/', "-")))
}

/// Returns the metadata copy directory of the stream that has claimed `directory`, or `None` without a valid claim.
pub(crate) fn claimant_copy_dir(directory: &Path) -> Result<Option<PathBuf>, MetadataError> {
    match read_claim(&directory.join(CLAIM_FILE)) {
        Err(MetadataError::Corrupt { .. }) => Ok(None),
        claim_json => Ok(claim_json?.map(|claim_json| metadata_copy_dir(directory, &claim_json.stream_id))),
    }
}

/// Fails if the `.claim` file in the table directory names an owner whose stream UUID is not `stream_id`.
pub(crate) fn check_claim(directory: &Path, stream: &str, stream_id: Option<&str>) -> Result<(), MetadataError> {
    let path = directory.join(CLAIM_FILE);
    match read_claim(&path)?.filter(|found| Some(found.stream_id.as_str()) != stream_id) {
        Some(TableDirectoryOwner { host, data_root, .. }) => {
            Err(MetadataError::DirectoryClaimed { stream: stream.to_owned(), path, host, data_root })
        }
        None => Ok(()),
    }
}

/// Whether the `.claim` file of the stream's table directory under `published` names this stream as the owner, or is
/// unreadable.
///
/// If so, the stream must keep its UUID: with a new UUID it could no longer use the directory.
#[must_use]
pub fn may_own_directory_claim(stream: &JournalStreamMetadata, published: &str) -> bool {
    let Some(prefix) = file_uri_to_path(published) else { return false };
    read_claim(&prefix.join(&stream.name).join(CLAIM_FILE))
        .map_or(true, |found| found.is_some_and(|found| found.stream_id == stream.stream_id))
}

impl MetadataStore {
    /// Claims the stream's table directory if it is local and outside the data root. Among concurrent claimants exactly
    /// one succeeds.
    ///
    /// # Errors
    /// [`MetadataError::DirectoryClaimed`], [`MetadataError::DeletedByNewOwner`], or an I/O error on the claim file.
    pub(crate) async fn claim_directory(&self, document: &StreamMetadata) -> Result<(), MetadataError> {
        let Some(directory) = document.directory_to_claim(&self.root) else { return Ok(()) };
        let path = directory.join(CLAIM_FILE);
        if !path.exists() {
            self.check_not_deleted(document).await?;
            put_file_if_absent(&path, document.claim_json(&self.root).as_bytes())?;
        }
        check_claim(&directory, &self.stream, Some(&document.stream_id))
    }
}

impl StreamMetadata {
    /// Locks the table directory's `.claim` ownership file, to serialize a deletion and a restore of the stream.
    /// Returns `None` if the stream needs no such file.
    ///
    /// A restore of local tables reuses whatever a deletion has left, so the two must not overlap. The lock ends with
    /// the file: a deletion removes it last, and a restore replaces it after taking over all tables.
    ///
    /// # Errors
    /// Fails if the claim file cannot be opened or the lock times out.
    pub(crate) async fn lock_claim(&self, root: &Path) -> Result<Option<AdvisoryFileLockGuard>, MetadataError> {
        let Some(directory) = self.directory_to_claim(root) else { return Ok(None) };
        Ok(Some(AdvisoryFileLockGuard::on_existing_file(directory.join(CLAIM_FILE)).await?))
    }

    /// Makes this stream the owner of its table directory by atomically replacing the `.claim` file, whichever stream
    /// it names.
    ///
    /// # Errors
    /// Fails if the claim file cannot be written.
    pub(crate) fn overwrite_claim(&self, root: &Path) -> Result<(), MetadataError> {
        let write = |directory: PathBuf| files::write(&directory.join(CLAIM_FILE), self.claim_json(root).as_bytes());
        self.directory_to_claim(root).map_or(Ok(()), write)
    }

    fn claim_json(&self, root: &Path) -> String {
        serde_json::json!({"stream_id": self.stream_id, "host": host_name(), "data_root": root.to_string_lossy()})
            .to_string()
    }

    /// Returns the directory for the metadata copy next to the stream's local tables. Returns `None` if the table
    /// directory has no `.claim` file, since the copy is located only through that file.
    ///
    /// # Errors
    /// Fails if the volume is not mounted or another stream has claimed the directory.
    pub(crate) fn local_copy_dir(&self, root: &Path) -> Result<Option<PathBuf>, MetadataError> {
        let Some(directory) = self.directory_to_claim(root) else { return Ok(None) };
        if self.has_directory {
            check_mounted(&directory)?;
        }
        let copy = claimant_copy_dir(&directory)?;
        if copy.as_ref().is_some_and(|copy| *copy != metadata_copy_dir(&directory, &self.stream_id)) {
            check_claim(&directory, &self.stream, Some(&self.stream_id))?;
        }
        Ok(copy)
    }

    /// Whether the stream keeps a metadata copy next to its tables, which is the case if they are in a bucket or
    /// outside its directory in the data root `root`.
    #[must_use]
    pub fn has_copy(&self, root: &Path) -> bool {
        self.bucket_prefix().is_some() || self.directory_to_claim(root).is_some()
    }

    /// Whether another stream has claimed this stream's table directory. Fails if the claim cannot be read.
    pub(crate) fn is_claimed_by_other(&self, root: &Path) -> Result<bool, MetadataError> {
        let check = |directory: PathBuf| check_claim(&directory, &self.stream, Some(&self.stream_id));
        match self.directory_to_claim(root).map(check) {
            Some(Err(error @ MetadataError::Io { .. })) => Err(error),
            checked => Ok(matches!(checked, Some(Err(MetadataError::DirectoryClaimed { .. })))),
        }
    }

    /// Whether the `.claim` file, which records the stream that owns the table directory, is corrupt. Fails on an I/O
    /// error.
    pub(crate) fn has_corrupt_claim(&self) -> Result<bool, MetadataError> {
        match self.external_directory().map(|directory| read_claim(&directory.join(CLAIM_FILE))).transpose() {
            Err(MetadataError::Corrupt { .. }) => Ok(true),
            claim_json => claim_json.map(|_| false),
        }
    }

    /// Returns the table directory if it needs a claim. Tables inside the stream's directory in the data root need
    /// none, because the primary metadata identifies their owner.
    fn directory_to_claim(&self, root: &Path) -> Option<PathBuf> {
        let is_in_data_root = self.tables().all(|(prefix, _)| is_inside(prefix, root, &self.stream));
        self.external_directory().filter(|_| !is_in_data_root)
    }

    /// Deletes the metadata copy in the stream's local table directory. Also deletes the directory's `.claim` ownership
    /// file if `should_release` accepts the stream UUID in it; an unreadable one is left in place.
    ///
    /// # Errors
    /// Fails if a file cannot be deleted.
    pub(crate) fn release_claim(&self, should_release: impl FnOnce(&str) -> bool) -> Result<(), MetadataError> {
        let Some(directory) = self.external_directory() else { return Ok(()) };
        let (copy, path) = (metadata_copy_dir(&directory, &self.stream_id), directory.join(CLAIM_FILE));
        remove_durable(&copy, fs::remove_dir_all).map_err(|source| MetadataError::Io {
            action: "delete",
            path: copy.clone(),
            source,
        })?;
        match read_claim(&path) {
            Ok(Some(found)) if should_release(&found.stream_id) => files::delete(&path),
            _ => Ok(()),
        }
    }
}
