//! The names and types of result columns.

use std::collections::HashSet;
use std::sync::Arc;

use arrow::datatypes::{DECIMAL128_MAX_PRECISION, DataType, Field, Fields, Schema, TimeUnit};

use crate::scan::UTC;
use crate::sql::MAX_NARROW_SCALE;

/// Returns the SQL name of a type.
pub(crate) fn sql_type_name(data_type: &DataType) -> String {
    let name = match data_type {
        DataType::Null => "NULL",
        DataType::Boolean => "BOOLEAN",
        DataType::Int8 => "TINYINT",
        DataType::Int16 => "SMALLINT",
        DataType::Int32 => "INTEGER",
        DataType::Int64 => "BIGINT",
        DataType::UInt8 => "UTINYINT",
        DataType::UInt16 => "USMALLINT",
        DataType::UInt32 => "UINTEGER",
        DataType::UInt64 => "UBIGINT",
        DataType::Float16 | DataType::Float32 => "FLOAT",
        DataType::Float64 => "DOUBLE",
        DataType::Utf8 | DataType::LargeUtf8 | DataType::Utf8View => "VARCHAR",
        DataType::Binary | DataType::LargeBinary | DataType::BinaryView | DataType::FixedSizeBinary(_) => "BLOB",
        DataType::Timestamp(_, None) => "TIMESTAMP",
        DataType::Timestamp(_, Some(_)) => "TIMESTAMPTZ",
        DataType::Date32 | DataType::Date64 => "DATE",
        DataType::Time32(_) | DataType::Time64(_) => "TIME",
        DataType::Duration(_) | DataType::Interval(_) => "INTERVAL",
        DataType::Decimal128(precision, scale) | DataType::Decimal256(precision, scale) => {
            return format!("DECIMAL({precision},{scale})");
        }
        DataType::Dictionary(_, values) => return sql_type_name(values),
        DataType::List(item) | DataType::LargeList(item) => return format!("{}[]", sql_type_name(item.data_type())),
        DataType::Struct(fields) => {
            let fields = fields.iter().map(|field| format!("{} {}", field.name(), sql_type_name(field.data_type())));
            return format!("STRUCT({})", fields.collect::<Vec<_>>().join(", "));
        }
        DataType::Map(entries, _) => {
            let DataType::Struct(parts) = entries.data_type() else { return data_type.to_string() };
            let parts: Vec<String> = parts.iter().map(|part| sql_type_name(part.data_type())).collect();
            return format!("MAP({})", parts.join(", "));
        }
        other => return other.to_string(),
    };
    name.to_owned()
}

/// Returns the columns of a result with distinct names and with types that all Arrow and Parquet readers support.
pub(super) fn result_schema(schema: &Schema, is_parquet: bool) -> Schema {
    let mut names = HashSet::new();
    let fields = schema.fields().iter().map(|field| {
        let mut name = field.name().clone();
        for number in 1.. {
            if names.insert(name.clone()) {
                break;
            }
            name = format!("{}_{number}", field.name());
        }
        Field::new(name, portable_type(field.data_type(), is_parquet), true)
    });
    Schema::new(fields.collect::<Fields>())
}

fn portable_type(data_type: &DataType, is_parquet: bool) -> DataType {
    let child = |field: &Arc<Field>| {
        Arc::new(Field::new(field.name(), portable_type(field.data_type(), is_parquet), field.is_nullable()))
    };
    match data_type {
        DataType::Utf8View => DataType::Utf8,
        DataType::BinaryView => DataType::Binary,
        DataType::Dictionary(_, values) => portable_type(values, is_parquet),
        // Few readers support 256 bits.
        DataType::Decimal256(_, scale @ ..=MAX_NARROW_SCALE) => DataType::Decimal128(DECIMAL128_MAX_PRECISION, *scale),
        // Parquet has neither timestamps in seconds nor intervals with nanoseconds.
        DataType::Timestamp(TimeUnit::Second, zone) if is_parquet => {
            DataType::Timestamp(TimeUnit::Millisecond, zone.as_ref().map(|_| UTC.into()))
        }
        DataType::Interval(_) if is_parquet => DataType::Utf8,
        DataType::Timestamp(unit, Some(_)) => DataType::Timestamp(*unit, Some(UTC.into())),
        DataType::List(item) => DataType::List(child(item)),
        DataType::Struct(fields) => DataType::Struct(fields.iter().map(child).collect()),
        DataType::Map(entries, is_sorted) => DataType::Map(child(entries), *is_sorted),
        other => other.clone(),
    }
}
