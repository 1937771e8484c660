//! [`MetadataStore`]: reads and commits versions of a stream's metadata.
//!
//! A commit writes, in each location: the statistics manifest if it is new, the version under a unique name, the
//! version hint, and the plain (unversioned) copies. It then prunes old versions. After a crash the hint always names a
//! complete version. The locations are the data root and, if the tables are outside it, a copy next to the tables.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::FutureExt as _;
use streamcast_proto::{DiagnosticDisplayExt as _, RetentionPolicy, is_s3_uri};
use streamcast_store::check_mounted;
use streamcast_sys::may_exist;
use streamcast_table::{StreamMetadata, read_manifest_parquet};

use super::backend::{LocalDiskBackend, MetadataBackend};
use super::error::MetadataError;
use super::files::{self, MetadataPaths};
use super::location::{MetadataLocation, VersionHintPrecondition, check_may_replace};
use super::staleness::ignore_corrupt_metadata;
use crate::TableLocations as _;

/// Order in which a metadata commit writes the data root and the copy next to the tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MetadataCopyWriteOrder {
    /// Write the stream metadata to the data root first, then to its copy next to the tables.
    DataRootFirst,
    /// Write the metadata copy next to the tables first. Used for changes that hide rows from table readers.
    ///
    /// A copy on a local disk has no readers. If it cannot be written, the commit proceeds and
    /// [`MetadataStore::sync_copies`] catches up later, because such changes are needed to free a full disk.
    CopyFirst,
}

/// Effect of a metadata commit on the manifest that holds the statistics of finished logs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StatisticsManifestUpdate {
    /// The new metadata version keeps the current version's manifest of per-log statistics.
    Keep,
    /// The new metadata version has no manifest of per-log statistics.
    Clear,
    /// The new metadata version gets a new manifest of per-log statistics, a Parquet file with these contents.
    Replace(Vec<u8>),
}

/// One version of a stream's metadata, with the location it was read from.
#[derive(Debug, Clone, PartialEq)]
pub struct MetadataVersion {
    /// File name of the version, or `None` if the plain (unversioned) copy was read.
    pub version: Option<String>,
    /// Stream metadata parsed from this version's file.
    pub metadata: StreamMetadata,
    /// Path or URI of the file that was read.
    pub source: String,
}

impl MetadataVersion {
    /// Returns the version number, or `None` for the plain copy.
    pub(crate) fn number(&self) -> Option<u64> {
        files::version_number(self.version.as_deref()?)
    }

    /// Returns the directory or bucket prefix that contains `source`.
    pub(crate) fn directory(&self) -> &str {
        self.source.rsplit_once('/').map_or("", |(directory, _)| directory)
    }
}

/// Reads and commits the metadata of one stream, in the data root and next to its tables.
#[derive(Debug, Clone)]
pub struct MetadataStore {
    pub(crate) stream: String,
    pub(crate) root: PathBuf,
    bucket: Option<Arc<dyn MetadataBackend>>,
}

impl MetadataStore {
    /// Creates a store for `stream` in the data root `root` (an absolute path). `bucket` is required only if the tables
    /// are in a bucket.
    #[must_use]
    pub(crate) fn new(root: &Path, stream: &str, bucket: Option<Arc<dyn MetadataBackend>>) -> Self {
        Self { stream: stream.to_owned(), root: root.to_owned(), bucket }
    }

    /// Reads the current metadata version from the data root.
    ///
    /// # Errors
    /// Fails if a file is unreadable or corrupt.
    pub async fn current(&self) -> Result<Option<MetadataVersion>, MetadataError> {
        self.local_location()?.current(&self.stream).await
    }

    /// Synchronously reads the current metadata version of `stream` from the data root `root`.
    ///
    /// # Errors
    /// Fails if a file is unreadable or corrupt.
    pub fn read_local(root: &Path, stream: &str) -> Result<Option<MetadataVersion>, MetadataError> {
        // panics: never, the local backend returns ready futures
        Self::new(root, stream, None).current().now_or_never().expect("local reads complete immediately")
    }

    /// Reads the current stream metadata from the data root. Falls back to the unversioned duplicate, which suffices to
    /// find the tables and their owner, if the version hint or the version it names is corrupt.
    ///
    /// # Errors
    /// Fails on an I/O error or if the unversioned duplicate is unusable too.
    pub(crate) async fn current_or_plain(&self) -> Result<Option<MetadataVersion>, MetadataError> {
        self.local_location()?.current_or_plain(&self.stream).await
    }

    /// Synchronously reads a stream's metadata for an ownership check. Corrupt metadata counts as absent.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn read_local_if_valid(root: &Path, stream: &str) -> Result<Option<StreamMetadata>, MetadataError> {
        // panics: never, the local backend returns ready futures
        let found =
            Self::new(root, stream, None).current_or_plain().now_or_never().expect("local reads complete immediately");
        match found {
            Err(error @ MetadataError::Io { .. }) => Err(error),
            found => Ok(found.ok().flatten().map(|current| current.metadata)),
        }
    }

    /// Reads the current metadata version under an `s3://` or `file://` prefix.
    ///
    /// # Errors
    /// Fails if no object store is configured for a bucket, or a file is unreadable or corrupt.
    pub(crate) async fn current_at_prefix(&self, prefix: &str) -> Result<Option<MetadataVersion>, MetadataError> {
        self.location_at_prefix(prefix)?.current(&self.stream).await
    }

    /// Reads the statistics manifest that `current` references, from the same location.
    ///
    /// Returns `None` if the manifest is missing or corrupt: a corrupt one must not overwrite a valid copy, and the
    /// statistics are optional.
    ///
    /// # Errors
    /// Fails on an I/O or object store error.
    pub(crate) async fn manifest(&self, current: &MetadataVersion) -> Result<Option<Vec<u8>>, MetadataError> {
        let Some(name) = &current.metadata.manifest else { return Ok(None) };
        let directory = current.directory();
        let backend = if directory.contains("://") { self.bucket()? } else { &LocalDiskBackend };
        let uri = format!("{directory}/{name}");
        let Some(bytes) = backend.get(&uri).await? else { return Ok(None) };
        if let Err(error) = read_manifest_parquet(&uri, bytes.clone().into()) {
            tracing::warn!(
                stream = self.stream,
                error = %error.coded(),
                help = error.help_text(),
                "ignoring the corrupt statistics manifest of finished logs"
            );
            return Ok(None);
        }
        Ok(Some(bytes))
    }

    /// Returns a [`StatisticsManifestUpdate`] that copies the statistics manifest of `current` into a new metadata version, which
    /// may be in a different location.
    ///
    /// # Errors
    /// See [`Self::manifest`].
    pub(crate) async fn carry_over_manifest(
        &self,
        current: &MetadataVersion,
    ) -> Result<StatisticsManifestUpdate, MetadataError> {
        Ok(self.manifest(current).await?.map_or(StatisticsManifestUpdate::Clear, StatisticsManifestUpdate::Replace))
    }

    /// Commits `metadata` as the next version. If `expected` is given, the commit succeeds only while that version is
    /// current.
    ///
    /// # Errors
    /// [`MetadataError::Conflict`] if another version is current, or a write error. Partial writes leave each location
    /// consistent, so the commit can be retried.
    pub(crate) async fn commit(
        &self,
        mut metadata: StreamMetadata,
        manifest: StatisticsManifestUpdate,
        expected: Option<&MetadataVersion>,
        order: MetadataCopyWriteOrder,
    ) -> Result<MetadataVersion, MetadataError> {
        let local = self.local_location()?;
        let versions = Path::new(&local.paths.versions);
        let changed = || MetadataError::Conflict { stream: self.stream.clone() };
        let _lock = match expected {
            Some(MetadataVersion { version: Some(_), .. }) => {
                files::lock_if_exists(versions).await?.ok_or_else(changed)?
            }
            _ => files::lock(versions).await?,
        };
        let current = local.current(&self.stream).await?;
        if let Some(expected) = expected
            && current.as_ref().and_then(|current| current.version.as_ref()) != expected.version.as_ref()
        {
            return Err(changed());
        }
        let may_lag = order == MetadataCopyWriteOrder::CopyFirst && metadata.bucket_prefix().is_none();
        let copy = self.copy_to_replace(current.as_ref().map_or(&metadata, |current| &current.metadata)).await;
        let (copy, existing) = self.tolerate_copy_failure(may_lag, copy)?.unzip();
        let (version, manifest_name) = next_names([current.as_ref(), existing.flatten().as_ref()]);
        let mut bytes = None;
        match manifest {
            StatisticsManifestUpdate::Clear => metadata.manifest = None,
            StatisticsManifestUpdate::Replace(new) => {
                metadata.manifest = Some(manifest_name);
                bytes = Some(new);
            }
            StatisticsManifestUpdate::Keep => {
                metadata.manifest = current.as_ref().and_then(|current| current.metadata.manifest.clone());
                if let Some(current) = &current {
                    bytes = self.manifest(current).await?;
                }
            }
        }
        if order == MetadataCopyWriteOrder::DataRootFirst {
            local.write(&version, &metadata, bytes.as_deref()).await?;
        }
        if let Some(copy) = copy {
            self.tolerate_copy_failure(may_lag, copy.write(&version, &metadata, bytes.as_deref()).await)?;
        }
        if order == MetadataCopyWriteOrder::CopyFirst {
            local.write(&version, &metadata, bytes.as_deref()).await?;
        }
        Ok(MetadataVersion { source: local.paths.in_versions_dir(&version), version: Some(version), metadata })
    }

    /// If `may_lag` is set, logs and ignores I/O errors on the metadata copy, such as a full or unmounted disk.
    fn tolerate_copy_failure<T: Default>(
        &self,
        may_lag: bool,
        result: Result<T, MetadataError>,
    ) -> Result<T, MetadataError> {
        match result {
            Err(error @ (MetadataError::Io { .. } | MetadataError::Store(_))) if may_lag => {
                tracing::warn!(
                    stream = self.stream,
                    error = %error.coded(),
                    help = error.help_text(),
                    "cannot write the metadata copy next to the tables; will retry"
                );
                Ok(T::default())
            }
            result => result,
        }
    }

    /// Returns the location and current version of the metadata copy, after checking that a data root with the metadata
    /// `ours` may overwrite it.
    pub(crate) async fn copy_to_replace(
        &self,
        ours: &StreamMetadata,
    ) -> Result<Option<(MetadataLocation<'_>, Option<MetadataVersion>)>, MetadataError> {
        let copy = self.pinned_copy(ours).await?;
        self.check_epoch(ours).await?;
        let Some(copy) = copy else { return Ok(None) };
        let existing = copy.current(&self.stream).await;
        // A corrupt metadata copy on a local disk may be overwritten, because its directory is named after the stream
        // UUID.
        let existing = if ours.bucket_prefix().is_some() { existing? } else { ignore_corrupt_metadata(existing)? };
        check_may_replace(existing.as_ref(), ours)?;
        Ok(Some((copy, existing)))
    }

    /// Commits a retention policy to the data root only, to match a newer metadata copy.
    ///
    /// # Errors
    /// Fails if the data root cannot be read or written.
    pub(crate) async fn adopt_retention(&self, retention: RetentionPolicy) -> Result<(), MetadataError> {
        let local = self.local_location()?;
        let _lock = files::lock(Path::new(&local.paths.versions)).await?;
        let Some(current) = local.current(&self.stream).await? else { return Ok(()) };
        let (version, _) = next_names([Some(&current), None]);
        let manifest = self.manifest(&current).await?;
        local.write(&version, &StreamMetadata { retention, ..current.metadata }, manifest.as_deref()).await
    }

    /// Commits `metadata` to the data root only, without accessing the copy.
    ///
    /// The version number also exceeds that of `after`, because versions are pruned by number, possibly by a delayed
    /// former owner.
    ///
    /// # Errors
    /// Fails if the data root cannot be written.
    pub(crate) async fn commit_local(
        &self,
        mut metadata: StreamMetadata,
        manifest: StatisticsManifestUpdate,
        after: Option<&MetadataVersion>,
    ) -> Result<MetadataVersion, MetadataError> {
        let local = self.local_location()?;
        let _lock = files::lock(Path::new(&local.paths.versions)).await?;
        let (version, manifest_name) = next_names([local.current(&self.stream).await?.as_ref(), after]);
        let bytes = match manifest {
            StatisticsManifestUpdate::Replace(bytes) => Some(bytes),
            StatisticsManifestUpdate::Keep | StatisticsManifestUpdate::Clear => None,
        };
        metadata.manifest = bytes.as_ref().map(|_| manifest_name);
        local.write(&version, &metadata, bytes.as_deref()).await?;
        Ok(MetadataVersion { source: local.paths.in_versions_dir(&version), version: Some(version), metadata })
    }

    /// Rewrites the data root's unversioned duplicates of the metadata and the manifest, if a crash left them out of
    /// date.
    pub(crate) async fn repair_local(&self, current: &MetadataVersion) -> Result<(), MetadataError> {
        let local = self.local_location()?;
        let _lock = files::lock(Path::new(&local.paths.versions)).await?;
        local.write_plain_copies(&current.metadata, self.manifest(current).await?.as_deref()).await
    }

    /// Propagates the data root's current stream metadata version to its unversioned duplicates and to the copy next to
    /// the tables.
    ///
    /// # Errors
    /// Fails if a location cannot be read or written.
    pub(crate) async fn sync_copies(&self) -> Result<(), MetadataError> {
        let local = self.local_location()?;
        let Some(_lock) = files::lock_if_exists(Path::new(&local.paths.versions)).await? else { return Ok(()) };
        match local.current(&self.stream).await? {
            Some(current) => self.sync_copies_locked(&local, &current).await,
            None => Ok(()),
        }
    }

    /// Overwrites the metadata copy next to the tables with `current`, the first version of a new epoch, whatever the
    /// copy contains.
    ///
    /// # Errors
    /// [`MetadataError::Fenced`], [`MetadataError::Conflict`] after a concurrent commit, or an I/O error.
    pub(crate) async fn take_over_copy(&self, current: &MetadataVersion) -> Result<(), MetadataError> {
        let copy = self.pinned_copy(&current.metadata).await?;
        self.check_epoch(&current.metadata).await?;
        let (Some(copy), Some(version)) = (copy, &current.version) else { return Ok(()) };
        copy.write(version, &current.metadata, self.manifest(current).await?.as_deref()).await
    }

    async fn sync_copies_locked(
        &self,
        local: &MetadataLocation<'_>,
        current: &MetadataVersion,
    ) -> Result<(), MetadataError> {
        let manifest = self.manifest(current).await?;
        local.write_plain_copies(&current.metadata, manifest.as_deref()).await?;
        let Some((copy, existing)) = self.copy_to_replace(&current.metadata).await? else { return Ok(()) };
        // Rewrite the metadata copy next to the tables if its version file name differs, even if the contents are
        // equal, because the check for an outdated data root compares versions by name.
        if existing.is_some_and(|existing| existing.metadata == current.metadata && existing.version == current.version)
        {
            copy.write_plain_copies(&current.metadata, manifest.as_deref()).await?;
        } else if let Some(version) = &current.version {
            copy.write(version, &current.metadata, manifest.as_deref()).await?;
        }
        match current.metadata.bucket_prefix() {
            Some(_) => Ok(()),
            None => local.copy_holes(&copy).await,
        }
    }

    /// Returns the location of the metadata copy next to the tables. In a bucket the version hint is read once: later
    /// reads use that version, and writes compare-and-swap against it.
    async fn pinned_copy(&self, metadata: &StreamMetadata) -> Result<Option<MetadataLocation<'_>>, MetadataError> {
        let Some(prefix) = metadata.bucket_prefix() else {
            let Some(directory) = metadata.external_directory().filter(|_| metadata.has_copy(&self.root)) else {
                return Ok(None);
            };
            check_mounted(&directory)?;
            return self.location_in_dir(&files::metadata_copy_dir(&directory, &metadata.stream_id)).map(Some);
        };
        let location = self.location_at_prefix(prefix)?;
        let hint = location
            .backend
            .get(&location.paths.hint)
            .await?
            .map_or(VersionHintPrecondition::Missing, VersionHintPrecondition::Bytes);
        Ok(Some(MetadataLocation { hint, ..location }))
    }

    /// Reads a file from the versions directory that `current` came from. Returns its URI and, if it exists, its bytes.
    pub(crate) async fn read_sidecar(
        &self,
        current: &MetadataVersion,
        name: &str,
    ) -> Result<(String, Option<Vec<u8>>), MetadataError> {
        let directory = current.directory();
        let backend = if directory.contains("://") { self.bucket()? } else { &LocalDiskBackend };
        let uri = match current.version {
            Some(_) => format!("{directory}/{name}"),
            None => MetadataPaths::new(directory, &self.stream).in_versions_dir(name),
        };
        let bytes = backend.get(&uri).await?;
        Ok((uri, bytes))
    }

    /// Syncs the versions directory, because the process that wrote the current version may have crashed before making
    /// it durable.
    ///
    /// # Errors
    /// Fails if the fsync fails.
    pub(crate) fn fsync_local(&self) -> Result<(), MetadataError> {
        let versions = PathBuf::from(self.local_location()?.paths.versions);
        if may_exist(&versions) { files::sync_directory(&versions) } else { Ok(()) }
    }

    pub(crate) fn local_location(&self) -> Result<MetadataLocation<'static>, MetadataError> {
        self.location_in_dir(&self.root.join(&self.stream))
    }

    pub(crate) fn location_in_dir(&self, directory: &Path) -> Result<MetadataLocation<'static>, MetadataError> {
        let text = directory
            .to_str()
            .ok_or_else(|| MetadataError::InvalidDataRoot { root: directory.to_owned(), reason: "is not UTF-8" })?;
        Ok(MetadataLocation {
            backend: &LocalDiskBackend,
            paths: MetadataPaths::new(text, &self.stream),
            hint: VersionHintPrecondition::Any,
        })
    }

    pub(crate) fn location_at_prefix(&self, prefix: &str) -> Result<MetadataLocation<'_>, MetadataError> {
        let (backend, directory) = self.backend_for_prefix(prefix)?;
        Ok(MetadataLocation {
            backend,
            paths: MetadataPaths::new(directory, &self.stream),
            hint: VersionHintPrecondition::Any,
        })
    }

    /// Returns the backend for a prefix, and the prefix in the form that backend expects.
    pub(crate) fn backend_for_prefix<'a>(
        &self,
        prefix: &'a str,
    ) -> Result<(&dyn MetadataBackend, &'a str), MetadataError> {
        let prefix = prefix.trim_end_matches('/');
        if is_s3_uri(prefix) {
            return Ok((self.bucket()?, prefix));
        }
        Ok((&LocalDiskBackend, prefix.strip_prefix("file://").unwrap_or(prefix)))
    }

    pub(crate) fn bucket(&self) -> Result<&dyn MetadataBackend, MetadataError> {
        self.bucket.as_deref().ok_or_else(|| MetadataError::NoObjectStore { stream: self.stream.clone() })
    }
}

/// Returns the file names of the next metadata version and its statistics manifest, numbered above both versions in
/// `before`.
fn next_names(before: [Option<&MetadataVersion>; 2]) -> (String, String) {
    let highest = before.into_iter().flatten().filter_map(MetadataVersion::number).max().unwrap_or(0);
    files::version_names(highest.saturating_add(1))
}
