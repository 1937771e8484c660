//! Aggregates per-file column statistics into statistics for a whole log.

use arrow::datatypes::{DataType, TimeUnit};
use streamcast_columnar::{OFFSET_COLUMN, TableLayout};

use super::bounds::decimal_from_be_bytes;
use crate::{ColumnStats, DataFile};

/// The minimum or maximum of a column, used by readers to prune logs.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum StatisticValue {
    /// Bound of a boolean column.
    Bool(bool),
    /// Bound of a 32-bit integer column, or of a date column in days since the Unix epoch.
    Int32(i32),
    /// Bound of a 64-bit integer column.
    Int64(i64),
    /// Bound of a 32-bit float column.
    Float32(f32),
    /// Bound of a 64-bit float column.
    Float64(f64),
    /// A timestamp in microseconds since the Unix epoch.
    Timestamp(i64),
    /// An unscaled decimal; the column's type has the scale.
    Decimal(i128),
}

/// Statistics of one log; one row of `manifest.parquet`.
#[derive(Debug, Clone, PartialEq)]
pub struct LogStatistics {
    /// Name of the log (one schema generation of a stream) that the statistics describe.
    pub log: String,
    /// Stream offset at which the log (one schema generation of the stream) starts.
    pub start_offset: i64,
    /// Exclusive stream offset at which the log ends; `None` while rows are still being appended to it.
    pub end_offset: Option<i64>,
    /// Number of rows in the log's table, if known.
    pub record_count: Option<i64>,
    /// Per-column statistics. A column that is absent here cannot be used for pruning.
    pub columns: Vec<LogColumnStats>,
}

/// Value range and null count of one column over a whole log.
#[derive(Debug, Clone, PartialEq)]
pub struct LogColumnStats {
    /// Name of the table column that the statistics describe.
    pub name: String,
    /// Arrow type of the column; always one that [`StatisticValue`] covers.
    pub data_type: DataType,
    /// Minimum and maximum value of the column across all of the log's files; `None` if all values are null.
    pub range: Option<(StatisticValue, StatisticValue)>,
    /// Number of nulls in the column across all of the log's files.
    pub nulls: i64,
    /// Number of values in the column across all of the log's files, including nulls.
    pub values: i64,
}

impl StatisticValue {
    /// Decodes a bound from Iceberg's binary single-value serialization.
    fn from_bytes(data_type: &DataType, bytes: &[u8]) -> Option<Self> {
        Some(match data_type {
            DataType::Boolean => Self::Bool(*bytes.first()? != 0),
            DataType::Int32 | DataType::Date32 => Self::Int32(i32::from_le_bytes(bytes.try_into().ok()?)),
            DataType::Int64 => Self::Int64(i64::from_le_bytes(bytes.try_into().ok()?)),
            DataType::Float32 => Self::Float32(f32::from_le_bytes(bytes.try_into().ok()?)),
            DataType::Float64 => Self::Float64(f64::from_le_bytes(bytes.try_into().ok()?)),
            DataType::Timestamp(..) => Self::Timestamp(i64::from_le_bytes(bytes.try_into().ok()?)),
            DataType::Decimal128(..) => Self::Decimal(decimal_from_be_bytes(bytes)?),
            _ => return None,
        })
    }

    fn is_less_than(self, other: Self) -> bool {
        match (self, other) {
            (Self::Bool(a), Self::Bool(b)) => !a & b,
            (Self::Int32(a), Self::Int32(b)) => a < b,
            (Self::Int64(a), Self::Int64(b)) | (Self::Timestamp(a), Self::Timestamp(b)) => a < b,
            (Self::Decimal(a), Self::Decimal(b)) => a < b,
            (Self::Float32(a), Self::Float32(b)) => a.total_cmp(&b).is_lt(),
            (Self::Float64(a), Self::Float64(b)) => a.total_cmp(&b).is_lt(),
            _ => false,
        }
    }
}

/// Whether `manifest.parquet` keeps statistics for columns of this type.
pub(crate) fn is_prunable(data_type: &DataType) -> bool {
    matches!(
        data_type,
        DataType::Boolean
            | DataType::Int32
            | DataType::Date32
            | DataType::Int64
            | DataType::Float32
            | DataType::Float64
            | DataType::Timestamp(TimeUnit::Microsecond, _)
            | DataType::Decimal128(..)
    )
}

/// Aggregates the statistics of `files`, which must be all data files of the log.
#[must_use]
pub fn log_statistics(
    layout: &TableLayout,
    log: &str,
    start_offset: i64,
    end_offset: Option<i64>,
    files: &[DataFile],
) -> LogStatistics {
    let fields = layout.arrow().fields().iter().enumerate();
    let prunable = fields.filter(|(_, field)| field.name() != OFFSET_COLUMN && is_prunable(field.data_type()));
    let columns = prunable.filter_map(|(index, field)| {
        let mut column = LogColumnStats {
            name: field.name().clone(),
            data_type: field.data_type().clone(),
            range: None,
            nulls: 0,
            values: 0,
        };
        let id = layout.field_id(index);
        files.iter().try_for_each(|file| column.add_file(file.columns.iter().find(|stats| stats.field_id == id)?))?;
        Some(column)
    });
    LogStatistics {
        log: log.to_owned(),
        start_offset,
        end_offset,
        record_count: Some(files.iter().map(|file| file.rows as i64).sum()),
        columns: columns.collect(),
    }
}

impl LogColumnStats {
    /// Adds one Parquet file's column statistics to the log's. Returns `None` if the file has no min/max for the
    /// column, which makes the log's min/max unknown.
    fn add_file(&mut self, stats: &ColumnStats) -> Option<()> {
        self.nulls = self.nulls.checked_add(i64::try_from(stats.nulls).ok()?)?;
        self.values = self.values.checked_add(i64::try_from(stats.values).ok()?)?;
        if stats.nulls >= stats.values {
            return Some(());
        }
        let lower = StatisticValue::from_bytes(&self.data_type, stats.lower.as_deref()?)?;
        let upper = StatisticValue::from_bytes(&self.data_type, stats.upper.as_deref()?)?;
        self.range = Some(match self.range {
            None => (lower, upper),
            Some((lowest, highest)) => (
                if lower.is_less_than(lowest) { lower } else { lowest },
                if highest.is_less_than(upper) { upper } else { highest },
            ),
        });
        Some(())
    }
}
