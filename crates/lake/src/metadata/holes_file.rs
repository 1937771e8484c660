//! `holes.json`: the offsets of a stream that hold no rows, and the erasures that caused them
//! (docs/internals/storage-format.md#holes).
//!
//! The file is stored in the versions directory of each metadata location and is replaced atomically.

use streamcast_sys::failpoint;
use streamcast_table::{OffsetHolesFile, StreamMetadata};

use super::error::MetadataError;
use super::format_version::FormatVersionField;
use super::location::MetadataLocation;
use super::store::{MetadataStore, MetadataVersion};

/// File name within the directory that holds the stream's metadata versions.
pub(crate) const HOLES_FILE: &str = "holes.json";

const FORMAT_FIELD: FormatVersionField =
    FormatVersionField { key: "streamcast_holes", latest: OffsetHolesFile::FORMAT };

impl MetadataStore {
    /// Writes `holes.json` to the data root and the bucket if it has changed. A local metadata copy is updated by
    /// [`MetadataStore::sync_copies`].
    ///
    /// # Errors
    /// Fails if a location cannot be written or another data root has restored the stream.
    pub(crate) async fn write_holes(
        &self,
        metadata: &StreamMetadata,
        holes: &OffsetHolesFile,
    ) -> Result<(), MetadataError> {
        let bytes = holes.to_json().into_bytes();
        let bucket = metadata.bucket_prefix().map(|prefix| self.location_at_prefix(prefix)).transpose()?;
        for location in [self.local_location()?].into_iter().chain(bucket) {
            let previous = location.read_file(HOLES_FILE).await?;
            if location.needs_holes_update(previous.as_deref(), &bytes)? {
                location.check_owner(metadata).await?;
                // Replace `holes.json` by compare-and-swap, because another data root may have restored the stream and
                // written its own file since the read.
                if !location
                    .backend
                    .compare_and_swap(&location.paths.in_versions_dir(HOLES_FILE), previous.as_deref(), bytes.clone())
                    .await?
                {
                    return Err(MetadataError::Conflict { stream: metadata.stream.clone() });
                }
                failpoint("holes written");
            }
        }
        Ok(())
    }

    /// Reads the `holes.json` stored with `current`. Returns `None` if the file does not exist.
    ///
    /// # Errors
    /// Fails if the file is unreadable, corrupt or belongs to another stream.
    pub(crate) async fn read_holes(&self, current: &MetadataVersion) -> Result<Option<OffsetHolesFile>, MetadataError> {
        let (uri, bytes) = self.read_sidecar(current, HOLES_FILE).await?;
        let Some(bytes) = bytes else { return Ok(None) };
        let path = std::path::PathBuf::from(&uri);
        let holes = OffsetHolesFile::parse(&bytes).map_err(|reason| {
            FORMAT_FIELD
                .newer_format_error(&uri, &bytes)
                .unwrap_or_else(|| MetadataError::Corrupt { path: path.clone(), reason })
        })?;
        let (found, recorded) = (&holes.stream_id, &current.metadata.stream_id);
        if found != recorded {
            let (found, recorded) = (format!("{found:?}"), format!("{recorded:?}"));
            return Err(MetadataError::StreamMismatch { path, field: "stream_id", found, recorded });
        }
        Ok(Some(holes))
    }
}

impl MetadataLocation<'_> {
    /// Whether the `existing` holes file differs from `bytes`. Fails if it has a newer format, which must not be
    /// overwritten.
    fn needs_holes_update(&self, existing: Option<&[u8]>, bytes: &[u8]) -> Result<bool, MetadataError> {
        match existing {
            Some(existing) if existing == bytes => Ok(false),
            existing => existing
                .and_then(|existing| FORMAT_FIELD.newer_format_error(&self.paths.in_versions_dir(HOLES_FILE), existing))
                .map_or(Ok(true), Err),
        }
    }

    /// Copies this location's `holes.json` to `copy` if they differ.
    pub(crate) async fn copy_holes(&self, copy: &MetadataLocation<'_>) -> Result<(), MetadataError> {
        match self.read_file(HOLES_FILE).await? {
            Some(bytes) if copy.needs_holes_update(copy.read_file(HOLES_FILE).await?.as_deref(), &bytes)? => {
                copy.backend.put(&copy.paths.in_versions_dir(HOLES_FILE), bytes).await
            }
            _ => Ok(()),
        }
    }
}
