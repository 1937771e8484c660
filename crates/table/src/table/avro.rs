//! A look at an Avro file before the library has it.
//!
//! That follows types which contain themselves, makes room for any count and unpacks any block. A stack that overflows and memory that
//! is refused are no panics: they end the process. So the file is gone through once here, and nothing is kept of it.

use std::fmt::Display;

use serde::de::IgnoredAny;
use serde_json::Value;
use streamcast_proto::schema::json;

use super::codecs::unpack;

/// The schema of a manifest has some 4 KiB and five levels.
const MAX_SCHEMA_BYTES: usize = 64 << 10;
const MAX_DEPTH: usize = 16;

/// What the values of a file may take in memory, and how much more for each of its bytes. No manifest that is not packed needs that.
const ROOM_BYTES: usize = 512 << 20;
const ROOM_PER_BYTE: usize = 256;

/// What the library takes for a value, besides its bytes and the name of its field.
const VALUE_BYTES: usize = 64;

const MAGIC: &[u8] = b"Obj\x01";
const MARKER_BYTES: usize = 16;

const CUT: &str = "it has less than it announces";
const STRANGE: &str = "its schema is not like that of a manifest";

type Checked<T = ()> = Result<T, &'static str>;

/// Has the library `parse` a file, if it can be given it.
pub(super) fn read<T, E: Display>(file: &[u8], parse: impl FnOnce(&[u8]) -> Result<T, E>) -> Result<T, String> {
    check(file).map_err(str::to_owned)?;
    parse(file).map_err(|error| error.to_string())
}

fn check(file: &[u8]) -> Checked {
    let mut room = file.len().saturating_mul(ROOM_PER_BYTE).saturating_add(ROOM_BYTES);
    let mut input = Input(file.strip_prefix(MAGIC).ok_or("it is no Avro file")?);
    let (mut schema, mut codec) = ("".as_bytes(), "null".as_bytes());
    input.items(|input| {
        match (input.bytes()?, input.bytes()?) {
            (b"avro.schema", value) => schema = value,
            (b"avro.codec", value) => codec = value,
            // For the key that gets around the limit of depth.
            (b"schema" | b"partition-spec", value) if json::deserialize::<IgnoredAny>(value).is_err() => {
                return Err("what it says of its table cannot be read");
            }
            _ => {}
        }
        Ok(())
    })?;
    if schema.len() > MAX_SCHEMA_BYTES {
        return Err(STRANGE);
    }
    let shape = Shape::of(&json::deserialize::<Value>(schema).map_err(|_| STRANGE)?, 0).ok_or(STRANGE)?;
    input.take(MARKER_BYTES)?;
    while !input.0.is_empty() {
        let count = input.length()?;
        let block = unpack(codec, input.bytes()?)?;
        input.take(MARKER_BYTES)?;
        spend(&mut room, block.len())?;
        let mut values = Input(&block);
        (0..count).try_for_each(|_| shape.pass(&mut values, &mut room))?;
    }
    Ok(())
}

fn spend(room: &mut usize, bytes: usize) -> Checked {
    *room = room.checked_sub(bytes).ok_or("it would take too much memory")?;
    Ok(())
}

/// How the values of a type lie in a block.
enum Shape {
    Width(usize),
    Number,
    Bytes,
    Array(Box<Shape>),
    Union(Vec<Shape>),
    /// Each field with the length of its name.
    Record(Vec<(usize, Shape)>),
}

impl Shape {
    /// `None` for what no table of a stream needs: above all a type that is given by its name.
    fn of(schema: &Value, depth: usize) -> Option<Self> {
        let inner = |schema: &Value| if depth < MAX_DEPTH { Self::of(schema, depth + 1) } else { None };
        let kind = match schema {
            Value::String(name) => return Self::primitive(name),
            Value::Array(variants) => return variants.iter().map(inner).collect::<Option<_>>().map(Self::Union),
            _ if changes_width(schema) => return None,
            _ => schema.get("type")?,
        };
        // Beside other logical types the library takes even `array` for a name. For each alias it copies the type.
        let is_plain = schema.get("logicalType").is_none_or(|it| it == "map") && schema.get("aliases").is_none();
        match kind.as_str().filter(|_| is_plain) {
            Some("array") => Some(Self::Array(Box::new(inner(schema.get("items")?)?))),
            Some("fixed") => usize::try_from(schema.get("size")?.as_u64()?).ok().map(Self::Width),
            Some("map") => {
                let entry = vec![(0, Self::Bytes), (0, inner(schema.get("values")?)?)];
                Some(Self::Array(Box::new(Self::Record(entry))))
            }
            Some("record") => {
                let field = |field: &Value| match field.get("default") {
                    // The library fills each part of a default with the defaults of its own fields: they multiply.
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
            "null" => Some(Self::Width(0)),
            "boolean" => Some(Self::Width(1)),
            "float" => Some(Self::Width(4)),
            "double" => Some(Self::Width(8)),
            "int" | "long" => Some(Self::Number),
            "bytes" | "string" => Some(Self::Bytes),
            _ => None,
        }
    }

    /// Goes over one value, and takes from `room` what the library will need for it.
    fn pass(&self, input: &mut Input<'_>, room: &mut usize) -> Checked {
        spend(room, VALUE_BYTES)?;
        match self {
            Self::Width(bytes) => input.take(*bytes).map(drop),
            Self::Number => input.number().map(drop),
            Self::Bytes => input.bytes().map(drop),
            Self::Array(item) => input.items(|input| item.pass(input, room)),
            Self::Union(variants) => {
                variants.get(input.length()?).ok_or("a value is of none of its types")?.pass(input, room)
            }
            Self::Record(fields) => fields.iter().try_for_each(|(name_bytes, field)| {
                spend(room, *name_bytes)?;
                field.pass(input, room)
            }),
        }
    }
}

/// Under these logical types, be they of a field or around a type, the library takes other bytes than a `fixed` has.
fn changes_width(schema: &Value) -> bool {
    schema.get("logicalType").is_some_and(|it| it == "uuid" || it == "duration")
}

/// What is left to read.
struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    fn take(&mut self, count: usize) -> Checked<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(count).ok_or(CUT)?;
        self.0 = rest;
        Ok(taken)
    }

    fn number(&mut self) -> Checked<i64> {
        let last = self.0.iter().take(10).position(|byte| *byte < 0x80).ok_or(CUT)?;
        let zigzag = self.take(last + 1)?.iter().rfold(0_u64, |high, byte| (high << 7) | u64::from(byte & 0x7f));
        Ok((zigzag >> 1) as i64 ^ -((zigzag & 1) as i64))
    }

    fn length(&mut self) -> Checked<usize> {
        usize::try_from(self.number()?).map_err(|_| "it has a length below zero")
    }

    fn bytes(&mut self) -> Checked<&'a [u8]> {
        let length = self.length()?;
        self.take(length)
    }

    /// Has `item` read each item of an array or a map.
    fn items(&mut self, mut item: impl FnMut(&mut Self) -> Checked) -> Checked {
        loop {
            let count = self.number()?;
            if count == 0 {
                return Ok(());
            }
            // The size of these items follows.
            if count < 0 {
                self.number()?;
            }
            (0..count.unsigned_abs()).try_for_each(|_| item(self))?;
        }
    }
}
