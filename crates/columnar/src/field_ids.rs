//! Iceberg field ids in the metadata of Arrow fields.

use std::sync::Arc;

use arrow::datatypes::{DataType, Field, FieldRef, Fields};

/// Arrow field metadata key from which Parquet writers take a field's id.
const FIELD_ID_KEY: &str = "PARQUET:field_id";

/// Assigns consecutive field ids to `fields`, then to their children.
pub(crate) fn assign_field_ids(fields: &Fields, last_id: &mut i32) -> Fields {
    let first = *last_id + 1;
    *last_id += fields.len() as i32;
    fields
        .iter()
        .zip(first..)
        .map(|(field, id)| with_field_id(field, assign_nested_field_ids(field.data_type(), last_id), id))
        .collect()
}

fn assign_nested_field_ids(parent_type: &DataType, last_id: &mut i32) -> DataType {
    match parent_type {
        DataType::Struct(fields) => DataType::Struct(assign_field_ids(fields, last_id)),
        DataType::List(item) => {
            *last_id += 1;
            let id = *last_id;
            DataType::List(with_field_id(item, assign_nested_field_ids(item.data_type(), last_id), id))
        }
        DataType::Map(entries, sorted) => match entries.data_type() {
            DataType::Struct(fields) => {
                let entries =
                    entries.as_ref().clone().with_data_type(DataType::Struct(assign_field_ids(fields, last_id)));
                DataType::Map(Arc::new(entries), *sorted)
            }
            _ => parent_type.clone(),
        },
        other => other.clone(),
    }
}

/// Replaces the id of each field, before those of its children. `new_id` receives the field's dotted Iceberg path, which
/// starts with `prefix`, and its present id.
pub(crate) fn renumber(fields: &Fields, prefix: &str, new_id: &mut dyn FnMut(&str, i32) -> i32) -> Fields {
    fields.iter().map(|field| renumber_field(field, &format!("{prefix}{}", field.name()), new_id)).collect()
}

fn renumber_field(field: &FieldRef, path: &str, new_id: &mut dyn FnMut(&str, i32) -> i32) -> FieldRef {
    let id = new_id(path, field_id(field).unwrap_or_default());
    let data_type = match field.data_type() {
        DataType::Struct(fields) => DataType::Struct(renumber(fields, &format!("{path}."), new_id)),
        DataType::List(item) => DataType::List(renumber_field(item, &format!("{path}.element"), new_id)),
        DataType::Map(entries, sorted) if let DataType::Struct(parts) = entries.data_type() => {
            let parts = DataType::Struct(renumber(parts, &format!("{path}."), new_id));
            DataType::Map(Arc::new(entries.as_ref().clone().with_data_type(parts)), *sorted)
        }
        other => other.clone(),
    };
    with_field_id(field, data_type, id)
}

fn with_field_id(field: &FieldRef, data_type: DataType, id: i32) -> FieldRef {
    let mut metadata = field.metadata().clone();
    metadata.insert(FIELD_ID_KEY.to_owned(), id.to_string());
    Arc::new(field.as_ref().clone().with_data_type(data_type).with_metadata(metadata))
}

/// Returns the Iceberg field id stored in an Arrow field's metadata.
#[must_use]
pub fn field_id(field: &Field) -> Option<i32> {
    field.metadata().get(FIELD_ID_KEY)?.parse().ok()
}
