//! Tests that compare compiled filters with a reference implementation on parsed values.

mod paths;
mod projection;
mod ranges;

use proptest::prelude::*;

use super::compile::CompiledFilter;
use super::parse::ParsedRowFilter;
use crate::json::JsonValue;
use crate::row::encode::{push_canonical_row, push_canonical_value};
use crate::row::index::RowFieldIndex;
use crate::row::node::JsonValueView;
use crate::schema::{ColumnDataType, Schema};
use crate::{json, strategies};

fn compile(filter: &str, schema: Option<&Schema>) -> Result<CompiledFilter, String> {
    let filter = ParsedRowFilter::parse(filter).map_err(|error| error.to_string())?;
    CompiledFilter::compile(&filter, schema).map_err(|error| error.to_string())
}

/// Returns the canonical JSON of `row`, or `None` if the row is invalid.
fn canonical(schema: Option<&Schema>, row: &str) -> Option<Vec<u8>> {
    let value = json::parse(row.as_bytes()).ok()?;
    let JsonValueView::Object(entries) = crate::row::node::JsonNode::view(&value) else { return None };
    let mut out = Vec::new();
    match schema {
        Some(schema) => push_canonical_row::<&JsonValue>(&mut out, schema, entries, false, usize::MAX).ok()?,
        None => push_canonical_value(&mut out, &value, false),
    }
    Some(out)
}

/// Evaluates a filter with and without a row index, and asserts that the results agree.
fn matches(predicate: &CompiledFilter, schema: Option<&Schema>, row: &[u8]) -> bool {
    let mut index = RowFieldIndex::new();
    index.scan(schema, row);
    let indexed = predicate.matches_indexed(row, &index);
    assert_eq!(predicate.matches(row), indexed, "{}", String::from_utf8_lossy(row));
    indexed
}

/// Normalizes a number to `(negative, significant digits, decimal exponent)` for exact comparison.
fn exact_decimal(value: &JsonValue) -> Option<(bool, String, i64)> {
    let text = match value {
        JsonValue::Bool(value) => u8::from(*value).to_string(),
        JsonValue::Int(value) => value.to_string(),
        JsonValue::BigInt(digits) => digits.clone(),
        // 1080 decimal places print any `f64` exactly.
        JsonValue::Float(value) => format!("{value:.1080}"),
        JsonValue::LongFloat { text, .. } => {
            let (mantissa, exponent) = text.split_once('e').unwrap_or((text, "0"));
            let (negative, digits, point) = exact_decimal(&JsonValue::BigInt(mantissa.to_owned()))?;
            return Some((negative, digits, point + exponent.parse::<i64>().unwrap()));
        }
        _ => return None,
    };
    let negative = text.starts_with('-');
    let text = text.trim_start_matches('-');
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let digits = format!("{whole}{fraction}");
    let trimmed = digits.trim_end_matches('0');
    let point = whole.len() as i64 - trimmed.len() as i64;
    let leading = trimmed.trim_start_matches('0');
    if leading.is_empty() { Some((false, String::new(), 0)) } else { Some((negative, leading.to_owned(), point)) }
}

fn equal(kind: Option<&ColumnDataType>, term: &JsonValue, value: &JsonValue) -> bool {
    if let (Some(&ColumnDataType::Decimal { precision, scale }), JsonValue::String(value)) = (kind, value) {
        let unscaled = |text: &str| crate::parse_decimal(text.as_bytes(), precision, scale);
        return unscaled(term.to_text().trim_matches('"')) == unscaled(value);
    }
    let term = &match (kind, term) {
        (Some(ColumnDataType::Float32), _) if let Ok(double) = term.to_text().parse::<f64>() => {
            JsonValue::Float(if (double as f32).is_finite() { (double as f32).into() } else { f64::MAX })
        }
        (Some(_), JsonValue::LongFloat { nearest, .. }) => JsonValue::Float(*nearest),
        _ => term.clone(),
    };
    match (term, value) {
        (JsonValue::Null, JsonValue::Null) => true,
        (JsonValue::String(term), JsonValue::String(value)) => match kind {
            Some(ColumnDataType::Binary { encoding, .. }) => {
                let (mut one, mut other) = (Vec::new(), Vec::new());
                encoding.decode(term, &mut one).unwrap();
                encoding.decode(value, &mut other).unwrap();
                one == other
            }
            _ => term == value,
        },
        (term, value) => exact_decimal(term).is_some() && exact_decimal(term) == exact_decimal(value),
    }
}

/// Reference filter semantics: for every term, the row's value equals the term's value or one of its array items.
fn reference_matches(filter: &str, schema: Option<&Schema>, row: &[u8]) -> bool {
    let (Ok(JsonValue::Object(terms)), Ok(JsonValue::Object(row))) = (json::parse(filter.as_bytes()), json::parse(row))
    else {
        panic!("both are objects")
    };
    terms.iter().all(|(column, term)| {
        let value = row.iter().find(|(key, _)| key == column).map_or(&JsonValue::Null, |(_, value)| value);
        let kind = schema.and_then(|schema| Some(&schema.columns()[schema.find(column)?].kind));
        match term {
            JsonValue::Array(members) => members.iter().any(|member| equal(kind, member, value)),
            term => equal(kind, term, value),
        }
    })
}

/// Generates filters on the column names that generated rows use.
fn filter() -> impl Strategy<Value = String> {
    let term = prop_oneof![
        2 => strategies::arb_scalar(),
        1 => proptest::collection::vec(strategies::arb_scalar(), 1..12).prop_map(|members| format!("[{}]", members.join(","))),
    ];
    proptest::collection::vec((proptest::sample::select(vec!["a", "b", "cc", "q\\\""]), term), 0..3).prop_map(|terms| {
        let terms: Vec<String> = terms.iter().map(|(column, term)| format!("\"{column}\":{term}")).collect();
        format!("{{{}}}", terms.join(","))
    })
}

/// Checks `filter` against the reference, plus one filter per member of the row, because random filters rarely match.
fn check(filter: String, schema: Option<&Schema>, row: &str) {
    let Some(row) = canonical(schema, row) else { return };
    let Ok(JsonValue::Object(members)) = json::parse(&row) else { panic!("it is an object") };
    let scalars = members.into_iter().filter(|(_, value)| !matches!(value, JsonValue::Object(_)));
    for filter in scalars.map(|member| JsonValue::Object(vec![member]).to_text()).chain([filter]) {
        if let Ok(predicate) = compile(&filter, schema) {
            assert_eq!(matches(&predicate, schema, &row), reference_matches(&filter, schema, &row), "{filter}");
        }
    }
}

proptest! {
    #[test]
    fn rows_without_a_schema_match_as_defined(filter in filter(), row in strategies::arb_row()) {
        check(filter, None, &row);
    }

    #[test]
    fn rows_with_a_schema_match_as_defined(
        filter in filter(),
        (schema, row) in strategies::arb_schema().prop_flat_map(|schema| {
            let row = strategies::arb_row_for(&schema, true);
            (Just(schema), row)
        })
    ) {
        check(filter, Some(&schema), &row);
    }

    #[test]
    fn many_terms_match_as_defined(
        terms in proptest::collection::btree_map(
            0..24,
            prop_oneof![12 => Just("[null,0]"), 6 => Just("null"), 1 => Just("0"), 1 => Just("[0,1]")],
            0..20,
        ),
        members in proptest::collection::vec((0..24, prop_oneof![Just("null"), Just("0"), Just("0"), Just("1")]), 0..5),
    ) {
        let object = |members: Vec<(i32, &str)>| {
            let members: Vec<String> = members.iter().map(|(key, value)| format!("\"k{key}\":{value}")).collect();
            format!("{{{}}}", members.join(","))
        };
        let (filter, row) = (object(terms.into_iter().collect()), object(members));
        let columns = object((0..24).map(|key| (key, r#"{"type":["integer","null"]}"#)).collect());
        let schema = Schema::compile_text(&format!(r#"{{"properties":{columns}}}"#), true).unwrap();
        // The last case is a row stored before the stream had a schema.
        for (filter_schema, row_schema) in [(None, None), (Some(&schema), Some(&schema)), (Some(&schema), None)] {
            let (predicate, row) = (compile(&filter, filter_schema).unwrap(), canonical(row_schema, &row).unwrap());
            prop_assert_eq!(matches(&predicate, filter_schema, &row), reference_matches(&filter, filter_schema, &row));
        }
    }

    #[test]
    fn a_number_equals_itself_in_every_form(value in strategies::arb_scalar()) {
        let text = json::parse(value.as_bytes()).ok().map(|value| value.to_text());
        if let Some(text) = text {
            let predicate = compile(&format!("{{\"a\":{text}}}"), None).unwrap();
            let row = format!("{{\"a\":{text}}}");
            prop_assert!(matches(&predicate, None, row.as_bytes()));
        }
    }
}

#[test]
fn boundary_values_match_and_share_a_key_iff_equal() {
    let values: Vec<JsonValue> =
        strategies::BOUNDARY_SCALARS.iter().filter_map(|text| json::parse(text.as_bytes()).ok()).collect();
    let objects: Vec<String> = values.iter().map(|value| format!("{{\"a\":{}}}", value.to_text())).collect();
    let predicates: Vec<CompiledFilter> = objects.iter().map(|filter| compile(filter, None).unwrap()).collect();
    let meanings: Vec<_> = values.iter().map(exact_decimal).collect();
    for (one, filter) in objects.iter().enumerate() {
        for (other, row) in objects.iter().enumerate() {
            let is_equal = meanings[one] == meanings[other];
            assert_eq!(matches(&predicates[one], None, row.as_bytes()), is_equal, "{filter} {row}");
            assert_eq!(predicates[one].key() == predicates[other].key(), is_equal, "{filter} {row}");
        }
    }
}

#[test]
fn integer_filter_test_vectors() {
    let schema = Schema::compile_text(r#"{"properties":{"i":{"type":["integer","null"]}}}"#, true).unwrap();
    let rows = ["1", "2", "0", "null", "null", "1", "9007199254740993"];
    for (filter, expected) in [
        (r#"{"i":1}"#, &[1, 6][..]),
        (r#"{"i":1.0}"#, &[1, 6]),
        (r#"{"i":true}"#, &[1, 6]),
        (r#"{"i":[0,2.0]}"#, &[2, 3]),
        (r#"{"i":[1,null]}"#, &[1, 4, 5, 6]),
        (r#"{"i":["1"]}"#, &[]),
        (r#"{"i":9007199254740993}"#, &[7]),
        (r#"{"i":9007199254740992.0}"#, &[]),
        (r#"{"i":false}"#, &[3]),
        (r#"{"i":-0.0}"#, &[3]),
        (r#"{"i":123456789012345678901234567890}"#, &[]),
        (r#"{"i":2,"i":1}"#, &[1, 6]),
        ("{}", &[1, 2, 3, 4, 5, 6, 7]),
    ] {
        let predicate = compile(filter, Some(&schema)).unwrap();
        let matched: Vec<usize> = rows
            .iter()
            .enumerate()
            .filter(|(_, value)| matches(&predicate, Some(&schema), format!("{{\"i\":{value}}}").as_bytes()))
            .map(|(position, _)| position + 1)
            .collect();
        assert_eq!(matched, expected, "{filter}");
    }
}

#[test]
fn rejects_invalid_filters() {
    let schema = Schema::compile_text(
        r#"{"properties":{"k":{"type":["integer","null"]},"h":{"type":["string","null"],"contentEncoding":"base16"},
        "o":{"type":["object","null"],"properties":{"x":{"type":["integer","null"]}}},
        "l":{"type":["array","null"],"items":{"type":"integer"}},"m":{"type":["object","null"],"additionalProperties":{"type":"integer"}}}}"#,
        true,
    )
    .unwrap();
    for filter in [
        r#"{"zz":1}"#,
        r#"{"litelink_offset":1}"#,
        r#"{"streamcast_ts":1}"#,
        r#"{"k":[]}"#,
        r#"{"k":[[1]]}"#,
        r#"{"k":[{}]}"#,
        r#"{"k":{}}"#,
        r#"{"o":null}"#,
        r#"{"l":1}"#,
        r#"{"m":null}"#,
        r#"{"h":"zz"}"#,
        r#"{"h":["00","0"]}"#,
        "[]",
        "1",
        "",
        "{",
        "{\"k\":NaN}",
    ] {
        assert!(compile(filter, Some(&schema)).is_err(), "{filter}");
    }
    for filter in [r#"{"k":"x"}"#, r#"{"h":1}"#, r#"{"h":[null,true]}"#, "{}"] {
        assert!(compile(filter, Some(&schema)).is_ok(), "{filter}");
    }
    assert!(compile(r#"{"zz":1,"streamcast_ts":2}"#, None).is_ok());
    // Unknown columns are reported before type errors of earlier terms.
    assert!(compile(r#"{"o":1,"zz":1}"#, Some(&schema)).unwrap_err().contains("zz"));
}

#[test]
fn earlier_log_columns_match_case_insensitively() {
    let schema = |name: &str| {
        let text = format!(r#"{{"properties":{{"{name}":{{"type":["string","null"]}}}}}}"#);
        Schema::compile_text(&text, true).unwrap()
    };
    let (old_schema, new_schema) = (schema("Email"), schema("email"));
    let matches =
        |filter| compile(filter, Some(&new_schema)).unwrap().for_earlier_log(&old_schema).matches(br#"{"Email":"a"}"#);
    assert_eq!([r#"{"email":"a"}"#, r#"{"email":"b"}"#, r#"{"email":null}"#].map(matches), [true, false, false]);
}

#[test]
fn schemaless_filter_matches_binary_column_of_earlier_log() {
    let old_schema = r#"{"properties":{"id":{"type":["string","null"],"contentEncoding":"base16"}}}"#;
    let old_schema = Schema::compile_text(old_schema, true).unwrap();
    let matches = |filter| compile(filter, None).unwrap().for_earlier_log(&old_schema).matches(br#"{"id":"abcd"}"#);
    assert_eq!([r#"{"id":"ABCD"}"#, r#"{"id":["x","abcd"]}"#, r#"{"id":"ABCE"}"#].map(matches), [true, true, false]);
}

#[test]
fn filter_text_preserves_key_order_and_number_types() {
    let echo = |text: &str| ParsedRowFilter::parse(text).unwrap().text().to_owned();
    assert_eq!(
        echo(r#" { "b" : 1.0 , "a" : [ "\u00e9", 1e2, true ], "b" : 2 } "#),
        "{\"b\":2,\"a\":[\"\u{e9}\",100.0,true]}"
    );
    assert_eq!(echo(r#"{"h":"01 FF"}"#), r#"{"h":"01 FF"}"#);
    assert_eq!(echo(r#"{"i":123456789012345678901234567890}"#), r#"{"i":123456789012345678901234567890}"#);
}

#[test]
fn equal_filters_share_a_key() {
    let key = |text: &str| compile(text, None).unwrap().key().to_owned();
    assert_eq!(key(r#"{"a":1,"b":[2,"x"]}"#), key(r#"{"b":["x",2.0,2],"a":[true]}"#));
    assert_eq!(key(r#"{"a":[1,null]}"#), key(r#"{"a":[null,1,1.0]}"#));
    for (one, other) in [
        (r#"{"a":1}"#, r#"{"a":"1"}"#),
        (r#"{"a":1}"#, r#"{"b":1}"#),
        (r#"{"a":null}"#, r#"{"a":"null"}"#),
        (r#"{"a":[1,2]}"#, r#"{"a":[1,3]}"#),
        (r#"{"a":9007199254740993}"#, r#"{"a":9007199254740992.0}"#),
        (r#"{"a":["x,","y"]}"#, r#"{"a":["x","y,"]}"#),
        ("{}", r#"{"a":null}"#),
        (r#"{"a":1}"#, r#"{"a":[1,null]}"#),
    ] {
        assert_ne!(key(one), key(other), "{one} {other}");
    }
}

#[test]
fn a_row_of_another_schema_is_found_by_its_keys() {
    let schema = Schema::compile_text(
        r#"{"properties":{"a":{"type":["integer","null"]},"b":{"type":["string","null"]}}}"#,
        true,
    )
    .unwrap();
    let predicate = compile(r#"{"b":"x"}"#, Some(&schema)).unwrap();
    for (row, expected) in [
        (r#"{"a":1,"b":"x"}"#, true),
        (r#"{"b":"x","a":1}"#, true),
        (r#"{"old":{"b":"]}"},"b":"x"}"#, true),
        (r#"{"a":1}"#, false),
        (r#"{"a":1,"b":"x","c":[1,"}"]}"#, true),
        (r#"{"a":1,"b":"\"x"}"#, false),
        ("{}", false),
    ] {
        assert_eq!(matches(&predicate, Some(&schema), row.as_bytes()), expected, "{row}");
    }
}

#[test]
fn wide_filter_matches_wide_rows_with_reused_index() {
    let object = |keys: &mut dyn Iterator<Item = usize>| {
        format!("{{{}}}", keys.map(|key| format!(r#""k{key}":{key}"#)).collect::<Vec<_>>().join(","))
    };
    let predicate = compile(&object(&mut (0..100)), None).unwrap();
    let mut index = RowFieldIndex::new();
    for (row, expected) in [
        (object(&mut (0..300).rev()), true),
        (object(&mut (0..99).chain(100..200)), false),
        (object(&mut (0..100)), true),
    ] {
        index.scan(None, row.as_bytes());
        assert_eq!(predicate.matches_indexed(row.as_bytes(), &index), expected, "{row}");
    }
}

#[test]
fn many_filters_match_wide_rows_with_reused_index() {
    let predicates: Vec<CompiledFilter> =
        (0..50).map(|key| compile(&format!(r#"{{"k{key}":{key}}}"#), None).unwrap()).collect();
    let mut index = RowFieldIndex::new();
    for keys in [(0..60).collect::<Vec<usize>>(), (0..40).rev().collect(), (3..48).collect()] {
        let members: Vec<String> = keys.iter().map(|key| format!(r#""k{key}":{key}"#)).collect();
        let row = format!("{{{}}}", members.join(","));
        index.scan(None, row.as_bytes());
        for (key, predicate) in predicates.iter().enumerate() {
            let found = index.value(row.as_bytes(), None, format!(r#""k{key}""#).as_bytes());
            assert_eq!(
                found,
                keys.contains(&key).then(|| key.to_string()).as_ref().map(String::as_bytes),
                "{key} in {row}"
            );
            assert_eq!(predicate.matches_indexed(row.as_bytes(), &index), keys.contains(&key), "{key} in {row}");
        }
    }
}

#[test]
fn truncated_rows_do_not_panic() {
    let schema = Schema::compile_text(r#"{"properties":{"a":{"type":["string","null"]}}}"#, true).unwrap();
    let predicate = compile(r#"{"a":"x"}"#, Some(&schema)).unwrap();
    let whole = br#"{"a":"x\"y","b":[{"c":"\\"}]}"#;
    for end in 0..whole.len() {
        let _ = matches(&predicate, Some(&schema), &whole[..end]);
    }
    for row in ["", "x", "[]", "]", "{\"a\":]", "{\"a\":}", "{\"\\", "{\"a\":\"\\"] {
        let _ = matches(&predicate, Some(&schema), row.as_bytes());
    }
}
