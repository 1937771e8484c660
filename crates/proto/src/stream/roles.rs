//! The columns to which a stream gives a role: its key, its event time and its unique key.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::event_time::EventTimeColumn;
use crate::filter::conflation_key::ConflationKey;
use crate::schema::{ColumnDataType, Schema};

/// Maximum number of columns in a key, and maximum length of each name in bytes.
const MAX_COLUMNS: usize = 16;
const MAX_NAME_BYTES: usize = 256;

/// The window of a unique key for which none was given: 10 minutes.
pub const DEFAULT_UNIQUE_WINDOW_US: i64 = 600_000_000;

/// The valid windows of a unique key: 1 ms to 366 days.
const UNIQUE_WINDOW_RANGE_US: std::ops::RangeInclusive<i64> = 1_000..=366 * 86_400_000_000;

/// Error for columns that cannot have the role that they are given.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, miette::Diagnostic)]
pub enum InvalidColumnRole {
    /// The key has too many columns, or a name is empty, too long or repeated.
    #[error("a key must have at most {MAX_COLUMNS} distinct column names of 1 to {MAX_NAME_BYTES} bytes")]
    #[diagnostic(code(invalid_stream_key))]
    MalformedKey,
    /// The schema lacks the named key column.
    #[error("key column {0:?} is not in the schema")]
    #[diagnostic(code(unknown_key_column), help("To drop a key column in a migration, change the key first."))]
    UnknownKeyColumn(String),
    /// The event-time column is missing from the schema, or holds no times.
    #[error("time column {column:?} {reason}")]
    #[diagnostic(
        code(invalid_time_column),
        help(
            "Name a `date-time`, `date` or `epoch-*` column. To drop it in a migration, run `alter --no-time` first."
        )
    )]
    Time {
        /// Name of the column.
        column: String,
        /// The broken rule.
        reason: &'static str,
    },
    /// A column of the unique key is missing from the schema, repeated or nested.
    #[error("unique column {column:?} {reason}")]
    #[diagnostic(
        code(invalid_unique_column),
        help("Name distinct scalar columns. To drop one in a migration, change them with `alter` first.")
    )]
    Unique {
        /// Name of the column.
        column: String,
        /// The broken rule.
        reason: &'static str,
    },
    /// The window of the unique key is out of range, or there is no unique key.
    #[error("a unique window needs unique columns, and must be from 1ms to 366d")]
    #[diagnostic(code(invalid_unique_window))]
    UniqueWindow,
}

impl InvalidColumnRole {
    /// Returns the configuration key of the invalid setting.
    #[must_use]
    pub fn setting(&self) -> &'static str {
        match self {
            Self::MalformedKey | Self::UnknownKeyColumn(_) => "key",
            Self::Time { .. } => "time",
            Self::Unique { .. } => "unique",
            Self::UniqueWindow => "unique_window",
        }
    }
}

/// The stored roles of a stream's columns. The serialized names are keys of the stream metadata.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ColumnRoles {
    /// The columns by which snapshots group rows; empty if the stream has no key.
    pub key: Vec<String>,
    /// The column that holds each row's event time.
    pub time: Option<String>,
    /// The columns by which duplicate rows are recognised; empty if duplicates are stored.
    pub unique: Vec<String>,
    /// Time for which a stored row makes its duplicates be dropped. It is set exactly if `unique` has columns.
    pub unique_window_us: Option<i64>,
}

/// The columns by which duplicate rows are recognised, and for how long.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UniqueKey {
    /// Names of top-level scalar columns; never empty.
    pub columns: Vec<String>,
    /// Time for which a stored row makes its duplicates be dropped.
    pub window_us: i64,
}

/// A change of [`ColumnRoles`], or the roles that a declaration sets. `None` keeps the stored value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ColumnRolesUpdate {
    /// The key columns; an empty list removes the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<Vec<String>>,
    /// The event-time column; `Some(None)`, in JSON `null`, removes the setting.
    #[serde(deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub time: Option<Option<String>>,
    /// The unique columns; an empty list removes them and their window.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unique: Option<Vec<String>>,
    /// The window of the unique columns, at first [`DEFAULT_UNIQUE_WINDOW_US`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unique_window_us: Option<i64>,
}

fn present<'de, D: Deserializer<'de>>(member: D) -> Result<Option<Option<String>>, D::Error> {
    Option::deserialize(member).map(Some)
}

impl ColumnRoles {
    /// Serializes only the roles that are set, as the stream metadata stores them.
    ///
    /// # Errors
    /// Those of `serializer`.
    pub fn serialize_sparse<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let listed = |columns: &[String]| (!columns.is_empty()).then(|| columns.to_vec());
        let set = ColumnRolesUpdate {
            key: listed(&self.key),
            time: self.time.clone().map(Some),
            unique: listed(&self.unique),
            unique_window_us: self.unique_window_us,
        };
        set.serialize(serializer)
    }

    /// Returns the unique columns with their window, if there are any.
    #[must_use]
    pub fn unique_key(&self) -> Option<UniqueKey> {
        let window_us = self.unique_window_us.unwrap_or(DEFAULT_UNIQUE_WINDOW_US);
        (!self.unique.is_empty()).then(|| UniqueKey { columns: self.unique.clone(), window_us })
    }

    /// Resolves the event-time column. Returns `None` if there is none, or if it does not fit `schema`.
    #[must_use]
    pub fn event_time(&self, schema: Option<&Schema>) -> Option<EventTimeColumn> {
        EventTimeColumn::resolve(self.time.as_ref()?, schema).ok()
    }

    /// Checks the roles against a stream's schema. A stream without declared columns can only have a key.
    ///
    /// # Errors
    /// [`InvalidColumnRole`] for the first setting that does not fit.
    pub fn check(&self, schema: Option<&Schema>) -> Result<(), InvalidColumnRole> {
        resolve_stream_key(&self.key, schema)?;
        if let Some(column) = &self.time {
            EventTimeColumn::resolve(column, schema)?;
        }
        for (position, column) in self.unique.iter().enumerate() {
            let invalid = |reason| InvalidColumnRole::Unique { column: column.clone(), reason };
            let kind = declared_type(column, schema).map_err(invalid)?;
            if matches!(kind, ColumnDataType::Struct(_) | ColumnDataType::Map(_) | ColumnDataType::List(_)) {
                return Err(invalid("is not a scalar"));
            }
            if self.unique[..position].contains(column) {
                return Err(invalid("is named twice"));
            }
        }
        match self.unique_window_us {
            Some(window_us) if self.unique.is_empty() || !UNIQUE_WINDOW_RANGE_US.contains(&window_us) => {
                Err(InvalidColumnRole::UniqueWindow)
            }
            _ => Ok(()),
        }
    }
}

impl ColumnRolesUpdate {
    /// Returns `stored` with this update applied. The result still needs [`ColumnRoles::check`].
    #[must_use]
    pub fn apply(&self, stored: &ColumnRoles) -> ColumnRoles {
        let unique = self.unique.as_ref().unwrap_or(&stored.unique).clone();
        let kept_window_us = (!unique.is_empty()).then(|| stored.unique_window_us.unwrap_or(DEFAULT_UNIQUE_WINDOW_US));
        ColumnRoles {
            key: self.key.as_ref().unwrap_or(&stored.key).clone(),
            time: self.time.as_ref().unwrap_or(&stored.time).clone(),
            unique,
            unique_window_us: self.unique_window_us.or(kept_window_us),
        }
    }

    /// Returns the roles that this update gives a new stream.
    #[must_use]
    pub fn initial(&self) -> ColumnRoles {
        self.apply(&ColumnRoles::default())
    }

    /// Returns this update, completed with the settings that only `other` has.
    #[must_use]
    pub fn or(self, other: &Self) -> Self {
        Self {
            key: self.key.or_else(|| other.key.clone()),
            time: self.time.or_else(|| other.time.clone()),
            unique: self.unique.or_else(|| other.unique.clone()),
            unique_window_us: self.unique_window_us.or(other.unique_window_us),
        }
    }

    /// Returns the configuration key of the first setting that this update would change in `roles`.
    #[must_use]
    pub fn first_difference(&self, roles: &ColumnRoles) -> Option<&'static str> {
        let updated = self.apply(roles);
        let settings = [
            ("key", updated.key != roles.key),
            ("time", updated.time != roles.time),
            ("unique", updated.unique != roles.unique),
            ("unique_window", updated.unique_window_us != roles.unique_window_us),
        ];
        settings.into_iter().find_map(|(name, differs)| differs.then_some(name))
    }
}

/// Returns the type of the top-level column `name`, or else the end of a sentence about the column.
pub(super) fn declared_type<'s>(name: &str, schema: Option<&'s Schema>) -> Result<&'s ColumnDataType, &'static str> {
    let schema = schema.filter(|schema| !schema.is_any_object()).ok_or("needs a schema, and the stream has none")?;
    let position = schema.find(name).ok_or("is not in the schema")?;
    Ok(&schema.columns()[position].kind)
}

/// Resolves the key `columns` of a stream against its schema. A stream without a schema accepts any names.
///
/// # Errors
/// [`InvalidColumnRole`] if the list is malformed or names an unknown column.
pub fn resolve_stream_key(columns: &[String], schema: Option<&Schema>) -> Result<ConflationKey, InvalidColumnRole> {
    let is_valid =
        |(at, name): (usize, &String)| (1..=MAX_NAME_BYTES).contains(&name.len()) && !columns[..at].contains(name);
    if columns.len() > MAX_COLUMNS || !columns.iter().enumerate().all(is_valid) {
        return Err(InvalidColumnRole::MalformedKey);
    }
    ConflationKey::new(columns, schema.filter(|schema| !schema.is_any_object()))
        .map_err(|error| InvalidColumnRole::UnknownKeyColumn(error.name))
}
