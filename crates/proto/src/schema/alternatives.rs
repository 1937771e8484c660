//! Flattens `$ref`, `allOf`, `anyOf` and `oneOf` into the alternatives that a value may take.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

/// Maximum length of a chain of references and unions that describes one value.
const MAX_INDIRECTIONS: usize = 32;

/// Limit on the estimated size of a schema with all references expanded, which can be exponential in the size of the
/// document. Every schema within the limit on its canonical text fits.
const MAX_EXPANDED_BYTES: usize = 16 << 20;

/// Estimated size of one keyword or JSON value, without its text.
const VALUE_BYTES: usize = 64;

/// Keywords that say nothing about valid values.
const ANNOTATIONS: [&str; 15] = [
    "$anchor",
    "$comment",
    "$defs",
    "$id",
    "$schema",
    "definitions",
    "deprecated",
    "description",
    "discriminator",
    "example",
    "examples",
    "id",
    "readOnly",
    "title",
    "writeOnly",
];

/// The keywords of one alternative, without annotations.
pub(super) type Keywords<'d> = BTreeMap<&'d str, &'d Value>;

/// Expands the definitions of one schema document within a size limit. Errors are reasons for the enclosing column.
pub(super) struct DefinitionExpander<'d> {
    document: &'d Value,
    expanded_bytes: usize,
    /// Keywords that were dropped because the same keyword stands beside their reference or union with another value.
    overridden: BTreeSet<&'d str>,
}

impl<'d> DefinitionExpander<'d> {
    pub(super) fn new(document: &'d Value) -> Self {
        Self { document, expanded_bytes: 0, overridden: BTreeSet::new() }
    }

    /// Returns the alternatives of `definition`; there is one unless it is a union.
    pub(super) fn alternatives(&mut self, definition: &'d Value) -> Result<Vec<Keywords<'d>>, String> {
        let mut found = Vec::new();
        self.collect(definition, Keywords::new(), 0, &mut found)?;
        Ok(found)
    }

    /// Returns the keywords that were overridden since the last call, and thus are not enforced.
    pub(super) fn take_overridden(&mut self) -> BTreeSet<&'d str> {
        std::mem::take(&mut self.overridden)
    }

    /// Appends the alternatives of `definition`. Keywords beside a reference or union override those inside it.
    fn collect(
        &mut self,
        definition: &'d Value,
        mut keywords: Keywords<'d>,
        indirections: usize,
        found: &mut Vec<Keywords<'d>>,
    ) -> Result<(), String> {
        let Value::Object(own) = definition else { return Err("the definition must be an object".to_owned()) };
        if indirections > MAX_INDIRECTIONS {
            return Err(format!("has a cycle, or more than {MAX_INDIRECTIONS} levels, of references and unions"));
        }
        self.charge(VALUE_BYTES * (1 + own.len() + keywords.len()))?;
        for (keyword, value) in own {
            self.charge(keyword.len())?;
            if ANNOTATIONS.contains(&keyword.as_str()) || keyword.starts_with("x-") {
                continue;
            }
            let outer = *keywords.entry(keyword).or_insert(value);
            if !is_same(outer, value) && !matches!(keyword.as_str(), "default" | "format") {
                self.overridden.insert(keyword);
            }
        }
        // Beside an explicit type, these keywords only add constraints.
        let is_typed = own.contains_key("type") || own.contains_key("properties");
        let indirection = ["$ref", "allOf", "anyOf", "oneOf"].into_iter().find_map(|name| own.get_key_value(name));
        let Some((keyword, value)) = indirection.filter(|_| !is_typed) else {
            found.push(keywords);
            return Ok(());
        };
        keywords.remove(keyword.as_str());
        let targets = match (keyword.as_str(), value) {
            ("$ref", Value::String(reference)) => std::slice::from_ref(self.resolve(reference)?),
            ("allOf", Value::Array(parts)) if parts.len() == 1 => parts,
            ("allOf", _) => return Err("uses \"allOf\", which must have exactly one member".to_owned()),
            ("anyOf" | "oneOf", Value::Array(members)) if !members.is_empty() => members,
            _ => return Err(format!("has a malformed \"{keyword}\"")),
        };
        targets.iter().try_for_each(|target| self.collect(target, keywords.clone(), indirections + 1, found))
    }

    /// Looks up a reference of the form `#/json/pointer`. Other documents are never fetched.
    fn resolve(&mut self, reference: &str) -> Result<&'d Value, String> {
        self.charge(reference.len())?;
        let pointer = reference.strip_prefix('#');
        pointer
            .and_then(|pointer| self.document.pointer(pointer))
            .ok_or_else(|| format!("refers to {reference:?}, which is not a definition in this document"))
    }

    /// Counts a value that is copied from the document against the size limit.
    pub(super) fn charge_value(&mut self, value: &Value) -> Result<(), String> {
        self.charge(VALUE_BYTES + value.as_str().map_or(0, str::len))?;
        match value {
            Value::Array(items) => items.iter().try_for_each(|item| self.charge_value(item)),
            Value::Object(members) => members.iter().try_for_each(|(key, member)| {
                self.charge(key.len())?;
                self.charge_value(member)
            }),
            _ => Ok(()),
        }
    }

    /// Counts `bytes` against the size limit.
    pub(super) fn charge(&mut self, bytes: usize) -> Result<(), String> {
        self.expanded_bytes += bytes;
        if self.expanded_bytes > MAX_EXPANDED_BYTES {
            return Err(format!("makes the schema larger than {MAX_EXPANDED_BYTES} bytes with references expanded"));
        }
        Ok(())
    }
}

/// Whether two values are certainly equal. Takes constant time, so it is false for large values that are equal copies.
pub(super) fn is_same(a: &Value, b: &Value) -> bool {
    let is_small = !a.is_array() && !a.is_object() && a.as_str().is_none_or(|text| text.len() <= 64);
    std::ptr::eq(a, b) || (is_small && a == b)
}

/// Returns the values that `const` or `enum` lists, including null.
pub(super) fn listed_values<'d>(keywords: &Keywords<'d>) -> Option<&'d [Value]> {
    match keywords.get("const") {
        Some(value) => Some(std::slice::from_ref(*value)),
        None => keywords.get("enum").copied()?.as_array().map(Vec::as_slice),
    }
}

/// Returns the JSON types of an alternative, including `"null"`. Without `type` they follow from the other keywords.
/// The result is empty if `type` is malformed.
pub(super) fn type_names<'d>(keywords: &Keywords<'d>) -> Vec<&'d str> {
    let type_of = |value: &Value| match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(number) if number.is_f64() => "number",
        Value::Number(_) => "integer",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    };
    match (keywords.get("type").copied(), listed_values(keywords)) {
        (Some(Value::String(name)), _) => vec![name],
        (Some(Value::Array(names)), _) => names.iter().map(Value::as_str).collect::<Option<_>>().unwrap_or_default(),
        (None | Some(Value::Null), _) if keywords.contains_key("properties") => vec!["object"],
        (None, Some(values)) => values.iter().map(type_of).collect(),
        // zod-to-json-schema writes `undefined` as the schema that nothing satisfies.
        (None, None) if keywords.get("not").is_some_and(|not| not.as_object().is_some_and(|it| it.is_empty())) => {
            vec!["null"]
        }
        _ => Vec::new(),
    }
}
