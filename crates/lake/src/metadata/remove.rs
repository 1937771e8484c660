//! Removes the metadata copy of a deleted stream.

use streamcast_sys::{failpoint, remove_durable};
use streamcast_table::StreamMetadata;

use super::error::MetadataError;
use super::store::MetadataStore;
use super::{files, holes_file};
use crate::TableLocations as _;

impl MetadataStore {
    /// Deletes the metadata copy next to the stream's tables. In a bucket the hint and the current version go last, so
    /// an interrupted call can be repeated.
    ///
    /// # Errors
    /// Fails on an I/O or object store error.
    pub(crate) async fn remove_copy(&self, metadata: &StreamMetadata) -> Result<(), MetadataError> {
        let Some(prefix) = metadata.bucket_prefix() else {
            let Some(directory) = metadata.external_directory() else { return Ok(()) };
            let path = files::metadata_copy_dir(&directory, &metadata.stream_id);
            // Releases without ownership records reserved the directory with this file.
            files::delete(&directory.join(".claim"))?;
            let removed = remove_durable(&path, std::fs::remove_dir_all);
            return removed.map_err(|source| MetadataError::Io { action: "delete", path, source });
        };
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
}
