//! The document of holes: which offsets of a stream hold no rows, and which erasures took some (docs/storage.md, "Holes").
//!
//! It lies beside the versions, in each place that has these, and is replaced as a whole.

use serde::{Deserialize, Serialize};
use streamcast_proto::stream::holes::{Erasure, Hole};
use streamcast_sys::steps::step;

use super::commit::{Current, Documents, Shelf};
use super::formats::Formats;
use super::model::Document;
use crate::error::LakeError;

/// The file beside the hint.
pub(super) const NAME: &str = "holes.json";

/// The format that is written, and the only one that is known.
const FORMAT: u32 = 1;
const FORMATS: Formats = Formats { key: "streamcast_holes", latest: FORMAT };

/// The holes and erasures of a stream, each in ascending order.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Holes {
    /// The stream's UUID.
    pub stream_id: String,
    /// Offsets that hold no rows. They do not overlap.
    pub holes: Vec<Hole>,
    /// The erasures.
    pub erasures: Vec<Erasure>,
}

#[derive(Serialize, Deserialize)]
struct Written {
    streamcast_holes: u32,
    stream_id: String,
    holes: Vec<(i64, i64, Option<i64>)>,
    erasures: Vec<(i64, u32, i64)>,
}

impl Holes {
    /// The offset after the last hole. Every erasure and every loss adds one behind all others, so the later document has the higher.
    #[must_use]
    pub fn end(&self) -> Option<i64> {
        self.holes.last().map(|last| last.end)
    }

    /// The document as it is written.
    #[must_use]
    pub fn text(&self) -> String {
        let written = Written {
            streamcast_holes: FORMAT,
            stream_id: self.stream_id.clone(),
            holes: self.holes.iter().map(|hole| (hole.first, hole.end, hole.marker)).collect(),
            erasures: self.erasures.iter().map(|it| (it.marker, it.records, it.ts_us)).collect(),
        };
        // A value of plain numbers and strings always has a text.
        serde_json::to_string(&written).unwrap_or_default()
    }

    /// Reads a document; the text of the error says what is wrong with it.
    ///
    /// # Errors
    /// When it is no JSON, of another format, or its holes are not in order.
    pub fn parse(bytes: &[u8]) -> Result<Self, String> {
        let written: Written = serde_json::from_slice(bytes).map_err(|error| error.to_string())?;
        if written.streamcast_holes != FORMAT {
            return Err(format!("its format is {}, and only {FORMAT} is known", written.streamcast_holes));
        }
        let mut end = i64::MIN;
        for (first, next, _) in &written.holes {
            if first >= next || *first < end {
                return Err(format!("the hole from {first} to {next} does not follow the one before it"));
            }
            end = *next;
        }
        let hole = |(first, end, marker)| Hole { first, end, marker };
        let erasure = |(marker, records, ts_us)| Erasure { marker, records, ts_us };
        Ok(Self {
            stream_id: written.stream_id,
            holes: written.holes.into_iter().map(hole).collect(),
            erasures: written.erasures.into_iter().map(erasure).collect(),
        })
    }
}

impl Documents {
    /// Writes the holes of the stream whose document is `document` to the data root and its bucket, if they are not
    /// there. A copy on disk gets them from [`Documents::complete_current`].
    ///
    /// # Errors
    /// When a place cannot be written, or belongs to another data root that restored the stream.
    pub async fn write_holes(&self, document: &Document, holes: &Holes) -> Result<(), LakeError> {
        let bytes = holes.text().into_bytes();
        let bucket = document.bucket_prefix().map(|prefix| self.shelf_below(prefix)).transpose()?;
        for shelf in [self.shelf_at_home()?].into_iter().chain(bucket) {
            let was = shelf.beside(NAME).await?;
            if shelf.needs_holes(was.as_deref(), &bytes)? {
                shelf.check_owner(document).await?;
                // A data root that has restored the stream since may have written its own.
                if !shelf.objects.swap(&shelf.places.beside_hint(NAME), was.as_deref(), bytes.clone()).await? {
                    return Err(LakeError::Changed { stream: document.stream.clone() });
                }
                step("holes written");
            }
        }
        Ok(())
    }

    /// The holes that were written beside `current`; `None` if there never were any.
    ///
    /// # Errors
    /// When they cannot be read, make no sense, or are another stream's.
    pub async fn holes(&self, current: &Current) -> Result<Option<Holes>, LakeError> {
        let (uri, bytes) = self.beside(current, NAME).await?;
        let Some(bytes) = bytes else { return Ok(None) };
        let path = std::path::PathBuf::from(&uri);
        let holes = Holes::parse(&bytes).map_err(|what| {
            FORMATS.later(&uri, &bytes).unwrap_or_else(|| LakeError::Damaged { path: path.clone(), what })
        })?;
        let (found, recorded) = (&holes.stream_id, &current.document.stream_id);
        if found != recorded {
            let (found, recorded) = (format!("{found:?}"), format!("{recorded:?}"));
            return Err(LakeError::Foreign { path, what: "stream_id", found, recorded });
        }
        Ok(Some(holes))
    }
}

impl Shelf<'_> {
    /// Whether the holes that are `here` are others than `bytes`; an error if these may not replace them.
    fn needs_holes(&self, here: Option<&[u8]>, bytes: &[u8]) -> Result<bool, LakeError> {
        match here {
            Some(here) if here == bytes => Ok(false),
            here => here.and_then(|here| FORMATS.later(&self.places.beside_hint(NAME), here)).map_or(Ok(true), Err),
        }
    }

    /// Gives `copy` the holes that are here.
    pub(super) async fn copy_holes(&self, copy: &Shelf<'_>) -> Result<(), LakeError> {
        match self.beside(NAME).await? {
            Some(bytes) if copy.needs_holes(copy.beside(NAME).await?.as_deref(), &bytes)? => {
                copy.objects.put(&copy.places.beside_hint(NAME), bytes).await
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holes_survive_being_written_and_read() {
        let holes = Holes {
            stream_id: "x".to_owned(),
            holes: vec![
                Hole { first: 3, end: 5, marker: Some(9) },
                Hole { first: 9, end: 10, marker: Some(9) },
                Hole { first: 12, end: 1 << 40, marker: None },
            ],
            erasures: vec![Erasure { marker: 9, records: 2, ts_us: 7 }],
        };
        assert_eq!(Holes::parse(holes.text().as_bytes()), Ok(holes.clone()));
        let newer = holes.text().replace("\"streamcast_holes\":1", "\"streamcast_holes\":2");
        assert!(Holes::parse(newer.as_bytes()).expect_err("newer").contains("its format is 2"));
        let across = holes.text().replace("[9,10,9]", "[4,10,9]");
        assert!(Holes::parse(across.as_bytes()).expect_err("overlap").contains("from 4 to 10"));
        assert!(Holes::parse(b"{}").is_err());
    }
}
