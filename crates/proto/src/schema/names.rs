//! Finds struct fields whose names differ only by case.

use std::collections::HashMap;

use super::columns::{Column, ColumnDataType, Schema};
use super::compile::SchemaError;

/// Returns the error text for a name that differs from `other` only by case.
pub(super) fn case_collision_reason(other: &str) -> String {
    format!("differs from {other:?} only by case, so DuckDB and `catch_up` would return one field's values for both")
}

impl Schema {
    /// Checks that no two names in one struct, at any depth, differ only by ASCII case. New logs must pass; existing
    /// logs may not.
    ///
    /// # Errors
    /// [`SchemaError::Column`] for the first such field.
    pub fn check_name_case(&self) -> Result<(), SchemaError> {
        match find_in_fields(self.columns()) {
            None => Ok(()),
            Some((path, other)) => Err(SchemaError::Column { path, reason: case_collision_reason(other) }),
        }
    }
}

/// Returns the path of the first colliding field, and the name that it collides with.
fn find_in_fields(fields: &[Column]) -> Option<(String, &str)> {
    let mut seen = HashMap::new();
    fields.iter().find_map(|field| match seen.insert(field.name.to_ascii_lowercase(), field.name.as_str()) {
        Some(other) => Some((field.name.clone(), other)),
        None => find_in_type(&field.kind).map(|(path, other)| (format!("{}{path}", field.name), other)),
    })
}

fn find_in_type(kind: &ColumnDataType) -> Option<(String, &str)> {
    let (step, (path, other)) = match kind {
        ColumnDataType::Struct(fields) => (".", find_in_fields(fields.as_slice())?),
        ColumnDataType::List(element) => ("[]", find_in_type(&element.kind)?),
        ColumnDataType::Map(element) => ("{}", find_in_type(&element.kind)?),
        _ => return None,
    };
    Some((format!("{step}{path}"), other))
}
