//! Filters (wire.md section 6): predicates on text against a slow comparison of values.

use proptest::prelude::*;

use crate::schema::json::{self, Json};
use crate::schema::{ColumnKind, Filter, Predicate, RowIndex, Schema, View, push_any, push_row, strategies};

fn compile(filter: &str, schema: Option<&Schema>) -> Result<Predicate, String> {
    let filter = Filter::parse(filter).map_err(|error| error.to_string())?;
    Predicate::compile(&filter, schema).map_err(|error| error.to_string())
}

/// The canonical text of a row, if it is valid.
fn canonical(schema: Option<&Schema>, row: &str) -> Option<Vec<u8>> {
    let value = json::parse(row.as_bytes()).ok()?;
    let View::Object(entries) = crate::schema::Node::view(&value) else { return None };
    let mut out = Vec::new();
    match schema {
        Some(schema) => push_row::<&Json>(&mut out, schema, entries, false, usize::MAX).ok()?,
        None => push_any(&mut out, &value, false),
    }
    Some(out)
}

/// Matches both with and without an index.
fn matches(predicate: &Predicate, schema: Option<&Schema>, row: &[u8]) -> bool {
    let mut index = RowIndex::new();
    index.scan(schema, row);
    let indexed = predicate.matches_indexed(row, &index);
    assert_eq!(predicate.matches(row), indexed, "{}", String::from_utf8_lossy(row));
    indexed
}

/// A number as digits without sign, point and trailing zeros, and the place of the point: exact and unique.
fn exact(value: &Json) -> Option<(bool, String, i64)> {
    let text = match value {
        Json::Bool(value) => u8::from(*value).to_string(),
        Json::Int(value) => value.to_string(),
        Json::Wide(digits) => digits.clone(),
        // Far more decimals than any double has.
        Json::Float(value) => format!("{value:.1080}"),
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

fn equal(kind: Option<&ColumnKind>, term: &Json, value: &Json) -> bool {
    match (term, value) {
        (Json::Null, Json::Null) => true,
        (Json::String(term), Json::String(value)) => match kind {
            Some(ColumnKind::Binary { encoding, .. }) => {
                let (mut one, mut other) = (Vec::new(), Vec::new());
                encoding.decode(term, &mut one).unwrap();
                encoding.decode(value, &mut other).unwrap();
                one == other
            }
            _ => term == value,
        },
        (term, value) => exact(term).is_some() && exact(term) == exact(value),
    }
}

/// The definition: every term equals, or one of its members does.
fn slow_matches(filter: &str, schema: Option<&Schema>, row: &[u8]) -> bool {
    let (Ok(Json::Object(terms)), Ok(Json::Object(row))) = (json::parse(filter.as_bytes()), json::parse(row)) else {
        panic!("both are objects")
    };
    terms.iter().all(|(column, term)| {
        let value = row.iter().find(|(key, _)| key == column).map_or(&Json::Null, |(_, value)| value);
        let kind = schema.and_then(|schema| Some(&schema.columns()[schema.find(column)?].kind));
        match term {
            Json::Array(members) => members.iter().any(|member| equal(kind, member, value)),
            term => equal(kind, term, value),
        }
    })
}

/// Filter objects over the names that generated rows have.
fn filter() -> impl Strategy<Value = String> {
    let term = prop_oneof![
        2 => strategies::scalar(),
        1 => proptest::collection::vec(strategies::scalar(), 1..12).prop_map(|members| format!("[{}]", members.join(","))),
    ];
    proptest::collection::vec((proptest::sample::select(vec!["a", "b", "cc", "q\\\""]), term), 0..3).prop_map(|terms| {
        let terms: Vec<String> = terms.iter().map(|(column, term)| format!("\"{column}\":{term}")).collect();
        format!("{{{}}}", terms.join(","))
    })
}

/// Compares with the definition for a filter, and for one of each member of the row: others seldom meet a value of it.
fn check(filter: String, schema: Option<&Schema>, row: &str) {
    let Some(row) = canonical(schema, row) else { return };
    let Ok(Json::Object(members)) = json::parse(&row) else { panic!("it is an object") };
    for filter in members.into_iter().map(|member| Json::Object(vec![member]).to_text()).chain([filter]) {
        if let Ok(predicate) = compile(&filter, schema) {
            assert_eq!(matches(&predicate, schema, &row), slow_matches(&filter, schema, &row), "{filter}");
        }
    }
}

proptest! {
    #[test]
    fn rows_without_a_schema_match_as_defined(filter in filter(), row in strategies::row()) {
        check(filter, None, &row);
    }

    #[test]
    fn rows_with_a_schema_match_as_defined(
        filter in filter(),
        (schema, row) in strategies::schema().prop_flat_map(|schema| {
            let row = strategies::row_for(&schema, true);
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
        // The last is a row from before the stream had columns.
        for (of_filter, of_row) in [(None, None), (Some(&schema), Some(&schema)), (Some(&schema), None)] {
            let (predicate, row) = (compile(&filter, of_filter).unwrap(), canonical(of_row, &row).unwrap());
            prop_assert_eq!(matches(&predicate, of_filter, &row), slow_matches(&filter, of_filter, &row));
        }
    }

    #[test]
    fn a_number_equals_itself_in_every_form(value in strategies::scalar()) {
        let text = json::parse(value.as_bytes()).ok().map(|value| value.to_text());
        if let Some(text) = text {
            let predicate = compile(&format!("{{\"a\":{text}}}"), None).unwrap();
            let row = format!("{{\"a\":{text}}}");
            prop_assert!(matches(&predicate, None, row.as_bytes()));
        }
    }
}

#[test]
fn values_at_the_limits_match_and_share_a_key_if_they_are_equal() {
    let values: Vec<Json> = strategies::LIMITS.iter().filter_map(|text| json::parse(text.as_bytes()).ok()).collect();
    let objects: Vec<String> = values.iter().map(|value| format!("{{\"a\":{}}}", value.to_text())).collect();
    let predicates: Vec<Predicate> = objects.iter().map(|filter| compile(filter, None).unwrap()).collect();
    let meanings: Vec<_> = values.iter().map(exact).collect();
    for (one, filter) in objects.iter().enumerate() {
        for (other, row) in objects.iter().enumerate() {
            let is_equal = meanings[one] == meanings[other];
            assert_eq!(matches(&predicates[one], None, row.as_bytes()), is_equal, "{filter} {row}");
            assert_eq!(predicates[one].key() == predicates[other].key(), is_equal, "{filter} {row}");
        }
    }
}

#[test]
fn the_vectors_of_appendix_a9() {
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
            .map(|(place, _)| place + 1)
            .collect();
        assert_eq!(matched, expected, "{filter}");
    }
}

#[test]
fn refused_filters() {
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
    // Shapes of all terms come before the columns' kinds.
    assert!(compile(r#"{"o":1,"zz":1}"#, Some(&schema)).unwrap_err().contains("zz"));
}

#[test]
fn a_column_of_an_earlier_log_is_found_whatever_the_case_of_its_name() {
    let schema = |name: &str| {
        let text = format!(r#"{{"properties":{{"{name}":{{"type":["string","null"]}}}}}}"#);
        Schema::compile_text(&text, true).unwrap()
    };
    let (then, now) = (schema("Email"), schema("email"));
    let matches =
        |filter| compile(filter, Some(&now)).unwrap().for_earlier_log(&now, &then).matches(br#"{"Email":"a"}"#);
    assert_eq!([r#"{"email":"a"}"#, r#"{"email":"b"}"#, r#"{"email":null}"#].map(matches), [true, false, false]);
}

#[test]
fn bytes_of_an_earlier_log_are_found_as_they_were_sent_when_there_is_no_schema_any_more() {
    let then = r#"{"properties":{"id":{"type":["string","null"],"contentEncoding":"base16"}}}"#;
    let (then, now) = (Schema::compile_text(then, true).unwrap(), Schema::any_object());
    let matches = |filter| compile(filter, None).unwrap().for_earlier_log(&now, &then).matches(br#"{"id":"abcd"}"#);
    assert_eq!([r#"{"id":"ABCD"}"#, r#"{"id":["x","abcd"]}"#, r#"{"id":"ABCE"}"#].map(matches), [true, true, false]);
}

#[test]
fn the_echo_keeps_order_and_forms() {
    let echo = |text: &str| Filter::parse(text).unwrap().text().to_owned();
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
fn many_terms_are_found_among_many_keys_row_after_row() {
    let object = |keys: &mut dyn Iterator<Item = usize>| {
        format!("{{{}}}", keys.map(|key| format!(r#""k{key}":{key}"#)).collect::<Vec<_>>().join(","))
    };
    let predicate = compile(&object(&mut (0..100)), None).unwrap();
    let mut index = RowIndex::new();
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
fn many_filters_find_their_keys_among_many_row_after_row() {
    let predicates: Vec<Predicate> =
        (0..50).map(|key| compile(&format!(r#"{{"k{key}":{key}}}"#), None).unwrap()).collect();
    let mut index = RowIndex::new();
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
fn torn_rows_do_not_panic() {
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
