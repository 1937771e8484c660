//! Pagination cursor of `GET /control/v1/streams`.

use data_encoding::BASE64URL;
use streamcast_proto::json;
use streamcast_proto::json::JsonValue;

use super::definition::text;

/// Pagination cursor for listing the streams declared through the control API. Any change to a declaration invalidates
/// it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamListCursor {
    /// Version of the list of declared streams when this pagination cursor was issued.
    pub collection: u64,
    /// Last stream name on the previous page.
    pub after: String,
}

impl StreamListCursor {
    /// Encodes the cursor as URL-safe base64 of a JSON array such as `[8, "a"]`, including the space.
    #[must_use]
    pub fn to_text(&self) -> String {
        BASE64URL.encode(format!("[{}, {}]", self.collection, text(&self.after).to_text()).as_bytes())
    }

    /// Decodes a cursor, or returns `None` if it is malformed. Excess padding is accepted.
    #[must_use]
    pub fn parse(cursor: &str) -> Option<Self> {
        let padded = cursor.trim_end_matches('=').len().next_multiple_of(4);
        let bytes = BASE64URL.decode(cursor.as_bytes().get(..padded)?).ok()?;
        match json::parse(&bytes).ok()? {
            JsonValue::Array(parts) => match parts.as_slice() {
                // Map a negative list version in the pagination cursor to `u64::MAX`, so that the cursor is rejected as
                // stale rather than as malformed.
                [JsonValue::Int(collection), JsonValue::String(after)] => {
                    Some(Self { collection: u64::try_from(*collection).unwrap_or(u64::MAX), after: after.clone() })
                }
                _ => None,
            },
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_round_trips() {
        let cursor = StreamListCursor { collection: 7, after: "a-1".to_owned() };
        assert_eq!(BASE64URL.decode(cursor.to_text().as_bytes()).expect("base64"), br#"[7, "a-1"]"#);
        assert_eq!(StreamListCursor::parse(&cursor.to_text()), Some(cursor));
        // Other encoders omit the space or add excess padding.
        for fine in ["WzcsImIiXQ==", "WzcsImIiXQ===", "WzcsICJiIl0=", "WzcsICJiIl0=="] {
            assert_eq!(StreamListCursor::parse(fine).map(|cursor| cursor.after).as_deref(), Some("b"), "{fine}");
        }
        assert_eq!(StreamListCursor::parse("Wy0xLCJhIl0=").map(|cursor| cursor.collection), Some(u64::MAX));
        for bad in ["", "zz", "!", "WzFd", "WzEsMl0=", "WzcsImIiXQ", "WzcsImIiXQ=", "eyJhIjoxfQ=="] {
            assert_eq!(StreamListCursor::parse(bad), None, "{bad}");
        }
    }

    proptest::proptest! {
        #[test]
        fn any_cursor_round_trips_and_corrupt_ones_never_panic(
            collection in 0..u64::MAX / 2,
            after in "[ -~é\n]{0,12}",
            kept in 0..60_usize,
            end in "[A-Za-z0-9_=é-]{0,6}",
        ) {
            let cursor = StreamListCursor { collection, after };
            let mut written = cursor.to_text();
            assert_eq!(StreamListCursor::parse(&written), Some(cursor));
            written.truncate(kept);
            written.push_str(&end);
            let _ = StreamListCursor::parse(&written);
        }
    }
}
