//! The format of `holes.json`: the offsets of a stream that hold no rows, and the erasures that caused them.

use serde::{Deserialize, Serialize};
use streamcast_proto::{EmptyOffsetRange, RowErasureRecord};

/// Contents of `holes.json`: the holes and erasures of a stream, each in ascending offset order.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OffsetHolesFile {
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
    /// The only supported format version.
    pub const FORMAT: u32 = 1;

    /// Returns the offset after the last hole. Each erasure or data loss appends a hole, so of two files the newer has
    /// the higher end.
    #[must_use]
    pub fn end(&self) -> Option<i64> {
        self.holes.last().map(|last| last.end)
    }

    /// Serializes the holes to the on-disk JSON format.
    #[must_use]
    pub fn to_json(&self) -> String {
        let written = OffsetHolesFileJson {
            streamcast_holes: Self::FORMAT,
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
    pub fn parse(bytes: &[u8]) -> Result<Self, String> {
        let written: OffsetHolesFileJson = serde_json::from_slice(bytes).map_err(|error| error.to_string())?;
        if written.streamcast_holes != Self::FORMAT {
            return Err(format!("unsupported format {}, expected {}", written.streamcast_holes, Self::FORMAT));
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
