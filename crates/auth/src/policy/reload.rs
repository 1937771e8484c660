//! Reads the policy file and the key file again, and tracks which version of each is in force.

use std::borrow::Cow;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::Path;

use super::file::read_limited;
use super::loaded::{AuthFile, AuthPolicyPaths, ParsedAuthFiles};
use crate::error::{AuthConfigFileError, AuthError};

/// Selects the files that a reload reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReloadScope {
    /// Both files, as they are now.
    All,
    /// The files whose contents have changed since they were last tried.
    Changed,
}

/// The versions of both files that reloads have seen, indexed by [`AuthFile`].
#[derive(Default)]
pub(crate) struct SeenAuthFiles([SeenFile; 2]);

/// Hashes of a file's contents. An unreadable file counts as one particular content.
#[derive(Default)]
struct SeenFile {
    attempted: Option<u64>,
    polled: Option<u64>,
    has_failed: bool,
}

impl SeenAuthFiles {
    /// Reads the files into `parsed`, and returns the first error. A file that fails to load keeps its previous contents,
    /// so it does not block changes to the other. Only a deleted key file takes its keys with it.
    pub(crate) fn read_into(
        &mut self,
        parsed: &mut Cow<'_, ParsedAuthFiles>,
        sources: &AuthPolicyPaths,
        scope: ReloadScope,
    ) -> Result<(), AuthError> {
        let mut outcome = Ok(());
        for (file, path) in sources.files() {
            let seen = &mut self.0[file as usize];
            // Reading a pipe a second time would block or yield nothing.
            let is_special = path.metadata().is_ok_and(|found| !found.is_file());
            if is_special && scope == ReloadScope::Changed {
                continue;
            }
            let text = if is_special { Err(not_reloadable(path)) } else { read_limited(path) };
            let hash = hash_of(text.as_deref().ok());
            if scope == ReloadScope::Changed {
                let is_settled = seen.polled == Some(hash);
                seen.polled = Some(hash);
                // The first half of a policy can be a valid policy, so it must stay unchanged between two polls. Half a
                // key file is never valid, and a run of `keys add` commands must not postpone a revocation.
                let is_complete = is_settled || file == AuthFile::Keys && text.is_ok();
                if !is_complete || seen.attempted == Some(hash) {
                    continue;
                }
            }
            if file == AuthFile::Keys && text.is_err() && path.try_exists().is_ok_and(|exists| !exists) {
                parsed.to_mut().clear_keys();
            }
            let loaded = text.and_then(|text| parsed.to_mut().replace(file, path, &text));
            seen.attempted = Some(hash);
            seen.has_failed = loaded.is_err();
            outcome = outcome.and(loaded);
        }
        outcome
    }

    /// Returns whether the last attempt to load either file failed.
    pub(crate) fn has_failed(&self) -> bool {
        self.0.iter().any(|seen| seen.has_failed)
    }
}

fn not_reloadable(path: &Path) -> AuthError {
    AuthError::unusable_file(path, AuthConfigFileError::NotReloadable)
}

fn hash_of(text: Option<&str>) -> u64 {
    let mut hasher = DefaultHasher::new();
    text.hash(&mut hasher);
    hasher.finish()
}
