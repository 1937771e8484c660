//! Whose a directory for tables is, and where in it that stream has a copy of its documents. The copy is not under the names that it has
//! in a bucket: the directory may be that of a data root, which has its own documents there.

use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use streamcast_proto::schema::json;
use streamcast_proto::stream::record::StreamRecord;
use streamcast_sys::disk::remove_for_good;
use streamcast_table::owner::host_name;
use streamcast_table::store::{Lock, check_mounted, put_file_if_absent};

use super::commit::Documents;
use super::files;
use super::model::Document;
use super::place::lies_in;
use super::uri::local_path;
use crate::error::LakeError;

/// The file in `PREFIX/NAME`. No log is called like it.
const FILE: &str = ".claim";

/// The stream that has a directory. Only its UUID counts: data roots are moved, and others take their paths.
#[derive(Debug, Deserialize)]
struct Claim {
    stream_id: String,
    /// Where it was then, for whoever is refused.
    host: String,
    data_root: PathBuf,
}

fn read(path: &Path) -> Result<Option<Claim>, LakeError> {
    let damaged = |error| LakeError::Damaged {
        path: path.to_owned(),
        what: format!("it names no stream, and can be deleted if none publishes here ({error})"),
    };
    files::read(path)?.map(|bytes| json::deserialize(&bytes).map_err(damaged)).transpose()
}

/// Where the stream with `stream_id` has the copy of its documents. What a stream that was given up has left is never taken for it.
pub(super) fn copy_in(directory: &Path, stream_id: &str) -> PathBuf {
    directory.join(format!("{}{}", files::COPY, stream_id.replace('/', "-")))
}

/// The same of the stream that has claimed `directory`, if one has.
pub(super) fn claimants_copy(directory: &Path) -> Result<Option<PathBuf>, LakeError> {
    match read(&directory.join(FILE)) {
        Err(LakeError::Damaged { .. }) => Ok(None),
        claim => Ok(claim?.map(|claim| copy_in(directory, &claim.stream_id))),
    }
}

/// Refuses the `directory` of a stream if another one than that with `stream_id` has claimed it.
pub(super) fn check_claim(directory: &Path, stream: &str, stream_id: Option<&str>) -> Result<(), LakeError> {
    let path = directory.join(FILE);
    match read(&path)?.filter(|found| Some(found.stream_id.as_str()) != stream_id) {
        Some(Claim { host, data_root, .. }) => {
            Err(LakeError::Claimed { stream: stream.to_owned(), path, host, data_root })
        }
        None => Ok(()),
    }
}

/// Whether a stream has claimed its directory below `published`, or nobody can tell. Under another UUID it would be refused there.
#[must_use]
pub fn may_have_claimed(stream: &StreamRecord, published: &str) -> bool {
    let Some(prefix) = local_path(published) else { return false };
    read(&prefix.join(&stream.name).join(FILE))
        .map_or(true, |found| found.is_some_and(|found| found.stream_id == stream.stream_id))
}

impl Documents {
    /// Claims the directory of the tables of `document`, if it is on disk. Of streams that do so at the same time, one succeeds.
    ///
    /// # Errors
    /// [`LakeError::Claimed`], [`LakeError::Deleted`], or when the claim cannot be read or written.
    pub(super) async fn claim_directory(&self, document: &Document) -> Result<(), LakeError> {
        let Some(directory) = document.directory_to_claim(&self.root) else { return Ok(()) };
        let path = directory.join(FILE);
        if !path.exists() {
            self.check_not_deleted(document).await?;
            put_file_if_absent(&path, document.claim(&self.root).as_bytes())?;
        }
        check_claim(&directory, &self.stream, Some(&document.stream_id))
    }
}

impl Document {
    /// Keeps a deletion and a restore of the stream apart; `None` unless it has a directory to claim. On disk a restore goes on
    /// with what a deletion has left, so that must not be at work. The lock goes with the claim: a deletion deletes that last, and a
    /// restore replaces it when it has all tables.
    ///
    /// # Errors
    /// When the claim cannot be opened, or the other takes too long.
    pub(crate) async fn lock_claim(&self, root: &Path) -> Result<Option<Lock>, LakeError> {
        let Some(directory) = self.directory_to_claim(root) else { return Ok(None) };
        Ok(Some(Lock::of_file(directory.join(FILE)).await?))
    }

    /// Claims the directory of its tables whoever has it, with no moment in which nobody has.
    ///
    /// # Errors
    /// When the claim cannot be written.
    pub(crate) fn take_directory(&self, root: &Path) -> Result<(), LakeError> {
        let write = |directory: PathBuf| files::write(&directory.join(FILE), self.claim(root).as_bytes());
        self.directory_to_claim(root).map_or(Ok(()), write)
    }

    fn claim(&self, root: &Path) -> String {
        serde_json::json!({"stream_id": self.stream_id, "host": host_name(), "data_root": root.to_string_lossy()})
            .to_string()
    }

    /// Where the data root `root` is to write the copy of the documents, if that is on disk. Nobody would find one without the claim.
    ///
    /// # Errors
    /// When the disk is away, or the directory another stream's.
    pub(super) fn copy_on_disk(&self, root: &Path) -> Result<Option<PathBuf>, LakeError> {
        let Some(directory) = self.directory_to_claim(root) else { return Ok(None) };
        if self.has_directory {
            check_mounted(&directory)?;
        }
        let copy = claimants_copy(&directory)?;
        if copy.as_ref().is_some_and(|copy| *copy != copy_in(&directory, &self.stream_id)) {
            check_claim(&directory, &self.stream, Some(&self.stream_id))?;
        }
        Ok(copy)
    }

    /// Whether it has a copy beside its tables: these are in a bucket, or in a directory that is none of the data root `root`'s own.
    #[must_use]
    pub fn has_copy(&self, root: &Path) -> bool {
        self.bucket_prefix().is_some() || self.directory_to_claim(root).is_some()
    }

    /// Whether another stream has claimed it. Fails where the claim cannot be read.
    pub(crate) fn has_lost_directory(&self, root: &Path) -> Result<bool, LakeError> {
        let check = |directory: PathBuf| check_claim(&directory, &self.stream, Some(&self.stream_id));
        match self.directory_to_claim(root).map(check) {
            Some(Err(error @ LakeError::Io { .. })) => Err(error),
            checked => Ok(matches!(checked, Some(Err(LakeError::Claimed { .. })))),
        }
    }

    /// Whether the directory of its tables has a claim that makes no sense. Fails where that cannot be read.
    pub(super) fn has_damaged_claim(&self) -> Result<bool, LakeError> {
        match self.chosen_directory().map(|directory| read(&directory.join(FILE))).transpose() {
            Err(LakeError::Damaged { .. }) => Ok(true),
            claim => claim.map(|_| false),
        }
    }

    /// Within the stream's own directory the documents tell.
    fn directory_to_claim(&self, root: &Path) -> Option<PathBuf> {
        let is_at_home = self.tables().all(|(prefix, _)| lies_in(prefix, root, &self.stream));
        self.chosen_directory().filter(|_| !is_at_home)
    }

    /// Takes the copy of the documents from the directory of the stream's tables, and then the claim, if `gives_up` the UUID that it has.
    ///
    /// # Errors
    /// When they cannot be deleted. A claim that cannot be read stays.
    pub(crate) fn release_directory(&self, gives_up: impl FnOnce(&str) -> bool) -> Result<(), LakeError> {
        let Some(directory) = self.chosen_directory() else { return Ok(()) };
        let (copy, path) = (copy_in(&directory, &self.stream_id), directory.join(FILE));
        remove_for_good(&copy, fs::remove_dir_all).map_err(|source| LakeError::Io {
            action: "delete",
            path: copy.clone(),
            source,
        })?;
        match read(&path) {
            Ok(Some(found)) if gives_up(&found.stream_id) => files::delete(&path),
            _ => Ok(()),
        }
    }
}
