//! Tests that compare the row encoder and the fast path with a reference implementation.

use proptest::prelude::*;
use proptest::strategy::ValueTree;

use super::decimal_literals::restore_decimal_literals;
use super::encode::{push_canonical_row, push_canonical_value};
use super::explain::explain_invalid_rows;
use super::fast_path::CanonicalJsonScanner;
use crate::json::JsonValue;
use crate::schema::{BinaryTextEncoding, ColumnDataType, OrderedColumns, Schema};
use crate::{json, parse_decimal, parse_timestamp, strategies, write_decimal, write_timestamp};

/// Reference implementation of the canonical JSON of a valid row.
fn reference_text(columns: &OrderedColumns, row: &[(String, JsonValue)]) -> String {
    let members: Vec<String> = columns
        .as_slice()
        .iter()
        .map(|column| {
            let value = row.iter().find(|(key, _)| *key == column.name).map_or(&JsonValue::Null, |(_, value)| value);
            format!("{}:{}", JsonValue::String(column.name.clone()).to_text(), reference_value(&column.kind, value))
        })
        .collect();
    format!("{{{}}}", members.join(","))
}

fn reference_value(kind: &ColumnDataType, value: &JsonValue) -> String {
    match (kind, value) {
        (_, JsonValue::Null) => "null".to_owned(),
        (ColumnDataType::Bool, JsonValue::Int(value)) => (*value == 1).to_string(),
        (ColumnDataType::Int32 | ColumnDataType::Int64, JsonValue::Bool(value)) => i64::from(*value).to_string(),
        (ColumnDataType::Float32, value) => JsonValue::Float(f64::from(number(value) as f32)).to_text(),
        (ColumnDataType::Float64, value) => JsonValue::Float(number(value)).to_text(),
        (ColumnDataType::Binary { encoding, .. }, JsonValue::String(text)) => {
            let mut bytes = Vec::new();
            encoding.decode(text, &mut bytes).unwrap();
            match encoding {
                BinaryTextEncoding::Base16 => {
                    format!("\"{}\"", bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>())
                }
                BinaryTextEncoding::Base64 => {
                    let mut out = Vec::new();
                    encoding.encode(&bytes, &mut out);
                    format!("\"{}\"", String::from_utf8(out).unwrap())
                }
            }
        }
        (ColumnDataType::Timestamp, JsonValue::String(text)) => {
            let mut out = Vec::new();
            write_timestamp(&mut out, parse_timestamp(text.as_bytes()).unwrap());
            format!("\"{}\"", String::from_utf8(out).unwrap())
        }
        (&ColumnDataType::Decimal { precision, scale }, value) => {
            let (text, mut out) = (value.to_text().replace('"', ""), Vec::new());
            write_decimal(&mut out, parse_decimal(text.as_bytes(), precision, scale).unwrap(), scale);
            format!("\"{}\"", String::from_utf8(out).unwrap())
        }
        (ColumnDataType::Struct(fields), JsonValue::Object(entries)) => reference_text(fields, entries),
        (ColumnDataType::Map(values), JsonValue::Object(entries)) => {
            let entry = |(key, value): &(String, JsonValue)| {
                format!("{}:{}", JsonValue::String(key.clone()).to_text(), reference_value(&values.kind, value))
            };
            format!("{{{}}}", entries.iter().map(entry).collect::<Vec<_>>().join(","))
        }
        (ColumnDataType::List(items), JsonValue::Array(list)) => {
            format!("[{}]", list.iter().map(|item| reference_value(&items.kind, item)).collect::<Vec<_>>().join(","))
        }
        (_, value) => value.to_text(),
    }
}

fn number(value: &JsonValue) -> f64 {
    match value {
        JsonValue::Bool(value) => f64::from(*value),
        JsonValue::Int(value) => *value as f64,
        JsonValue::Float(value) => *value,
        other => panic!("{other:?} is not a number"),
    }
}

/// Parses a row as the strict path for publish frames does.
fn parse_row(schema: &Schema, text: &[u8]) -> Result<JsonValue, json::JsonError> {
    let mut row = json::parse(text)?;
    restore_decimal_literals(&schema.columns, &mut row, json::parse_floats_as_text(text)?);
    Ok(super::node::JsonNode::view(&row).into_json())
}

/// Asserts that the encoder and the explainer agree on validity, and that the output matches the reference. Returns
/// whether the row is valid.
fn check(schema: &Schema, text: &str) -> Result<bool, TestCaseError> {
    let Ok(JsonValue::Object(row)) = parse_row(schema, text.as_bytes()) else { return Ok(false) };
    let document = JsonValue::Object(row.clone());
    let super::node::JsonValueView::Object(entries) = super::node::JsonNode::view(&document) else { unreachable!() };
    let mut out = Vec::new();
    let encoded = push_canonical_row::<&JsonValue>(&mut out, schema, entries, false, usize::MAX);
    match explain_invalid_rows(schema, &[row.as_slice()]) {
        None => {
            prop_assert!(encoded.is_ok(), "rejected without a reason: {text} for {}", schema.canonical());
            prop_assert_eq!(String::from_utf8(out).unwrap(), reference_text(&schema.columns, &row));
        }
        Some(reason) => prop_assert!(encoded.is_err(), "accepted although {reason}: {text} for {}", schema.canonical()),
    }
    Ok(encoded.is_ok())
}

/// Runs the fast path on `text`. If the row is accepted, asserts that it is valid and matches the reference, and
/// returns the output.
fn copied(schema: &Schema, text: &[u8]) -> Option<String> {
    let (mut reader, mut out) = (CanonicalJsonScanner::new(text), Vec::new());
    reader.copy_row(schema, &mut out, usize::MAX).filter(|()| reader.is_at_end())?;
    let lossy = String::from_utf8_lossy(text);
    let Ok(JsonValue::Object(row)) = parse_row(schema, text) else { panic!("{lossy} is not a row") };
    assert_eq!(explain_invalid_rows(schema, &[row.as_slice()]), None, "{lossy}");
    let out = String::from_utf8(out).unwrap();
    assert_eq!(out, reference_text(&schema.columns, &row), "{lossy}");
    Some(out)
}

fn with_row(shuffled: bool) -> impl Strategy<Value = (Schema, String)> {
    strategies::arb_schema()
        .prop_flat_map(move |schema| (Just(schema.clone()), strategies::arb_row_for(&schema, shuffled)))
}

proptest! {
    #[test]
    fn fast_path_accepts_only_valid_rows(
        (schema, row) in with_row(false),
        bytes in prop::collection::vec((any::<prop::sample::Index>(), prop::sample::select(&b"{}[],: \"\\.e-01n\xc3"[..])), 20),
    ) {
        for row in [row.replace(',', ", ").replace(':', ": "), row] {
            copied(&schema, row.as_bytes());
            for (position, byte) in &bytes {
                let (before, rest) = row.as_bytes().split_at(position.index(row.len()));
                for parts in [[before, &[*byte], rest], [before, &[*byte], &rest[1..]], [before, &[], &rest[1..]]] {
                    copied(&schema, &parts.concat());
                }
            }
        }
    }

    #[test]
    fn encoder_matches_reference_on_mostly_valid_rows((schema, row) in with_row(true)) {
        check(&schema, &row)?;
    }

    #[test]
    fn encoder_matches_reference_on_arbitrary_rows(schema in strategies::arb_schema(), row in strategies::arb_row()) {
        check(&schema, &row)?;
    }

    #[test]
    fn schemaless_values_round_trip(text in strategies::arb_value()) {
        if let Ok(value) = json::parse(text.as_bytes()) {
            let mut out = Vec::new();
            push_canonical_value(&mut out, &value, false);
            prop_assert_eq!(&String::from_utf8(out.clone()).unwrap(), &value.to_text());
            prop_assert_eq!(json::parse(&out).unwrap(), value);
        }
    }
}

#[test]
fn generator_yields_valid_and_invalid_rows() {
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let strategy = with_row(true);
    let accepted = (0..200)
        .filter(|_| {
            let (schema, row) = strategy.new_tree(&mut runner).unwrap().current();
            check(&schema, &row).unwrap()
        })
        .count();
    assert!((40..180).contains(&accepted), "{accepted} of 200 rows are valid");
    let in_order = (0..200).map(|_| with_row(false).new_tree(&mut runner).unwrap().current());
    let copied = in_order.filter_map(|(schema, row)| copied(&schema, row.as_bytes())).count();
    assert!((20..180).contains(&copied), "{copied} of 200 rows are copied");
}

fn schema(columns: &str) -> Schema {
    Schema::compile_text(columns, true).unwrap()
}

/// Returns the rejection reason for a frame of `rows`, or `None` if the rows are valid.
fn rejection_reason(schema: &Schema, rows: &[&str]) -> Option<String> {
    let rows: Vec<Vec<(String, JsonValue)>> = rows
        .iter()
        .map(|row| match json::parse(row.as_bytes()) {
            Ok(JsonValue::Object(entries)) => entries,
            other => panic!("{other:?}"),
        })
        .collect();
    explain_invalid_rows(schema, &rows)
}

#[test]
fn violations_are_reported_in_rule_order() {
    let schema = schema(
        r#"{"properties":{"h":{"type":["string","null"],"contentEncoding":"base16"},"i":{"type":"integer"},"j":{"type":"integer"},
        "m":{"type":["object","null"],"additionalProperties":{"type":"integer"}},
        "l":{"type":["array","null"],"items":{"type":"object","properties":{"k":{"type":"integer"}},"required":["k"]}}},
        "required":["i","j"]}"#,
    );
    let ok = r#"{"i":1,"j":2}"#;
    assert_eq!(rejection_reason(&schema, &[ok, ok]), None);
    let mut frame_rows = vec![r#"{"i":"x","j":1}"#];
    let mut check = |row: &'static str, expected: &str| {
        frame_rows.push(row);
        assert_eq!(rejection_reason(&schema, &[row]).as_deref(), Some(expected));
        let rows: Vec<&str> = frame_rows.clone();
        let reason = rejection_reason(&schema, &rows).unwrap();
        assert!(reason.starts_with("row "), "{reason}");
        reason
    };
    // Per-row rules: the first invalid row is reported, regardless of later rows.
    assert!(
        check(r#"{"i":null}"#, "column i, j must not be null or absent")
            .starts_with("row 0: column i must be a 64-bit")
    );
    assert!(
        check(r#"{"i":1,"l":[{"k":1},{"k":true}]}"#, "column l[1].k must be a 64-bit integer, found a boolean")
            .starts_with("row 0")
    );
    assert!(check(r#"{"zz":1}"#, "column zz is not declared").starts_with("row 0"));
    assert!(
        check(r#"{"litelink_offset":1,"zz":1}"#, "column litelink_offset is reserved for the broker")
            .starts_with("row 0")
    );
    // Frame-level rules take precedence over the violation in row 0.
    assert!(
        check(r#"{"streamcast_ts":1,"litelink_offset":1}"#, "column streamcast_ts is reserved for the broker")
            .starts_with("row 5: column streamcast_ts")
    );
    assert!(
        check(r#"{"m":[],"streamcast_ts":1}"#, "column m must be an object, found an array")
            .starts_with("row 6: column m must be an object")
    );
    assert!(check(r#"{"h":"zz","m":[]}"#, "column h is not valid base16").starts_with("row 7: column h is not valid"));
}

#[test]
fn decimal_numbers_are_read_from_their_text_on_every_path() {
    let decimal = r#"{"type":["string","null"],"format":"decimal(30,20)"}"#;
    let schema = schema(&format!(
        r#"{{"properties":{{"d":{decimal},"f":{{"type":["number","null"]}},
        "m":{{"type":["object","null"],"additionalProperties":{{"type":"array","items":{decimal}}}}}}}}}"#
    ));
    let publish = |frame: &str| {
        let parsed =
            crate::PublishFrameParser::new().parse(Some(&schema), crate::PublishFrameFormat::Plain, frame.as_bytes());
        parsed.map_or_else(|error| error.to_string(), |frame| String::from_utf8(frame.rows.row(0).to_vec()).unwrap())
    };
    let row = r#"{"d":"0.10000000000000000001","f":0.5,"m":null}"#;
    assert_eq!(publish(r#"{"d":0.10000000000000000001,"f":0.5}"#), row);
    assert_eq!(publish(r#"[{"f":0.5,"d":0.10000000000000000001}]"#), row);
    assert_eq!(publish(r#"{"m":{"k":[1e-20]}}"#), r#"{"d":null,"f":null,"m":{"k":["0.00000000000000000001"]}}"#);
    assert_eq!(
        publish(r#"{"d":1e-400}"#),
        r#"column d is not a valid decimal(30,20): more than 20 digits after the decimal point, found "1e-400""#
    );
    assert_eq!(publish(r#"{"d":true}"#), "column d must be a decimal string or number, found a boolean");
}

#[test]
fn wide_rows_find_their_columns_by_hash() {
    let names: Vec<String> = (0..100).map(|index| format!("column_{index}")).collect();
    let members: Vec<String> =
        names.iter().map(|name| format!("\"{name}\":{{\"type\":[\"integer\",\"null\"]}}")).collect();
    let schema = schema(&format!("{{\"properties\":{{{}}}}}", members.join(",")));
    for text in ["{\"column_99\":1,\"column_0\":2,\"column_50\":3}", "{\"column_100\":1}", "{}"] {
        assert_eq!(check(&schema, text).unwrap(), !text.contains("column_100"), "{text}");
    }
}
