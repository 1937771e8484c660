//! Detects a stale data root by comparing its metadata with the copy next to the tables. The copy survives the loss of
//! the data root and records what happened after a backup was taken.

use std::path::Path;

use streamcast_proto::RetentionPolicy;
use streamcast_table::{OwnerFencingToken, StreamMetadata};

use super::relocation::has_table;
use crate::TableLocations as _;
use crate::metadata::error::MetadataError;
use crate::metadata::files;
use crate::metadata::location::check_may_replace;
use crate::metadata::store::{MetadataStore, MetadataVersion};
use crate::ownership::store::owner_copy_dir;

/// Result of comparing a data root's stream metadata with the copy next to the tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MetadataStaleness {
    /// The metadata copy next to the tables shows no change that the data root lacks.
    UpToDate,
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

    async fn read_local_copy(&self, metadata: &StreamMetadata) -> Result<Option<MetadataVersion>, MetadataError> {
        let Some(directory) = metadata.external_directory() else { return Ok(None) };
        ignore_corrupt_metadata(
            self.location_in_dir(&files::metadata_copy_dir(&directory, &metadata.stream_id))?
                .current_or_plain(&self.stream)
                .await,
        )
    }

    /// Reads the metadata copy of the stream that owns the table directory `directory`.
    ///
    /// # Errors
    /// Fails if a file is unreadable or corrupt.
    pub(crate) async fn read_owner_copy(&self, directory: &Path) -> Result<Option<MetadataVersion>, MetadataError> {
        let Some(copy) = owner_copy_dir(directory)? else { return Ok(None) };
        self.location_in_dir(&copy)?.current(&self.stream).await
    }

    /// Checks whether the data root's stream metadata is older than the copy next to the tables. `end` is the next
    /// offset the data root will assign. A corrupt copy is not reported here; the next metadata write detects it.
    ///
    /// # Errors
    /// [`MetadataError::Stale`], [`MetadataError::Fenced`], or a read error.
    pub(crate) async fn staleness(&self, ours: &MetadataVersion, end: i64) -> Result<MetadataStaleness, MetadataError> {
        let Some(copy) = ignore_corrupt_metadata(self.read_copy(&ours.metadata).await)? else {
            return Ok(MetadataStaleness::UpToDate);
        };
        check_may_replace(Some(&copy), &ours.metadata)?;
        let holes = ignore_corrupt_metadata(self.read_holes(&copy).await)?;
        if let Some(last) = holes.and_then(|holes| holes.end()).filter(|last| *last > end) {
            let evidence = format!("holes.json has offsets up to {}, but the next here is {end}", last - 1);
            return Err(MetadataError::Stale { stream: self.stream.clone(), evidence });
        }
        let retention = copy.metadata.retention;
        let is_changed = retention != ours.metadata.retention && self.is_copy_newer(&copy, ours).await?;
        Ok(if is_changed { MetadataStaleness::RetentionChanged(retention) } else { MetadataStaleness::UpToDate })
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
        // Two epochs can continue from the same version number, so compare the epochs first.
        let (ours, theirs) = (local_metadata.owner.as_ref(), other.owner.as_ref());
        match (OwnerFencingToken::permits_write(theirs, ours), OwnerFencingToken::permits_write(ours, theirs)) {
            (false, _) => return Ok(true),
            (_, false) => return Ok(false),
            _ => {}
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
