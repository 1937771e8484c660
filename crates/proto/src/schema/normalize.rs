//! Rewrites JSON Schema as pydantic, msgspec and zod generate it into the subset that the compiler reads
//! (docs/reference/column-types.md#generated-schemas).
//!
//! A document that is already in the subset keeps its columns. Constraints are split off, and every keyword that
//! restricts values but cannot be enforced is reported.

use std::collections::{BTreeSet, HashSet};

use serde_json::{Map, Value, json};

use super::alternatives::{DefinitionExpander, Keywords, is_same, listed_values, type_names};
use super::columns::ColumnDataType;
use super::compile::{MAX_SCHEMA_NESTING, ONE_TYPE_REQUIRED, SchemaError, scalar_kind};
use super::constraints::{
    ConstrainedType, LIMIT_KEYWORDS, TEXT_FORMAT_KEYWORD, ValueConstraints, is_constraint_keyword,
};
use super::pattern::PatternCompiler;
use super::text_format::{ANNOTATION_FORMATS, TextFormat};

/// Format of a decimal that is declared without precision and scale.
const DEFAULT_DECIMAL_FORMAT: &str = "decimal(38,18)";

/// Root keywords that zod, msgspec and pydantic always write, in that order.
const GENERATOR_KEYWORDS: [&str; 3] = ["$schema", "$defs", "title"];

/// Maximum number of warnings for one schema. A last one counts the rest.
const MAX_WARNINGS: usize = 50;

/// JSON Schema keywords that restrict values and are never enforced.
const UNENFORCED_KEYWORDS: [&str; 20] = [
    "$ref",
    "additionalItems",
    "allOf",
    "anyOf",
    "const",
    "contains",
    "contentMediaType",
    "contentSchema",
    "dependentRequired",
    "dependentSchemas",
    "else",
    "if",
    "maxContains",
    "minContains",
    "not",
    "oneOf",
    "patternProperties",
    "prefixItems",
    "then",
    "unevaluatedProperties",
];

/// The result of normalizing a document.
pub(super) struct NormalizedSchema {
    /// The types, with any unknown keywords left in place for the compiler's strict mode to reject.
    pub(super) document: Value,
    pub(super) constraints: ValueConstraints,
    pub(super) warnings: Vec<String>,
    /// The first keyword that cannot be enforced. It is among the `warnings` too.
    pub(super) unenforced: Option<SchemaError>,
}

/// Normalizes a schema document. Most malformed definitions are passed on for the compiler to reject. A schema that
/// `is_new` has a smaller budget for its patterns.
pub(super) fn normalize(document: &Value, is_new: bool) -> Result<NormalizedSchema, SchemaError> {
    if !document.is_object() {
        return Err(SchemaError::Root("must be an object".to_owned()));
    }
    let mut normalizer = SchemaNormalizer {
        expander: DefinitionExpander::new(document),
        is_generated: GENERATOR_KEYWORDS.iter().any(|keyword| document.get(keyword).is_some()),
        path: Vec::new(),
        warnings: Vec::new(),
        warning_count: 0,
        patterns: PatternCompiler::new(is_new),
        unenforced: None,
    };
    let root = normalizer.definition(document, false).map_err(|reason| normalizer.error(reason))?;
    let mut warnings = normalizer.warnings;
    if normalizer.warning_count > MAX_WARNINGS {
        warnings.push(format!("schema has {} more such warnings", normalizer.warning_count - MAX_WARNINGS));
    }
    Ok(NormalizedSchema {
        document: root.keywords.into(),
        constraints: root.constraints,
        warnings,
        unenforced: normalizer.unenforced,
    })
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
    patterns: PatternCompiler,
    unenforced: Option<SchemaError>,
}

impl<'d> SchemaNormalizer<'d> {
    /// Returns the path of the current definition, such as `book.bids[]`; `None` at the root.
    fn path_text(&self) -> Option<String> {
        let text: String = self.path.iter().flat_map(|step| [step.separator, step.name]).collect();
        text.strip_prefix('.').map(str::to_owned)
    }

    fn error(&self, reason: String) -> SchemaError {
        match self.path_text() {
            Some(path) => SchemaError::Column { path, reason },
            None => SchemaError::Root(reason),
        }
    }

    fn warn(&mut self, message: std::fmt::Arguments<'_>) {
        self.warning_count += 1;
        if self.warning_count <= MAX_WARNINGS {
            let subject = self.path_text().map_or_else(|| "schema".to_owned(), |path| format!("column {path}"));
            self.warnings.push(format!("{subject}: {message}"));
        }
    }

    /// Records that a keyword of the current definition has no effect on which rows are accepted.
    fn report_unenforced(&mut self, keyword: &str, reason: &str) {
        self.warn(format_args!("{keyword:?} is not enforced: {reason}"));
        if self.unenforced.is_none() {
            self.unenforced = Some(self.error(format!("has {keyword:?}, which cannot be enforced: {reason}")));
        }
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
        let of = constrained_type(type_name, &normalized.keywords);
        self.constraints(&of, &mut keywords, &mut normalized)?;
        for (keyword, value) in keywords {
            if is_always_satisfied(keyword, value, &of) {
                continue;
            }
            if is_constraint_keyword(keyword) {
                self.report_unenforced(keyword, "its value is invalid, or it does not apply to this type");
            } else if UNENFORCED_KEYWORDS.contains(&keyword) {
                self.report_unenforced(keyword, "it is not supported here; use a validator");
            } else {
                self.copy(keyword, value, &mut normalized)?;
            }
        }
        Ok(normalized)
    }

    /// Moves the constraints that can be enforced on the type `of` from `keywords` to `normalized`.
    fn constraints(
        &mut self,
        of: &ConstrainedType,
        keywords: &mut Keywords<'d>,
        normalized: &mut NormalizedDefinition,
    ) -> Result<(), String> {
        let constraints = &mut normalized.constraints;
        for limit in &LIMIT_KEYWORDS {
            if keywords.get(limit.name).and_then(|value| constraints.limit(of, limit, value)).is_some() {
                keywords.remove(limit.name);
            }
        }
        if keywords.get("multipleOf").and_then(|divisor| constraints.require_multiple(of, divisor)).is_some() {
            keywords.remove("multipleOf");
        }
        if let Some(Value::String(source)) = keywords.get("pattern").copied()
            && of.is_string()
        {
            keywords.remove("pattern");
            self.expander.charge(source.len())?;
            match self.patterns.compile(source) {
                Ok(pattern) => constraints.pattern = Some(pattern),
                Err(reason) => self.report_unenforced("pattern", reason),
            }
        }
        if let Some(format) = keywords.get(TEXT_FORMAT_KEYWORD).and_then(|name| TextFormat::from_name(name.as_str()?))
            && *of == ConstrainedType::Scalar(ColumnDataType::String)
            && constraints.format.is_none()
        {
            keywords.remove(TEXT_FORMAT_KEYWORD);
            constraints.format = Some(format);
        }
        if keywords.get("uniqueItems").is_some_and(|flag| **flag == true)
            && *of == ConstrainedType::List
            && !contains_map(&normalized.keywords)
        {
            keywords.remove("uniqueItems");
            constraints.has_unique_items = true;
        }
        Ok(())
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
        for keyword in self.expander.take_overridden() {
            self.report_unenforced(keyword, "it stands both inside and beside a reference or union");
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
            let Some(constant) = alternative.remove("const") else {
                if lists.is_some() {
                    alternative.remove("enum");
                }
                continue;
            };
            // Some versions of pydantic write a constant in both ways.
            let is_listed = listed_values(alternative).is_none_or(|values| values.contains(constant));
            if lists.is_some() && is_listed {
                alternative.remove("enum");
            } else {
                alternative.insert("const", constant);
            }
        }
        if is_decimal {
            // The pattern of the string only describes the number, whose alternative has the constraints.
            if !alternatives.iter().all(|keywords| keywords.contains_key("pattern")) {
                alternatives.iter_mut().for_each(|keywords| _ = keywords.remove("pattern"));
            }
            for keyword in ["minimum", "exclusiveMinimum", "maximum", "exclusiveMaximum", "multipleOf"] {
                if let Some(bound) = alternatives.iter().find_map(|keywords| keywords.get(keyword).copied()) {
                    alternatives.iter_mut().for_each(|keywords| _ = keywords.entry(keyword).or_insert(bound));
                }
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
            if normalized.constraints.allow(&constrained_type(type_name, &normalized.keywords), &values).is_none() {
                self.report_unenforced("enum", "it must list scalars that the column can hold");
            }
        }
        Ok((type_name, keywords))
    }

    /// Returns the keywords on which all alternatives agree, and reports the others.
    fn common_keywords(&mut self, alternatives: &[Keywords<'d>]) -> Keywords<'d> {
        let all: Keywords<'d> = alternatives.iter().flatten().map(|(keyword, value)| (*keyword, *value)).collect();
        let mut common = Keywords::new();
        for (keyword, value) in all {
            if alternatives.iter().all(|keywords| keywords.get(keyword).is_some_and(|other| is_same(value, other))) {
                common.insert(keyword, value);
            } else if keyword != "default" {
                self.report_unenforced(keyword, "the members of the union differ in it");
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
        let is_time_format = matches!(name, Some("date" | "date-time"));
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
            (_, Some(name)) if is_text && !is_decimal_format && !is_time_format && !name.starts_with("bytes") => {
                normalized.constraints.format = TextFormat::from_name(name);
                // zod defines each of its own formats by a pattern.
                let is_covered = ANNOTATION_FORMATS.contains(&name) || keywords.contains_key("pattern");
                if normalized.constraints.format.is_none() && !is_covered {
                    self.report_unenforced("format", &format!("{name:?} is unknown; use a \"pattern\""));
                }
            }
            (Some(format), None) if !format.is_null() => self.report_unenforced("format", "it is not a string"),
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
                if keywords.get("required").is_some_and(|names| **names != json!([])) {
                    self.report_unenforced("required", "a map has no required keys; declare \"properties\"");
                }
                if let Some(definition) = keywords.remove("propertyNames") {
                    normalized.constraints.keys = self.key_constraints(definition)?;
                }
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

    /// Returns the constraints that `propertyNames` puts on the keys of a map.
    fn key_constraints(&mut self, definition: &'d Value) -> Result<Option<Box<ValueConstraints>>, String> {
        let mut keys = NormalizedDefinition::default();
        let alternatives = self.expander.alternatives(definition).unwrap_or_default();
        let Ok([mut keywords]) = <[Keywords<'d>; 1]>::try_from(alternatives) else {
            self.report_unenforced("propertyNames", "it must be one definition of a string");
            return Ok(None);
        };
        let of = ConstrainedType::Scalar(ColumnDataType::String);
        if let Some(values) = listed_values(&keywords) {
            values.iter().try_for_each(|value| self.expander.charge_value(value))?;
            if keys.constraints.allow(&of, &Vec::from_iter(values)).is_some() && keywords.remove("const").is_none() {
                keywords.remove("enum");
            }
        }
        if let Some(format) = keywords.get("format").and_then(|name| TextFormat::from_name(name.as_str()?)) {
            keys.constraints.format = Some(format);
            keywords.remove("format");
        }
        self.constraints(&of, &mut keywords, &mut keys)?;
        let is_overridden = !self.expander.take_overridden().is_empty();
        if is_overridden || keywords.iter().any(|(keyword, value)| *keyword != "type" || **value != "string") {
            self.report_unenforced("propertyNames", "it may have only the constraints of a plain string");
        }
        Ok((!keys.constraints.is_empty()).then(|| Box::new(keys.constraints)))
    }

    /// Normalizes the items of a list. A tuple whose members have one definition is a list too.
    fn array(&mut self, keywords: &mut Keywords<'d>, normalized: &mut NormalizedDefinition) -> Result<(), String> {
        let declared = keywords.remove("items");
        let members = match (declared, keywords.get("prefixItems").copied()) {
            (Some(items @ Value::Object(_)), _) => std::slice::from_ref(items),
            (Some(Value::Array(members)), _) => members,
            (_, Some(Value::Array(members))) => {
                keywords.remove("prefixItems");
                members
            }
            _ => return Ok(()),
        };
        let rest = if declared.is_some_and(Value::is_array) { keywords.remove("additionalItems") } else { declared };
        match rest {
            Some(Value::Bool(false)) => {
                let max_items = keywords.get("maxItems").and_then(|limit| limit.as_u64());
                if max_items.is_none_or(|limit| limit > members.len() as u64) {
                    self.report_unenforced("items", "a closed tuple needs \"maxItems\" with its length");
                }
            }
            Some(Value::Object(_)) if declared.is_some_and(Value::is_array) => {
                self.report_unenforced("additionalItems", "all items of a list have one definition");
            }
            _ => {}
        }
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

/// Returns the type of a normalized definition whose JSON type is `type_name`.
fn constrained_type(type_name: &str, keywords: &Map<String, Value>) -> ConstrainedType {
    match type_name {
        "array" => ConstrainedType::List,
        "object" if is_map(keywords) => ConstrainedType::Map,
        _ => scalar_kind(type_name, keywords).map_or(ConstrainedType::Other, ConstrainedType::Scalar),
    }
}

fn is_map(keywords: &Map<String, Value>) -> bool {
    keywords.get("additionalProperties").is_some_and(Value::is_object)
}

/// Whether a normalized definition is or contains a map, whose equal values can differ in the order of their entries.
fn contains_map(keywords: &Map<String, Value>) -> bool {
    let fields = keywords.get("properties").and_then(Value::as_object).into_iter().flat_map(Map::values);
    is_map(keywords) || fields.chain(keywords.get("items")).filter_map(Value::as_object).any(contains_map)
}

/// Whether every value that the column can hold satisfies `keyword`.
fn is_always_satisfied(keyword: &str, value: &Value, of: &ConstrainedType) -> bool {
    match keyword {
        "uniqueItems" => *value == false,
        "contentMediaType" => *value == "application/octet-stream" || *value == "text/plain",
        "propertyNames" => *value == json!({"type": "string"}),
        // Undeclared fields of a struct are always rejected.
        "unevaluatedProperties" => *value == false && *of != ConstrainedType::Map,
        _ => false,
    }
}
