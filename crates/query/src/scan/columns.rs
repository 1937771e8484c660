//! The SQL columns of a stream, and their positions in each of its logs.

use std::sync::Arc;

use arrow::datatypes::{DataType, Field, Fields, Schema as ArrowSchema, TimeUnit};
use streamcast_columnar::TableLayout;
use streamcast_proto::{ColumnDataType, EpochUnit, Schema};

/// Time zone of all timestamps.
pub(crate) const UTC: &str = "+00:00";

/// Position of the offset among the columns of a table or a log. The stamp is the last column of both.
pub(crate) const OFFSET_INDEX: usize = 0;

/// Position of the JSON text among the columns of a schemaless log.
pub(super) const ENTRY_INDEX: usize = 1;

/// The physical columns of one log.
pub(super) struct LogColumns {
    pub(super) layout: TableLayout,
    /// For each column of the table, its index in `layout`; `None` if the log does not have it.
    pub(super) positions: Vec<Option<usize>>,
    /// Whether the log is from before the stream's first schema, so that the table's columns are inside its JSON text.
    pub(super) is_untyped: bool,
}

impl LogColumns {
    /// Matches columns by name. As in a migration, a name may have changed its case.
    pub(super) fn new(layout: TableLayout, current: &Schema) -> Self {
        let own = layout.schema();
        let is_untyped = own.is_any_object() && !current.is_any_object();
        let declared = current.columns().iter().map(|column| {
            let renamed = || {
                let mut candidates = own.columns().iter();
                candidates
                    .position(|old| old.name.eq_ignore_ascii_case(&column.name) && current.find(&old.name).is_none())
            };
            if is_untyped { None } else { own.find(&column.name).or_else(renamed).map(|index| index + 1) }
        });
        let positions =
            [Some(OFFSET_INDEX)].into_iter().chain(declared).chain([Some(own.columns().len() + 1)]).collect();
        Self { layout, positions, is_untyped }
    }

    /// Returns the physical field of the table's column `column`.
    pub(super) fn field(&self, column: usize) -> Option<&Field> {
        self.positions[column].map(|index| self.layout.arrow().field(index))
    }
}

/// Returns the table's columns: the offset, the current columns and the stamp. A required column is nullable if an
/// earlier log did not require it.
pub(super) fn table_schema(current: &TableLayout, logs: &[LogColumns]) -> ArrowSchema {
    let fields = current.arrow().fields().iter().enumerate().map(|(index, field)| {
        let declared = index.checked_sub(1).and_then(|index| current.schema().columns().get(index));
        let data_type = match declared {
            None if index == OFFSET_INDEX => DataType::Int64,
            None => timestamp(TimeUnit::Microsecond),
            // String views are decoded without copying, and are faster to group and compare.
            Some(column) if column.kind == ColumnDataType::String => DataType::Utf8View,
            Some(column) => sql_type(&column.kind, field.data_type()),
        };
        let was_nullable = logs.iter().any(|log| log.field(index).is_none_or(Field::is_nullable));
        Field::new(field.name(), data_type, field.is_nullable() || was_nullable)
    });
    ArrowSchema::new(fields.collect::<Fields>())
}

fn timestamp(unit: TimeUnit) -> DataType {
    DataType::Timestamp(unit, Some(UTC.into()))
}

/// Returns the `physical` type of a column with epoch times as timestamps, and without field metadata.
fn sql_type(kind: &ColumnDataType, physical: &DataType) -> DataType {
    let child = |kind, field: &Field| Arc::new(Field::new(field.name(), sql_type(kind, field.data_type()), true));
    match (kind, physical) {
        (ColumnDataType::EpochTime(unit), _) => timestamp(match unit {
            EpochUnit::Seconds => TimeUnit::Second,
            EpochUnit::Milliseconds => TimeUnit::Millisecond,
            EpochUnit::Microseconds => TimeUnit::Microsecond,
            EpochUnit::Nanoseconds => TimeUnit::Nanosecond,
        }),
        (ColumnDataType::Struct(columns), DataType::Struct(fields)) => {
            let pairs = columns.as_slice().iter().zip(fields);
            DataType::Struct(pairs.map(|(column, field)| child(&column.kind, field)).collect())
        }
        (ColumnDataType::List(items), DataType::List(field)) => DataType::List(child(&items.kind, field)),
        (ColumnDataType::Map(values), DataType::Map(entries, _)) => {
            let DataType::Struct(parts) = entries.data_type() else { return physical.clone() };
            let parts = vec![Arc::new(Field::new("key", DataType::Utf8, false)), child(&values.kind, &parts[1])];
            DataType::Map(Arc::new(Field::new_struct("entries", parts, false)), false)
        }
        _ => physical.clone(),
    }
}
