//! Stores the ownership record as `<prefix>/<stream>/.ownership`, in a bucket or a directory.

use std::fs::File;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use streamcast_proto::{is_s3_uri, json};
use streamcast_store::{check_mounted, put_file_if_absent};
use streamcast_sys::{failpoint, nofollow_options};
use streamcast_table::{OwnerFencingToken, StreamMetadata};

use super::identity::{file_identity, this_root};
use super::protocol::{OwnershipStore, Takeover};
use super::record::{OwnershipRecord, OwnershipState};
use crate::TableLocations as _;
use crate::metadata::{MetadataBackend, MetadataError, MetadataStore, files};

/// File name of the ownership record. It cannot collide with a log name.
pub(crate) const OWNERSHIP_FILE: &str = ".ownership";

/// The ownership record at one table location. Access to a directory blocks.
#[derive(Debug)]
pub(crate) struct OwnershipFile<'a> {
    backend: &'a dyn MetadataBackend,
    /// Object URI or local path.
    path: String,
}

/// The content of an ownership file.
#[derive(Serialize, Deserialize)]
struct StoredRecord {
    #[serde(flatten)]
    record: OwnershipRecord,
    /// Identity of the directory that the file was written to; empty in a bucket.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    directory: String,
}

impl OwnershipFile<'_> {
    fn directory_identity(&self) -> Result<String, MetadataError> {
        let directory = Path::new(&self.path).parent().filter(|_| !is_s3_uri(&self.path));
        directory.map_or(Ok(String::new()), file_identity)
    }

    fn parse(&self, bytes: &[u8]) -> Result<OwnershipRecord, MetadataError> {
        let corrupt = |error| MetadataError::Corrupt { path: PathBuf::from(&self.path), reason: format!("{error}") };
        let StoredRecord { record, directory } = json::deserialize(bytes).map_err(corrupt)?;
        Ok(OwnershipRecord { is_copy: directory != self.directory_identity()?, ..record })
    }

    /// Locks a local record against other processes. The lock is on the file that the next write replaces, so the
    /// caller must read the record again.
    fn lock(&self) -> Result<Option<File>, MetadataError> {
        if is_s3_uri(&self.path) {
            return Ok(None);
        }
        match nofollow_options().write(true).open(&self.path).and_then(|file| file.lock().map(|()| file)) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            locked => locked.map(Some).map_err(|source| MetadataError::Io {
                action: "lock",
                path: PathBuf::from(&self.path),
                source,
            }),
        }
    }

    /// Deletes the record.
    pub(crate) async fn delete(&self) -> Result<(), MetadataError> {
        self.backend.delete(&self.path).await
    }
}

impl OwnershipStore for OwnershipFile<'_> {
    async fn read(&self) -> Result<Option<OwnershipRecord>, MetadataError> {
        self.backend.get(&self.path).await?.map(|bytes| self.parse(&bytes)).transpose()
    }

    async fn swap(&self, expected: Option<&OwnershipRecord>, new: &OwnershipRecord) -> Result<bool, MetadataError> {
        let new = StoredRecord { record: new.clone(), directory: self.directory_identity()? };
        let (new, path) = (serde_json::json!(new).to_string().into_bytes(), Path::new(&self.path));
        let is_written = match expected {
            None if is_s3_uri(&self.path) => self.backend.compare_and_swap(&self.path, None, new).await?,
            None => {
                path.parent().map_or(Ok(()), check_mounted)?;
                put_file_if_absent(path, &new)?
            }
            Some(expected) => {
                let _lock = self.lock()?;
                let Some(bytes) = self.backend.get(&self.path).await? else { return Ok(false) };
                self.parse(&bytes)? == *expected && self.backend.compare_and_swap(&self.path, Some(&bytes), new).await?
            }
        };
        failpoint("ownership record written");
        Ok(is_written)
    }
}

impl MetadataStore {
    /// Returns the ownership record beside the stream's tables.
    ///
    /// # Errors
    /// Fails if the tables are in a bucket and no object store is configured.
    pub(crate) fn ownership(&self, metadata: &StreamMetadata) -> Result<OwnershipFile<'_>, MetadataError> {
        self.ownership_at(&metadata.ownership_prefix())
    }

    /// Like [`MetadataStore::ownership`], for the location `<prefix>/<stream>`.
    pub(crate) fn ownership_at(&self, location: &str) -> Result<OwnershipFile<'_>, MetadataError> {
        let (backend, directory) = self.backend_for_prefix(location)?;
        Ok(OwnershipFile { backend, path: format!("{directory}/{OWNERSHIP_FILE}") })
    }

    /// The epoch check of a metadata commit or a table creation.
    ///
    /// # Errors
    /// [`MetadataError::Fenced`], or a read error.
    pub(crate) async fn check_epoch(&self, ours: &StreamMetadata) -> Result<(), MetadataError> {
        match self.ownership(ours)?.read().await? {
            Some(record) if record.fences(&ours.stream_id, ours.owner.as_ref()) => {
                Err(MetadataError::Fenced { stream: self.stream.clone(), owner: record.describe(&ours.stream_id) })
            }
            _ => Ok(()),
        }
    }

    /// Makes this data root the owner of a stream at a table location that the stream has not used before, and sets
    /// `metadata.owner`. `issued_through` is the offset before that of the stream's next row. Call this before writing
    /// tables or committing `metadata`. An interrupted call can be repeated, also with another stream UUID.
    ///
    /// # Errors
    /// [`MetadataError::TableExists`] if another data root owns the location, or a read or write error.
    pub(crate) async fn start_ownership(
        &self,
        metadata: &mut StreamMetadata,
        issued_through: i64,
    ) -> Result<(), MetadataError> {
        let (this, store) = (this_root(&self.root)?, self.ownership(metadata)?);
        let known_epoch = metadata.owner.as_ref().map_or(0, |owner| owner.epoch);
        self.record_location(metadata).await?;
        metadata.external_directory().map_or(Ok(()), |directory| files::make_directory(&directory))?;
        if !metadata.has_external_record(&self.root) {
            metadata.owner = Some(OwnerFencingToken { epoch: known_epoch + 1, ..this });
            return Ok(());
        }
        let record = store.read().await?;
        let live = record.as_ref().filter(|record| record.state != OwnershipState::Deleted);
        // An earlier leader of the replication group may have been lost while it created this stream.
        let is_inherited = live
            .zip(this.leader.as_ref())
            .is_some_and(|(record, leader)| record.stream_id == metadata.stream_id && leader.succeeds(&record.owner));
        if !is_inherited && live.is_some_and(|record| record.owner.holder != this.holder) {
            let published = metadata.ownership_prefix();
            return Err(MetadataError::TableExists { stream: self.stream.clone(), published });
        }
        let takeover = Takeover {
            stream: &self.stream,
            stream_id: &metadata.stream_id,
            known_epoch,
            known_end: issued_through + 1,
            gap: 0,
            trusts_release: true,
            force: is_inherited,
            state: OwnershipState::Active,
        };
        let mut new = takeover.plan(&this, record.as_ref())?;
        new.issued_through = issued_through;
        if !store.swap(record.as_ref(), &new).await? {
            return Err(MetadataError::Conflict { stream: self.stream.clone() });
        }
        metadata.owner = Some(new.owner);
        Ok(())
    }
}

/// Returns the directory of the metadata copy in the local table directory `directory`, or `None` if no stream uses
/// it. Without a readable ownership record, as after an earlier release, this is the only copy present.
///
/// # Errors
/// Fails on an I/O error.
pub(crate) fn owner_copy_dir(directory: &Path) -> Result<Option<PathBuf>, MetadataError> {
    let record = files::read(&directory.join(OWNERSHIP_FILE))?;
    if let Some(record) = record.and_then(|bytes| json::deserialize::<OwnershipRecord>(&bytes).ok()) {
        let is_live = record.state != OwnershipState::Deleted;
        return Ok(is_live.then(|| files::metadata_copy_dir(directory, &record.stream_id)));
    }
    let mut names = files::list_names(directory)?;
    names.retain(|name| name.starts_with(files::COPY_DIR_PREFIX));
    Ok(names.first().filter(|_| names.len() == 1).map(|name| directory.join(name)))
}
