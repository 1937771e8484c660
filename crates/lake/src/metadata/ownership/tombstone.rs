//! The tombstone `.deleted-<UUID>`, written when a restored stream is deleted.
//!
//! The former data root may still have the stream. Deleting the tables and the metadata removes the fencing token that
//! kept that root from writing, so the tombstone preserves the token.

use streamcast_proto::json;
use streamcast_table::OwnerFencingToken;

use crate::metadata::backend::MetadataBackend;
use crate::metadata::error::MetadataError;
use crate::metadata::model::StreamMetadata;
use crate::metadata::store::MetadataStore;

/// Name prefix of the tombstone in `<prefix>/<stream>`; the stream's UUID follows. It cannot collide with a log name.
const TOMBSTONE_PREFIX: &str = ".deleted-";

impl MetadataStore {
    /// Writes a tombstone with the stream's fencing token, if it has one. An existing tombstone is kept, so a former
    /// owner cannot overwrite it.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub(crate) async fn write_tombstone(&self, metadata: &StreamMetadata) -> Result<(), MetadataError> {
        let Some(owner) = &metadata.owner else { return Ok(()) };
        let (backend, path) = self.tombstone_path(metadata)?;
        backend.compare_and_swap(&path, None, serde_json::json!(owner).to_string().into_bytes()).await.map(drop)
    }

    /// Removes the tombstone when a deleted stream is restored and so has an owner again.
    pub(crate) async fn remove_tombstone(&self, metadata: &StreamMetadata) -> Result<(), MetadataError> {
        let (backend, path) = self.tombstone_path(metadata)?;
        backend.delete(&path).await
    }

    /// Fails if another data root has restored and then deleted the stream. Needed only when the metadata copy has no
    /// current version.
    ///
    /// # Errors
    /// [`MetadataError::DeletedByNewOwner`], or a read error.
    pub(crate) async fn check_not_deleted(&self, ours: &StreamMetadata) -> Result<(), MetadataError> {
        let (backend, path) = self.tombstone_path(ours)?;
        let Some(bytes) = backend.get(&path).await? else { return Ok(()) };
        // Treat the stream as deleted even if the tombstone file is corrupt, because the file's name already contains
        // the stream's UUID.
        let by = json::deserialize::<OwnerFencingToken>(&bytes).ok();
        if by.is_some() && OwnerFencingToken::permits_write(by.as_ref(), ours.owner.as_ref()) {
            return Ok(());
        }
        let by = by.map_or_else(|| "a data root that had restored it".to_owned(), |owner| owner.to_string());
        Err(MetadataError::DeletedByNewOwner { stream: ours.stream.clone(), by, path })
    }

    fn tombstone_path(&self, metadata: &StreamMetadata) -> Result<(&dyn MetadataBackend, String), MetadataError> {
        let (backend, directory) =
            self.backend_for_prefix(metadata.live_log.published.as_deref().unwrap_or_default())?;
        Ok((backend, format!("{directory}/{TOMBSTONE_PREFIX}{}", metadata.stream_id.replace('/', "-"))))
    }
}
