//! Tests of ranges and prefixes, and of equality on timestamp, decimal and epoch time columns.

use std::cmp::Ordering;

use proptest::prelude::*;
use proptest::sample::select;
use serde_json::json;

use super::{canonical, compile, exact_decimal, matches};
use crate::json::{self, JsonValue};
use crate::schema::Schema;
use crate::{RowsByColumnValueIndex, strategies};

type OrderingTest = fn(Ordering) -> bool;

const OPERATORS: [(&str, OrderingTest); 4] =
    [("gt", Ordering::is_gt), ("gte", Ordering::is_ge), ("lt", Ordering::is_lt), ("lte", Ordering::is_le)];

fn schema() -> Schema {
    let document = json!({"properties": {
        "i": {"type": ["integer", "null"]},
        "f": {"type": ["number", "null"], "format": "float"},
        "x": {"type": ["number", "null"]},
        "s": {"type": ["string", "null"]},
        "b": {"type": ["boolean", "null"]},
        "h": {"type": ["string", "null"], "contentEncoding": "base16"},
        "t": {"type": ["string", "null"], "format": "date-time"},
        "d": {"type": ["string", "null"], "format": "decimal(30,2)"},
        "e": {"type": ["integer", "null"], "format": "epoch-ms"},
    }});
    Schema::compile(&document, true).unwrap()
}

/// Returns whether a row with `value` in `column` matches the condition `term`.
fn holds(schema: Option<&Schema>, column: &str, value: &str, term: &str) -> bool {
    let row = canonical(schema, &format!(r#"{{"{column}":{value}}}"#)).unwrap();
    matches(&compile(&format!(r#"{{"{column}":{term}}}"#), schema).unwrap(), schema, &row)
}

#[test]
fn a_float_equals_the_literal_that_it_was_published_as() {
    let schema = schema();
    for (schema, column) in [(Some(&schema), "f"), (Some(&schema), "x"), (None, "a")] {
        for literal in ["0.1", "0.7", "-0.7", "16777217.0", "1e-50", "3.4028235e38", "1.123456789012345678"] {
            assert!(holds(schema, column, literal, literal), "{column}: {literal}");
            for (operator, accepts) in OPERATORS {
                let term = format!(r#"{{"{operator}":{literal}}}"#);
                assert_eq!(holds(schema, column, literal, &term), accepts(Ordering::Equal), "{column}: {term}");
            }
        }
    }
    assert!(holds(Some(&schema), "f", "3.4028235e38", r#"{"gt":-1e300,"lt":1e300}"#));
    assert!(!holds(Some(&schema), "f", "3.4028235e38", "1e300"));
}

#[test]
fn long_floats_compare_exactly_without_a_schema() {
    let ascending =
        ["0.09999999999999999999", "0.1", "0.10000000000000000001", "9007199254740992.0", "9007199254740992.5"];
    for (value_rank, value) in ascending.iter().enumerate() {
        for (bound_rank, bound) in ascending.iter().enumerate() {
            assert_eq!(holds(None, "a", value, bound), value == bound, "{value} {bound}");
            for (operator, accepts) in OPERATORS {
                let term = format!(r#"{{"{operator}":{bound}}}"#);
                assert_eq!(holds(None, "a", value, &term), accepts(value_rank.cmp(&bound_rank)), "{value} {term}");
            }
        }
    }
    assert!(holds(None, "a", "9007199254740993.0", "9007199254740993"));
    assert!(holds(None, "a", "9007199254740993", "9007199254740993.0"));
}

/// Reference order: strings by their bytes, and numbers by their full decimal expansions, padded to the same width.
fn reference_order(value: &JsonValue, bound: &JsonValue) -> Option<Ordering> {
    match (value, bound) {
        (JsonValue::String(value), JsonValue::String(bound)) => Some(value.as_bytes().cmp(bound.as_bytes())),
        (JsonValue::Bool(_), _) => None,
        _ => {
            let padded = |number: &JsonValue| {
                let (negative, digits, exponent) = exact_decimal(number)?;
                Some((negative, format!("{:0>3000}", digits + &"0".repeat((exponent + 1_100) as usize))))
            };
            Some(match (padded(value)?, padded(bound)?) {
                ((false, value), (false, bound)) => value.cmp(&bound),
                ((true, value), (true, bound)) => bound.cmp(&value),
                ((value_is_negative, _), (bound_is_negative, _)) => bound_is_negative.cmp(&value_is_negative),
            })
        }
    }
}

fn check_against_reference(value: &str, bound: &str) {
    let (Ok(value), Ok(bound)) = (json::parse(value.as_bytes()), json::parse(bound.as_bytes())) else { return };
    if matches!(bound, JsonValue::Null | JsonValue::Bool(_)) {
        return;
    }
    let order = reference_order(&value, &bound);
    for (name, accepts) in OPERATORS {
        let (value, term) = (value.to_text(), format!(r#"{{"{name}":{}}}"#, bound.to_text()));
        assert_eq!(holds(None, "a", &value, &term), order.is_some_and(accepts), "{value} {term}");
    }
}

#[test]
fn boundary_numbers_are_ordered_exactly() {
    for value in strategies::BOUNDARY_SCALARS {
        strategies::BOUNDARY_SCALARS.iter().for_each(|bound| check_against_reference(value, bound));
    }
}

proptest! {
    #[test]
    fn scalars_are_ordered_as_defined(value in strategies::arb_scalar(), bound in strategies::arb_scalar()) {
        check_against_reference(&value, &bound);
        check_against_reference(&value, &value);
    }

    #[test]
    fn integers_are_ordered_exactly_against_nearby_floats(base: i64, shift in 0..16_u32, step in -2..3_i64) {
        let integer = (base >> shift).saturating_add(step).to_string();
        let float = format!("{:?}", (base >> shift) as f64);
        check_against_reference(&integer, &float);
        check_against_reference(&float, &integer);
    }

    #[test]
    fn strings_are_compared_unescaped(value in "[\\x01\\x1f\n\"#\\\\aé😀]{0,4}", bound in "[\\x01\\x1f\n\"#\\\\aé😀]{0,2}") {
        let (value_text, bound_text) = (json!(value).to_string(), json!(bound).to_string());
        check_against_reference(&value_text, &bound_text);
        let term = format!(r#"{{"prefix":{bound_text}}}"#);
        prop_assert_eq!(holds(None, "s", &value_text, &term), value.starts_with(&bound));
    }

    #[test]
    fn decimals_are_compared_numerically(
        scale in select(vec![0, 1_000_000_000_000_000_000_000_i128]),
        cents in -120..120_i128,
        mills in -1_200..1_200_i128,
        quote in select(vec!["", "\""]),
    ) {
        let (cents, mills, schema) = (scale + cents, scale * 10 + mills, schema());
        let (value, bound) = (format!("\"{cents}e-2\""), format!("{quote}{mills}e-3{quote}"));
        let order = (cents * 10).cmp(&mills);
        for (name, accepts) in OPERATORS {
            prop_assert_eq!(holds(Some(&schema), "d", &value, &format!(r#"{{"{name}":{bound}}}"#)), accepts(order));
        }
        prop_assert_eq!(holds(Some(&schema), "d", &value, &bound), order.is_eq());
        let equal = format!("{quote}{}e-4{quote}", cents * 100);
        prop_assert!(holds(Some(&schema), "d", &value, &equal));
    }
}

#[test]
fn times_are_compared_as_instants() {
    let schema = schema();
    for (column, value) in [("t", r#""2025-01-01T00:00:00.5Z""#), ("e", "1735689600500")] {
        for (bound, order) in [
            ("2025-01-01T01:00:00.500+01:00", Ordering::Equal),
            ("2024-12-31t19:00:00.5-05:00", Ordering::Equal),
            ("2025-01-01T00:00:00.500000001Z", Ordering::Less),
            ("2025-01-01T00:00:00.499999999Z", Ordering::Greater),
            ("2025-01-01T00:30:00+01:00", Ordering::Greater),
            ("1969-12-31T23:59:59.9Z", Ordering::Greater),
        ] {
            for (name, accepts) in OPERATORS {
                let term = json!({name: bound}).to_string();
                assert_eq!(holds(Some(&schema), column, value, &term), accepts(order), "{column} {term}");
            }
            assert_eq!(holds(Some(&schema), column, value, &json!(bound).to_string()), order.is_eq(), "{bound}");
        }
    }
    assert!(holds(Some(&schema), "e", "1735689600500", r#"{"gte":1735689600500,"lt":"2026-01-01T00:00:00Z"}"#));
}

#[test]
fn null_is_in_no_range() {
    let schema = schema();
    for filter in [r#"{"i":{"lt":1}}"#, r#"{"s":{"prefix":""}}"#, r#"{"d":{"lte":0}}"#] {
        for row in [r#"{"i":null,"s":null,"d":null}"#, "{}"] {
            assert!(!matches(&compile(filter, Some(&schema)).unwrap(), Some(&schema), row.as_bytes()), "{filter}");
        }
    }
}

#[test]
fn rows_from_before_the_schema_match_in_any_spelling() {
    let schema = schema();
    let rows = [
        r#"{"t":"2025-01-01T00:00:00.000000Z","d":"0.00"}"#,
        r#"{"t":"2025-01-01T01:00:00+01:00","d":0}"#,
        r#"{"t":"2025-01-01 00:00:00.000000z","d":"-0.00"}"#,
        r#"{"t":"2025-01-01T00:00:00+01:00","d":-1.5}"#,
        r#"{"t":"soon","d":"zero"}"#,
    ];
    let mut index = RowsByColumnValueIndex::default();
    for filter in [
        r#"{"t":"2025-01-01T00:00:00Z"}"#,
        r#"{"t":{"gte":"2025-01-01T00:00:00Z"}}"#,
        r#"{"d":0}"#,
        r#"{"d":{"gt":-1}}"#,
    ] {
        let predicate = compile(filter, Some(&schema)).unwrap();
        for predicate in [&predicate, &predicate.for_earlier_log(&Schema::any_object())] {
            let found = rows.map(|row| matches(predicate, Some(&schema), row.as_bytes()));
            assert_eq!(found, [true, true, true, false, false], "{filter}");
        }
        let candidates = index.select(&predicate, None, 5, |number| rows[number as usize].as_bytes());
        assert!(candidates.row_numbers.starts_with(&[0, 1, 2]), "{filter}");
    }
}

#[test]
fn keys_are_equal_only_for_equal_conditions() {
    let schema = schema();
    let groups: &[&[&str]] = &[
        &[r#"{"i":{"gte":10,"lt":20},"s":"a"}"#, r#"{"s":["a"],"i":{"lt":2e1,"gte":10.0}}"#],
        &[r#"{"i":{"gt":10}}"#],
        &[r#"{"i":{"gte":10}}"#],
        &[r#"{"i":{"gte":-10}}"#],
        &[r#"{"i":{"gte":100}}"#],
        &[r#"{"i":10}"#],
        &[r#"{"i":{"gt":0}}"#, r#"{"i":{"gt":-0.0}}"#],
        &[r#"{"s":{"prefix":"a"}}"#, r#"{"s":{"prefix":"\u0061"}}"#],
        &[r#"{"s":{"gte":"a"}}"#],
        &[r#"{"d":{"lt":1.5}}"#, r#"{"d":{"lt":"01.500"}}"#],
        &[r#"{"d":1.5}"#, r#"{"d":["15e-1","1.501"]}"#],
        &[r#"{"t":{"lt":"2025-01-01T00:00:00Z"}}"#, r#"{"t":{"lt":"2025-01-01T02:00:00.0+02:00"}}"#],
        &[r#"{"e":{"lt":1000}}"#, r#"{"e":{"lt":"1970-01-01T00:00:01Z"}}"#],
        &[r#"{"e":1000}"#, r#"{"e":"1970-01-01T00:00:01Z"}"#],
    ];
    let key = |filter: &str| compile(filter, Some(&schema)).unwrap().key().to_owned();
    let filters = || groups.iter().enumerate().flat_map(|(at, group)| group.iter().map(move |filter| (at, *filter)));
    for (one_group, one) in filters() {
        for (other_group, other) in filters() {
            assert_eq!(key(one) == key(other), one_group == other_group, "{one} {other}");
        }
    }
}

#[test]
fn invalid_conditions_are_refused_with_the_reason() {
    let schema = schema();
    for (filter, reason) in [
        (r#"{"i":{}}"#, "is empty"),
        (r#"{"i":{"gte":1,"over":2}}"#, "the operator must be"),
        (r#"{"i":{"gt":"1"}}"#, "must be a number"),
        (r#"{"i":{"gt":null}}"#, "must be a number"),
        (r#"{"i":{"gt":[1]}}"#, "must be a number"),
        (r#"{"i":{"prefix":"1"}}"#, "prefix needs"),
        (r#"{"s":{"prefix":1}}"#, "prefix needs"),
        (r#"{"s":{"lt":1}}"#, "must be a string"),
        (r#"{"b":{"gt":0}}"#, "no ranges"),
        (r#"{"h":{"gt":"00"}}"#, "no ranges"),
        (r#"{"t":{"gt":1}}"#, "RFC 3339"),
        (r#"{"t":"2025-01-01T00:00:00"}"#, "RFC 3339"),
        (r#"{"e":{"gt":"today"}}"#, "RFC 3339"),
        (r#"{"d":{"gt":true}}"#, "decimal number"),
        (r#"{"d":"1,5"}"#, "decimal number"),
    ] {
        let error = compile(filter, Some(&schema)).unwrap_err();
        assert!(error.contains(reason), "{filter}: {error}");
    }
    assert!(compile(r#"{"a":{"gt":1,"lt":"z"}}"#, None).unwrap_err().contains("all numbers or all strings"));
    let huge: serde_json::Map<_, _> = (0..65).map(|at| (at.to_string(), json!({"lt": 1e300}))).collect();
    assert!(compile(&json!(huge).to_string(), None).unwrap_err().contains("38 digits"));
}

#[test]
fn memory_estimate_covers_bounds() {
    let filter = json!({"s": {"gte": "a".repeat(10_000), "prefix": "b".repeat(10_000)}}).to_string();
    assert!(compile(&filter, None).unwrap().memory_bytes() > 2 * 20_000);
}
