//! Event time: the time at which a row's event happened, read from one of its columns.

use std::ops::RangeInclusive;

use super::roles::{InvalidColumnRole, declared_type};
use crate::filter::field_path::FieldPath;
use crate::schema::{ColumnDataType, Schema};
use crate::value::{EpochUnit, parse_date, parse_timestamp_nanos};

const DAY_NS: i64 = 86_400_000_000_000;

/// A stream's event-time column, resolved against its schema.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct EventTimeColumn {
    path: FieldPath,
    /// Length of one unit of an epoch or date column; `None` for a `date-time` column.
    epoch_unit_ns: Option<i64>,
}

impl EventTimeColumn {
    /// Resolves the top-level column `name`.
    ///
    /// # Errors
    /// [`InvalidColumnRole::Time`] unless `schema` declares it as a timestamp, a date or an epoch time.
    pub fn resolve(name: &str, schema: Option<&Schema>) -> Result<Self, InvalidColumnRole> {
        let invalid = |reason| InvalidColumnRole::Time { column: name.to_owned(), reason };
        let epoch_unit_ns = match declared_type(name, schema).map_err(invalid)? {
            ColumnDataType::Timestamp => None,
            ColumnDataType::Date => Some(DAY_NS),
            ColumnDataType::EpochTime(unit) => Some(EpochUnit::Nanoseconds.per_second() / unit.per_second()),
            _ => return Err(invalid("is neither a timestamp, a date nor an epoch time")),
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

    /// Returns the length of one unit of the column's values in a Parquet file.
    #[must_use]
    pub fn unit_ns(&self) -> i64 {
        self.epoch_unit_ns.unwrap_or(1_000)
    }

    /// Returns the event time of a canonical row in nanoseconds since the Unix epoch, or `None` if it has none.
    #[must_use]
    pub fn read_ns(&self, row: &[u8]) -> Option<i128> {
        let value = self.path.find(row)?;
        let text = || value.strip_prefix(b"\"")?.strip_suffix(b"\"");
        match self.epoch_unit_ns {
            Some(DAY_NS) => Some(i128::from(parse_date(text()?).ok()?) * i128::from(DAY_NS)),
            Some(unit_ns) => Some(i128::from(str::from_utf8(value).ok()?.parse::<i64>().ok()?) * i128::from(unit_ns)),
            None => parse_timestamp_nanos(text()?).ok(),
        }
    }
}

/// The rows that `since` and `until` select on a stream with an event-time column. A row without a time is in no window.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventTimeWindow {
    /// The column that holds the times.
    pub column: EventTimeColumn,
    /// Inclusive lower bound, in nanoseconds since the Unix epoch.
    pub since_ns: Option<i128>,
    /// Exclusive upper bound, in nanoseconds since the Unix epoch.
    pub until_ns: Option<i128>,
}

impl EventTimeWindow {
    /// Returns whether the event time of a canonical row is in the window.
    #[must_use]
    pub fn contains(&self, row: &[u8]) -> bool {
        self.column.read_ns(row).is_some_and(|time_ns| self.overlaps(&(time_ns..=time_ns)))
    }

    /// Returns whether any of the times is in the window.
    #[must_use]
    pub fn overlaps(&self, times_ns: &RangeInclusive<i128>) -> bool {
        self.since_ns.is_none_or(|since_ns| *times_ns.end() >= since_ns)
            && self.until_ns.is_none_or(|until_ns| *times_ns.start() < until_ns)
    }
}
