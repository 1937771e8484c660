//! The specification and initial metadata of a new Iceberg table.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use iceberg::spec::{
    FormatVersion, NestedField, NullOrder, PartitionSpec, Schema, SortDirection, SortField, SortOrder, TableMetadata,
    TableMetadataBuilder, Transform, Type,
};
use serde_json::{Value, json};
use uuid::Uuid;

use super::error::TableError;
use super::format::version;

/// Name of the offset column, the first of every table.
pub(crate) const OFFSET_COLUMN: &str = "litelink_offset";
/// Name of the timestamp column, the last of every table.
pub(crate) const TIMESTAMP_COLUMN: &str = "streamcast_ts";

pub(crate) const NAME_MAPPING: &str = "schema.name-mapping.default";
pub(crate) const SORT_BY: &str = "litelink.sort_by";
pub(crate) const ARROW_SCHEMA: &str = "litelink.arrow_schema";
/// Maximum number of snapshots and metadata log entries in one metadata version. Older ones are reachable through the
/// oldest log entry.
pub(crate) const MAX_RECENT_ENTRIES: usize = 64;

/// Table properties that stop other Iceberg writers from deleting metadata versions by count; expiry deletes them by
/// age.
pub(crate) const METADATA_RETENTION_PROPERTIES: &[(&str, &str)] =
    &[("write.metadata.delete-after-commit.enabled", "false"), ("write.metadata.previous-versions-max", "64")];

/// The location, schema and properties of an Iceberg table to create.
#[derive(Debug, Clone)]
pub struct TableSpec {
    /// Absolute URI of the table directory, not percent-encoded: `<published>/<log>`.
    pub location: String,
    /// Iceberg schema, with the field ids of the Parquet files. The first column must be
    /// `litelink_offset` and the last `streamcast_ts`, both required longs.
    pub schema: Schema,
    /// Columns by which rows are sorted within each file.
    pub sort_by: Vec<String>,
    /// Hex-encoded Arrow IPC schema of all columns except the offset.
    pub arrow_schema: Option<String>,
    /// Additional table properties.
    pub properties: BTreeMap<String, String>,
}

impl TableSpec {
    /// Serializes the metadata that the table would have right after its creation, with a random table UUID.
    ///
    /// # Errors
    /// [`TableError::InvalidSpec`].
    pub fn metadata_json(&self) -> Result<Bytes, TableError> {
        version::encode(&self.location, &self.metadata()?)
    }

    /// Builds the table's initial metadata.
    pub(crate) fn metadata(&self) -> Result<TableMetadata, TableError> {
        let fail = |reason: String| TableError::InvalidSpec { location: self.location.clone(), reason };
        let format = |error: iceberg::Error| fail(error.to_string());
        self.check_system_columns().map_err(|reason| fail(reason.to_owned()))?;
        let mut order = SortOrder::builder();
        for column in &self.sort_by {
            let field = self.schema.field_by_name(column);
            let field = field.ok_or_else(|| fail(format!("cannot sort by unknown column {column:?}")))?;
            order.with_sort_field(SortField {
                source_id: field.id,
                transform: Transform::Identity,
                direction: SortDirection::Ascending,
                null_order: NullOrder::Last,
            });
        }
        let order = order.build(&self.schema).map_err(format)?;
        let builder = TableMetadataBuilder::new(
            self.schema.clone(),
            PartitionSpec::unpartition_spec(),
            SortOrder::unsorted_order(),
            self.location.clone(),
            FormatVersion::V2,
            self.all_properties(),
        );
        let mut builder = builder.map_err(format)?.assign_uuid(Uuid::new_v4());
        // The builder renumbers the fields of its first schema, but the table needs the ids that the Parquet files have.
        if builder.clone().build().map_err(format)?.metadata.current_schema().as_struct() != self.schema.as_struct() {
            builder = builder.add_current_schema(self.schema.clone()).map_err(format)?;
            builder = builder.remove_schemas(&[0]).map_err(format)?;
        }
        if !self.sort_by.is_empty() {
            builder =
                builder.add_sort_order(order).and_then(|builder| builder.set_default_sort_order(-1)).map_err(format)?;
        }
        Ok(builder.build().map_err(format)?.metadata)
    }

    fn check_system_columns(&self) -> Result<(), &'static str> {
        let long = Type::Primitive(iceberg::spec::PrimitiveType::Long);
        let is = |field: Option<&std::sync::Arc<NestedField>>, name: &str| {
            field.is_some_and(|field| field.name == name && field.required && *field.field_type == long)
        };
        let fields = self.schema.as_struct().fields();
        if !is(fields.first(), OFFSET_COLUMN) {
            return Err("the first column must be litelink_offset, a required long");
        }
        if !is(fields.last(), TIMESTAMP_COLUMN) {
            return Err("the last column must be streamcast_ts, a required long");
        }
        Ok(())
    }

    fn all_properties(&self) -> HashMap<String, String> {
        let mut all: HashMap<_, _> = self.properties.clone().into_iter().collect();
        all.extend(METADATA_RETENTION_PROPERTIES.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())));
        all.insert(NAME_MAPPING.to_owned(), name_mapping(&self.schema).to_string());
        all.insert(SORT_BY.to_owned(), json!(self.sort_by).to_string());
        all.extend(self.arrow_schema.clone().map(|schema| (ARROW_SCHEMA.to_owned(), schema)));
        all
    }
}

/// Builds the Iceberg name mapping, which lets readers resolve Parquet files without field ids.
pub(crate) fn name_mapping(schema: &Schema) -> Value {
    Value::Array(schema.as_struct().fields().iter().map(|field| field_mapping(&field.name, field)).collect())
}

fn field_mapping(name: &str, field: &NestedField) -> Value {
    let children: Vec<Value> = match &*field.field_type {
        Type::Primitive(_) | Type::Variant(_) => Vec::new(),
        Type::Struct(inner) => inner.fields().iter().map(|field| field_mapping(&field.name, field)).collect(),
        Type::List(list) => vec![field_mapping("element", &list.element_field)],
        Type::Map(map) => vec![field_mapping("key", &map.key_field), field_mapping("value", &map.value_field)],
    };
    let mut this = json!({"names": [name], "field-id": field.id});
    if !children.is_empty() {
        this["fields"] = Value::Array(children);
    }
    this
}
