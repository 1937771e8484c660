//! `holes.json`: the offsets of a stream that hold no rows, and the erasures that caused them
//! (docs/internals/storage-format.md#holes).
//!
//! The file is stored in the versions directory of each metadata location and is replaced atomically.

use serde::{Deserialize, Serialize};
use streamcast_proto::{EmptyOffsetRange, RowErasureRecord};
use streamcast_sys::failpoint;

use super::error::MetadataError;
use super::format_version::FormatVersionField;
use super::location::MetadataLocation;
use super::model::StreamMetadata;
use super::store::{MetadataStore, MetadataVersion};

/// File name within the directory that holds the stream's metadata versions.
pub(crate) const HOLES_FILE: &str = "holes.json";

/// The only supported format version of `holes.json`.
const FORMAT: u32 = 1;
const FORMAT_FIELD: FormatVersionField = FormatVersionField { key: "streamcast_holes", latest: FORMAT };

/// Contents of `holes.json`: the holes and erasures of a stream, each in ascending offset order.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct OffsetHolesFile {
    /// UUID of the stream.
    pub stream_id: String,
    /// Non-overlapping offset ranges that hold no rows.
    pub holes: Vec<EmptyOffsetRange>,
    /// Erasures, ordered by the offset of their marker.
    pub erasures: Vec<RowErasureRecord>,
}

#[derive(Serialize, Deserialize)]
struct OffsetHolesFileJson {
    streamcast_holes: u32,
    stream_id: String,
    holes: Vec<(i64, i64, Option<i64>)>,
    erasures: Vec<(i64, u32, i64)>,
}

impl OffsetHolesFile {
    /// Returns the offset after the last hole. Each erasure or data loss appends a hole, so of two files the newer has
    /// the higher end.
    #[must_use]
    pub(crate) fn end(&self) -> Option<i64> {
        self.holes.last().map(|last| last.end)
    }

    /// Serializes the holes to the on-disk JSON format.
    #[must_use]
    pub(crate) fn to_json(&self) -> String {
        let written = OffsetHolesFileJson {
            streamcast_holes: FORMAT,
            stream_id: self.stream_id.clone(),
            holes: self.holes.iter().map(|hole| (hole.first, hole.end, hole.marker)).collect(),
            erasures: self.erasures.iter().map(|it| (it.marker, it.records, it.ts_us)).collect(),
        };
        // Serializing numbers and strings cannot fail.
        serde_json::to_string(&written).unwrap_or_default()
    }

    /// Parses and validates `holes.json`.
    ///
    /// # Errors
    /// Fails if the JSON is invalid, the format version is unsupported, or the holes are out of order.
    #[expect(clippy::disallowed_methods, reason = "the target type contains no `serde_json::Value`")]
    pub(crate) fn parse(bytes: &[u8]) -> Result<Self, String> {
        let written: OffsetHolesFileJson = serde_json::from_slice(bytes).map_err(|error| error.to_string())?;
        if written.streamcast_holes != FORMAT {
            return Err(format!("unsupported format {}, expected {FORMAT}", written.streamcast_holes));
        }
        let mut end = i64::MIN;
        for (first, next, _) in &written.holes {
            if first >= next || *first < end {
                return Err(format!("hole from {first} to {next} is empty or out of order"));
            }
            end = *next;
        }
        let hole = |(first, end, marker)| EmptyOffsetRange { first, end, marker };
        let erasure = |(marker, records, ts_us)| RowErasureRecord { marker, records, ts_us };
        Ok(Self {
            stream_id: written.stream_id,
            holes: written.holes.into_iter().map(hole).collect(),
            erasures: written.erasures.into_iter().map(erasure).collect(),
        })
    }
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holes_file_round_trips_and_rejects_invalid_input() {
        let holes = OffsetHolesFile {
            stream_id: "x".to_owned(),
            holes: vec![
                EmptyOffsetRange { first: 3, end: 5, marker: Some(9) },
                EmptyOffsetRange { first: 9, end: 10, marker: Some(9) },
                EmptyOffsetRange { first: 12, end: 1 << 40, marker: None },
            ],
            erasures: vec![RowErasureRecord { marker: 9, records: 2, ts_us: 7 }],
        };
        assert_eq!(OffsetHolesFile::parse(holes.to_json().as_bytes()), Ok(holes.clone()));
        let newer = holes.to_json().replace("\"streamcast_holes\":1", "\"streamcast_holes\":2");
        assert!(OffsetHolesFile::parse(newer.as_bytes()).expect_err("newer").contains("unsupported format 2"));
        let across = holes.to_json().replace("[9,10,9]", "[4,10,9]");
        assert!(OffsetHolesFile::parse(across.as_bytes()).expect_err("overlap").contains("from 4 to 10"));
        assert!(OffsetHolesFile::parse(b"{}").is_err());
    }
}
