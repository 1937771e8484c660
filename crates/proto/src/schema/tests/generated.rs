//! Tests of the normalization of generated schemas, and of constraints.

use proptest::prelude::*;
use serde_json::{Value, json};

use crate::{PublishFrameFormat, PublishFrameParser, Schema, schema_warnings, strategies};

fn root(definition: Value) -> Value {
    json!({"properties": {"c": definition}, "required": ["c"], "$defs": {"Side": {"enum": ["buy", "sell"]}}})
}

/// Returns the canonical definition of a column and the warnings for it.
fn normalized(definition: Value) -> (Value, Vec<String>) {
    let document = root(definition);
    let schema = Schema::compile_new(&document, true).unwrap_or_else(|error| panic!("{document}: {error}"));
    assert_eq!(Schema::compile_text(schema.canonical(), true).as_ref(), Ok(&schema));
    let canonical: Value = serde_json::from_str(schema.canonical()).unwrap();
    (canonical["properties"]["c"].clone(), schema_warnings(&document))
}

fn refusal(document: &Value) -> String {
    Schema::compile_new(document, true).unwrap_err().to_string()
}

#[test]
fn references_and_unions_become_one_type() {
    let side = json!({"$ref": "#/$defs/Side"});
    for (definition, expected) in [
        (json!({"allOf": [side], "default": "buy"}), json!({"type": "string", "enum": ["buy", "sell"]})),
        (
            json!({"oneOf": [side, {"type": "null"}]}),
            json!({"type": ["string", "null"], "enum": ["buy", "sell", null]}),
        ),
        (
            json!({"anyOf": [{"const": 1}, {"const": 2.5}]}),
            json!({"type": "number", "format": "double", "enum": [1.0, 2.5]}),
        ),
        (
            json!({"anyOf": [{"type": "number"}, {"type": "string"}], "format": "decimal(9, 2)"}),
            json!({"type": "string", "format": "decimal(9,2)"}),
        ),
        (
            json!({"anyOf": [{"type": "integer", "minimum": 0}, {"type": "null"}], "format": "epoch-ns"}),
            json!({"type": ["integer", "null"], "format": "epoch-ns", "minimum": 0}),
        ),
        (
            json!({"type": "array", "prefixItems": [{"type": "boolean"}, {"type": "boolean"}], "items": false, "maxItems": 2}),
            json!({"type": "array", "items": {"type": "boolean"}, "maxItems": 2}),
        ),
    ] {
        assert_eq!(normalized(definition), (expected, Vec::new()));
    }
}

#[test]
fn everything_that_is_not_enforced_has_a_warning() {
    for (definition, expected) in [
        (json!({"type": "string", "format": "uuid"}), "format \"uuid\" is not enforced"),
        (json!({"type": "string", "pattern": "a"}), "\"pattern\" is not enforced"),
        (json!({"type": "string", "format": "decimal"}), "stored as decimal(38,18)"),
        (json!({"type": "string", "format": "decimal(5,2)", "minimum": 0}), "\"minimum\" is not enforced"),
        (json!({"type": "integer", "enum": ["a"]}), "\"enum\" is not enforced"),
        (json!({"anyOf": [{"type": "string"}, {"const": "a"}]}), "\"const\" is not enforced"),
        (json!({"anyOf": [{"type": "integer", "maximum": 1}, {"type": "number"}]}), "\"maximum\" is not enforced"),
        (json!({"type": "object", "properties": {"n": {"type": "integer", "default": 1}}}), "c.n: \"default\" is not"),
    ] {
        let (_, warnings) = normalized(definition);
        assert!(matches!(&warnings[..], [warning] if warning.contains(expected)), "{warnings:?}");
    }
}

#[test]
fn definitions_without_a_column_type_are_refused() {
    let list = |items: Value| json!({"type": "array", "items": items});
    for (definition, expected) in [
        (json!({"$ref": "https://example.com/a.json"}), "column c: refers to"),
        (json!({"$ref": "#/properties/c"}), "column c: has a cycle"),
        (list(json!({"$ref": "#"})), "column c[]: is recursive"),
        (json!({"anyOf": [{"type": "integer"}, {"type": "string"}]}), "column c: is a union of integer and string"),
        (json!({"anyOf": [list(json!({"const": 1})), list(json!({"const": "a"}))]}), "column c: is a union of several"),
        (list(json!([{"type": "string"}, {"type": "number"}])), "column c: is a tuple"),
        (json!({"type": "string", "format": "decimal(39,0)"}), "column c: invalid format"),
        (json!({"type": "integer", "minimun": 0}), "column c: has the unsupported keyword \"minimun\""),
    ] {
        let message = refusal(&root(definition));
        assert!(message.starts_with(expected), "{message}");
    }
}

#[test]
fn exponential_expansion_is_refused() {
    for pair in
        [|next: Value| json!({"anyOf": [next, next]}), |next: Value| json!({"properties": {"a": next, "b": next}})]
    {
        let mut definitions: Vec<Value> =
            (1..30).map(|next| pair(json!({"$ref": format!("#/$defs/{}", next.min(14))}))).collect();
        definitions[14] = json!({"enum": vec!["x"; 100]});
        let document = json!({"properties": {"c": {"$ref": "#/$defs/0"}}, "$defs": definitions});
        assert!(refusal(&document).contains("with references expanded"), "{}", refusal(&document));
    }
}

#[test]
fn names_that_differ_only_by_case_are_refused_at_any_depth() {
    let quote = json!({"properties": {"b": {"type": "number"}, "B": {"type": "number"}}, "required": []});
    let document = root(json!({"type": "array", "items": {"type": "object", "additionalProperties": quote}}));
    assert!(refusal(&document).starts_with("column c[]{}.B: differs from \"b\" only by case"));
    assert!(Schema::compile(&document, true).is_ok() && Schema::compile_new(&document, false).is_ok());
}

#[test]
fn constraints_are_enforced_at_any_depth() {
    let level = json!({"properties": {"price": {"type": "number", "exclusiveMinimum": 0}}});
    let document = json!({"title": "Row", "properties": {
        "side": {"enum": ["buy", "a\"b"]},
        "id": {"type": "integer", "maximum": 9_007_199_254_740_992_i64},
        "name": {"type": "string", "minLength": 3, "maxLength": 3},
        "levels": {"type": "array", "items": level, "maxItems": 2},
        "flags": {"type": "object", "additionalProperties": {"const": true}},
    }});
    let schema = Schema::compile(&document, true).unwrap();
    let publish = |schema: &Schema, frame: &str| {
        let parsed = PublishFrameParser::new().parse(Some(schema), PublishFrameFormat::Plain, frame.as_bytes());
        parsed.err().map(|error| error.to_string())
    };
    let valid = r#"{"side":"a\u0022b","id":9007199254740992,"name":"é\n\u0001","levels":[{"price":1},{}],"flags":{}}"#;
    assert_eq!(publish(&schema, valid), None);
    for (frame, expected) in [
        (r#"[{},{"side":"hold"}]"#, r#"row 1: column side is "hold", expected one of ["buy","a\"b"]"#),
        (r#"{"id":9007199254740993}"#, r#"column id violates "maximum": 9007199254740992, found 9007199254740993"#),
        (r#"{"name":"éé"}"#, r#"column name violates "minLength": 3, found 2"#),
        (r#"{"levels":[{},{"price":0}]}"#, r#"column levels[1].price violates "exclusiveMinimum": 0, found 0.0"#),
        (r#"{"levels":[{},{},{}]}"#, r#"column levels violates "maxItems": 2, found 3"#),
        (r#"{"flags":{"a":true,"b":false}}"#, "column flags.b is false, expected one of [true]"),
    ] {
        assert_eq!(publish(&schema, frame).as_deref(), Some(expected));
        assert_eq!(publish(&schema.without_constraints(), frame), None);
    }
}

proptest! {
    #[test]
    fn normalization_keeps_canonical_schemas(schema in strategies::arb_schema()) {
        let document: Value = serde_json::from_str(schema.canonical()).unwrap();
        prop_assert_eq!(Schema::compile_strict(&document, false), Ok(schema.clone()));
        prop_assert_eq!(Schema::compile_new(&document, false), Ok(schema));
        prop_assert_eq!(schema_warnings(&document), Vec::<String>::new());
    }
}

#[test]
fn only_generated_schemas_may_omit_required() {
    let mut document = json!({"properties": {"a": {"type": "integer"}}});
    let error = Schema::compile(&document, true).expect_err("no required").to_string();
    assert!(error.starts_with("column a: must be listed"), "{error}");
    document["title"] = "Row".into();
    assert!(Schema::compile(&document, true).expect("generated").columns()[0].nullable);
}
