//! Compares the schemas before and after a migration. No I/O.

use serde_json::Value;
use streamcast_proto::{Schema, json};

/// Describes each way in which `after` rejects rows that `before` accepts.
pub(super) fn describe_rejections(before: &Schema, after: &Schema) -> Vec<String> {
    if after.is_any_object() {
        return Vec::new();
    }
    if before.is_any_object() {
        return vec!["rows that do not match the stream's first schema".to_owned()];
    }
    let mut rejections: Vec<_> = missing(before, after).map(|name| format!("rows with the column {name:?}")).collect();
    let old_columns = properties(before);
    let new_columns = properties(after);
    for column in after.columns() {
        let name = &column.name;
        let earlier = before.find(name).map(|position| &before.columns()[position]);
        if !column.nullable && earlier.is_none_or(|earlier| earlier.nullable) {
            rejections.push(format!("rows without a value in the column {name:?}"));
        }
        if earlier.is_some() && has_new_keywords(&old_columns[name], &new_columns[name]) {
            rejections.push(format!("rows that break the changed constraints or encoding of the column {name:?}"));
        }
    }
    rejections
}

/// Finds a column that `next` lacks because its author had not seen the last migration that added columns. `earlier`
/// has the schemas before `current`, oldest first, and `dropped` the columns that are removed on purpose.
///
/// A schema that only undoes additions is no such case: two authors cannot both mean to change nothing.
pub(super) fn find_lost_column<'s>(
    earlier: &[Schema],
    current: &'s Schema,
    next: &Schema,
    dropped: &[String],
) -> Option<&'s str> {
    let before_addition = earlier.iter().rfind(|schema| missing(current, schema).next().is_some())?;
    let is_renamed = |name: &str| next.columns().iter().any(|column| column.name.to_lowercase() == name.to_lowercase());
    let is_lost =
        |name: &&str| lacks(before_addition, name) && !is_renamed(name) && !dropped.iter().any(|it| it == name);
    let lost = missing(current, next).find(is_lost)?;
    let old_columns = properties(current);
    let is_kept = |(name, column): (&String, &Value)| old_columns[name] == *column;
    let only_undoes = missing(current, next).all(|name| earlier.iter().any(|schema| lacks(schema, name)))
        && properties(next).as_object().into_iter().flatten().all(is_kept);
    (!only_undoes).then_some(lost)
}

fn lacks(schema: &Schema, column: &str) -> bool {
    schema.is_any_object() || schema.find(column).is_none()
}

/// The columns of `schema` that `other` lacks.
fn missing<'s>(schema: &'s Schema, other: &Schema) -> impl Iterator<Item = &'s str> {
    let columns = if schema.is_any_object() { &[] } else { schema.columns() };
    columns.iter().map(|column| column.name.as_str()).filter(|name| lacks(other, name))
}

/// The canonical definition of each column, by name.
fn properties(schema: &Schema) -> Value {
    json::deserialize::<Value>(schema.canonical()).map(|mut document| document["properties"].take()).unwrap_or_default()
}

/// Whether `after` has a keyword, at any depth, that `before` lacks or gives another value. Types only widen, so
/// the keywords that declare them do not count.
fn has_new_keywords(before: &Value, after: &Value) -> bool {
    let Value::Object(keywords) = after else { return before != after };
    keywords.iter().any(|(key, value)| match (key.as_str(), &before[key], value) {
        // An object is the definition of a field that is named like a keyword.
        ("type" | "format" | "required", _, _) if !value.is_object() => false,
        ("enum", Value::Array(old), Value::Array(new)) => old.iter().any(|it| !it.is_null() && !new.contains(it)),
        (_, old, _) => has_new_keywords(old, value),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A schema of integer columns, which are required unless their name ends with `?`.
    fn schema(columns: &str) -> Schema {
        let column = |name: &str| match name.strip_suffix('?') {
            Some(name) => (name.to_owned(), json!({"type": ["integer", "null"]})),
            None => (name.to_owned(), json!({"type": "integer"})),
        };
        let properties: serde_json::Map<_, _> = columns.split(' ').map(column).collect();
        let required: Vec<_> = columns.split(' ').filter(|name| !name.ends_with('?')).collect();
        Schema::compile(&json!({"properties": properties, "required": required}), true).unwrap()
    }

    #[test]
    fn only_stricter_schemas_reject_rows() {
        let bounded = json!({"properties": {"a": {"type": "integer", "minimum": 0}}, "required": ["a"]});
        let bounded = Schema::compile(&bounded, true).unwrap();
        for (before, after) in [(schema("a"), schema("b? a?")), (bounded.clone(), schema("a"))] {
            assert_eq!(describe_rejections(&before, &after), [""; 0]);
        }
        for (before, after, expected) in [
            (Schema::any_object(), schema("a?"), "first schema"),
            (schema("a b?"), schema("a"), "with the column \"b\""),
            (schema("a"), schema("a b"), "without a value in the column \"b\""),
            (schema("a?"), schema("a"), "without a value in the column \"a\""),
            (schema("a"), bounded, "constraints"),
        ] {
            let found = describe_rejections(&before, &after);
            assert!(found.len() == 1 && found[0].contains(expected), "{found:?}");
        }
    }

    #[test]
    fn a_schema_from_before_the_last_addition_loses_its_column() {
        let current = schema("a x b?");
        let earlier = [schema("a x"), schema("a b? x")];
        for stale in ["a x c?", "a", "a? x"] {
            assert_eq!(find_lost_column(&earlier, &current, &schema(stale), &[]), Some("b"), "{stale}");
            assert_eq!(find_lost_column(&earlier, &current, &schema(stale), &["b".to_owned()]), None, "{stale}");
        }
        for fresh in ["a x", "a b? c?", "a x b? c?", "a x B?"] {
            assert_eq!(find_lost_column(&earlier, &current, &schema(fresh), &[]), None, "{fresh}");
        }
        assert_eq!(find_lost_column(&[Schema::any_object()], &schema("a"), &schema("b"), &[]), Some("a"));
        assert_eq!(find_lost_column(&[], &schema("a"), &schema("b"), &[]), None);
    }
}
