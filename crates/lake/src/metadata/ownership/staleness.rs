//! Detects a stale data root by comparing its metadata with the copy next to the tables. The copy survives the loss of
//! the data root and records what happened after a backup was taken.

use std::path::Path;

use super::directory_claim::{claimant_copy_dir, metadata_copy_dir};
use super::relocation::has_table;
use crate::metadata::error::MetadataError;
use crate::metadata::files;
use crate::metadata::location::check_owner;
use crate::metadata::model::StreamMetadata;
use crate::metadata::retention_policy::RetentionPolicy;
use crate::metadata::store::{MetadataStore, MetadataVersion};

/// Result of comparing a data root's stream metadata with the copy next to the tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MetadataStaleness {
    /// The metadata copy next to the tables shows no change that the data root lacks.
    UpToDate,
    /// The data root is an outdated backup: the metadata copy next to the tables shows that its live log was since
    /// migrated or retired.
    LogEnded,
    /// The data root is an outdated backup: the metadata copy next to the tables records an erasure at this offset,
    /// which the data root has not assigned yet.
    UnknownErasure(i64),
    /// The metadata copy next to the tables has a newer retention policy.
    RetentionChanged(RetentionPolicy),
}

impl MetadataStore {
    /// Reads the metadata copy next to the stream's tables, falling back to its plain copy. In a bucket the result may
    /// belong to another stream. A corrupt local copy counts as absent.
    ///
    /// # Errors
    /// Fails if the bucket is unreachable, or a file is unreadable or corrupt.
    pub(crate) async fn read_copy(&self, metadata: &StreamMetadata) -> Result<Option<MetadataVersion>, MetadataError> {
        match metadata.bucket_prefix() {
            Some(prefix) => self.location_at_prefix(prefix)?.current_or_plain(&self.stream).await,
            None => self.read_local_copy(metadata).await,
        }
    }

    pub(crate) async fn read_local_copy(
        &self,
        metadata: &StreamMetadata,
    ) -> Result<Option<MetadataVersion>, MetadataError> {
        let Some(directory) = metadata.external_directory() else { return Ok(None) };
        ignore_corrupt_metadata(
            self.location_in_dir(&metadata_copy_dir(&directory, &metadata.stream_id))?
                .current_or_plain(&self.stream)
                .await,
        )
    }

    /// Reads the metadata copy of the stream that has claimed `directory`.
    ///
    /// # Errors
    /// Fails if a file is unreadable or corrupt.
    pub(crate) async fn read_claimant_copy(&self, directory: &Path) -> Result<Option<MetadataVersion>, MetadataError> {
        let Some(copy) = claimant_copy_dir(directory)? else { return Ok(None) };
        self.location_in_dir(&copy)?.current(&self.stream).await
    }

    /// Checks that the table location still belongs to this stream and data root, using the metadata copy and, for a
    /// local directory, its `.claim` file.
    ///
    /// The Iceberg table is not consulted: a new owner may not have created one for this log, or may have deleted the
    /// stream.
    ///
    /// # Errors
    /// [`MetadataError::Fenced`], [`MetadataError::StreamReplaced`], [`MetadataError::DeletedByNewOwner`], or an object
    /// store error.
    pub(crate) async fn check_location_owner(&self, ours: &StreamMetadata) -> Result<(), MetadataError> {
        match self.own_copy(ours).await {
            Ok(Some(copy)) => check_owner(&copy.metadata, ours),
            Ok(None) | Err(MetadataError::Io { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Reads this stream's metadata copy. Returns `None` if the copy is missing or corrupt.
    async fn own_copy(&self, ours: &StreamMetadata) -> Result<Option<MetadataVersion>, MetadataError> {
        let replaced = || MetadataError::StreamReplaced { location: ours.live_log.table() };
        // Ignore an unreadable `.claim` file: the UUID in the metadata copy can still show that another stream now uses
        // the table directory.
        if matches!(ours.is_claimed_by_other(&self.root), Ok(true)) {
            return Err(replaced());
        }
        match self.read_copy(ours).await {
            Ok(Some(copy)) if copy.metadata.stream_id != ours.stream_id => Err(replaced()),
            // An unversioned metadata file alone does not prove ownership: this data root may have written it late,
            // after a new owner deleted the stream. Check for a deletion tombstone.
            Ok(Some(copy)) if copy.version.is_none() => self.check_not_deleted(ours).await.map(|()| Some(copy)),
            Ok(Some(copy)) => Ok(Some(copy)),
            Err(
                error @ (MetadataError::Store(_) | MetadataError::Io { .. } | MetadataError::UnsupportedFormat { .. }),
            ) => Err(error),
            _ if ours.has_copy(&self.root) => self.check_not_deleted(ours).await.map(|()| None),
            _ => Ok(None),
        }
    }

    /// Checks whether the data root's stream metadata is older than the copy next to the tables. `end` is the next
    /// offset the data root will assign. A corrupt copy or a newer owner is not reported here; the next metadata write
    /// detects both.
    ///
    /// # Errors
    /// [`MetadataError::StreamReplaced`], [`MetadataError::DeletedByNewOwner`], or a read error.
    pub(crate) async fn staleness(&self, ours: &MetadataVersion, end: i64) -> Result<MetadataStaleness, MetadataError> {
        let Some(copy) = self.own_copy(&ours.metadata).await? else { return Ok(MetadataStaleness::UpToDate) };
        let (local_metadata, other) = (&ours.metadata, &copy.metadata);
        Ok(if check_owner(other, local_metadata).is_err() {
            MetadataStaleness::UpToDate
        } else if local_metadata.live_log_ended_in(other) {
            MetadataStaleness::LogEnded
        } else if let Some(last) = ignore_corrupt_metadata(self.read_holes(&copy).await)?
            .and_then(|holes| holes.end())
            .filter(|last| *last > end)
        {
            MetadataStaleness::UnknownErasure(last - 1)
        } else if other.retention != local_metadata.retention && self.is_copy_newer(&copy, ours).await? {
            MetadataStaleness::RetentionChanged(other.retention)
        } else {
            MetadataStaleness::UpToDate
        })
    }

    /// Whether the data root contains a metadata version in which the live `log` has a successor. Used for streams
    /// without a metadata copy.
    ///
    /// Copying a backup over the data root rewinds the hint but leaves newer versions. A crash before the hint is
    /// written leaves one too, so the version counts only with evidence written after the hint: the retired mark on the
    /// table of `log` (`is_marked`), or the table of a later log.
    ///
    /// # Errors
    /// Fails if the data root cannot be read.
    pub(crate) async fn has_newer_local_version(&self, log: &str, is_marked: bool) -> Result<bool, MetadataError> {
        let local = self.local_location()?;
        let Some(ours) = ignore_corrupt_metadata(local.current(&self.stream).await)? else { return Ok(false) };
        let local_metadata = &ours.metadata;
        if local_metadata.retirement.is_some() || local_metadata.live_log.name != log {
            return Ok(false);
        }
        let mut later = local.list_files().await?;
        // Also examine other metadata versions with the same number as the current one. A startup from a backup can
        // commit a version that reuses the number of a newer one.
        let lowest = Some(ours.number().unwrap_or(0));
        later.retain(|name| files::version_number(name) >= lowest && ours.version.as_ref() != Some(name));
        for name in later {
            let Some(bytes) = local.read_file(&name).await? else { continue };
            let Ok(other) = StreamMetadata::parse(&String::from_utf8_lossy(&bytes)) else { continue };
            if other.stream_id == local_metadata.stream_id
                && other.owner == local_metadata.owner
                && local_metadata.is_older_than(&other.live_log.name)
                && (is_marked
                    || other.tables().any(|(prefix, log)| local_metadata.is_older_than(log) && has_table(prefix, log)))
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether `copy` was written after the data root's version `own`. Either may have been restored from a backup.
    ///
    /// # Errors
    /// Fails if the versions cannot be listed.
    pub(crate) async fn is_copy_newer(
        &self,
        copy: &MetadataVersion,
        own: &MetadataVersion,
    ) -> Result<bool, MetadataError> {
        let (other, local_metadata) = (&copy.metadata, &own.metadata);
        if local_metadata.live_log_ended_in(other) || other.live_log_ended_in(local_metadata) {
            return Ok(local_metadata.live_log_ended_in(other));
        }
        // If the two metadata versions have different owners, compare the owners' restore times instead of version
        // numbers: two restores can continue from the same number, and older releases restarted at 1.
        if other.owner != local_metadata.owner {
            return Ok(
                other.owner.as_ref().map(|owner| &owner.at) >= local_metadata.owner.as_ref().map(|owner| &owner.at)
            );
        }
        let Some(version) = self.version_of(copy).await? else { return Ok(false) };
        // Compare metadata versions by file name, not by number, because the data root has versions that are never
        // written to the copy next to the tables.
        let names = files::list_names(Path::new(own.directory()))?;
        let oldest = names.iter().filter_map(|name| files::version_number(name)).min();
        Ok(!names.contains(&version) && files::version_number(&version) > oldest)
    }

    /// Returns the file name of the metadata version `current`. If it was read from the unversioned duplicate because
    /// the version hint was unusable, it is assumed to equal the newest version.
    async fn version_of(&self, current: &MetadataVersion) -> Result<Option<String>, MetadataError> {
        if current.version.is_some() {
            return Ok(current.version.clone());
        }
        let location = self.location_at_prefix(current.directory())?;
        let versions = location.list_files().await?.into_iter().filter(|name| files::version_number(name).is_some());
        Ok(versions.max_by_key(|name| files::version_number(name)))
    }
}

/// Maps a corrupt or mismatched metadata file to `None`, for reads of an optional copy.
///
/// # Errors
/// Passes on all other errors of `read`.
pub(crate) fn ignore_corrupt_metadata<T>(read: Result<Option<T>, MetadataError>) -> Result<Option<T>, MetadataError> {
    read.or_else(|error| {
        if matches!(error, MetadataError::Corrupt { .. } | MetadataError::StreamMismatch { .. }) {
            Ok(None)
        } else {
            Err(error)
        }
    })
}
