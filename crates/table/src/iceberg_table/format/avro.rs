//! Validates an Avro file before the apache-avro crate decodes it.
//!
//! The decoder follows recursive types, preallocates for any declared count and decompresses blocks of any size. Stack
//! overflow and allocation failure are not catchable panics: they abort the process. So this pass bounds depth and
//! memory first.

use std::fmt::Display;

use serde::de::IgnoredAny;
use serde_json::Value;
use streamcast_proto::json;

use super::avro_compression::decompress;

/// Size limit of the Avro schema. An Iceberg manifest's schema is about 4 KiB and five levels deep.
const MAX_SCHEMA_BYTES: usize = 64 << 10;
const MAX_DEPTH: usize = 16;

/// Base memory budget for the decoded values of an Avro file; the budget grows with the file's size. No uncompressed
/// Iceberg manifest exceeds it.
const BASE_BUDGET_BYTES: usize = 512 << 20;
const BUDGET_PER_FILE_BYTE: usize = 256;

/// Approximate decoder memory per value, excluding its payload and field name.
const VALUE_OVERHEAD_BYTES: usize = 64;

const MAGIC: &[u8] = b"Obj\x01";
const MARKER_BYTES: usize = 16;

const TRUNCATED: &str = "truncated Avro data";
const UNEXPECTED_SCHEMA: &str = "unexpected Avro schema for a manifest";

type AvroValidationResult<T = ()> = Result<T, &'static str>;

/// Validates the Avro data in `file`, then decodes it with `parse`.
pub(crate) fn read<T, E: Display>(file: &[u8], parse: impl FnOnce(&[u8]) -> Result<T, E>) -> Result<T, String> {
    check(file).map_err(str::to_owned)?;
    parse(file).map_err(|error| error.to_string())
}

fn check(file: &[u8]) -> AvroValidationResult {
    let mut budget = file.len().saturating_mul(BUDGET_PER_FILE_BYTE).saturating_add(BASE_BUDGET_BYTES);
    let mut input = AvroCursor(file.strip_prefix(MAGIC).ok_or("not an Avro file")?);
    let (mut schema, mut codec) = ("".as_bytes(), "null".as_bytes());
    input.for_each_item(|input| {
        match (input.bytes()?, input.bytes()?) {
            (b"avro.schema", value) => schema = value,
            (b"avro.codec", value) => codec = value,
            // Check the JSON in the Avro header with our own parser first. It rejects serde_json's special raw-value
            // key, with which a crafted file could bypass the recursion limit.
            (b"schema" | b"partition-spec", value) if json::deserialize::<IgnoredAny>(value).is_err() => {
                return Err("invalid table schema or partition spec in the Avro header");
            }
            _ => {}
        }
        Ok(())
    })?;
    if schema.len() > MAX_SCHEMA_BYTES {
        return Err(UNEXPECTED_SCHEMA);
    }
    let encoding = AvroWireType::from_schema(&json::deserialize::<Value>(schema).map_err(|_| UNEXPECTED_SCHEMA)?, 0)
        .ok_or(UNEXPECTED_SCHEMA)?;
    input.take(MARKER_BYTES)?;
    while !input.0.is_empty() {
        let count = input.length()?;
        let block = decompress(codec, input.bytes()?)?;
        input.take(MARKER_BYTES)?;
        charge(&mut budget, block.len())?;
        let mut values = AvroCursor(&block);
        (0..count).try_for_each(|_| encoding.skip_value(&mut values, &mut budget))?;
    }
    Ok(())
}

fn charge(budget: &mut usize, bytes: usize) -> AvroValidationResult {
    *budget = budget.checked_sub(bytes).ok_or("decoding would take too much memory")?;
    Ok(())
}

/// The binary encoding of an Avro type, in enough detail to skip its values.
enum AvroWireType {
    Fixed(usize),
    Varint,
    Bytes,
    Array(Box<AvroWireType>),
    Union(Vec<AvroWireType>),
    /// The value is an Avro record. Holds, for each field, the length of its name and its binary encoding.
    Record(Vec<(usize, AvroWireType)>),
}

impl AvroWireType {
    /// Parses an Avro schema. Returns `None` for features that manifests do not use, notably references to named types.
    fn from_schema(schema: &Value, depth: usize) -> Option<Self> {
        let inner = |schema: &Value| if depth < MAX_DEPTH { Self::from_schema(schema, depth + 1) } else { None };
        let kind = match schema {
            Value::String(name) => return Self::primitive(name),
            Value::Array(variants) => return variants.iter().map(inner).collect::<Option<_>>().map(Self::Union),
            _ if changes_width(schema) => return None,
            _ => schema.get("type")?,
        };
        // Reject Avro aliases and logical types other than `map` on complex types. With such a logical type,
        // apache-avro resolves even `array` as a type name; for each alias, it clones the type.
        let is_plain = schema.get("logicalType").is_none_or(|it| it == "map") && schema.get("aliases").is_none();
        match kind.as_str().filter(|_| is_plain) {
            Some("array") => Some(Self::Array(Box::new(inner(schema.get("items")?)?))),
            Some("fixed") => usize::try_from(schema.get("size")?.as_u64()?).ok().map(Self::Fixed),
            Some("map") => {
                let entry = vec![(0, Self::Bytes), (0, inner(schema.get("values")?)?)];
                Some(Self::Array(Box::new(Self::Record(entry))))
            }
            Some("record") => {
                let field = |field: &Value| match field.get("default") {
                    // Reject Avro fields whose default is a non-empty array or object: apache-avro expands nested
                    // defaults, which takes exponential memory.
                    Some(Value::Array(parts)) if !parts.is_empty() => None,
                    Some(Value::Object(parts)) if !parts.is_empty() => None,
                    _ if changes_width(field) => None,
                    _ => Some((field.get("name")?.as_str()?.len(), inner(field.get("type")?)?)),
                };
                schema.get("fields")?.as_array()?.iter().map(field).collect::<Option<_>>().map(Self::Record)
            }
            _ => inner(kind),
        }
    }

    fn primitive(name: &str) -> Option<Self> {
        match name {
            "null" => Some(Self::Fixed(0)),
            "boolean" => Some(Self::Fixed(1)),
            "float" => Some(Self::Fixed(4)),
            "double" => Some(Self::Fixed(8)),
            "int" | "long" => Some(Self::Varint),
            "bytes" | "string" => Some(Self::Bytes),
            _ => None,
        }
    }

    /// Skips one Avro value and subtracts the memory needed to decode it from `budget`.
    fn skip_value(&self, input: &mut AvroCursor<'_>, budget: &mut usize) -> AvroValidationResult {
        charge(budget, VALUE_OVERHEAD_BYTES)?;
        match self {
            Self::Fixed(bytes) => input.take(*bytes).map(drop),
            Self::Varint => input.varint().map(drop),
            Self::Bytes => input.bytes().map(drop),
            Self::Array(item) => input.for_each_item(|input| item.skip_value(input, budget)),
            Self::Union(variants) => {
                variants.get(input.length()?).ok_or("invalid Avro union index")?.skip_value(input, budget)
            }
            Self::Record(fields) => fields.iter().try_for_each(|(name_bytes, field)| {
                charge(budget, *name_bytes)?;
                field.skip_value(input, budget)
            }),
        }
    }
}

/// Whether an Avro logical type makes apache-avro read a different number of bytes than the underlying `fixed` type
/// declares.
fn changes_width(schema: &Value) -> bool {
    schema.get("logicalType").is_some_and(|it| it == "uuid" || it == "duration")
}

/// The unread bytes of an Avro file or block.
struct AvroCursor<'a>(&'a [u8]);

impl<'a> AvroCursor<'a> {
    fn take(&mut self, count: usize) -> AvroValidationResult<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(count).ok_or(TRUNCATED)?;
        self.0 = rest;
        Ok(taken)
    }

    fn varint(&mut self) -> AvroValidationResult<i64> {
        let last = self.0.iter().take(10).position(|byte| *byte < 0x80).ok_or(TRUNCATED)?;
        let zigzag = self.take(last + 1)?.iter().rfold(0_u64, |high, byte| (high << 7) | u64::from(byte & 0x7f));
        Ok((zigzag >> 1) as i64 ^ -((zigzag & 1) as i64))
    }

    fn length(&mut self) -> AvroValidationResult<usize> {
        usize::try_from(self.varint()?).map_err(|_| "negative Avro length")
    }

    fn bytes(&mut self) -> AvroValidationResult<&'a [u8]> {
        let length = self.length()?;
        self.take(length)
    }

    /// Calls `item` to consume each item of an Avro array or map.
    fn for_each_item(&mut self, mut item: impl FnMut(&mut Self) -> AvroValidationResult) -> AvroValidationResult {
        loop {
            let count = self.varint()?;
            if count == 0 {
                return Ok(());
            }
            // In an Avro array or map, a negative item count is followed by the size of those items in bytes.
            if count < 0 {
                self.varint()?;
            }
            (0..count.unsigned_abs()).try_for_each(|_| item(self))?;
        }
    }
}
