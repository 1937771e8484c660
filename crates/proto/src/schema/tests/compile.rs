//! Tests of schema compilation and the canonical schema text.

use serde_json::{Value, json};

use crate::schema::compile::MAX_CANONICAL_SCHEMA_BYTES;
use crate::schema::{MAX_SCHEMA_NESTING, Schema};

/// Builds a schema with a single required column `c`.
fn root(spec: Value) -> Value {
    json!({"type": "object", "properties": {"c": spec}, "required": ["c"]})
}

fn canonical(document: &Value) -> Option<String> {
    Schema::compile_types(document).ok().map(|schema| schema.canonical().to_owned())
}

/// Asserts that a column defined by `spec` has the canonical definition `expected`, and that canonicalization is
/// idempotent.
fn assert_canonical(spec: Value, expected: &str) {
    let frame = format!("{{\"type\":\"object\",\"properties\":{{\"c\":{expected}}},\"required\":[\"c\"]}}");
    assert_eq!(canonical(&root(spec.clone())).as_deref(), Some(frame.as_str()), "{spec}");
    let again: Value = serde_json::from_str(&frame).unwrap();
    assert_eq!(canonical(&again).as_deref(), Some(frame.as_str()), "the canonical form is not a fixed point: {frame}");
}

fn assert_rejected(document: Value) {
    assert_eq!(canonical(&document), None, "{document}");
}

#[test]
fn compiles_scalar_types() {
    assert_canonical(json!({"type": "boolean"}), r#"{"type":"boolean"}"#);
    assert_canonical(json!({"type": "integer"}), r#"{"type":"integer","format":"int64"}"#);
    assert_canonical(json!({"format": "int64", "type": "integer"}), r#"{"type":"integer","format":"int64"}"#);
    assert_canonical(json!({"type": "integer", "format": "int32"}), r#"{"type":"integer","format":"int32"}"#);
    assert_canonical(json!({"type": "number", "title": 1}), r#"{"type":"number","format":"double"}"#);
    assert_canonical(json!({"type": "number", "format": "double"}), r#"{"type":"number","format":"double"}"#);
    assert_canonical(json!({"type": "number", "format": "float"}), r#"{"type":"number","format":"float"}"#);
    assert_canonical(json!({"type": "string"}), r#"{"type":"string"}"#);
    for (word, format) in
        [("string", "date-time"), ("string", "date"), ("string", "decimal(38,9)"), ("integer", "epoch-ns")]
    {
        let spec = json!({"type": word, "format": format});
        assert_canonical(spec.clone(), &spec.to_string());
    }
    assert_canonical(json!({"type": ["string"]}), r#"{"type":"string"}"#);
    assert_canonical(json!({"type": "integer", "format": 32}), r#"{"type":"integer","format":"int64"}"#);
    assert_canonical(json!({"type": "integer", "contentEncoding": "base16"}), r#"{"type":"integer","format":"int64"}"#);
}

#[test]
fn compiles_binary_types() {
    assert_canonical(
        json!({"type": "string", "contentEncoding": "base16"}),
        r#"{"type":"string","contentEncoding":"base16"}"#,
    );
    assert_canonical(
        json!({"type": "string", "contentEncoding": "base64", "format": "bytes08"}),
        r#"{"type":"string","contentEncoding":"base64","format":"bytes8"}"#,
    );
    assert_canonical(
        json!({"type": "string", "contentEncoding": "base64", "format": "bytes0"}),
        r#"{"type":"string","contentEncoding":"base64","format":"bytes0"}"#,
    );
    for format in ["bytes", "bytes-1", "bytes+1", "bytes 1", "Bytes1", "byte", "bytes2147483648", "bytes1 "] {
        assert_rejected(root(json!({"type": "string", "contentEncoding": "base64", "format": format})));
    }
    for encoding in [json!("base32"), json!("BASE64"), json!(""), Value::Null] {
        assert_rejected(root(json!({"type": "string", "contentEncoding": encoding})));
    }
    assert_rejected(root(json!({"type": "string", "contentEncoding": "base16", "format": 2})));
    assert_rejected(root(json!({"type": "string", "format": "bytes4"})));
}

#[test]
fn compiles_nested_types() {
    let int = r#"{"type":"integer","format":"int64"}"#;
    assert_canonical(
        json!({"type": "object", "properties": {"x": {"type": "integer"}, "y": {"type": ["null", "string"]}}, "required": ["x"]}),
        &format!(
            r#"{{"type":"object","properties":{{"x":{int},"y":{{"type":["string","null"]}}}},"required":["x"],"additionalProperties":false}}"#
        ),
    );
    let map = format!(r#"{{"type":"object","additionalProperties":{int}}}"#);
    assert_canonical(json!({"type": "object", "additionalProperties": {"type": "integer"}}), &map);
    assert_canonical(json!({"type": "object", "properties": {}, "additionalProperties": {"type": "integer"}}), &map);
    assert_canonical(json!({"type": "object", "properties": null, "additionalProperties": {"type": "integer"}}), &map);
    assert_canonical(
        json!({"type": "array", "items": {"type": "integer"}}),
        &format!(r#"{{"type":"array","items":{int}}}"#),
    );
    assert_canonical(
        json!({"type": "array", "items": {"type": ["integer", "null"]}}),
        r#"{"type":"array","items":{"type":["integer","null"],"format":"int64"}}"#,
    );
    for spec in [
        json!({"type": "object"}),
        json!({"type": "object", "properties": {}}),
        json!({"type": "object", "properties": {"x": {"type": "integer"}}}),
        json!({"type": "object", "properties": {"x": {"type": "integer"}}, "required": "x"}),
        json!({"type": "object", "properties": {"x": {"type": "integer"}}, "required": ["y"]}),
        json!({"type": "object", "properties": {"x": {"type": "integer"}}, "required": ["x"], "additionalProperties": {"type": "integer"}}),
        json!({"type": "object", "additionalProperties": true}),
        json!({"type": "object", "additionalProperties": {}}),
        json!({"type": "array"}),
        json!({"type": "array", "items": true}),
        json!({"type": "array", "items": [{"type": "integer"}]}),
    ] {
        assert_rejected(root(spec));
    }
}

#[test]
fn rejects_unknown_types_and_formats() {
    for word in [
        json!("decimal"),
        json!("null"),
        json!(["null"]),
        json!([]),
        json!(1),
        json!(["integer", "string"]),
        json!(["integer", "integer"]),
        json!(["integer", "string", "null"]),
        json!(["integer", null]),
        Value::Null,
    ] {
        assert_rejected(root(json!({"type": word})));
    }
    for (word, format) in [
        ("integer", "int16"),
        ("integer", "uint32"),
        ("integer", "double"),
        ("number", "int64"),
        ("string", "uuid"),
        ("string", "decimal(0,0)"),
        ("string", "decimal(2,3)"),
        ("integer", "epoch"),
        ("string", "time"),
        ("string", "byte"),
        ("string", "binary"),
        ("boolean", "x"),
    ] {
        assert_rejected(root(json!({"type": word, "format": format})));
    }
    assert_rejected(root(json!({})));
    assert_rejected(root(json!(1)));
}

#[test]
fn validates_the_root_object() {
    let int = json!({"type": "integer"});
    for document in [
        json!([1]),
        json!(null),
        json!({"type": ["object"], "properties": {"a": int}, "required": ["a"]}),
        json!({"type": "array", "items": int}),
        json!({"type": "object"}),
        json!({"type": "object", "properties": {}}),
        json!({"type": "object", "properties": [1]}),
        json!({"type": "object", "properties": {"a": int}}),
        json!({"type": "object", "properties": {"a": int}, "required": "a"}),
        json!({"type": "object", "properties": {"a": int}, "required": null}),
        json!({"type": "object", "properties": {"a": int}, "required": ["a", "b"]}),
        json!({"type": "object", "properties": {"a": int}, "required": ["a", 1]}),
    ] {
        assert_rejected(document);
    }
    let expected = r#"{"type":"object","properties":{"a":{"type":"integer","format":"int64"}},"required":["a"]}"#;
    for document in [
        json!({"properties": {"a": int}, "required": ["a"]}),
        json!({"type": null, "properties": {"a": int}, "required": ["a", "a"]}),
        json!({"properties": {"a": int}, "required": ["a"], "additionalProperties": {"type": "string"}, "$schema": "x"}),
    ] {
        assert_eq!(canonical(&document).as_deref(), Some(expected), "{document}");
    }
}

#[test]
fn canonicalizes_nullability() {
    assert_eq!(
        canonical(&json!({"properties": {"b": {"type": ["null", "integer", "null"]}, "a": {"type": "boolean"}}, "required": ["b", "a"]})).as_deref(),
        Some(
            r#"{"type":"object","properties":{"b":{"type":["integer","null"],"format":"int64"},"a":{"type":"boolean"}},"required":["a"]}"#
        )
    );
}

#[test]
fn validates_column_names() {
    let document = |names: &[&str]| {
        let properties: serde_json::Map<String, Value> =
            names.iter().map(|name| ((*name).to_owned(), json!({"type": "integer"}))).collect();
        json!({"properties": properties, "required": names})
    };
    for (names, durable, live) in [
        (&["streamcast_ts"][..], false, false),
        (&["litelink_offset"], false, false),
        (&["STREAMCAST_TS"], false, true),
        (&["LiteLink_Offset"], false, true),
        (&["a", "A"], false, true),
        (&["a\"b"], false, true),
        (&["a\0b"], false, true),
        (&["\u{c9}", "\u{e9}"], true, true),
        (&["", " ", "a b", "c.d", "\u{e9}", "a'b"], true, true),
    ] {
        assert_eq!(Schema::compile(&document(names), true).is_ok(), durable, "durable {names:?}");
        assert_eq!(Schema::compile(&document(names), false).is_ok(), live, "live {names:?}");
        assert!(Schema::compile_types(&document(names)).is_ok(), "types {names:?}");
    }
    let inside = json!({"type": "object", "properties": {"streamcast_ts": {"type": "integer"}, "a": {"type": "integer"},
        "A": {"type": "integer"}}, "required": ["streamcast_ts", "a", "A"]});
    assert!(Schema::compile(&root(inside), true).is_ok());
    // A schema with this name could be stored, but never deserialized again.
    let mut reserved = document(&[crate::json::RESERVED_KEY]);
    reserved["type"] = "object".into();
    for document in [reserved.clone(), root(reserved)] {
        assert!(Schema::compile(&document, true).is_err_and(|error| error.to_string().contains("reserved")));
    }
}

#[test]
fn enforces_nesting_and_size_limits() {
    let nested = |levels: usize| {
        (0..levels).fold(json!({"type": "integer"}), |items, _| json!({"type": "array", "items": items}))
    };
    assert!(Schema::compile(&root(nested(MAX_SCHEMA_NESTING)), true).is_ok());
    assert!(Schema::compile(&root(nested(MAX_SCHEMA_NESTING + 1)), true).is_err());

    let long = |bytes: usize| {
        let name = "n".repeat(bytes);
        Schema::compile(&json!({"properties": {name: {"type": ["string", "null"]}}}), true)
    };
    let frame = long(0).unwrap().canonical().len();
    assert_eq!(long(MAX_CANONICAL_SCHEMA_BYTES - frame).unwrap().canonical().len(), MAX_CANONICAL_SCHEMA_BYTES);
    let error = long(MAX_CANONICAL_SCHEMA_BYTES - frame + 1).unwrap_err().to_string();
    assert!(error.contains("524289 bytes"), "{error}");
}

#[test]
fn strict_mode_rejects_ignored_keywords() {
    let int = json!({"type": "integer"});
    let strict = |document: &Value| Schema::compile_strict(document, true).is_ok();
    for document in [
        root(int.clone()),
        json!({"type": "object", "title": 1, "description": [], "properties": {"a": {"type": "integer", "title": {}}}, "required": ["a"], "additionalProperties": false}),
        root(json!({"type": "object", "additionalProperties": {"type": "array", "items": {"type": "string"}}})),
        root(json!({"type": "string", "contentEncoding": "base16", "format": "bytes2"})),
    ] {
        assert!(strict(&document), "{document}");
    }
    for document in [
        root(json!({"type": "integer", "enum": [1]})),
        root(json!({"type": "integer", "minimum": 0})),
        root(json!({"type": "string", "items": {}})),
        root(json!({"type": "integer", "contentEncoding": "base16"})),
        root(json!({"type": "array", "items": {"type": "integer", "maximum": 1}})),
        root(json!({"type": "object", "properties": {"x": int}, "required": ["x"], "additionalProperties": true})),
        root(json!({"type": "object", "properties": null, "additionalProperties": int})),
        json!({"$schema": "x", "properties": {"a": int}, "required": ["a"]}),
        json!({"properties": {"a": int}, "required": ["a"], "additionalProperties": true}),
        json!({"properties": {"a": int}, "required": ["a"], "additionalProperties": int}),
        json!({"properties": {"litelink_offset": int}, "required": ["litelink_offset"]}),
    ] {
        assert!(!strict(&document), "{document}");
    }
}

#[test]
fn errors_name_the_column() {
    let error = |document: &Value| Schema::compile(document, true).unwrap_err().to_string();
    let document = root(json!({"type": "array", "items": {"type": "object", "additionalProperties": {"type": "x"}}}));
    assert_eq!(
        error(&document),
        "column c[]{}: unknown type \"x\", expected string, integer, number, boolean, object or array"
    );
    let document = root(json!({"type": "object", "properties": {"x": {"type": "integer"}}}));
    let message = Schema::compile_strict(&document, true).unwrap_err().to_string();
    assert!(message.starts_with("column c.x: must be listed"), "{message}");
    assert!(Schema::compile_text("{", true).unwrap_err().to_string().starts_with("schema is not valid JSON"));
}
