//! Numbers the keys of an operator's rows.

use std::sync::Arc;

use arrow::array::ArrayRef;
use arrow::datatypes::{Field, Fields, Schema};
use datafusion::error::Result;
use datafusion::physical_plan::aggregates::group_values::{GroupValues, new_group_values};
use datafusion::physical_plan::aggregates::order::GroupClustering;

/// Gives each distinct key a number, counting from 0. Without key columns, all rows have the key 0.
#[derive(Default)]
pub(super) struct KeyIds {
    values: Option<Box<dyn GroupValues>>,
}

impl KeyIds {
    pub(super) fn intern(&mut self, columns: &[ArrayRef], rows: usize) -> Result<Vec<usize>> {
        if columns.is_empty() {
            return Ok(vec![0; rows]);
        }
        let values = match &mut self.values {
            Some(values) => values,
            None => {
                let fields = columns.iter().map(|column| Field::new("", column.data_type().clone(), true));
                let schema = Arc::new(Schema::new(fields.collect::<Fields>()));
                self.values.insert(new_group_values(schema, &GroupClustering::None)?)
            }
        };
        let mut ids = Vec::with_capacity(rows);
        values.intern(columns, &mut ids)?;
        Ok(ids)
    }

    /// An upper bound of the numbers so far.
    pub(super) fn count(&self) -> usize {
        self.values.as_ref().map_or(1, |values| values.len())
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.values.as_ref().map_or(0, |values| values.size())
    }
}
