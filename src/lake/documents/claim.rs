//! Whose a directory for tables is. In a bucket the documents lie beside the tables and tell; on disk they are in a data root that
//! others know nothing of, and a stream has no table until it has rows.

use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::files;
use super::model::Document;
use super::place::lies_in;
use crate::lake::error::LakeError;
use crate::lake::owner::host_name;
use crate::lake::store::put_file_if_absent;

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
    files::read(path)?.map(|bytes| serde_json::from_slice(&bytes).map_err(damaged)).transpose()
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

impl Document {
    /// Claims the directory of the stream's tables, if it is on disk. Of streams that do so at the same time, one succeeds.
    ///
    /// # Errors
    /// [`LakeError::Claimed`], or when the claim cannot be read or written.
    pub(in crate::lake) fn claim_directory(&self, root: &Path) -> Result<(), LakeError> {
        let Some(directory) = self.directory_to_claim(root) else { return Ok(()) };
        let path = directory.join(FILE);
        if !path.exists() {
            let claim = serde_json::json!({"stream_id": self.stream_id, "host": host_name(), "data_root": root.to_string_lossy()});
            put_file_if_absent(&path, claim.to_string().as_bytes())?;
        }
        check_claim(&directory, &self.stream, Some(&self.stream_id))
    }

    /// Whether another stream has claimed it.
    pub(in crate::lake) fn has_lost_directory(&self, root: &Path) -> bool {
        let check = |directory: PathBuf| check_claim(&directory, &self.stream, Some(&self.stream_id));
        matches!(self.directory_to_claim(root).map(check), Some(Err(LakeError::Claimed { .. })))
    }

    /// Within the stream's own directory the documents tell.
    fn directory_to_claim(&self, root: &Path) -> Option<PathBuf> {
        let is_at_home = self.tables().all(|(prefix, _)| lies_in(prefix, root, &self.stream));
        self.chosen_directory().filter(|_| !is_at_home)
    }

    /// Takes the claim from the directory of the stream's tables, if `gives_up` the UUID that it has.
    ///
    /// # Errors
    /// When the claim cannot be deleted. One that cannot be read stays.
    pub(in crate::lake) fn release_directory(&self, gives_up: impl FnOnce(&str) -> bool) -> Result<(), LakeError> {
        let Some(path) = self.chosen_directory().map(|directory| directory.join(FILE)) else { return Ok(()) };
        match read(&path) {
            Ok(Some(found)) if gives_up(&found.stream_id) => files::delete(&path),
            _ => Ok(()),
        }
    }
}
