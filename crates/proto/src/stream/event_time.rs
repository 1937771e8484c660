//! Event time: the time at which a row's event happened, read from one of its columns.

use super::roles::{InvalidColumnRole, declared_type};
use crate::filter::field_path::FieldPath;
use crate::schema::{ColumnDataType, Schema};
use crate::value::{EpochUnit, parse_timestamp_nanos};

/// A stream's event-time column, resolved against its schema.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct EventTimeColumn {
    path: FieldPath,
    /// Length of one unit of an epoch column; `None` for a `date-time` column.
    epoch_unit_ns: Option<i64>,
}

impl EventTimeColumn {
    /// Resolves the top-level column `name`.
    ///
    /// # Errors
    /// [`InvalidColumnRole::Time`] unless `schema` declares it as a timestamp or an epoch time.
    pub fn resolve(name: &str, schema: Option<&Schema>) -> Result<Self, InvalidColumnRole> {
        let invalid = |reason| InvalidColumnRole::Time { column: name.to_owned(), reason };
        let epoch_unit_ns = match declared_type(name, schema).map_err(invalid)? {
            ColumnDataType::Timestamp => None,
            ColumnDataType::EpochTime(unit) => Some(EpochUnit::Nanoseconds.per_second() / unit.per_second()),
            _ => return Err(invalid("is neither a timestamp nor an epoch time")),
        };
        // Without a schema the column is found by name, so also in the rows of earlier logs.
        let path = FieldPath::resolve(name, None).ok_or_else(|| invalid("is not in the schema"))?;
        Ok(Self { path, epoch_unit_ns })
    }

    /// Returns the column's name.
    #[must_use]
    pub fn name(&self) -> &str {
        self.path.name()
    }

    /// Returns the event time of a canonical row in nanoseconds since the Unix epoch, or `None` if it has none.
    #[must_use]
    pub fn read_ns(&self, row: &[u8]) -> Option<i128> {
        let value = self.path.find(row)?;
        match self.epoch_unit_ns {
            Some(unit_ns) => Some(i128::from(str::from_utf8(value).ok()?.parse::<i64>().ok()?) * i128::from(unit_ns)),
            None => parse_timestamp_nanos(value.strip_prefix(b"\"")?.strip_suffix(b"\"")?).ok(),
        }
    }
}
