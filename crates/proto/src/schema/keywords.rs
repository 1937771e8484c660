//! Strict keyword checks for new schemas, which must not have keywords that would be silently ignored
//! (docs/reference/column-types.md#schema-keywords).

use serde_json::{Map, Value};

const COMMON_KEYWORDS: [&str; 3] = ["type", "title", "description"];
const OBJECT_KEYWORDS: [&str; 3] = ["properties", "required", "additionalProperties"];

fn check(spec: &Map<String, Value>, allowed: &[&str]) -> Result<(), String> {
    match spec.keys().find(|key| !COMMON_KEYWORDS.contains(&key.as_str()) && !allowed.contains(&key.as_str())) {
        Some(key) => Err(format!("has the unsupported keyword \"{key}\"")),
        None => Ok(()),
    }
}

/// Rejects unsupported keywords in the schema's root object.
pub(crate) fn check_root(document: &Map<String, Value>) -> Result<(), String> {
    check(document, &OBJECT_KEYWORDS)?;
    match document.get("additionalProperties") {
        None | Some(Value::Bool(false)) => Ok(()),
        Some(_) => Err("must omit \"additionalProperties\" or set it to false".to_owned()),
    }
}

/// Rejects JSON Schema keywords that have no effect on a value of JSON type `type_name`.
pub(crate) fn check_element(spec: &Map<String, Value>, type_name: &str) -> Result<(), String> {
    let allowed: &[&str] = match type_name {
        "object" => &OBJECT_KEYWORDS,
        "array" => &["items"],
        "integer" | "number" => &["format"],
        "string" => &["format", "contentEncoding"],
        _ => &[],
    };
    check(spec, allowed)?;
    if spec.get("properties").is_some_and(|properties| !properties.is_object()) {
        return Err("\"properties\" must be an object".to_owned());
    }
    let has_required = spec.get("required").and_then(Value::as_array).is_some_and(|names| !names.is_empty());
    match spec.get("additionalProperties") {
        Some(Value::Object(_)) if has_required => Err("is a map, which cannot have \"required\" keys".to_owned()),
        None | Some(Value::Bool(false) | Value::Object(_)) => Ok(()),
        Some(_) => Err("\"additionalProperties\" must be false or a schema".to_owned()),
    }
}
