//! Tests of `columns=` projections.

use proptest::prelude::*;
use serde_json::json;

use super::canonical;
use crate::json::{self, JsonValue};
use crate::{FrameProjector, ProjectionError, RowFieldIndex, RowFrameEncoder, RowProjection, Schema, strategies};

fn frame(offset: Option<i64>, row: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    RowFrameEncoder::default().push(&mut frame, offset, 1_000, row);
    frame
}

proptest! {
    #[test]
    fn projected_frames_hold_the_named_members_and_fit_the_projected_schema(
        (schema, row) in strategies::arb_schema().prop_flat_map(|schema| {
            let row = strategies::arb_row_for(&schema, true);
            (Just(schema), row)
        }),
        skipped in 0..2_usize,
        offset in proptest::option::of(1..i64::MAX),
    ) {
        let Some(row) = canonical(Some(&schema), &row) else { return Ok(()) };
        let Ok(JsonValue::Object(members)) = json::parse(&row) else { panic!("it is an object") };
        let members: Vec<_> = members.into_iter().filter(|(name, _)| !name.is_empty()).rev().skip(skipped).collect();
        if members.is_empty() {
            return Ok(());
        }
        let names: Vec<&str> = members.iter().map(|(name, _)| name.as_str()).collect();
        let projection = RowProjection::parse(&names.join(","), Some(&schema)).unwrap();
        let (expected, mut index) = (JsonValue::Object(members.clone()).to_text(), RowFieldIndex::new());
        index.scan(Some(&schema), &row);
        let projected = FrameProjector::default().project(&projection, &frame(offset, &row), &index).to_vec();
        prop_assert_eq!(projected, frame(offset, expected.as_bytes()));
        prop_assert_eq!(canonical(projection.schema(), &expected), Some(expected.into_bytes()));
    }
}

#[test]
fn a_field_is_nullable_if_its_struct_is() {
    let record = |kind| json!({"type": kind, "properties": {"x": {"type": "boolean"}}, "required": ["x"]});
    let document = json!({"properties": {"a": record(json!("object")), "b": record(json!(["object", "null"]))}, "required": ["a"]});
    let projection = RowProjection::parse("b.x,a.x", Some(&Schema::compile(&document, true).unwrap())).unwrap();
    assert_eq!(
        projection.schema().unwrap().canonical(),
        r#"{"type":"object","properties":{"b.x":{"type":["boolean","null"]},"a.x":{"type":"boolean"}},"required":["a.x"]}"#
    );
}

#[test]
fn invalid_and_oversized_lists_are_refused() {
    let values = json!({"type": "object", "properties": {"x".repeat(1_000): {"type": ["integer", "null"]}}});
    let document = json!({"properties": {"m": {"type": ["object", "null"], "additionalProperties": values}}});
    let schema = Schema::compile(&document, true).unwrap();
    let keys = |count: usize| (0..count).map(|key| format!("m.{key}")).collect::<Vec<_>>().join(",");
    for (names, error) in [
        (String::new(), ProjectionError::InvalidList),
        ("m,".into(), ProjectionError::InvalidList),
        ("m,m".into(), ProjectionError::InvalidList),
        ("m,n".into(), ProjectionError::UnknownColumn("n".into())),
        ("m".repeat(16_385), ProjectionError::TooLarge(16_384, "bytes")),
        (keys(1_025), ProjectionError::TooLarge(1_024, "columns")),
        (keys(1_000), ProjectionError::TooLarge(512 << 10, "bytes of schema")),
    ] {
        assert_eq!(RowProjection::parse(&names, Some(&schema)), Err(error));
    }
}
