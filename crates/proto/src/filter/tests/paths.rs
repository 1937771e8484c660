//! Tests of filters on struct fields and map values.

use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Map, Value, json};

use super::{compile, matches};
use crate::schema::Schema;
use crate::{FieldPath, FilterIndex, RowFieldIndex};

fn object(properties: &Value) -> Value {
    json!({"type": ["object", "null"], "properties": properties})
}

fn text() -> Value {
    json!({"type": ["string", "null"]})
}

fn schema(properties: &Value) -> Schema {
    Schema::compile_types(&json!({"properties": properties})).unwrap()
}

/// Reference lookup: the whole name, or else the longest prefix that names an object.
fn reference_find<'v>(object: &'v Value, name: &str) -> Option<&'v Value> {
    object.get(name).or_else(|| {
        let is_object = |at: &usize| object.get(&name[..*at]).is_some_and(Value::is_object);
        let at = name.rmatch_indices('.').map(|(at, _)| at).find(is_object)?;
        reference_find(&object[&name[..at]], &name[at + 1..])
    })
}

fn objects(values: impl Strategy<Value = Value>) -> impl Strategy<Value = Value> {
    let members = prop::collection::vec((select(vec!["a", "\"", "a.a", "a.\"", "", "a."]), values), 0..6);
    members.prop_map(|members| Value::Object(members.into_iter().map(|(key, value)| (key.into(), value)).collect()))
}

proptest! {
    #[test]
    fn paths_without_a_schema_are_found_as_defined(
        row in objects(select(vec![json!(1), json!(null), json!(["a", {"a": 2}]), json!("\"a\":3")])
            .prop_recursive(2, 16, 4, objects)),
        name in "(a|a|\"|)(\\.(a|a|\"|)){0,3}",
    ) {
        let (path, text, mut index) = (FieldPath::resolve(&name, None).unwrap(), row.to_string(), RowFieldIndex::new());
        let expected = reference_find(&row, &name).map(Value::to_string);
        index.scan(None, text.as_bytes());
        prop_assert_eq!(path.find(text.as_bytes()), expected.as_deref().map(str::as_bytes));
        prop_assert_eq!(path.find_indexed(text.as_bytes(), &index), path.find(text.as_bytes()));
    }
}

#[test]
fn declared_paths_reach_structs_and_maps() {
    let schema = schema(&json!({
        "d": object(&json!({"s": text(), "t": text(), "in": object(&json!({"x.y": text()}))})),
        "d.t": text(),
        "m": {"type": ["object", "null"], "additionalProperties": text()},
        "l": {"type": ["array", "null"], "items": text()},
    }));
    let row = br#"{"d":{"s":"1","t":"2","in":{"x.y":"3"}},"d.t":"4","m":{"k.j":"5"},"l":null}"#;
    let nulls = br#"{"d":null,"d.t":null,"m":{},"l":null}"#;
    for (name, value) in [("d.s", "1"), ("d.in.x.y", "3"), ("d.t", "4"), ("m.k.j", "5")] {
        let holds = |term: Value, row: &[u8]| {
            matches(&compile(&json!({name: term}).to_string(), Some(&schema)).unwrap(), Some(&schema), row)
        };
        assert!(holds(json!(value), row) && holds(json!({"gte": value}), row) && holds(json!(null), nulls), "{name}");
        assert!(!holds(json!("2"), row) && !holds(json!(null), row) && !holds(json!(value), nulls), "{name}");
    }
    for name in ["d.x", "d.s.x", "d.", "l.0", "d.in"] {
        assert!(compile(&json!({name: 1}).to_string(), Some(&schema)).is_err(), "{name}");
    }
}

#[test]
fn wide_filters_check_their_paths_and_are_limited() {
    let filter = |count: usize, name: &str| {
        let mut terms: Map<_, _> = (0..count).map(|at| (format!("{name}{at}"), Value::Null)).collect();
        terms.insert("d.s".into(), json!(1));
        compile(&Value::Object(terms).to_string(), None)
    };
    let predicate = filter(20, "c").unwrap();
    for (row, expected) in [(r#"{"d":{"s":1}}"#, true), (r#"{"d":{"s":2}}"#, false), (r#"{"d":{"s":1},"c7":0}"#, false)]
    {
        assert_eq!(matches(&predicate, None, row.as_bytes()), expected, "{row}");
    }
    assert!(filter(255, "c.").is_ok() && filter(256, "c.").unwrap_err().contains("256 paths"));
}

#[test]
fn filter_index_looks_up_paths() {
    let (mut filters, mut index, mut found) = (FilterIndex::new(), RowFieldIndex::new(), Vec::new());
    for id in 0..100 {
        filters.insert(id, &compile(&json!({"p": {"gt": 0}, "d.id": id}).to_string(), None).unwrap());
    }
    let row = br#"{"p":1,"d":{"id":7}}"#;
    index.scan(None, row);
    filters.candidates(row, &index, |id| found.push(id));
    assert_eq!(found, [7]);
}

#[test]
fn paths_are_adapted_to_earlier_logs() {
    let binary = |encoding| json!({"type": ["string", "null"], "contentEncoding": encoding});
    let old = schema(&json!({"Data": object(&json!({"Id": binary("base16")}))}));
    let new = schema(&json!({"data": object(&json!({"id": binary("base64"), "added": text()}))}));
    let holds =
        |filter, schema| compile(filter, schema).unwrap().for_earlier_log(&old).matches(br#"{"Data":{"Id":"01ab"}}"#);
    assert!(holds(r#"{"data.id":"Aas=","data.added":null}"#, Some(&new)));
    assert!(!holds(r#"{"data.id":"01ab"}"#, Some(&new)));
    assert!(holds(r#"{"Data.Id":"01AB"}"#, None));
}
