//! Converts a [`TableLayout`] to and from its stored forms: the Iceberg schema, the Arrow schema in a table property,
//! and the JSON Schema in the stream metadata (docs/internals/storage-format.md, "Iceberg tables").

use std::collections::HashMap;
use std::sync::Arc;

use arrow::datatypes::{DataType, Field, Fields, Schema as ArrowSchema, TimeUnit};
use arrow::ipc::writer::{DictionaryTracker, IpcDataGenerator, IpcWriteOptions, write_message};
use arrow::ipc::{MetadataVersion, convert, root_as_message_with_opts};
use flatbuffers::VerifierOptions;
use iceberg::spec::{ListType, MapType, NestedField, NestedFieldRef, PrimitiveType, StructType, Type};
use serde_json::{Map, Value, json};
use streamcast_columnar::{
    ColumnarError, ENCODING_KEY, EPOCH_UNIT_KEY, OFFSET_COLUMN, TIMESTAMP_COLUMN, TableLayout, catch_decode_panic,
    field_id,
};
use streamcast_proto::Schema;

use super::error::ParquetCodecError;
use crate::metadata::field_ids::stored_field_ids;

/// Arrow schema metadata key that marks a schemaless stream, whose single column holds each row's JSON text.
const ANY_OBJECT_KEY: &str = "streamcast.any_object";

/// The stored forms of a [`TableLayout`].
pub trait StoredLayout: Sized {
    /// Returns the Iceberg schema of the layout, with schema id 0.
    ///
    /// # Errors
    /// [`ColumnarError::InvalidLayout`] if the iceberg crate rejects the fields.
    fn iceberg_schema(&self) -> Result<iceberg::spec::Schema, ParquetCodecError>;

    /// Returns the value of the table property `litelink.arrow_schema`: a hex-encoded, length-prefixed Arrow IPC schema
    /// message with the declared columns, their binary encodings and the timestamp column.
    ///
    /// # Errors
    /// [`ColumnarError::InvalidLayout`] if Arrow cannot serialize the schema.
    fn arrow_schema_hex(&self) -> Result<String, ParquetCodecError>;

    /// Parses a layout from the table property `litelink.arrow_schema`.
    ///
    /// # Errors
    /// [`ParquetCodecError::InvalidStoredSchema`] if the value is corrupt or has types that streams do not support.
    fn from_arrow_schema_hex(hex: &str) -> Result<Self, ParquetCodecError>;

    /// Derives a layout from the Iceberg schema of a table written by another program. Binary columns default to
    /// base64.
    ///
    /// # Errors
    /// [`ParquetCodecError::InvalidStoredSchema`] if a column type is unsupported or the offset column is missing.
    fn from_iceberg_schema(schema: &iceberg::spec::Schema) -> Result<Self, ParquetCodecError>;

    /// Builds a log's layout from the `schema` and `system_schema` fields of the stream metadata.
    ///
    /// # Errors
    /// [`ParquetCodecError::InvalidStoredSchema`] if the schema is invalid or the log has no timestamp column.
    fn from_stream_metadata(schema: &Value, system_schema: &Value) -> Result<Self, ParquetCodecError>;
}

impl StoredLayout for TableLayout {
    fn iceberg_schema(&self) -> Result<iceberg::spec::Schema, ParquetCodecError> {
        let fields = self.arrow().fields().iter().map(|field| iceberg_field(field)).collect::<Result<Vec<_>, _>>()?;
        iceberg::spec::Schema::builder()
            .with_schema_id(0)
            .with_fields(fields)
            .build()
            .map_err(|error| ColumnarError::InvalidLayout(error.to_string()).into())
    }

    fn arrow_schema_hex(&self) -> Result<String, ParquetCodecError> {
        let layout_error = |error: arrow::error::ArrowError| ColumnarError::InvalidLayout(error.to_string());
        let flag = self.schema().is_any_object().then(|| (ANY_OBJECT_KEY.to_owned(), "true".to_owned()));
        let schema = ArrowSchema::new_with_metadata(self.application_fields(), HashMap::from_iter(flag));
        let options = IpcWriteOptions::try_new(8, false, MetadataVersion::V5).map_err(layout_error)?;
        let mut tracker = DictionaryTracker::new(true);
        let message =
            IpcDataGenerator::default().schema_to_bytes_with_dictionary_tracker(&schema, &mut tracker, &options);
        let mut out = Vec::new();
        write_message(&mut out, message, &options).map_err(layout_error)?;
        Ok(data_encoding::HEXLOWER.encode(&out))
    }

    fn from_arrow_schema_hex(hex: &str) -> Result<Self, ParquetCodecError> {
        let bytes = data_encoding::HEXLOWER_PERMISSIVE.decode(hex.trim().as_bytes()).map_err(|error| {
            invalid_stored_schema(format!("property litelink.arrow_schema is not hexadecimal: {error}"))
        })?;
        let schema = catch_decode_panic(|| parse_schema_message(&bytes))
            .map_err(|reason| invalid_stored_schema(format!("property litelink.arrow_schema is corrupt: {reason}")))?;
        let layout = layout_from_arrow(schema.fields().iter().map(AsRef::as_ref))?;
        let any_object = Self::new(&Schema::any_object())?;
        Ok(if schema.metadata().contains_key(ANY_OBJECT_KEY) && layout == any_object { any_object } else { layout })
    }

    fn from_iceberg_schema(schema: &iceberg::spec::Schema) -> Result<Self, ParquetCodecError> {
        let arrow = ArrowSchema::new(arrow_fields(schema.as_struct())?);
        if arrow.index_of(OFFSET_COLUMN).is_err() {
            return Err(invalid_stored_schema(format!("the table has no column {OFFSET_COLUMN:?}")));
        }
        layout_from_arrow(arrow.fields().iter().map(AsRef::as_ref))
    }

    fn from_stream_metadata(schema: &Value, system_schema: &Value) -> Result<Self, ParquetCodecError> {
        if system_schema["properties"].get(TIMESTAMP_COLUMN).is_none() {
            return Err(invalid_stored_schema(format!("the log has no timestamp column {TIMESTAMP_COLUMN:?}")));
        }
        let schema = Schema::compile(schema, true).map_err(|error| invalid_stored_schema(error.to_string()))?;
        Ok(TableLayout::new(&schema)?.with_field_ids(&stored_field_ids(system_schema))?)
    }
}

/// Builds a layout from Arrow fields, ignoring the offset and timestamp columns.
fn layout_from_arrow<'a>(fields: impl Iterator<Item = &'a Field>) -> Result<TableLayout, ParquetCodecError> {
    let declared = fields.filter(|field| ![OFFSET_COLUMN, TIMESTAMP_COLUMN].contains(&field.name().as_str()));
    let document = object_json_schema(declared)?;
    let schema = Schema::compile(&document, true).map_err(|error| invalid_stored_schema(error.to_string()))?;
    Ok(TableLayout::new(&schema)?)
}

/// Parses a length-prefixed Arrow IPC schema message. Arrow's own parser stops at 64 nesting levels, too few for nested
/// maps.
pub(crate) fn parse_schema_message(bytes: &[u8]) -> Result<ArrowSchema, String> {
    let (length, message) =
        bytes.strip_prefix(&[0xff; 4]).unwrap_or(bytes).split_first_chunk().ok_or("missing length prefix")?;
    if u32::from_le_bytes(*length) as usize > message.len() {
        return Err("truncated IPC message".to_owned());
    }
    let options = VerifierOptions { max_depth: 128, ..verifier_options(message) };
    let message = root_as_message_with_opts(&options, message).map_err(|error| error.to_string())?;
    let schema = message.header_as_schema().ok_or("the IPC message is not a schema")?;
    convert::try_fb_to_schema(schema).map_err(|error| error.to_string())
}

/// Flatbuffer verifier limits proportional to the input size. Flatbuffer tables can be referenced repeatedly, so the
/// default limit lets a small message expand to a 2 GiB schema.
pub(crate) fn verifier_options(flatbuffer: &[u8]) -> VerifierOptions {
    VerifierOptions { max_apparent_size: (16 << 20) + 8 * flatbuffer.len(), ..VerifierOptions::default() }
}

fn invalid_stored_schema(reason: String) -> ParquetCodecError {
    ParquetCodecError::InvalidStoredSchema(reason)
}

fn iceberg_field(field: &Field) -> Result<NestedFieldRef, ParquetCodecError> {
    let id = field_id(field).unwrap_or_default();
    Ok(Arc::new(NestedField::new(id, field.name(), iceberg_type(field)?, !field.is_nullable())))
}

fn iceberg_type(field: &Field) -> Result<Type, ParquetCodecError> {
    let unknown = || {
        ParquetCodecError::from(ColumnarError::InvalidLayout(format!(
            "type {} has no Iceberg equivalent",
            field.data_type()
        )))
    };
    Ok(match field.data_type() {
        DataType::Boolean => Type::Primitive(PrimitiveType::Boolean),
        DataType::Int32 => Type::Primitive(PrimitiveType::Int),
        DataType::Int64 => Type::Primitive(PrimitiveType::Long),
        DataType::Float32 => Type::Primitive(PrimitiveType::Float),
        DataType::Float64 => Type::Primitive(PrimitiveType::Double),
        DataType::Utf8 => Type::Primitive(PrimitiveType::String),
        DataType::Timestamp(TimeUnit::Microsecond, Some(_)) => Type::Primitive(PrimitiveType::Timestamptz),
        DataType::Date32 => Type::Primitive(PrimitiveType::Date),
        DataType::Decimal128(precision, scale) => Type::Primitive(PrimitiveType::Decimal {
            precision: (*precision).into(),
            scale: u32::try_from(*scale).map_err(|_| unknown())?,
        }),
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

fn arrow_fields(fields: &StructType) -> Result<Fields, ParquetCodecError> {
    fields.fields().iter().map(|field| arrow_field(field)).collect()
}

/// Converts a field of a type that streams support. iceberg's own conversion yields the types of its release of Arrow.
fn arrow_field(field: &NestedField) -> Result<Field, ParquetCodecError> {
    let unsupported =
        || invalid_stored_schema(format!("column {:?} has unsupported type {}", field.name, field.field_type));
    let data_type = match &*field.field_type {
        Type::Primitive(PrimitiveType::Boolean) => DataType::Boolean,
        Type::Primitive(PrimitiveType::Int) => DataType::Int32,
        Type::Primitive(PrimitiveType::Long) => DataType::Int64,
        Type::Primitive(PrimitiveType::Float) => DataType::Float32,
        Type::Primitive(PrimitiveType::Double) => DataType::Float64,
        Type::Primitive(PrimitiveType::String) => DataType::Utf8,
        Type::Primitive(PrimitiveType::Timestamptz) => DataType::Timestamp(TimeUnit::Microsecond, Some("UTC".into())),
        Type::Primitive(PrimitiveType::Date) => DataType::Date32,
        Type::Primitive(PrimitiveType::Decimal { precision, scale }) => DataType::Decimal128(
            u8::try_from(*precision).map_err(|_| unsupported())?,
            i8::try_from(*scale).map_err(|_| unsupported())?,
        ),
        Type::Primitive(PrimitiveType::Binary) => DataType::Binary,
        Type::Primitive(PrimitiveType::Uuid) => DataType::FixedSizeBinary(16),
        Type::Primitive(PrimitiveType::Fixed(width)) => {
            i32::try_from(*width).map_or(DataType::Binary, DataType::FixedSizeBinary)
        }
        Type::Struct(fields) => DataType::Struct(arrow_fields(fields)?),
        Type::List(list) => DataType::List(Arc::new(arrow_field(&list.element_field)?)),
        Type::Map(map) => {
            let parts = vec![arrow_field(&map.key_field)?, arrow_field(&map.value_field)?];
            DataType::Map(Arc::new(Field::new_struct("entries", parts, false)), false)
        }
        Type::Primitive(_) | Type::Variant(_) => return Err(unsupported()),
    };
    Ok(Field::new(&field.name, data_type, !field.required))
}

/// Returns the JSON Schema of an object with these fields.
fn object_json_schema<'a>(fields: impl Iterator<Item = &'a Field>) -> Result<Value, ParquetCodecError> {
    let (mut properties, mut required) = (Map::new(), Vec::new());
    for field in fields {
        properties.insert(field.name().clone(), field_json_schema(field)?);
        if !field.is_nullable() {
            required.push(Value::from(field.name().as_str()));
        }
    }
    Ok(json!({"type": "object", "properties": properties, "required": required}))
}

fn field_json_schema(field: &Field) -> Result<Value, ParquetCodecError> {
    let bytes = || json!({"type": "string", "contentEncoding": field.metadata().get(ENCODING_KEY).map_or("base64", |word| word)});
    let mut spec = match field.data_type() {
        DataType::Boolean => json!({"type": "boolean"}),
        DataType::Int32 => json!({"type": "integer", "format": "int32"}),
        DataType::Int64 => {
            json!({"type": "integer", "format": field.metadata().get(EPOCH_UNIT_KEY).map_or("int64", String::as_str)})
        }
        DataType::Timestamp(TimeUnit::Microsecond, Some(_)) => json!({"type": "string", "format": "date-time"}),
        DataType::Date32 => json!({"type": "string", "format": "date"}),
        DataType::Decimal128(precision, scale) => {
            json!({"type": "string", "format": format!("decimal({precision},{scale})")})
        }
        DataType::Float32 => json!({"type": "number", "format": "float"}),
        DataType::Float64 => json!({"type": "number", "format": "double"}),
        DataType::Utf8 | DataType::LargeUtf8 => json!({"type": "string"}),
        DataType::Binary | DataType::LargeBinary => bytes(),
        DataType::FixedSizeBinary(width) => {
            let mut spec = bytes();
            spec["format"] = format!("bytes{width}").into();
            spec
        }
        DataType::Struct(fields) => object_json_schema(fields.iter().map(AsRef::as_ref))?,
        DataType::List(item) | DataType::LargeList(item) => json!({"type": "array", "items": field_json_schema(item)?}),
        DataType::Map(entries, _) => match entries.data_type() {
            DataType::Struct(parts) if parts.len() == 2 && parts[0].data_type() == &DataType::Utf8 => {
                json!({"type": "object", "additionalProperties": field_json_schema(&parts[1])?})
            }
            _ => {
                return Err(invalid_stored_schema(format!(
                    "column {:?} is a map whose keys are not strings",
                    field.name()
                )));
            }
        },
        other => {
            return Err(invalid_stored_schema(format!("column {:?} has unsupported type {other}", field.name())));
        }
    };
    if field.is_nullable() {
        let word = spec["type"].take();
        spec["type"] = json!([word, "null"]);
    }
    Ok(spec)
}
