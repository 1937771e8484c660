//! Checks for the parser of publish frames.

use std::cell::RefCell;

use streamcast_proto::json::{self, JsonValue};
use streamcast_proto::{PublishFrame, PublishFrameError, PublishFrameFormat, PublishFrameParser, Schema};

use crate::SCHEMAS;

thread_local! {
    static PARSER: RefCell<PublishFrameParser> = RefCell::new(PublishFrameParser::new());
}

fn parse(schema: Option<&Schema>, mode: PublishFrameFormat, payload: &[u8]) -> Result<PublishFrame, PublishFrameError> {
    PARSER.with_borrow_mut(|parser| parser.parse(schema, mode, payload))
}

/// Reference result: the canonical rows of a schemaless frame, according to the strict JSON parser.
fn expected(mode: PublishFrameFormat, payload: &[u8]) -> Option<Vec<String>> {
    let rows = match (mode, json::parse(payload).ok()?) {
        (PublishFrameFormat::Plain, value) => value,
        (PublishFrameFormat::ExactlyOnce, JsonValue::Array(pair)) => match <[JsonValue; 2]>::try_from(pair).ok()? {
            [JsonValue::Int(seq), rows] if seq >= 1 => rows,
            [JsonValue::BigInt(digits), rows] if !digits.starts_with('-') => rows,
            _ => return None,
        },
        _ => return None,
    };
    match rows {
        JsonValue::Object(_) => Some(vec![rows.to_text()]),
        JsonValue::Array(items)
            if !items.is_empty() && items.iter().all(|item| matches!(item, JsonValue::Object(_))) =>
        {
            Some(items.iter().map(JsonValue::to_text).collect())
        }
        _ => None,
    }
}

/// Checks that the fast parser agrees with the strict JSON parser, and that canonical rows are a fixed point. The first
/// byte selects the publish mode and the schema.
pub fn check_publish_frame(data: &[u8]) {
    let Some((&selector, payload)) = data.split_first() else { return };
    let mode = if selector & 1 == 0 { PublishFrameFormat::Plain } else { PublishFrameFormat::ExactlyOnce };

    let frame = parse(None, mode, payload);
    match (&frame, expected(mode, payload)) {
        (Ok(frame), Some(rows)) => assert!(frame.rows.iter().eq(rows.iter().map(String::as_bytes))),
        (Err(PublishFrameError::BadFrame(_)), None) => {}
        (frame, expected) => panic!("{frame:?} differs from the reference result {expected:?}"),
    }

    let typed = SCHEMAS.with(|schemas| {
        let schema = &schemas[usize::from(selector >> 1) % schemas.len()];
        let typed = parse(Some(schema), mode, payload);
        // A leading space disables the fast path that copies canonical rows.
        assert_eq!(typed.as_ref().ok(), parse(Some(schema), mode, &[b" ", payload].concat()).as_ref().ok());
        if let Ok(typed) = &typed {
            for row in typed.rows.iter() {
                match parse(Some(schema), PublishFrameFormat::Plain, row) {
                    Ok(reparsed) => assert_eq!(reparsed.rows.row(0), row),
                    Err(error) => panic!("a canonical row was rejected: {error}"),
                }
            }
        }
        typed
    });
    match (&frame, &typed) {
        (Ok(frame), Ok(typed)) => assert_eq!(frame.rows.count(), typed.rows.count()),
        (Ok(_), Err(PublishFrameError::Rejected(_)))
        | (Err(PublishFrameError::BadFrame(_)), Err(PublishFrameError::BadFrame(_))) => {}
        (frame, typed) => panic!("{frame:?} without a schema, {typed:?} with one"),
    }
}
