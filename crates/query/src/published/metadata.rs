//! The parts of a stream's metadata that a reader needs (docs/internals/storage-format.md#stream-metadata).

use std::ops::Range;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use streamcast_proto::{EmptyOffsetRange, is_s3_uri, json, percent_decode};
use streamcast_store::{ObjectStoreClient, StoreError};
use streamcast_table::TableError;

/// Highest supported format versions of the stream metadata and of `holes.json`.
const METADATA_FORMAT: u32 = 3;
const HOLES_FORMAT: u32 = 1;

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

/// One version of a stream's metadata.
#[derive(Debug, PartialEq, Deserialize)]
pub(super) struct PublishedMetadata {
    streamcast_metadata: u32,
    pub(super) stream: String,
    pub(super) stream_id: String,
    pub(super) sealed_logs: Vec<PublishedLog>,
    pub(super) live_log: PublishedLog,
    pub(super) retirement: Option<PublishedRetirement>,
}

#[derive(Debug, PartialEq, Deserialize)]
pub(super) struct PublishedLog {
    pub(super) name: String,
    /// Prefix of the log's table.
    pub(super) published: Option<String>,
    /// First offset that retention has not expired.
    pub(super) start_offset: i64,
    /// `None` for the live log.
    pub(super) end_offset: Option<i64>,
    pub(super) schema: Value,
    /// Columns by which the rows of each file are sorted; `None` if unknown.
    pub(super) sort_by: Option<Vec<String>>,
}

#[derive(Debug, PartialEq, Deserialize)]
pub(super) struct PublishedRetirement {
    pub(super) end_offset: i64,
}

#[derive(Deserialize)]
struct PublishedHoles {
    streamcast_holes: u32,
    stream_id: String,
    holes: Vec<(i64, i64, Option<i64>)>,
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
    ) -> Result<Option<(Self, PublishedMetadata)>, PublishedReadError> {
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
    pub(super) async fn current(&self) -> Result<Option<PublishedMetadata>, PublishedReadError> {
        let hint = self.store.get(&format!("{}/version-hint.text", self.uri)).await?;
        let uri = match &hint {
            Some(version) => format!("{}/{}", self.uri, String::from_utf8_lossy(version).trim()),
            None => format!("{}.json", self.uri),
        };
        match read_json::<PublishedMetadata>(self.store, &uri).await? {
            None if hint.is_some() => Err(PublishedReadError::Missing(uri)),
            Some(metadata) if metadata.streamcast_metadata > METADATA_FORMAT => {
                Err(invalid(&uri, format_args!("unsupported format {}", metadata.streamcast_metadata)))
            }
            metadata => Ok(metadata),
        }
    }

    /// Reads the erased and skipped offsets of the stream, in ascending order.
    pub(super) async fn holes(
        &self,
        metadata: &PublishedMetadata,
    ) -> Result<Vec<EmptyOffsetRange>, PublishedReadError> {
        let uri = format!("{}/holes.json", self.uri);
        match read_json::<PublishedHoles>(self.store, &uri).await? {
            None => Ok(Vec::new()),
            Some(file) if file.streamcast_holes != HOLES_FORMAT => {
                Err(invalid(&uri, format_args!("unsupported format {}", file.streamcast_holes)))
            }
            Some(file) if file.stream_id != metadata.stream_id => {
                Err(invalid(&uri, format_args!("it belongs to stream {}", file.stream_id)))
            }
            Some(file) => {
                Ok(file.holes.into_iter().map(|(first, end, marker)| EmptyOffsetRange { first, end, marker }).collect())
            }
        }
    }
}

async fn read_json<T: DeserializeOwned>(store: &ObjectStoreClient, uri: &str) -> Result<Option<T>, PublishedReadError> {
    let bytes = store.get(uri).await?;
    bytes.map(|bytes| json::deserialize(&bytes).map_err(|error| invalid(uri, error))).transpose()
}

pub(super) fn invalid(uri: &str, reason: impl ToString) -> PublishedReadError {
    PublishedReadError::Invalid { uri: uri.to_owned(), reason: reason.to_string() }
}
