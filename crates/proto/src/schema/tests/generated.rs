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
fn values_that_are_stored_in_another_way_have_a_warning() {
    for (definition, expected) in [
        (json!({"type": "string", "format": "decimal"}), "stored as decimal(38,18)"),
        (json!({"type": "object", "properties": {"n": {"type": "integer", "default": 1}}}), "c.n: \"default\" is not"),
    ] {
        let (_, warnings) = normalized(definition);
        assert!(matches!(&warnings[..], [warning] if warning.contains(expected)), "{warnings:?}");
    }
}

#[test]
fn constraints_that_cannot_be_enforced_are_refused_unless_the_stream_has_rows() {
    let map = json!({"type": "object", "additionalProperties": {"type": "integer"}});
    let with = |base: &Value, keyword: &str, value: Value| {
        let mut definition = base.clone();
        definition[keyword] = value;
        definition
    };
    for (definition, keyword) in [
        (json!({"type": "string", "format": "isin"}), "format"),
        (json!({"type": "integer", "format": 32}), "format"),
        (json!({"type": "string", "pattern": "(a)\\1"}), "pattern"),
        (json!({"type": "integer", "pattern": "1"}), "pattern"),
        (json!({"type": "string", "format": "date-time", "minimum": 0}), "minimum"),
        (json!({"type": "integer", "exclusiveMinimum": true}), "exclusiveMinimum"),
        (json!({"type": "integer", "multipleOf": 0}), "multipleOf"),
        (json!({"type": "integer", "not": {"const": 1}}), "not"),
        (json!({"type": "integer", "enum": ["a"]}), "enum"),
        (json!({"type": "string", "format": "decimal(5,2)", "enum": ["0.125"]}), "enum"),
        (json!({"type": "string", "const": "a", "enum": ["b"]}), "const"),
        (json!({"$ref": "#/$defs/Side", "enum": ["hold"]}), "enum"),
        (json!({"anyOf": [{"type": "string"}, {"const": "a"}]}), "const"),
        (json!({"anyOf": [{"type": "integer", "maximum": 1}, {"type": "number"}]}), "maximum"),
        (json!({"type": "array", "prefixItems": [{"type": "boolean"}], "items": false}), "items"),
        (json!({"type": "array", "items": map, "uniqueItems": true}), "uniqueItems"),
        (with(&map, "required", json!(["a"])), "required"),
        (with(&map, "propertyNames", json!(false)), "propertyNames"),
        (with(&map, "propertyNames", json!({"minimum": 1})), "propertyNames"),
    ] {
        let document = root(definition);
        assert!(refusal(&document).contains(&format!("{keyword:?}")), "{}", refusal(&document));
        assert!(Schema::compile(&document, false).is_err(), "{document}");
        assert!(Schema::compile(&document, true).is_ok(), "{document}");
        let warnings = schema_warnings(&document);
        assert!(warnings.iter().any(|it| it.contains(&format!("{keyword:?} is not enforced"))), "{warnings:?}");
    }
}

#[test]
fn constraints_apply_to_the_stored_value() {
    let decimal = "decimal(30,2)";
    for (definition, valid, invalid) in [
        (json!({"type": "number", "format": decimal, "exclusiveMaximum": 1e20}), "99999999999999999999.99", "1e20"),
        (json!({"type": "string", "format": decimal, "multipleOf": 0.05}), "-1.15", "1.16"),
        (json!({"type": "string", "format": decimal, "enum": ["1.5", 2]}), "1.50", "1.51"),
        (json!({"type": "number", "format": "float", "exclusiveMinimum": 0.1}), "0.11", "0.1"),
        (json!({"type": "number", "format": "float", "minimum": 0.7}), "0.7", "0.69"),
        (json!({"type": "number", "format": "float", "multipleOf": 0.1}), "0.3", "0.31"),
        (json!({"type": "number", "format": "float", "enum": [0.1]}), "0.1", "0.2"),
        (json!({"type": "number", "multipleOf": 0.25}), "1e300", "1e-300"),
        (json!({"type": "integer", "multipleOf": 100}), "0", "150"),
        (json!({"type": "integer", "multipleOf": 3}), "9007199254740993", "9007199254740992"),
        (json!({"type": "string", "pattern": "^a\"\\n$"}), r#""a\u0022\n""#, r#""a\"n""#),
        (json!({"type": "string", "const": "a", "enum": ["a"]}), r#""a""#, r#""b""#),
        (json!({"type": "string", "format": "ipv4", "pattern": "^1"}), r#""192.0.2.1""#, r#""1""#),
        (json!({"type": "string", "contentEncoding": "base16", "enum": ["AB"]}), r#""aB""#, r#""ac""#),
        (json!({"type": "string", "contentEncoding": "base64", "maxLength": 4}), r#""AAAA""#, r#""AAAAAA==""#),
        (
            json!({"type": "string", "format": "date-time", "const": "2025-01-01T01:00:00+01:00"}),
            r#""2025-01-01T00:00:00Z""#,
            r#""2025-01-01T01:00:00Z""#,
        ),
        (json!({"type": "array", "items": {"type": "number"}, "uniqueItems": true}), "[1,2]", "[0,-0.0]"),
        (json!({"type": "object", "additionalProperties": {"const": 1}, "minProperties": 1}), r#"{"a":1}"#, "{}"),
        (
            json!({"type": "object", "additionalProperties": {"const": 1}, "propertyNames": {"$ref": "#/$defs/Side"}}),
            r#"{"buy":1}"#,
            r#"{"buy":1,"hold":1}"#,
        ),
    ] {
        assert_eq!(normalized(definition.clone()).1, Vec::<String>::new());
        let schema = Schema::compile_new(&root(definition), true).unwrap();
        let accepts = |schema: &Schema, value: &str| {
            let row = format!(r#"{{"c":{value}}}"#);
            PublishFrameParser::new().parse(Some(schema), PublishFrameFormat::Plain, row.as_bytes()).is_ok()
        };
        assert!(accepts(&schema, valid) && !accepts(&schema, invalid), "{}", schema.canonical());
        assert!(accepts(&schema.without_constraints(), invalid), "{}", schema.canonical());
        // Clients read the canonical schema without normalizing it.
        let document = serde_json::from_str(schema.canonical()).unwrap();
        assert_eq!(Schema::compile_types(&document), Ok(schema.without_constraints()));
    }
}

#[test]
fn added_constraints_are_told_from_changed_ones() {
    let compile = |definition| Schema::compile(&root(definition), true).unwrap();
    let stored = compile(json!({"type": "integer", "minimum": 0}));
    assert!(compile(json!({"type": "integer", "minimum": 0, "multipleOf": 2})).only_adds_constraints_to(&stored));
    for other in [
        json!({"type": "integer", "minimum": 0}),
        json!({"type": "integer", "minimum": 1, "multipleOf": 2}),
        json!({"type": "integer", "multipleOf": 2}),
        json!({"type": "number", "minimum": 0, "multipleOf": 2}),
    ] {
        assert!(!compile(other).only_adds_constraints_to(&stored));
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
