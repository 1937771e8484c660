//! Where a listing goes on (wire.md section 11.3): the state of the collection and the last name shown.

use data_encoding::BASE64URL;
use streamcast_proto::schema::json;
use streamcast_proto::schema::json::Json;

use super::definition::text;

/// A place in the list of streams.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cursor {
    /// The revision of the collection it was made for.
    pub collection: u64,
    /// The last name before it.
    pub after: String,
}

impl Cursor {
    /// The cursor as callers get it: `[8, "a"]`, with the space.
    #[must_use]
    pub fn to_text(&self) -> String {
        BASE64URL.encode(format!("[{}, {}]", self.collection, text(&self.after).to_text()).as_bytes())
    }

    /// Reads a cursor; `None` if it is none. More padding than it needs does no harm.
    #[must_use]
    pub fn parse(cursor: &str) -> Option<Self> {
        let padded = cursor.trim_end_matches('=').len().next_multiple_of(4);
        let bytes = BASE64URL.decode(cursor.as_bytes().get(..padded)?).ok()?;
        match json::parse(&bytes).ok()? {
            Json::Array(parts) => match parts.as_slice() {
                // No collection ever has the revision that stands for a negative one.
                [Json::Int(collection), Json::String(after)] => {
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
    fn a_cursor_comes_back_as_it_went() {
        let cursor = Cursor { collection: 7, after: "a-1".to_owned() };
        assert_eq!(BASE64URL.decode(cursor.to_text().as_bytes()).expect("base64"), br#"[7, "a-1"]"#);
        assert_eq!(Cursor::parse(&cursor.to_text()), Some(cursor));
        // Other encoders leave no space, or pad too much.
        for fine in ["WzcsImIiXQ==", "WzcsImIiXQ===", "WzcsICJiIl0=", "WzcsICJiIl0=="] {
            assert_eq!(Cursor::parse(fine).map(|cursor| cursor.after).as_deref(), Some("b"), "{fine}");
        }
        assert_eq!(Cursor::parse("Wy0xLCJhIl0=").map(|cursor| cursor.collection), Some(u64::MAX));
        for bad in ["", "zz", "!", "WzFd", "WzEsMl0=", "WzcsImIiXQ", "WzcsImIiXQ=", "eyJhIjoxfQ=="] {
            assert_eq!(Cursor::parse(bad), None, "{bad}");
        }
    }

    proptest::proptest! {
        #[test]
        fn any_cursor_comes_back_and_a_damaged_one_is_judged(
            collection in 0..u64::MAX / 2,
            after in "[ -~é\n]{0,12}",
            kept in 0..60_usize,
            end in "[A-Za-z0-9_=é-]{0,6}",
        ) {
            let cursor = Cursor { collection, after };
            let mut written = cursor.to_text();
            assert_eq!(Cursor::parse(&written), Some(cursor));
            written.truncate(kept);
            written.push_str(&end);
            let _ = Cursor::parse(&written);
        }
    }
}
