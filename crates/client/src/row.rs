//! Decoding of row frames, `[offset,ts,row]` (docs/reference/protocol.md#row-frames).

use std::ops::Range;

use serde_json::value::RawValue;
use tokio_tungstenite::tungstenite::Utf8Bytes;

use super::error::ClientError;

/// A received row frame. The row's JSON is kept as text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RowFrame {
    /// Offset of the row; `None` on a live-only stream.
    pub offset: Option<u64>,
    /// Time at which the broker accepted the row, in microseconds since the Unix epoch.
    pub ts: Option<i64>,
    frame: Utf8Bytes,
    row: Range<usize>,
}

impl RowFrame {
    /// Parses a row frame.
    ///
    /// # Errors
    /// If the frame is not of the form `[offset,ts,{…}]`.
    pub fn parse(frame: Utf8Bytes) -> Result<Self, ClientError> {
        let text = frame.as_str();
        let (offset, ts, row): (Option<u64>, Option<i64>, &RawValue) =
            serde_json::from_str(text).map_err(|error| ClientError::Protocol(format!("no row frame ({error})")))?;
        // Consumers compute `offset + 1`, so reject values that could overflow.
        if let Some(offset) = offset.filter(|offset| i64::try_from(*offset).is_err()) {
            return Err(ClientError::Protocol(format!("no row has the offset {offset}")));
        }
        let row = row.get();
        if !row.starts_with('{') {
            return Err(ClientError::Protocol("a row that is no object".to_owned()));
        }
        // The raw value borrows from the frame, so store its range instead of copying it.
        let start = row.as_ptr().addr() - text.as_ptr().addr();
        let row = start..start + row.len();
        Ok(Self { offset, ts, frame, row })
    }

    /// Returns the frame as received, `[offset,ts,row]`.
    #[must_use]
    pub fn frame(&self) -> &str {
        self.frame.as_str()
    }

    /// Returns the row as the text of a JSON object.
    #[must_use]
    pub fn json(&self) -> &str {
        &self.frame.as_str()[self.row.clone()]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_frame_and_preserves_row_text() {
        for (frame, offset, ts, json) in [
            ("[1,2,{\"a\":1.0}]", Some(1), Some(2), "{\"a\":1.0}"),
            ("[null,-5,{}]", None, Some(-5), "{}"),
            ("[7,null,{\"é\":[{}]}]", Some(7), None, "{\"é\":[{}]}"),
            (" [ 9 , 1 , { } ] ", Some(9), Some(1), "{ }"),
        ] {
            let row = RowFrame::parse(frame.into()).unwrap_or_else(|error| panic!("{error}"));
            assert_eq!((row.offset, row.ts, row.json(), row.frame()), (offset, ts, json, frame));
        }
        for bad in [
            "",
            "{}",
            "[1,2]",
            "[1,2,[]]",
            "[1,2,{},3]",
            "[1.0,2,{}]",
            "[1,2.0,{}]",
            "[-1,2,{}]",
            "[1,2,{}",
            "[\"1\",2,{}]",
        ] {
            assert!(RowFrame::parse(bad.into()).is_err(), "{bad}");
        }
    }

    proptest::proptest! {
        #[test]
        fn accepted_frames_contain_a_row_object(
            frame in r#" ?\[(null|-?[0-9]{1,20}), ?[0-9], ?\{("é":[1-9]|["é\\:{}]{0,3})\} ?[\],]"#,
        ) {
            if let Ok(row) = RowFrame::parse(frame.as_str().into()) {
                assert!(row.json().starts_with('{') && row.json().ends_with('}'));
                assert!(row.offset.is_none_or(|offset| offset.checked_add(1).is_some()));
            }
        }
    }
}
