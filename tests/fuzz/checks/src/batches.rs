//! Checks for the insert body parser and the cursor codec of streamcast-streams.

#[path = "../../../../crates/streams/src/entries/body.rs"]
mod body;
#[path = "../../../../crates/streams/src/entries/error.rs"]
mod error;
#[path = "../../../../crates/streams/src/entries/limits.rs"]
mod limits;
#[path = "../../../../crates/streams/src/entries/scan.rs"]
mod scan;
#[path = "../../../../crates/streams/src/entries/token.rs"]
mod token;

use serde::de::IgnoredAny;
use streamcast_proto::{PublishFrameParser, Schema};

use self::body::parse_insert;
use self::error::ErrorKind;
use self::limits::MAX_ENTRIES;
use self::token::CursorCodec;
use crate::SCHEMAS;

/// Checks the body of an insert request, without a schema and with each sample schema.
pub fn check_entries(body: &[u8]) {
    check_insert_body(body, None);
    SCHEMAS.with(|schemas| schemas.iter().for_each(|schema| check_insert_body(body, Some(schema))));
}

/// Parses the body of an insert request. Checks that an accepted body is valid JSON with one row per entry, and that
/// its canonical rows are a fixed point.
fn check_insert_body(body: &[u8], schema: Option<&Schema>) {
    let mut parser = PublishFrameParser::new();
    match parse_insert(body, schema, &mut parser) {
        Ok(insert) => {
            let count = insert.rows.count();
            assert!((1..=MAX_ENTRIES).contains(&count));
            assert!(insert.key.as_ref().is_none_or(|key| (1..=256).contains(&key.chars().count())));
            if let Err(error) = serde_json::from_slice::<IgnoredAny>(body) {
                panic!("invalid JSON was accepted: {error}");
            }
            // An out-of-range number is valid JSON, but `serde_json::Value` cannot represent it.
            if let Ok(document) = serde_json::from_slice::<serde_json::Value>(body) {
                assert_eq!(document["entries"].as_array().map(Vec::len), Some(count));
            }
            // Inserting the canonical rows again must not change them.
            let rows: Vec<&[u8]> = insert.rows.iter().collect();
            let canonical = [b"{\"entries\":[".as_slice(), &rows.join(b",".as_slice()), b"]}"].concat();
            let reparsed = match parse_insert(&canonical, schema, &mut parser) {
                Ok(reparsed) => reparsed,
                Err(error) => panic!("{error}"),
            };
            assert_eq!(reparsed.rows.body, insert.rows.body);
        }
        Err(error) => assert!(
            matches!(error.kind, ErrorKind::Invalid | ErrorKind::TooLarge | ErrorKind::Unprocessable),
            "{error}"
        ),
    }
}

/// Uses `data` both as the text of a cursor or entry id and as an offset. Checks that each offset has exactly one
/// encoding, which is valid for one token kind and one stream only.
pub fn check_cursors(data: &[u8]) {
    let ids = ["5c4f6b1e-7d0a-4f8e-9a51-0d2f3c6b7a90", "881ea035-f858-49f3-a2f9-ebcf5445a445"];
    let [codec, other_stream] = ids.map(CursorCodec::new);
    if let Ok(text) = std::str::from_utf8(data) {
        if let Some(offset) = codec.decode_cursor(text) {
            assert_eq!(codec.cursor(offset), text);
        }
        if let Some(offset) = codec.decode_entry_id(text) {
            assert_eq!(codec.entry_id(offset), text);
        }
    }
    // Offsets start at 1.
    let Some(offset) = data.first_chunk().map(|bytes| (i64::from_le_bytes(*bytes) & i64::MAX).max(1)) else { return };
    let (cursor, entry_id) = (codec.cursor(offset), codec.entry_id(offset));
    assert_eq!((codec.decode_cursor(&cursor), codec.decode_entry_id(&entry_id)), (Some(offset), Some(offset)));
    assert_eq!((codec.decode_entry_id(&cursor), codec.decode_cursor(&entry_id)), (None, None));
    assert_eq!((other_stream.decode_cursor(&cursor), other_stream.decode_entry_id(&entry_id)), (None, None));
    // Changing any character must invalidate the cursor.
    if let (Some(position), Some(byte)) = (data.get(8), data.get(9)) {
        let mut tampered = cursor.clone().into_bytes();
        let position = usize::from(*position) % tampered.len();
        tampered[position] = byte & 0x7F;
        if let Ok(tampered) = String::from_utf8(tampered) {
            assert_eq!(codec.decode_cursor(&tampered).is_some(), tampered == cursor, "{tampered}");
        }
    }
}
