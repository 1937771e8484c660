//! Finds and reads the metadata of a published stream (docs/internals/storage-format.md#stream-metadata).

use std::ops::Range;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use streamcast_proto::{EmptyOffsetRange, is_s3_uri, json, percent_decode};
use streamcast_store::{ObjectStoreClient, StoreError};
use streamcast_table::{OffsetHolesFile, StreamMetadata, TableError};

/// A published stream is unreadable or incomplete.
#[derive(Debug, thiserror::Error)]
pub(super) enum PublishedReadError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Table(#[from] TableError),
    #[error("{uri} is invalid: {reason}")]
    Invalid { uri: String, reason: String },
    #[error("no stream metadata is there; a file:// URI is readable only on the broker's machine")]
    NoMetadata,
    #[error("{0} is missing")]
    Missing(String),
    #[error("log {log:?} has no rows from offset {} to {}", offsets.start, offsets.end)]
    RowsMissing { log: String, offsets: Range<i64> },
    #[error("log {0:?} is finished, but the metadata names no successor")]
    StaleMetadata(String),
    #[error("its metadata keeps changing")]
    Conflict,
}

#[derive(Deserialize)]
struct PublishedOwnership {
    stream_id: String,
    state: String,
}

/// The directory with the metadata versions and the holes of one stream.
pub(super) struct MetadataDirectory<'a> {
    store: &'a ObjectStoreClient,
    uri: String,
}

impl<'a> MetadataDirectory<'a> {
    /// Resolves the URI of a version hint or of a plain copy, as in a greeting, where a local path is percent-encoded.
    pub(super) fn at(store: &'a ObjectStoreClient, uri: &str) -> Result<Self, PublishedReadError> {
        let directory = uri.strip_suffix("/version-hint.text").or_else(|| uri.strip_suffix(".json"));
        let directory = directory
            .filter(|directory| directory.ends_with(".metadata"))
            .ok_or_else(|| invalid(uri, "expected NAME.metadata/version-hint.text or NAME.metadata.json"))?;
        let is_encoded = directory.starts_with("file://");
        let uri = if is_encoded { percent_decode(directory.as_bytes(), false) } else { directory.to_owned() };
        Ok(Self { store, uri })
    }

    /// Returns the directory of the stream, which contains this one.
    pub(super) fn base(&self) -> &str {
        self.uri.rsplit_once('/').map_or("", |(base, _)| base)
    }

    /// Finds and reads the metadata in `base`, the directory of `stream`. Returns `None` if there is no such stream.
    pub(super) async fn find(
        store: &'a ObjectStoreClient,
        base: &str,
        stream: &str,
    ) -> Result<Option<(Self, StreamMetadata)>, PublishedReadError> {
        let directory = Self { store, uri: format!("{base}/{stream}.metadata") };
        if let Some(metadata) = directory.current().await? {
            return Ok(Some((directory, metadata)));
        }
        if is_s3_uri(base) {
            return Ok(None);
        }
        // A local prefix that is not a data root has a copy, in a directory named after the owner's stream.
        let owner = read_json::<PublishedOwnership>(store, &format!("{base}/.ownership")).await?;
        let Some(owner) = owner.filter(|owner| owner.state != "deleted") else { return Ok(None) };
        let directory = Self { store, uri: format!("{base}/.documents-{}/{stream}.metadata", owner.stream_id) };
        let metadata = directory.current().await?.ok_or_else(|| PublishedReadError::Missing(directory.uri.clone()))?;
        Ok(Some((directory, metadata)))
    }

    /// Reads the version that the hint names, or the plain copy if there is no hint.
    pub(super) async fn current(&self) -> Result<Option<StreamMetadata>, PublishedReadError> {
        let hint = self.store.get(&format!("{}/version-hint.text", self.uri)).await?;
        let uri = match &hint {
            Some(version) => format!("{}/{}", self.uri, String::from_utf8_lossy(version).trim()),
            None => format!("{}.json", self.uri),
        };
        let Some(bytes) = self.store.get(&uri).await? else {
            return if hint.is_some() { Err(PublishedReadError::Missing(uri)) } else { Ok(None) };
        };
        let text = str::from_utf8(&bytes).map_err(|error| invalid(&uri, error))?;
        StreamMetadata::parse(text).map(Some).map_err(|reason| invalid(&uri, reason))
    }

    /// Reads the erased and skipped offsets of the stream, in ascending order.
    pub(super) async fn holes(&self, metadata: &StreamMetadata) -> Result<Vec<EmptyOffsetRange>, PublishedReadError> {
        let uri = format!("{}/holes.json", self.uri);
        let Some(bytes) = self.store.get(&uri).await? else { return Ok(Vec::new()) };
        let file = OffsetHolesFile::parse(&bytes).map_err(|reason| invalid(&uri, reason))?;
        if file.stream_id != metadata.stream_id {
            return Err(invalid(&uri, format_args!("it belongs to stream {}", file.stream_id)));
        }
        Ok(file.holes)
    }
}

async fn read_json<T: DeserializeOwned>(store: &ObjectStoreClient, uri: &str) -> Result<Option<T>, PublishedReadError> {
    let bytes = store.get(uri).await?;
    bytes.map(|bytes| json::deserialize(&bytes).map_err(|error| invalid(uri, error))).transpose()
}

pub(super) fn invalid(uri: &str, reason: impl ToString) -> PublishedReadError {
    PublishedReadError::Invalid { uri: uri.to_owned(), reason: reason.to_string() }
}
