//! A layout as the table's metadata has it (docs/storage.md): Iceberg's schema, and the exact Arrow schema in a property
//! of its own, for restoring.

use std::sync::Arc;

use arrow::datatypes::{DataType, Field, Schema as ArrowSchema};
use arrow::ipc::writer::{DictionaryTracker, IpcDataGenerator, IpcWriteOptions, write_message};
use arrow::ipc::{MetadataVersion, convert, root_as_message_with_opts};
use flatbuffers::VerifierOptions;
use iceberg::spec::{ListType, MapType, NestedField, NestedFieldRef, PrimitiveType, StructType, Type};
use serde_json::{Map, Value, json};
use streamcast_proto::schema::Schema;

use super::error::ColumnsError;
use super::layout::{ENCODING_KEY, Layout, OFFSET_COLUMN, STAMP_COLUMN, field_id};
use crate::guard::guarded;

/// The key in the Arrow schema's metadata which says that its one column holds the rows of a stream without a schema.
const ANY_OBJECT_KEY: &str = "streamcast.any_object";

impl Layout {
    /// The table's schema, with id 0.
    ///
    /// # Errors
    /// [`ColumnsError::Layout`] if the library refuses it.
    pub fn iceberg_schema(&self) -> Result<iceberg::spec::Schema, ColumnsError> {
        let fields = self.arrow().fields().iter().map(|field| iceberg_field(field)).collect::<Result<Vec<_>, _>>()?;
        iceberg::spec::Schema::builder()
            .with_schema_id(0)
            .with_fields(fields)
            .build()
            .map_err(|error| ColumnsError::Layout(error.to_string()))
    }

    /// The property `litelink.arrow_schema`: an Arrow IPC schema message, with its length in front, in hexadecimal
    /// digits. It has the declared columns and the stamp, and the encodings of binary columns.
    ///
    /// # Errors
    /// [`ColumnsError::Layout`] if the library refuses it.
    pub fn arrow_schema_hex(&self) -> Result<String, ColumnsError> {
        let refused = |error: arrow::error::ArrowError| ColumnsError::Layout(error.to_string());
        let marks = self.schema().is_any_object().then(|| (ANY_OBJECT_KEY.to_owned(), "true".to_owned()));
        let schema = ArrowSchema::new_with_metadata(self.application_fields(), marks.into_iter().collect());
        let options = IpcWriteOptions::try_new(8, false, MetadataVersion::V5).map_err(refused)?;
        let mut tracker = DictionaryTracker::new(true);
        let message =
            IpcDataGenerator::default().schema_to_bytes_with_dictionary_tracker(&schema, &mut tracker, &options);
        let mut out = Vec::new();
        write_message(&mut out, message, &options).map_err(refused)?;
        Ok(data_encoding::HEXLOWER.encode(&out))
    }

    /// The layout that the property `litelink.arrow_schema` describes.
    ///
    /// # Errors
    /// [`ColumnsError::Recorded`] if it is damaged, or describes what no stream has.
    pub fn from_arrow_schema_hex(hex: &str) -> Result<Self, ColumnsError> {
        let bytes = data_encoding::HEXLOWER_PERMISSIVE
            .decode(hex.trim().as_bytes())
            .map_err(|error| recorded(format!("the property litelink.arrow_schema is not hexadecimal: {error}")))?;
        let schema = guarded(|| schema_of_message(&bytes))
            .map_err(|why| recorded(format!("the property litelink.arrow_schema is damaged: {why}")))?;
        let layout = Self::from_arrow(schema.fields().iter().map(AsRef::as_ref))?;
        let any_object = Self::new(&Schema::any_object())?;
        Ok(if schema.metadata().contains_key(ANY_OBJECT_KEY) && layout == any_object { any_object } else { layout })
    }

    /// The layout of a table that some other program has written: binary columns are taken for base64.
    ///
    /// # Errors
    /// [`ColumnsError::Recorded`] if it has columns that no stream has, or no offset.
    pub fn from_iceberg_schema(schema: &iceberg::spec::Schema) -> Result<Self, ColumnsError> {
        let arrow = iceberg::arrow::schema_to_arrow_schema(schema).map_err(|error| recorded(error.to_string()))?;
        if arrow.index_of(OFFSET_COLUMN).is_err() {
            return Err(recorded(format!("the table has no column {OFFSET_COLUMN:?}")));
        }
        Self::from_arrow(arrow.fields().iter().map(AsRef::as_ref))
    }

    /// The layout of a log as its stream's metadata document has it: its `schema` and `system_schema`.
    ///
    /// # Errors
    /// [`ColumnsError::Recorded`] if they describe no log of ours; one without stamps is none.
    pub fn from_document(schema: &Value, system_schema: &Value) -> Result<Self, ColumnsError> {
        if system_schema["properties"].get(STAMP_COLUMN).is_none() {
            return Err(recorded(format!("the log has no column {STAMP_COLUMN:?}; its rows were never stamped")));
        }
        let schema = Schema::compile(schema, true).map_err(|error| recorded(error.to_string()))?;
        Layout::new(&schema)
    }

    /// The layout of these columns; offset and stamp are left out if they are there.
    fn from_arrow<'a>(fields: impl Iterator<Item = &'a Field>) -> Result<Self, ColumnsError> {
        let declared = fields.filter(|field| ![OFFSET_COLUMN, STAMP_COLUMN].contains(&field.name().as_str()));
        let document = described_object(declared)?;
        let schema = Schema::compile(&document, true).map_err(|error| recorded(error.to_string()))?;
        Layout::new(&schema)
    }
}

/// The schema in an IPC message that has its length in front. Arrow's own function stops at 64 levels, of which a map takes two.
fn schema_of_message(bytes: &[u8]) -> Result<ArrowSchema, String> {
    let (length, message) =
        bytes.strip_prefix(&[0xff; 4]).unwrap_or(bytes).split_first_chunk().ok_or("it is too short")?;
    if u32::from_le_bytes(*length) as usize > message.len() {
        return Err("it is shorter than it says".to_owned());
    }
    let options = VerifierOptions { max_depth: 128, ..in_proportion(message) };
    let message = root_as_message_with_opts(&options, message).map_err(|error| error.to_string())?;
    Ok(convert::fb_to_schema(message.header_as_schema().ok_or("it is no schema")?))
}

/// Parts of a flatbuffer may be named any number of times, and a schema gets a copy for each: of 2 GiB, if it were for the library.
pub(super) fn in_proportion(flatbuffer: &[u8]) -> VerifierOptions {
    VerifierOptions { max_apparent_size: (16 << 20) + 8 * flatbuffer.len(), ..VerifierOptions::default() }
}

fn recorded(why: String) -> ColumnsError {
    ColumnsError::Recorded(why)
}

fn iceberg_field(field: &Field) -> Result<NestedFieldRef, ColumnsError> {
    let id = field_id(field).unwrap_or_default();
    Ok(Arc::new(NestedField::new(id, field.name(), iceberg_type(field)?, !field.is_nullable())))
}

fn iceberg_type(field: &Field) -> Result<Type, ColumnsError> {
    let unknown = || ColumnsError::Layout(format!("{} is no type of a table", field.data_type()));
    Ok(match field.data_type() {
        DataType::Boolean => Type::Primitive(PrimitiveType::Boolean),
        DataType::Int32 => Type::Primitive(PrimitiveType::Int),
        DataType::Int64 => Type::Primitive(PrimitiveType::Long),
        DataType::Float32 => Type::Primitive(PrimitiveType::Float),
        DataType::Float64 => Type::Primitive(PrimitiveType::Double),
        DataType::Utf8 => Type::Primitive(PrimitiveType::String),
        DataType::Binary => Type::Primitive(PrimitiveType::Binary),
        DataType::FixedSizeBinary(width) => {
            Type::Primitive(PrimitiveType::Fixed(u64::try_from(*width).map_err(|_| unknown())?))
        }
        DataType::Struct(fields) => {
            Type::Struct(StructType::new(fields.iter().map(|field| iceberg_field(field)).collect::<Result<_, _>>()?))
        }
        DataType::List(item) => {
            let id = field_id(item).unwrap_or_default();
            let element = NestedField::list_element(id, iceberg_type(item)?, !item.is_nullable());
            Type::List(ListType::new(Arc::new(element)))
        }
        DataType::Map(entries, _) => match entries.data_type() {
            DataType::Struct(parts) if parts.len() == 2 => {
                let id = |part: &Field| field_id(part).unwrap_or_default();
                let key = NestedField::map_key_element(id(&parts[0]), iceberg_type(&parts[0])?);
                let (value, required) = (iceberg_type(&parts[1])?, !parts[1].is_nullable());
                let value = NestedField::map_value_element(id(&parts[1]), value, required);
                Type::Map(MapType::new(Arc::new(key), Arc::new(value)))
            }
            _ => return Err(unknown()),
        },
        _ => return Err(unknown()),
    })
}

/// The JSON Schema of columns or of a struct's fields.
fn described_object<'a>(fields: impl Iterator<Item = &'a Field>) -> Result<Value, ColumnsError> {
    let (mut properties, mut required) = (Map::new(), Vec::new());
    for field in fields {
        properties.insert(field.name().clone(), described(field)?);
        if !field.is_nullable() {
            required.push(Value::from(field.name().as_str()));
        }
    }
    Ok(json!({"type": "object", "properties": properties, "required": required}))
}

fn described(field: &Field) -> Result<Value, ColumnsError> {
    let bytes = || json!({"type": "string", "contentEncoding": field.metadata().get(ENCODING_KEY).map_or("base64", |word| word)});
    let mut spec = match field.data_type() {
        DataType::Boolean => json!({"type": "boolean"}),
        DataType::Int32 => json!({"type": "integer", "format": "int32"}),
        DataType::Int64 => json!({"type": "integer", "format": "int64"}),
        DataType::Float32 => json!({"type": "number", "format": "float"}),
        DataType::Float64 => json!({"type": "number", "format": "double"}),
        DataType::Utf8 | DataType::LargeUtf8 => json!({"type": "string"}),
        DataType::Binary | DataType::LargeBinary => bytes(),
        DataType::FixedSizeBinary(width) => {
            let mut spec = bytes();
            spec["format"] = format!("bytes{width}").into();
            spec
        }
        DataType::Struct(fields) => described_object(fields.iter().map(AsRef::as_ref))?,
        DataType::List(item) | DataType::LargeList(item) => json!({"type": "array", "items": described(item)?}),
        DataType::Map(entries, _) => match entries.data_type() {
            DataType::Struct(parts) if parts.len() == 2 && parts[0].data_type() == &DataType::Utf8 => {
                json!({"type": "object", "additionalProperties": described(&parts[1])?})
            }
            _ => return Err(recorded(format!("the column {:?} is a map whose keys are not strings", field.name()))),
        },
        other => {
            return Err(recorded(format!("the column {:?} has the type {other}, which no stream has", field.name())));
        }
    };
    if field.is_nullable() {
        let word = spec["type"].take();
        spec["type"] = json!([word, "null"]);
    }
    Ok(spec)
}
