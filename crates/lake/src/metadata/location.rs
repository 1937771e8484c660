//! [`MetadataLocation`]: reads, writes and prunes the metadata versions in one directory or bucket prefix.

use std::path::PathBuf;

use streamcast_sys::failpoint;
use streamcast_table::{OwnerFencingToken, StreamMetadata};

use super::backend::MetadataBackend;
use super::error::MetadataError;
use super::files::{self, MetadataPaths};
use super::format_version::FormatVersionField;
use super::store::MetadataVersion;

/// Number of metadata versions kept in each location.
const RETAINED_VERSIONS: usize = 10;

/// Compare-and-swap condition of a metadata commit: the required contents of the version hint, the file that names the
/// current metadata version.
#[derive(Debug, Clone)]
pub(super) enum VersionHintPrecondition {
    /// Overwrite the version hint file unconditionally. For locations that no other data root writes.
    Any,
    /// The version hint file must not exist yet. Creating it reserves the bucket prefix for the stream.
    Missing,
    Bytes(Vec<u8>),
}

/// A directory or bucket prefix that holds a stream's metadata versions.
#[derive(Debug, Clone)]
pub(crate) struct MetadataLocation<'a> {
    pub(crate) backend: &'a dyn MetadataBackend,
    pub(crate) paths: MetadataPaths,
    /// Contents that the version hint file must still have for a metadata commit to this location to succeed.
    pub(super) hint: VersionHintPrecondition,
}

/// Checks that this data root's metadata (`ours`) may overwrite the `existing` copy next to the tables. The copy must
/// have the same stream UUID, no newer owner, and no later log or retirement. Such changes reach the data root first,
/// so finding one only in the copy means the data root is stale.
pub(super) fn check_may_replace(
    existing: Option<&MetadataVersion>,
    ours: &StreamMetadata,
) -> Result<(), MetadataError> {
    let Some(MetadataVersion { metadata: existing, .. }) = existing else { return Ok(()) };
    check_owner(existing, ours)?;
    if existing.stream_id != ours.stream_id || ours.live_log_ended_in(existing) {
        return Err(MetadataError::log_ended(ours));
    }
    Ok(())
}

/// The epoch check: fails if `existing` was written in a later epoch than `ours`.
pub(crate) fn check_owner(existing: &StreamMetadata, ours: &StreamMetadata) -> Result<(), MetadataError> {
    if let Some(owner) =
        existing.owner.as_ref().filter(|owner| !OwnerFencingToken::permits_write(Some(owner), ours.owner.as_ref()))
    {
        return Err(MetadataError::Fenced { stream: ours.stream.clone(), owner: owner.to_string() });
    }
    Ok(())
}

impl MetadataLocation<'_> {
    /// Checks that `metadata` may replace the stream metadata stored in this directory or bucket prefix.
    pub(crate) async fn check_owner(&self, metadata: &StreamMetadata) -> Result<(), MetadataError> {
        check_may_replace(self.current(&metadata.stream).await?.as_ref(), metadata)
    }

    /// Reads a file from the versions directory.
    pub(crate) async fn read_file(&self, name: &str) -> Result<Option<Vec<u8>>, MetadataError> {
        self.backend.get(&self.paths.in_versions_dir(name)).await
    }

    /// Lists the file names in the versions directory.
    pub(crate) async fn list_files(&self) -> Result<Vec<String>, MetadataError> {
        self.backend.list_names(&self.paths.versions).await
    }

    /// Deletes a file from the versions directory.
    pub(crate) async fn delete_file(&self, name: &str) -> Result<(), MetadataError> {
        self.backend.delete(&self.paths.in_versions_dir(name)).await
    }

    /// Deletes the plain (unversioned) copies of the metadata and the manifest.
    pub(crate) async fn delete_plain(&self) -> Result<(), MetadataError> {
        self.backend.delete(&self.paths.plain_manifest).await?;
        self.backend.delete(&self.paths.plain).await
    }

    /// Reads the current stream metadata version. Falls back to the unversioned duplicate if the version hint file or
    /// the version it names is corrupt.
    pub(crate) async fn current_or_plain(&self, stream: &str) -> Result<Option<MetadataVersion>, MetadataError> {
        match self.current(stream).await {
            Err(error @ MetadataError::Corrupt { .. }) => {
                let plain = Self { hint: VersionHintPrecondition::Missing, ..self.clone() };
                plain.current(stream).await?.ok_or(error).map(Some)
            }
            found => found,
        }
    }

    pub(crate) async fn current(&self, stream: &str) -> Result<Option<MetadataVersion>, MetadataError> {
        let parse = |source: &str, bytes: Vec<u8>| {
            let corrupt = |reason| MetadataError::Corrupt { path: PathBuf::from(source), reason };
            let text = String::from_utf8(bytes).map_err(|_| corrupt("invalid UTF-8".to_owned()))?;
            let metadata = StreamMetadata::parse(&text).map_err(|reason| {
                FormatVersionField { key: "streamcast_metadata", latest: StreamMetadata::LATEST_FORMAT }
                    .newer_format_error(source, text.as_bytes())
                    .unwrap_or_else(|| corrupt(reason))
            })?;
            if metadata.stream != stream {
                let (found, recorded) = (format!("{:?}", metadata.stream), format!("{stream:?}"));
                return Err(MetadataError::StreamMismatch {
                    path: PathBuf::from(source),
                    field: "stream",
                    found,
                    recorded,
                });
            }
            Ok(metadata)
        };
        let hint = match &self.hint {
            VersionHintPrecondition::Any => self.backend.get(&self.paths.hint).await?,
            VersionHintPrecondition::Missing => None,
            VersionHintPrecondition::Bytes(bytes) => Some(bytes.clone()),
        };
        if let Some(hint) = hint {
            let corrupt = |reason| MetadataError::Corrupt { path: PathBuf::from(&self.paths.hint), reason };
            let version = String::from_utf8_lossy(&hint).trim().to_owned();
            if version.is_empty() || version.contains('/') {
                return Err(corrupt("invalid version name".to_owned()));
            }
            let source = self.paths.in_versions_dir(&version);
            let Some(bytes) = self.backend.get(&source).await? else {
                return Err(corrupt(format!("version {version:?} is missing")));
            };
            return Ok(Some(MetadataVersion { metadata: parse(&source, bytes)?, version: Some(version), source }));
        }
        let Some(bytes) = self.backend.get(&self.paths.plain).await? else { return Ok(None) };
        let source = self.paths.plain.clone();
        Ok(Some(MetadataVersion { metadata: parse(&source, bytes)?, version: None, source }))
    }

    /// Commits a stream metadata version to this location. Writes, in order: the statistics manifest, the version file,
    /// the version hint (the commit point) and the unversioned duplicates.
    pub(super) async fn write(
        &self,
        version: &str,
        metadata: &StreamMetadata,
        manifest: Option<&[u8]>,
    ) -> Result<(), MetadataError> {
        if let (Some(name), Some(bytes)) = (&metadata.manifest, manifest) {
            let uri = self.paths.in_versions_dir(name);
            if self.backend.get(&uri).await?.is_none() {
                self.backend.put(&uri, bytes.to_vec()).await?;
                failpoint("metadata: manifest written");
            }
        }
        self.backend.put(&self.paths.in_versions_dir(version), metadata.to_json().into_bytes()).await?;
        failpoint("metadata: version written");
        self.write_hint(version, metadata).await?;
        failpoint("metadata: hint written");
        self.write_plain_copies(metadata, manifest).await?;
        failpoint("metadata: plain copies written");
        self.prune(version).await
    }

    async fn write_hint(&self, version: &str, metadata: &StreamMetadata) -> Result<(), MetadataError> {
        let previous = match &self.hint {
            VersionHintPrecondition::Any => return self.backend.put(&self.paths.hint, version.into()).await,
            VersionHintPrecondition::Missing => None,
            VersionHintPrecondition::Bytes(previous) => Some(&previous[..]),
        };
        if self.backend.compare_and_swap(&self.paths.hint, previous, version.into()).await? {
            return Ok(());
        }
        self.delete_file(version).await?;
        Err(MetadataError::Conflict { stream: metadata.stream.clone() })
    }

    /// Writes the plain (unversioned) copies of the metadata and the manifest if they are out of date.
    pub(super) async fn write_plain_copies(
        &self,
        metadata: &StreamMetadata,
        manifest: Option<&[u8]>,
    ) -> Result<(), MetadataError> {
        if let (Some(_), Some(bytes)) = (&metadata.manifest, manifest)
            && self.backend.get(&self.paths.plain_manifest).await?.as_deref() != Some(bytes)
        {
            self.backend.put(&self.paths.plain_manifest, bytes.to_vec()).await?;
            failpoint("metadata: plain manifest written");
        }
        let text = metadata.to_plain_json().into_bytes();
        if self.backend.get(&self.paths.plain).await?.as_deref() != Some(&text) {
            self.backend.put(&self.paths.plain, text).await?;
        }
        Ok(())
    }

    /// Deletes old versions other than `current`, unreferenced manifests and temporary files left by a crash.
    async fn prune(&self, current: &str) -> Result<(), MetadataError> {
        let names = self.backend.list_names(&self.paths.versions).await?;
        for name in names.iter().filter(|name| files::is_temp_file(name)) {
            self.backend.delete(&self.paths.in_versions_dir(name)).await?;
        }
        let mut versions: Vec<(u64, &str)> =
            names.iter().filter_map(|name| Some((files::version_number(name)?, name.as_str()))).collect();
        versions.sort_unstable();
        let surplus = versions.len().saturating_sub(RETAINED_VERSIONS);
        let (old, kept) = versions.split_at(surplus);
        for (_, name) in old.iter().filter(|(_, name)| *name != current) {
            self.backend.delete(&self.paths.in_versions_dir(name)).await?;
        }
        let manifests: Vec<&String> = names.iter().filter(|name| files::manifest_number(name).is_some()).collect();
        if manifests.is_empty() {
            return Ok(());
        }
        let mut named = Vec::new();
        for name in kept.iter().map(|(_, name)| *name).chain([current]) {
            let Some(bytes) = self.backend.get(&self.paths.in_versions_dir(name)).await? else { continue };
            // If a retained metadata version is corrupt, delete no statistics manifest at all, because that version may
            // reference any of them.
            let Ok(text) = String::from_utf8(bytes) else { return Ok(()) };
            let Ok(metadata) = StreamMetadata::parse(&text) else { return Ok(()) };
            named.extend(metadata.manifest);
        }
        for name in manifests.into_iter().filter(|name| !named.contains(name)) {
            self.backend.delete(&self.paths.in_versions_dir(name)).await?;
        }
        Ok(())
    }
}
