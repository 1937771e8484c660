//! The schema of a view, and the conversion of its results to rows.

use std::sync::Arc;

use arrow::array::{ArrayRef, ArrowPrimitiveType, AsArray as _, RecordBatch};
use arrow::buffer::ScalarBuffer;
use arrow::datatypes::{DataType, Field, Fields, Float32Type, Float64Type, Schema as ArrowSchema, SchemaRef, TimeUnit};
use datafusion::common::{exec_datafusion_err, resources_err};
use datafusion::error::Result;
use serde_json::{Map, Value, json};
use streamcast_columnar::{
    BatchValidator, ColumnarError, IngestChunkError, IngestOptions, SourceBatches, TableLayout, cast_exact,
};
use streamcast_proto::{MAX_DECIMAL_PRECISION, RowBatch, Schema};

use super::bins::micros;
use super::shape::{refusal, refuse};
use super::steps::{MAX_RESULT_BYTES, batch_of};
use crate::output::sql_type_name;

/// Rows of a view.
#[derive(Debug, Default)]
pub struct ResultRows {
    /// The rows in canonical encoding.
    pub rows: RowBatch,
    /// The window of each row; empty unless the view has windows.
    pub windows: Vec<i64>,
    /// The offset of each row; empty unless the rows are stored.
    pub offsets: Vec<i64>,
}

/// Returns the JSON Schema of an object with `fields`. Nanoseconds are kept only if `keeps_nanos`.
pub(super) fn object_schema(fields: &Fields, keeps_nanos: bool) -> Result<Value> {
    let mut properties = Map::new();
    for field in fields {
        if properties.insert(field.name().clone(), value_schema(field, keeps_nanos)?).is_some() {
            return refuse(format!("two columns are called {:?}; give one an alias", field.name()));
        }
    }
    Ok(json!({"type": "object", "properties": properties, "required": []}))
}

fn value_schema(field: &Field, keeps_nanos: bool) -> Result<Value> {
    use DataType::*;
    let scalar = |name: &str, format: &str| json!({"type": name, "format": format});
    let mut schema = match field.data_type() {
        Boolean => json!({"type": "boolean"}),
        Int8 | Int16 | Int32 | UInt8 | UInt16 => scalar("integer", "int32"),
        Int64 | UInt32 | UInt64 => scalar("integer", "int64"),
        Float32 => scalar("number", "float"),
        Float64 => scalar("number", "double"),
        Decimal128(precision, scale) | Decimal256(precision, scale)
            if (0..=MAX_DECIMAL_PRECISION as i8).contains(scale) =>
        {
            scalar("string", &format!("decimal({},{scale})", MAX_DECIMAL_PRECISION.min(*precision)))
        }
        Utf8 | LargeUtf8 | Utf8View => json!({"type": "string"}),
        Binary | LargeBinary | BinaryView | FixedSizeBinary(_) => {
            json!({"type": "string", "contentEncoding": "base64"})
        }
        Date32 => scalar("string", "date"),
        Timestamp(TimeUnit::Nanosecond, Some(_)) if keeps_nanos => scalar("integer", "epoch-ns"),
        Timestamp(_, Some(_)) => scalar("string", "date-time"),
        Timestamp(_, None) => {
            return refuse(format!(
                "column {:?} is a local time, which a stream cannot store; cast it to TIMESTAMPTZ or DATE, or write \
                 time_bucket('1 day', time, 'zone')",
                field.name()
            ));
        }
        List(item) | LargeList(item) => json!({"type": "array", "items": value_schema(item, keeps_nanos)?}),
        Struct(fields) => object_schema(fields, keeps_nanos)?,
        Map(entries, _)
            if let Struct(parts) = entries.data_type()
                && parts[0].data_type().is_string() =>
        {
            json!({"type": "object", "additionalProperties": value_schema(&parts[1], keeps_nanos)?})
        }
        other => {
            let (name, sql_type) = (field.name(), sql_type_name(other));
            return refuse(format!("column {name:?} has the type {sql_type}, which a stream cannot store; cast it"));
        }
    };
    schema["type"] = json!([schema["type"], "null"]);
    Ok(schema)
}

/// Converts batches that have a view's columns to its rows.
pub(super) struct RowEncoder {
    layout: TableLayout,
    /// Position of the window among the view's columns.
    window: Option<usize>,
}

impl RowEncoder {
    pub(super) fn new(schema: Option<&Value>, window: Option<usize>) -> Result<Self> {
        let schema = schema.map_or_else(|| Ok(Schema::any_object()), |schema| Schema::compile_new(schema, true));
        let layout = TableLayout::for_new_log(&schema.map_err(|error| refusal(error.to_string()))?);
        Ok(Self { layout: layout.map_err(|error| refusal(error.to_string()))?, window })
    }

    pub(super) fn schema(&self) -> &Schema {
        self.layout.schema()
    }

    pub(super) fn encode(&self, columns: &[ArrayRef]) -> Result<ResultRows> {
        let mut result = ResultRows::default();
        let Some(rows @ 1..) = columns.first().map(|column| column.len()) else { return Ok(result) };
        if columns.iter().map(|column| crate::sandbox::expanded_bytes(column)).sum::<usize>() > MAX_RESULT_BYTES {
            return resources_err!("the result exceeds {MAX_RESULT_BYTES} bytes");
        }
        let batch = self.named_batch(columns, rows)?;
        let source = SourceBatches {
            schema: batch.schema(),
            batches: Box::new(std::iter::empty()),
            is_csv: false,
            delimiter: None,
        };
        let options = IngestOptions { any_epoch: true, ..IngestOptions::default() };
        let validator =
            BatchValidator::new(&self.layout, &source, &options).map_err(|it| exec_datafusion_err!("{it}"))?;
        let converted = validator.validate(&batch).map_err(|error| match error {
            IngestChunkError::InvalidRow(_, reason) | IngestChunkError::Unreadable(reason) => {
                exec_datafusion_err!("{reason}")
            }
        })?;
        let pushed = converted.for_each_json(&self.layout, |row| {
            result.rows.push(row);
            Ok::<_, ColumnarError>(())
        });
        pushed.map_err(|error| exec_datafusion_err!("{error}"))?;
        result.windows = self.window.map_or(Ok(ScalarBuffer::default()), |window| micros(&columns[window]))?.to_vec();
        Ok(result)
    }

    fn named_batch(&self, columns: &[ArrayRef], rows: usize) -> Result<RecordBatch> {
        let mut arrays = Vec::new();
        for (column, field) in columns.iter().zip(&self.layout.arrow().fields()[1..]) {
            // A loader would read a wide decimal from its text.
            let is_wide = matches!(column.data_type(), DataType::Decimal256(..));
            let narrow =
                || cast_exact(column, field.data_type()).map_err(|it| exec_datafusion_err!("{}: {it}", field.name()));
            arrays.push(if is_wide { narrow()? } else { finite_or_null(column) });
        }
        let names = self.schema().columns().iter().map(|column| &column.name);
        let fields = names.zip(&arrays).map(|(name, array)| Field::new(name, array.data_type().clone(), true));
        let schema: SchemaRef = Arc::new(ArrowSchema::new(fields.collect::<Fields>()));
        batch_of(&schema, arrays, rows)
    }
}

/// Replaces the numbers that JSON cannot hold.
fn finite_or_null(column: &ArrayRef) -> ArrayRef {
    fn finite<T: ArrowPrimitiveType<Native: Into<f64>>>(column: &ArrayRef) -> Option<ArrayRef> {
        let floats = column.as_primitive_opt::<T>()?;
        Some(Arc::new(floats.unary_opt::<_, T>(|value| value.into().is_finite().then_some(value))))
    }
    finite::<Float64Type>(column).or_else(|| finite::<Float32Type>(column)).unwrap_or_else(|| column.clone())
}
