//! Compiles JSON Schema documents to columns, and renders the canonical schema text
//! (docs/reference/column-types.md#schema-keywords).

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use serde_json::{Map, Value};

use super::binary::BinaryTextEncoding;
use super::columns::{ANY_OBJECT_SCHEMA, Column, ColumnDataType, ListOrMapElementType, OrderedColumns, Schema};
use super::constraints::has_fewer_constraints;
use super::keywords;
use super::names::case_collision_reason;
use super::normalize::{NormalizedSchema, normalize};
use crate::json;
use crate::json::{RESERVED_KEY, push_string};
use crate::value::{EpochUnit, MAX_DECIMAL_PRECISION};

/// Size limit of the canonical schema text. The greeting includes the schema, and clients may reject messages over 1
/// MiB.
pub const MAX_CANONICAL_SCHEMA_BYTES: usize = 512 * 1024;

/// Maximum nesting depth of structs, maps and lists within a column.
pub const MAX_SCHEMA_NESTING: usize = 100;

pub(super) const ONE_TYPE_REQUIRED: &str = "needs one \"type\", alone or together with \"null\" in an array";

/// The keywords of a date column, and of a string column that holds only dates. Quotes within JSON strings are escaped,
/// so in a schema's compact text these match only keywords.
const DATE_FORMAT: &str = r#""format":"date""#;
const DATE_TEXT_FORMAT: &str = r#""textFormat":"date""#;

/// Name of the timestamp column that the broker adds to every stored row.
pub(crate) const TIMESTAMP_COLUMN: &str = "streamcast_ts";
/// Name of the offset column that the broker adds to every stored row.
pub(crate) const OFFSET_COLUMN: &str = "litelink_offset";

/// Error returned when a JSON Schema document cannot be compiled.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, miette::Diagnostic)]
pub enum SchemaError {
    /// Error: the text of the stream's schema is not valid JSON.
    #[error("schema is not valid JSON: {0}")]
    #[diagnostic(code(schema_not_json))]
    NotJson(String),
    /// Error: the JSON Schema document is invalid as a whole, rather than in one column.
    #[error("schema {0}")]
    #[diagnostic(
        code(invalid_schema),
        help("See docs/reference/column-types.md for the supported keywords and types.")
    )]
    Root(String),
    /// Error: the schema's definition of a column, struct field, map value or list item is invalid.
    #[error("column {path}: {reason}")]
    #[diagnostic(
        code(invalid_schema),
        help("See docs/reference/column-types.md for the supported keywords and types.")
    )]
    Column {
        /// Path of the invalid definition, such as `book.bids[]`.
        path: String,
        /// Explanation of why the column's definition is invalid.
        reason: String,
    },
}

/// Schema compiler settings: the rules for column names, and whether unknown keywords are rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct SchemaCompiler {
    names: ColumnNameRules,
    strict: bool,
}

/// Restrictions on top-level column names, which depend on the kind of stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ColumnNameRules {
    Any,
    LiveOnly,
    Durable,
}

impl ColumnNameRules {
    fn for_stream(durable: bool) -> ColumnNameRules {
        if durable { ColumnNameRules::Durable } else { ColumnNameRules::LiveOnly }
    }
}

impl Schema {
    /// Compiles a stream's JSON Schema. `durable` enables the stricter column name rules of durable streams.
    ///
    /// Generated schemas are normalized first, and unknown keywords are ignored. If `durable`, so are constraints that
    /// cannot be enforced, because a stream that has rows must open; [`schema_warnings`] lists them.
    ///
    /// # Errors
    /// [`SchemaError`] if the document violates docs/reference/column-types.md#schema-keywords or exceeds the size or
    /// nesting limit.
    pub fn compile(document: &Value, durable: bool) -> Result<Schema, SchemaError> {
        SchemaCompiler { names: ColumnNameRules::for_stream(durable), strict: false }.normalized_schema(document)
    }

    /// Compiles the schema of a new stream or a migration.
    ///
    /// # Errors
    /// As [`Schema::compile`], for an unknown keyword or a constraint that cannot be enforced, and if `durable` as
    /// [`Schema::check_name_case`].
    pub fn compile_new(document: &Value, durable: bool) -> Result<Schema, SchemaError> {
        let compiler = SchemaCompiler { names: ColumnNameRules::for_stream(durable), strict: true };
        let schema = compiler.normalized_schema(document)?;
        if durable {
            schema.check_name_case()?;
        }
        Ok(schema)
    }

    /// Returns the columns of all `schemas` in the order of their first appearance, without constraints. Names are
    /// matched ignoring case, and the last declaration of a column wins.
    #[must_use]
    pub fn union<'s>(schemas: impl IntoIterator<Item = &'s Schema>) -> Schema {
        let mut parts: Vec<(String, ColumnDataType, bool)> = Vec::new();
        for schema in schemas {
            for column in schema.columns() {
                let is_renamed = |name: &str| name.eq_ignore_ascii_case(&column.name) && schema.find(name).is_none();
                let part = (column.name.clone(), column.kind.clone(), column.nullable);
                match parts.iter_mut().find(|(name, ..)| *name == column.name || is_renamed(name)) {
                    Some(earlier) => *earlier = part,
                    None => parts.push(part),
                }
            }
        }
        Schema::from_columns(parts)
    }

    /// Returns the schema with the same columns and no constraints.
    #[must_use]
    pub fn without_constraints(&self) -> Schema {
        let parts = self.columns().iter().map(|column| (column.name.clone(), column.kind.clone(), column.nullable));
        if self.has_constraints() { Schema::from_columns(parts.collect()) } else { self.clone() }
    }

    /// Returns whether this schema is `other` with further constraints, and with none removed or changed. A
    /// date counts as a constraint on a column that `other` stores as text.
    #[must_use]
    pub fn only_adds_constraints_to(&self, other: &Schema) -> bool {
        let document = |schema: &Schema| json::parse(schema.canonical.as_bytes()).map(|it| it.to_value());
        let is_narrower = |own: &Schema| {
            own.columns == other.columns
                && matches!((document(other), document(own)), (Ok(other), Ok(own)) if has_fewer_constraints(&other, &own))
        };
        let dates_as_text = || self.canonical.replace(DATE_FORMAT, DATE_TEXT_FORMAT);
        self.canonical != other.canonical
            && (is_narrower(self) || Schema::compile_text(&dates_as_text(), true).is_ok_and(|own| is_narrower(&own)))
    }

    /// Returns a schema with only the column at `index`, nullable and without constraints.
    #[must_use]
    pub fn single_column(&self, index: usize) -> Schema {
        let column = &self.columns()[index];
        Schema::from_columns(vec![(column.name.clone(), column.kind.clone(), true)])
    }

    /// Parses and compiles the text of a JSON Schema.
    ///
    /// # Errors
    /// [`SchemaError::NotJson`] for invalid JSON, otherwise as [`Schema::compile`].
    pub fn compile_text(text: &str, durable: bool) -> Result<Schema, SchemaError> {
        let document = json::deserialize(text).map_err(|error| SchemaError::NotJson(error.to_string()))?;
        Schema::compile(&document, durable)
    }

    /// Compiles a schema submitted to the control API, which takes only the keywords that declare types
    /// (docs/reference/column-types.md#schema-keywords).
    ///
    /// # Errors
    /// As [`Schema::compile`], and for any other keyword.
    pub fn compile_strict(document: &Value, durable: bool) -> Result<Schema, SchemaError> {
        SchemaCompiler { names: ColumnNameRules::for_stream(durable), strict: true }.schema(document)
    }

    /// Compiles a schema without normalizing it or checking its column names, and ignores constraints, as the Python
    /// server does. Use this to compare canonical forms, not to declare a stream.
    ///
    /// # Errors
    /// As [`Schema::compile`], except for errors about column names.
    pub fn compile_types(document: &Value) -> Result<Schema, SchemaError> {
        SchemaCompiler { names: ColumnNameRules::Any, strict: false }.schema(document)
    }

    /// Like [`Schema::compile_types`] for a canonical schema, but strings that are constrained to dates become dates.
    ///
    /// # Errors
    /// As [`Schema::compile_types`].
    pub fn compile_types_with_dates(canonical: &Value) -> Result<Schema, SchemaError> {
        let text = canonical.to_string().replace(DATE_TEXT_FORMAT, DATE_FORMAT);
        Schema::compile_types(&json::deserialize(&text).map_err(|error| SchemaError::NotJson(error.to_string()))?)
    }

    /// Builds a schema from `(name, kind, nullable)` tuples, without any checks. Names must be unique.
    pub(crate) fn from_columns(parts: Vec<(String, ColumnDataType, bool)>) -> Schema {
        let columns = OrderedColumns::new(parts);
        let mut canonical = Vec::new();
        push_object(&mut canonical, &columns, "\"object\"");
        canonical.push(b'}');
        // The conversion is lossless, because the text was built only from `str` contents and ASCII literals.
        Schema { columns, canonical: String::from_utf8_lossy(&canonical).into(), constraints: None }
    }
}

/// Describes, one line each, what a schema declares that the broker does not enforce or stores in another way. Returns
/// nothing for a schema that cannot be normalized.
///
/// ```
/// let document = serde_json::json!({"properties": {"id": {"type": "string", "not": {"const": "a"}}}});
/// assert!(streamcast_proto::schema_warnings(&document)[0].starts_with(r#"column id: "not" is not enforced"#));
/// ```
#[must_use]
pub fn schema_warnings(document: &Value) -> Vec<String> {
    if is_any_object(document) {
        return Vec::new();
    }
    normalize(document, true).map(|normalized| normalized.warnings).unwrap_or_default()
}

/// Rejects a schema whose canonical text is too long.
fn check_size(schema: Schema) -> Result<Schema, SchemaError> {
    match schema.canonical.len() {
        ..=MAX_CANONICAL_SCHEMA_BYTES => Ok(schema),
        bytes => {
            Err(root_error(format!("has {bytes} bytes in canonical form, the limit is {MAX_CANONICAL_SCHEMA_BYTES}")))
        }
    }
}

/// Returns whether `document` is the stored form of [`Schema::any_object`].
fn is_any_object(document: &Value) -> bool {
    document["properties"]["entry"]["contentMediaType"] == "application/json"
        && json::deserialize::<Value>(ANY_OBJECT_SCHEMA).is_ok_and(|any_object| any_object == *document)
}

fn root_error(reason: impl Into<String>) -> SchemaError {
    SchemaError::Root(reason.into())
}

fn column_error(path: &str, reason: impl Into<String>) -> SchemaError {
    SchemaError::Column { path: path.to_owned(), reason: reason.into() }
}

/// Error in a nested part of a schema. The path is built while the error propagates; building it eagerly would copy a
/// long name once for every field below it.
struct NestedSchemaError {
    path: String,
    reason: String,
}

fn nested_error(reason: impl Into<String>) -> NestedSchemaError {
    NestedSchemaError { path: String::new(), reason: reason.into() }
}

impl NestedSchemaError {
    fn prepend_path(self, step: impl std::fmt::Display) -> Self {
        Self { path: format!("{step}{}", self.path), ..self }
    }
}

impl SchemaCompiler {
    fn normalized_schema(self, document: &Value) -> Result<Schema, SchemaError> {
        if is_any_object(document) {
            return Ok(Schema::any_object());
        }
        let NormalizedSchema { document, constraints, unenforced, .. } = normalize(document, self.strict)?;
        let schema = self.schema(&document)?;
        if let Some(error) = unenforced
            && (self.strict || self.names == ColumnNameRules::LiveOnly)
        {
            return Err(error);
        }
        if constraints.is_empty() {
            return Ok(schema);
        }
        let mut canonical = json::parse(schema.canonical.as_bytes()).map_err(|error| root_error(error.to_string()))?;
        constraints.add_keywords(&mut canonical);
        check_size(Schema { canonical: canonical.to_text().into(), constraints: Some(Arc::new(constraints)), ..schema })
    }

    fn schema(self, document: &Value) -> Result<Schema, SchemaError> {
        if !self.strict && is_any_object(document) {
            return Ok(Schema::any_object());
        }
        let Value::Object(document) = document else { return Err(root_error("must be an object")) };
        match document.get("type") {
            None | Some(Value::Null) => {}
            Some(Value::String(type_name)) if type_name == "object" => {}
            Some(_) => return Err(root_error("must have the type \"object\"")),
        }
        if self.strict {
            keywords::check_root(document).map_err(root_error)?;
        }
        let parts = self.properties(document, 0).map_err(|NestedSchemaError { path, reason }| {
            match path.strip_prefix('.') {
                Some(path) => column_error(path, reason),
                None => root_error(reason),
            }
        })?;
        self.check_names(&parts)?;
        check_size(Schema::from_columns(parts))
    }

    /// Rejects reserved column names and names that a table cannot store or distinguish, so that the declaration fails
    /// rather than the first write.
    fn check_names(self, parts: &[(String, ColumnDataType, bool)]) -> Result<(), SchemaError> {
        if self.names == ColumnNameRules::Any {
            return Ok(());
        }
        let durable = self.names == ColumnNameRules::Durable;
        let mut folded = HashMap::new();
        for (name, _, _) in parts {
            let reserved = |type_name: &str| name == type_name || (durable && name.eq_ignore_ascii_case(type_name));
            if reserved(TIMESTAMP_COLUMN) || reserved(OFFSET_COLUMN) {
                return Err(column_error(name, "the name is reserved for a column that the broker adds"));
            }
            if durable && name.contains(['"', '\0']) {
                return Err(column_error(name, "column names of a durable stream must not contain \" or NUL"));
            }
            if durable && let Some(other) = folded.insert(name.to_ascii_lowercase(), name) {
                return Err(column_error(name, case_collision_reason(other)));
            }
        }
        Ok(())
    }

    /// Compiles the `properties` of the root object or of a struct to `(name, kind, nullable)` tuples.
    fn properties(
        self,
        object: &Map<String, Value>,
        depth: usize,
    ) -> Result<Vec<(String, ColumnDataType, bool)>, NestedSchemaError> {
        let properties = match object.get("properties") {
            Some(Value::Object(properties)) if !properties.is_empty() => properties,
            _ => return Err(nested_error("must declare its columns in a non-empty object \"properties\"")),
        };
        let mut required = HashSet::new();
        match object.get("required") {
            None => {}
            Some(Value::Array(names)) => {
                for name in names {
                    match name {
                        Value::String(name) if properties.contains_key(name) => required.insert(name.as_str()),
                        other => {
                            return Err(nested_error(format!("\"required\" lists the undeclared property {other}")));
                        }
                    };
                }
            }
            Some(_) => return Err(nested_error("\"required\" must be an array of names")),
        }
        let mut parts = Vec::with_capacity(properties.len());
        for (name, spec) in properties {
            let in_property = |error: NestedSchemaError| error.prepend_path(format_args!(".{name}"));
            if name == RESERVED_KEY {
                return Err(in_property(nested_error("the name is reserved")));
            }
            let (kind, nullable) = self.element(spec, depth).map_err(in_property)?;
            if !nullable && !required.contains(name.as_str()) {
                return Err(in_property(nested_error(
                    "must be listed in \"required\" or include \"null\" in its type",
                )));
            }
            parts.push((name.clone(), kind, nullable));
        }
        Ok(parts)
    }

    /// Compiles the definition of a column, struct field, map value or list item to its type and nullability.
    fn element(self, spec: &Value, depth: usize) -> Result<(ColumnDataType, bool), NestedSchemaError> {
        let Value::Object(spec) = spec else { return Err(nested_error("the definition must be an object")) };
        if depth > MAX_SCHEMA_NESTING {
            return Err(nested_error(format!("is nested more than {MAX_SCHEMA_NESTING} levels deep")));
        }
        let (type_name, nullable) = parse_type(spec).map_err(nested_error)?;
        if self.strict {
            keywords::check_element(spec, type_name).map_err(nested_error)?;
        }
        let kind = match type_name {
            "object" => self.object_kind(spec, depth)?,
            "array" => match spec.get("items") {
                Some(items @ Value::Object(_)) => {
                    let (kind, nullable) = self.element(items, depth + 1).map_err(|error| error.prepend_path("[]"))?;
                    ColumnDataType::List(Box::new(ListOrMapElementType { kind, nullable }))
                }
                _ => return Err(nested_error("an array needs an \"items\" schema")),
            },
            _ => compile_scalar(type_name, spec)?,
        };
        Ok((kind, nullable))
    }

    fn object_kind(self, spec: &Map<String, Value>, depth: usize) -> Result<ColumnDataType, NestedSchemaError> {
        let fields = matches!(spec.get("properties"), Some(Value::Object(properties)) if !properties.is_empty());
        match (fields, spec.get("additionalProperties")) {
            (true, Some(Value::Object(_))) => {
                Err(nested_error("has both \"properties\" and an \"additionalProperties\" schema"))
            }
            (true, _) => Ok(ColumnDataType::Struct(OrderedColumns::new(self.properties(spec, depth + 1)?))),
            (false, Some(values @ Value::Object(_))) => {
                let (kind, nullable) = self.element(values, depth + 1).map_err(|error| error.prepend_path("{}"))?;
                Ok(ColumnDataType::Map(Box::new(ListOrMapElementType { kind, nullable })))
            }
            (false, _) => Err(nested_error(
                "an object needs non-empty \"properties\" (a struct) or an object \"additionalProperties\" (a map)",
            )),
        }
    }
}

/// Returns the type of a definition whose JSON type is `type_name`, if it is a valid scalar.
pub(super) fn scalar_kind(type_name: &str, spec: &Map<String, Value>) -> Option<ColumnDataType> {
    compile_scalar(type_name, spec).ok()
}

fn compile_scalar(type_name: &str, spec: &Map<String, Value>) -> Result<ColumnDataType, NestedSchemaError> {
    match (type_name, format(spec)) {
        ("boolean", None) => Ok(ColumnDataType::Bool),
        ("integer", None | Some("int64")) => Ok(ColumnDataType::Int64),
        ("integer", Some("int32")) => Ok(ColumnDataType::Int32),
        ("integer", Some(name)) if let Some(unit) = EpochUnit::from_format_name(name) => {
            Ok(ColumnDataType::EpochTime(unit))
        }
        ("number", None | Some("double")) => Ok(ColumnDataType::Float64),
        ("number", Some("float")) => Ok(ColumnDataType::Float32),
        ("boolean" | "integer" | "number", Some(other)) => Err(unknown_format(type_name, other)),
        ("string", _) => string_kind(spec),
        (other, _) => {
            let known = "expected string, integer, number, boolean, object or array";
            Err(nested_error(format!("unknown type \"{other}\", {known}")))
        }
    }
}

/// Reads the `type` keyword. Returns the single non-null type name, and whether `"null"` is also listed.
fn parse_type(spec: &Map<String, Value>) -> Result<(&str, bool), &'static str> {
    match spec.get("type") {
        Some(Value::String(type_name)) if type_name != "null" => Ok((type_name, false)),
        Some(Value::Array(words)) => {
            let mut found = None;
            let mut nullable = false;
            for type_name in words {
                match type_name {
                    Value::String(type_name) if type_name == "null" => nullable = true,
                    Value::String(type_name) if found.is_none() => found = Some(type_name.as_str()),
                    _ => return Err(ONE_TYPE_REQUIRED),
                }
            }
            found.map(|type_name| (type_name, nullable)).ok_or(ONE_TYPE_REQUIRED)
        }
        _ => Err(ONE_TYPE_REQUIRED),
    }
}

/// Returns the `format` keyword. A value that is not a string is ignored.
fn format(spec: &Map<String, Value>) -> Option<&str> {
    spec.get("format").and_then(Value::as_str)
}

fn unknown_format(type_name: &str, format: &str) -> NestedSchemaError {
    let known = match type_name {
        "integer" => "\"int64\", \"int32\", \"epoch-s\", \"epoch-ms\", \"epoch-us\" or \"epoch-ns\"",
        "number" => "\"double\" or \"float\"",
        _ => "no format",
    };
    nested_error(format!("unknown format \"{format}\" for type {type_name}, expected {known}"))
}

fn string_kind(spec: &Map<String, Value>) -> Result<ColumnDataType, NestedSchemaError> {
    let encoding = match spec.get("contentEncoding") {
        None => match format(spec) {
            None => return Ok(ColumnDataType::String),
            Some("date-time") => return Ok(ColumnDataType::Timestamp),
            Some("date") => return Ok(ColumnDataType::Date),
            Some(decimal) if decimal.starts_with("decimal") => {
                return parse_decimal_format(decimal).ok_or_else(|| {
                    nested_error(format!(
                        "invalid format \"{decimal}\", expected \"decimal(P,S)\" with a precision P of 1 to \
                         {MAX_DECIMAL_PRECISION} and a scale S of 0 to P"
                    ))
                });
            }
            Some(other) => {
                return Err(nested_error(format!(
                    "unsupported format \"{other}\" for a string without \"contentEncoding\""
                )));
            }
        },
        Some(Value::String(type_name)) if type_name == "base16" => BinaryTextEncoding::Base16,
        Some(Value::String(type_name)) if type_name == "base64" => BinaryTextEncoding::Base64,
        Some(other) => {
            return Err(nested_error(format!("unknown contentEncoding {other}, expected \"base16\" or \"base64\"")));
        }
    };
    let width_bytes = match spec.get("format") {
        None | Some(Value::Null) => None,
        Some(format) => match format.as_str().and_then(parse_byte_width) {
            Some(width) => Some(width),
            None => {
                return Err(nested_error(format!(
                    "unknown format {format} for binary data, expected \"bytesN\" such as \"bytes16\""
                )));
            }
        },
    };
    Ok(ColumnDataType::Binary { encoding, width_bytes })
}

/// Parses the format `decimal(P,S)`.
fn parse_decimal_format(format: &str) -> Option<ColumnDataType> {
    let (precision, scale) = format.strip_prefix("decimal(")?.strip_suffix(')')?.split_once(',')?;
    let (precision, scale) = (precision.trim().parse().ok()?, scale.trim().parse().ok()?);
    ((1..=MAX_DECIMAL_PRECISION).contains(&precision) && scale <= precision)
        .then_some(ColumnDataType::Decimal { precision, scale })
}

/// Parses the width of a fixed-size binary column from its schema `format`, such as 16 from `bytes16`.
fn parse_byte_width(format: &str) -> Option<u32> {
    let digits = format.strip_prefix("bytes")?;
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    digits.parse::<i32>().ok()?.try_into().ok()
}

impl ColumnDataType {
    /// Returns the canonical JSON Schema of a non-nullable column of this type.
    #[must_use]
    pub fn definition(&self) -> String {
        let mut text = Vec::new();
        push_element(&mut text, self, false);
        String::from_utf8_lossy(&text).into_owned()
    }
}

/// Appends the canonical JSON Schema of an object with the given columns: `{"type":…,"properties":{…},"required":[…]`.
/// The caller adds the closing brace.
fn push_object(out: &mut Vec<u8>, columns: &OrderedColumns, type_text: &str) {
    out.extend_from_slice(b"{\"type\":");
    out.extend_from_slice(type_text.as_bytes());
    out.extend_from_slice(b",\"properties\":");
    for Column { kind, nullable, key_prefix, .. } in columns.as_slice() {
        out.extend_from_slice(key_prefix);
        push_element(out, kind, *nullable);
    }
    out.extend_from_slice(b"},\"required\":[");
    let mut first = true;
    for column in columns.as_slice().iter().filter(|column| !column.nullable) {
        if !first {
            out.push(b',');
        }
        first = false;
        push_string(out, &column.name);
    }
    out.push(b']');
}

fn push_element(out: &mut Vec<u8>, kind: &ColumnDataType, nullable: bool) {
    let type_text =
        |type_name: &str| if nullable { format!("[\"{type_name}\",\"null\"]") } else { format!("\"{type_name}\"") };
    let plain = |type_name: &str, more: &str| format!("{{\"type\":{}{more}", type_text(type_name));
    match kind {
        ColumnDataType::Bool => out.extend_from_slice(plain("boolean", "").as_bytes()),
        ColumnDataType::Int32 => out.extend_from_slice(plain("integer", ",\"format\":\"int32\"").as_bytes()),
        ColumnDataType::Int64 => out.extend_from_slice(plain("integer", ",\"format\":\"int64\"").as_bytes()),
        ColumnDataType::Float32 => out.extend_from_slice(plain("number", ",\"format\":\"float\"").as_bytes()),
        ColumnDataType::Float64 => out.extend_from_slice(plain("number", ",\"format\":\"double\"").as_bytes()),
        ColumnDataType::String => out.extend_from_slice(plain("string", "").as_bytes()),
        ColumnDataType::Timestamp => out.extend_from_slice(plain("string", ",\"format\":\"date-time\"").as_bytes()),
        ColumnDataType::Date => out.extend_from_slice(plain("string", ",\"format\":\"date\"").as_bytes()),
        ColumnDataType::Decimal { precision, scale } => {
            let more = format!(",\"format\":\"decimal({precision},{scale})\"");
            out.extend_from_slice(plain("string", &more).as_bytes());
        }
        ColumnDataType::EpochTime(unit) => {
            out.extend_from_slice(plain("integer", &format!(",\"format\":\"{}\"", unit.format_name())).as_bytes());
        }
        ColumnDataType::Binary { encoding, width_bytes } => {
            let mut more = format!(",\"contentEncoding\":\"{}\"", encoding.name());
            if let Some(width) = width_bytes {
                more.push_str(&format!(",\"format\":\"bytes{width}\""));
            }
            out.extend_from_slice(plain("string", &more).as_bytes());
        }
        ColumnDataType::Struct(fields) => {
            push_object(out, fields, &type_text("object"));
            out.extend_from_slice(b",\"additionalProperties\":false");
        }
        ColumnDataType::Map(values) => {
            out.extend_from_slice(plain("object", ",\"additionalProperties\":").as_bytes());
            push_element(out, &values.kind, values.nullable);
        }
        ColumnDataType::List(items) => {
            out.extend_from_slice(plain("array", ",\"items\":").as_bytes());
            push_element(out, &items.kind, items.nullable);
        }
    }
    out.push(b'}');
}
