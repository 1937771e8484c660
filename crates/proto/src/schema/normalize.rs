//! Rewrites JSON Schema as pydantic, msgspec and zod generate it into the subset that the compiler reads
//! (docs/reference/column-types.md#generated-schemas).
//!
//! A document that is already in the subset keeps its columns. Constraints are split off, and every keyword that
//! restricts values but is not enforced yields a warning.

use std::collections::{BTreeSet, HashSet};

use serde_json::{Map, Value, json};

use super::alternatives::{DefinitionExpander, Keywords, listed_values, type_names};
use super::compile::{MAX_SCHEMA_NESTING, ONE_TYPE_REQUIRED, SchemaError};
use super::constraints::{LIMIT_KEYWORDS, ValueConstraints, is_constraint_keyword};

/// Format of a decimal that is declared without precision and scale.
const DEFAULT_DECIMAL_FORMAT: &str = "decimal(38,18)";

/// Root keywords that zod, msgspec and pydantic always write, in that order.
const GENERATOR_KEYWORDS: [&str; 3] = ["$schema", "$defs", "title"];

/// Maximum number of warnings for one schema. A last one counts the rest.
const MAX_WARNINGS: usize = 50;

/// JSON Schema keywords that restrict values and are never enforced.
const UNENFORCED_KEYWORDS: [&str; 25] = [
    "$ref",
    "additionalItems",
    "allOf",
    "anyOf",
    "contains",
    "contentMediaType",
    "contentSchema",
    "dependentRequired",
    "dependentSchemas",
    "else",
    "if",
    "maxContains",
    "maxProperties",
    "minContains",
    "minProperties",
    "multipleOf",
    "not",
    "oneOf",
    "pattern",
    "patternProperties",
    "prefixItems",
    "propertyNames",
    "then",
    "unevaluatedProperties",
    "uniqueItems",
];

/// The result of normalizing a document.
pub(super) struct NormalizedSchema {
    /// The types, with any unknown keywords left in place for the compiler's strict mode to reject.
    pub(super) document: Value,
    pub(super) constraints: ValueConstraints,
    pub(super) warnings: Vec<String>,
}

/// Normalizes a schema document. Most malformed definitions are passed on for the compiler to reject.
pub(super) fn normalize(document: &Value) -> Result<NormalizedSchema, SchemaError> {
    if !document.is_object() {
        return Err(SchemaError::Root("must be an object".to_owned()));
    }
    let mut normalizer = SchemaNormalizer {
        expander: DefinitionExpander::new(document),
        is_generated: GENERATOR_KEYWORDS.iter().any(|keyword| document.get(keyword).is_some()),
        path: Vec::new(),
        warnings: Vec::new(),
        warning_count: 0,
    };
    let root = normalizer.definition(document, false).map_err(|reason| match normalizer.path_text() {
        Some(path) => SchemaError::Column { path, reason },
        None => SchemaError::Root(reason),
    })?;
    let mut warnings = normalizer.warnings;
    if normalizer.warning_count > MAX_WARNINGS {
        warnings.push(format!("schema has {} more such warnings", normalizer.warning_count - MAX_WARNINGS));
    }
    Ok(NormalizedSchema { document: root.keywords.into(), constraints: root.constraints, warnings })
}

/// One normalized definition.
#[derive(Default, PartialEq)]
struct NormalizedDefinition {
    keywords: Map<String, Value>,
    constraints: ValueConstraints,
}

/// A step from a definition to one nested in it.
struct PathStep<'d> {
    /// `.` before a field name, `[]` for list items, or `{}` for map values.
    separator: &'static str,
    name: &'d str,
    definition: &'d Value,
}

/// The state of one normalization. After an error, `path` leads to the invalid definition.
struct SchemaNormalizer<'d> {
    expander: DefinitionExpander<'d>,
    is_generated: bool,
    path: Vec<PathStep<'d>>,
    warnings: Vec<String>,
    warning_count: usize,
}

impl<'d> SchemaNormalizer<'d> {
    /// Returns the path of the current definition, such as `book.bids[]`; `None` at the root.
    fn path_text(&self) -> Option<String> {
        let text: String = self.path.iter().flat_map(|step| [step.separator, step.name]).collect();
        text.strip_prefix('.').map(str::to_owned)
    }

    fn warn(&mut self, message: std::fmt::Arguments<'_>) {
        self.warning_count += 1;
        if self.warning_count <= MAX_WARNINGS {
            let subject = self.path_text().map_or_else(|| "schema".to_owned(), |path| format!("column {path}"));
            self.warnings.push(format!("{subject}: {message}"));
        }
    }

    fn warn_unenforced(&mut self, keyword: &str) {
        self.warn(format_args!("{keyword:?} is not enforced"));
    }

    fn nested(&mut self, step: PathStep<'d>, is_optional: bool) -> Result<NormalizedDefinition, String> {
        let definition = step.definition;
        if self.path.iter().any(|outer| std::ptr::eq(outer.definition, definition)) {
            return Err("is recursive, and a table has no recursive types".to_owned());
        }
        if self.path.len() > MAX_SCHEMA_NESTING {
            return Err(format!("is nested more than {MAX_SCHEMA_NESTING} levels deep"));
        }
        self.expander.charge(step.name.len())?;
        self.path.push(step);
        let normalized = self.definition(definition, is_optional)?;
        self.path.pop();
        Ok(normalized)
    }

    /// Normalizes one definition. A property that `is_optional` may be omitted from a row, so it becomes nullable.
    fn definition(&mut self, definition: &'d Value, is_optional: bool) -> Result<NormalizedDefinition, String> {
        let mut normalized = NormalizedDefinition::default();
        let (type_name, mut keywords) = self.single_type(definition, is_optional, &mut normalized)?;
        if keywords.remove("default").is_some_and(|default| is_optional && !default.is_null()) {
            self.warn(format_args!("\"default\" is not applied, an omitted value is stored as null"));
        }
        match type_name {
            "object" => self.object(&mut keywords, &mut normalized)?,
            "array" => self.array(&mut keywords, &mut normalized)?,
            _ => {}
        }
        let is_enforceable = is_stored_as_declared(type_name, &normalized.keywords);
        for limit in LIMIT_KEYWORDS.iter().filter(|limit| is_enforceable && limit.types.contains(&type_name)) {
            if keywords.get(limit.name).and_then(|value| normalized.constraints.limit(limit, value)).is_some() {
                keywords.remove(limit.name);
            }
        }
        for (keyword, value) in keywords {
            match keyword {
                // Keys are always strings.
                "propertyNames" if *value == json!({"type": "string"}) => {}
                "const" => self.warn_unenforced(keyword),
                _ if is_constraint_keyword(keyword) || UNENFORCED_KEYWORDS.contains(&keyword) => {
                    self.warn_unenforced(keyword);
                }
                _ => self.copy(keyword, value, &mut normalized)?,
            }
        }
        Ok(normalized)
    }

    /// Copies a keyword for the compiler to interpret or reject.
    fn copy(&mut self, keyword: &str, value: &Value, normalized: &mut NormalizedDefinition) -> Result<(), String> {
        self.expander.charge_value(value)?;
        normalized.keywords.insert(keyword.to_owned(), value.clone());
        Ok(())
    }

    /// Reduces a definition's alternatives to one type, and records the type, its format and its `enum`. Returns the
    /// type name and the remaining keywords.
    fn single_type(
        &mut self,
        definition: &'d Value,
        is_optional: bool,
        normalized: &mut NormalizedDefinition,
    ) -> Result<(&'d str, Keywords<'d>), String> {
        let (mut types, mut alternatives) = (BTreeSet::new(), Vec::new());
        for alternative in self.expander.alternatives(definition)? {
            for value in ["type", "const", "enum"].iter().filter_map(|keyword| alternative.get(keyword)) {
                self.expander.charge_value(value)?;
            }
            let names = type_names(&alternative);
            if names.is_empty() && self.path.is_empty() {
                return Err("must declare its columns in a non-empty object \"properties\"".to_owned());
            } else if names.is_empty() {
                return Err(ONE_TYPE_REQUIRED.to_owned());
            } else if names.iter().any(|name| *name != "null") {
                alternatives.push(alternative);
            }
            types.extend(names);
        }
        let is_nullable = types.remove("null");
        // The values of all alternatives, if each has a list.
        let lists: Option<Vec<&[Value]>> = alternatives.iter().map(listed_values).collect();
        let (type_name, is_decimal) = match Vec::from_iter(types)[..] {
            [] => return Err(ONE_TYPE_REQUIRED.to_owned()),
            ["object" | "array"] if alternatives.len() > 1 => {
                return Err("is a union of several objects or arrays, but a column has one type".to_owned());
            }
            [name] => (name, false),
            ["integer", "number"] => ("number", false),
            // pydantic's `Decimal`.
            ["number", "string"] if alternatives.len() == 2 && lists.is_none() => ("string", true),
            ref names => return Err(format!("is a union of {}, but a column has one type", names.join(" and "))),
        };
        for alternative in &mut alternatives {
            alternative.remove("type");
            if lists.is_some() && alternative.remove("const").is_none() {
                alternative.remove("enum");
            }
        }
        let mut keywords = self.common_keywords(&alternatives);
        // OpenAPI 3.0 has a keyword for null.
        let is_nullable = keywords.remove("nullable").is_some_and(|flag| *flag == true) || is_nullable || is_optional;
        let type_name = self.format(type_name, is_decimal, &mut keywords, normalized)?;
        let declared = if is_nullable { json!([type_name, "null"]) } else { type_name.into() };
        normalized.keywords.insert("type".to_owned(), declared);
        if let Some(lists) = lists {
            let values: Vec<&Value> = lists.into_iter().flatten().filter(|value| !value.is_null()).collect();
            if !is_stored_as_declared(type_name, &normalized.keywords)
                || normalized.constraints.allow(type_name, &values).is_none()
            {
                self.warn_unenforced("enum");
            }
        }
        Ok((type_name, keywords))
    }

    /// Returns the keywords on which all alternatives agree, and warns of the others.
    fn common_keywords(&mut self, alternatives: &[Keywords<'d>]) -> Keywords<'d> {
        let all: Keywords<'d> = alternatives.iter().flatten().map(|(keyword, value)| (*keyword, *value)).collect();
        let mut common = Keywords::new();
        for (keyword, value) in all {
            let is_same = |other: &&Value| std::ptr::eq(*other, value) || (is_small(value) && *other == value);
            if alternatives.iter().all(|alternative| alternative.get(keyword).is_some_and(is_same)) {
                common.insert(keyword, value);
            } else {
                self.warn_unenforced(keyword);
            }
        }
        common
    }

    /// Records `format` and `contentEncoding`. Returns the JSON type of the stored values, which for a decimal is
    /// always a string.
    fn format(
        &mut self,
        type_name: &'d str,
        is_decimal: bool,
        keywords: &mut Keywords<'d>,
        normalized: &mut NormalizedDefinition,
    ) -> Result<&'d str, String> {
        let (format, encoding) = (keywords.remove("format"), keywords.remove("contentEncoding"));
        let name = format.and_then(Value::as_str);
        let is_text = type_name == "string" && encoding.is_none();
        let is_decimal_format =
            (is_text || type_name == "number") && name.is_some_and(|name| name.starts_with("decimal"));
        if let Some(encoding) = encoding {
            self.copy("contentEncoding", encoding, normalized)?;
        }
        match (format, name) {
            _ if is_decimal && name.is_none() || is_decimal_format && name == Some("decimal") => {
                self.warn(format_args!(
                    "stored as {DEFAULT_DECIMAL_FORMAT}; set \"format\": \"decimal(P,S)\" for another precision"
                ));
                normalized.keywords.insert("format".to_owned(), DEFAULT_DECIMAL_FORMAT.into());
            }
            (_, Some(name)) if is_text && !is_decimal_format && name != "date-time" && !name.starts_with("bytes") => {
                self.warn(format_args!("format {name:?} is not enforced, values are stored as strings"));
            }
            (Some(format), _) => self.copy("format", format, normalized)?,
            (None, _) => {}
        }
        Ok(if is_decimal_format { "string" } else { type_name })
    }

    /// Normalizes the fields of a struct or the values of a map.
    fn object(&mut self, keywords: &mut Keywords<'d>, normalized: &mut NormalizedDefinition) -> Result<(), String> {
        let additional = keywords.get("additionalProperties").copied();
        let properties = keywords.get("properties").copied().and_then(Value::as_object);
        let Some(properties) = properties.filter(|properties| !properties.is_empty()) else {
            if let Some(definition @ Value::Object(_)) = additional.filter(|_| !self.path.is_empty()) {
                let values = self.nested(PathStep { separator: "{}", name: "", definition }, false)?;
                keywords.remove("additionalProperties");
                normalized.keywords.insert("additionalProperties".to_owned(), values.keywords.into());
                normalized.constraints.set_children(vec![values.constraints]);
            }
            return Ok(());
        };
        if additional.is_some_and(|value| *value == true || *value == json!({})) {
            keywords.remove("additionalProperties");
            self.warn(format_args!("\"additionalProperties\" is ignored, rows with undeclared fields are rejected"));
        }
        let required = keywords.get("required").copied().and_then(Value::as_array);
        // A handwritten object without `required` has probably lost it by mistake. The compiler refuses its non-nullable
        // fields, as the Python server does.
        let may_omit = required.is_some() || self.is_generated;
        let required: HashSet<&str> = required.into_iter().flatten().filter_map(Value::as_str).collect();
        let (mut fields, mut children) = (Map::new(), Vec::new());
        for (name, definition) in properties {
            let is_optional = may_omit && !required.contains(name.as_str());
            let field = self.nested(PathStep { separator: ".", name, definition }, is_optional)?;
            fields.insert(name.clone(), field.keywords.into());
            children.push(field.constraints);
        }
        keywords.remove("properties");
        normalized.keywords.insert("properties".to_owned(), fields.into());
        normalized.constraints.set_children(children);
        Ok(())
    }

    /// Normalizes the items of a list. A tuple whose members have one definition is a list too.
    fn array(&mut self, keywords: &mut Keywords<'d>, normalized: &mut NormalizedDefinition) -> Result<(), String> {
        let members = match (keywords.remove("items"), keywords.get("prefixItems").copied()) {
            (Some(items @ Value::Object(_)), _) => std::slice::from_ref(items),
            (Some(Value::Array(members)), _) => members,
            (_, Some(Value::Array(members))) => {
                keywords.remove("prefixItems");
                members
            }
            _ => return Ok(()),
        };
        let mut items = None;
        for definition in members {
            let member = self.nested(PathStep { separator: "[]", name: "", definition }, false)?;
            if items.as_ref().is_some_and(|previous| *previous != member) {
                return Err("is a tuple of different types; use an object".to_owned());
            }
            items = Some(member);
        }
        if let Some(items) = items {
            normalized.keywords.insert("items".to_owned(), items.keywords.into());
            normalized.constraints.set_children(vec![items.constraints]);
        }
        Ok(())
    }
}

/// Whether a row's canonical text has the value that the publisher sent, so that constraints can be checked on it.
/// Timestamps, decimals, binary values and 32-bit floats are rewritten.
fn is_stored_as_declared(type_name: &str, keywords: &Map<String, Value>) -> bool {
    let format = keywords.get("format").and_then(Value::as_str);
    match type_name {
        "string" => format.is_none() && !keywords.contains_key("contentEncoding"),
        "number" => format != Some("float"),
        _ => true,
    }
}

/// Whether comparing `value` takes constant time.
fn is_small(value: &Value) -> bool {
    !value.is_array() && !value.is_object() && value.as_str().is_none_or(|text| text.len() <= 64)
}
