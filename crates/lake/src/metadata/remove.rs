//! Removes the metadata copy of a deleted stream from its bucket.

use streamcast_proto::is_s3_uri;
use streamcast_sys::failpoint;
use streamcast_table::OwnerFencingToken;

use super::error::MetadataError;
use super::model::StreamMetadata;
use super::store::{MetadataStore, MetadataVersion};
use super::{files, holes_file};

impl MetadataStore {
    /// Deletes the stream's metadata files under a bucket `prefix`, unless they belong to another stream or owner. The
    /// hint and the current version go last, so an interrupted call can be repeated.
    ///
    /// # Errors
    /// Fails on an object store error.
    pub(crate) async fn remove_bucket_copy(
        &self,
        prefix: &str,
        metadata: &StreamMetadata,
    ) -> Result<(), MetadataError> {
        if !is_s3_uri(prefix) || !self.owns_prefix(prefix, metadata).await? {
            return Ok(());
        }
        let location = self.location_at_prefix(prefix)?;
        let current = match self.current_at_prefix(prefix).await {
            // Tolerate corrupt metadata: a delayed write of the version hint file can name a version that an earlier
            // deletion attempt already removed.
            Err(MetadataError::Corrupt { .. }) => None,
            current => current?.and_then(|current| current.version),
        };
        let names = location.list_files().await?;
        let is_metadata_file = |name: &&String| {
            files::version_number(name).is_some()
                || files::manifest_number(name).is_some()
                || *name == holes_file::HOLES_FILE
        };
        for name in names.iter().filter(is_metadata_file).filter(|name| Some(*name) != current.as_ref()) {
            location.delete_file(name).await?;
        }
        failpoint("remove: older metadata versions deleted");
        location.delete_plain().await?;
        failpoint("remove: plain metadata copies deleted");
        location.delete_file(files::VERSION_HINT_FILE).await?;
        failpoint("remove: metadata hint deleted");
        if let Some(version) = current {
            location.delete_file(&version).await?;
        }
        Ok(())
    }

    /// Whether the metadata under `prefix` is absent or belongs to this stream and owner.
    ///
    /// # Errors
    /// Fails if the metadata cannot be read.
    pub(crate) async fn owns_prefix(&self, prefix: &str, metadata: &StreamMetadata) -> Result<bool, MetadataError> {
        let existing = match self.location_at_prefix(prefix)?.current_or_plain(&self.stream).await {
            Ok(None) if !is_s3_uri(prefix) => self.read_local_copy(metadata).await,
            existing => existing,
        };
        // An unversioned metadata file alone may be a delayed write by a former owner, so it does not prove that this
        // stream owns the prefix.
        if matches!(existing, Err(MetadataError::Corrupt { .. }) | Ok(Some(MetadataVersion { version: None, .. })))
            || metadata.has_corrupt_claim()?
        {
            // If another data root has restored and deleted the stream, any files at this prefix belong to a later
            // stream with the same name.
            match self.check_not_deleted(metadata).await {
                Err(MetadataError::DeletedByNewOwner { .. }) => return Ok(false),
                result => result?,
            }
        }
        match existing {
            Ok(existing) => Ok(existing.is_none_or(|MetadataVersion { metadata: existing, .. }| {
                existing.stream_id == metadata.stream_id
                    && OwnerFencingToken::permits_write(existing.owner.as_ref(), metadata.owner.as_ref())
            })),
            Err(MetadataError::StreamMismatch { .. }) => Ok(false),
            // Treat corrupt metadata as this stream's own: an interrupted deletion can leave a version hint file that
            // names a missing version.
            Err(MetadataError::Corrupt { .. }) => Ok(true),
            Err(error) => Err(error),
        }
    }
}
