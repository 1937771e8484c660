//! Recovers the field ids of a migrated stream whose metadata was lost.

use streamcast_table::LiveLogMetadata;

use super::backend::{LocalDiskBackend, MetadataBackend};
use super::error::MetadataError;

/// Gives `live` the field ids of its table, if that exists. `bucket` is needed for a table in a bucket.
pub(super) async fn adopt_field_ids(
    live: &mut LiveLogMetadata,
    bucket: Option<&dyn MetadataBackend>,
) -> Result<(), MetadataError> {
    let location = live.table();
    let (backend, table): (&dyn MetadataBackend, _) = match (location.strip_prefix("file://"), bucket) {
        (Some(path), _) => (&LocalDiskBackend, path),
        (None, Some(bucket)) => (bucket, location.as_str()),
        (None, None) => return Ok(()),
    };
    let Some(hint) = backend.get(&format!("{table}/metadata/version-hint.text")).await? else { return Ok(()) };
    let version = format!("{table}/metadata/{}.metadata.json", String::from_utf8_lossy(&hint).trim());
    if let Some(metadata) = backend.get(&version).await? {
        live.adopt_field_ids(&metadata);
    }
    Ok(())
}
