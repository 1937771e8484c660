//! The `[[view]]` sections of the configuration.

use std::time::Duration;

use serde::Deserialize;
use streamcast_proto::{ColumnRolesUpdate, RetentionUpdate, TimeBound, check_new_durable_name};
use toml::Spanned;

use super::document::ParsedTomlConfig;
use super::error::ConfigError;
use super::units::{Limit, parse_duration_us, retention_update};

/// The declaration of a view (docs/reference/views.md).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ViewConfig {
    /// Name of the view's stream.
    pub name: String,
    /// The query.
    pub sql: String,
    /// Time for which a window stays open after its end. By default, one second.
    pub lateness: Option<Duration>,
    /// Time from which the source is read: RFC 3339, or a duration before the view's creation such as `1h`.
    pub since: Option<String>,
    /// The key and the event-time column, where they should differ from those that follow from the query.
    pub roles: ColumnRolesUpdate,
    /// Retention of the view's own rows.
    pub retention: RetentionUpdate,
}

impl ViewConfig {
    /// Declares a view with default settings.
    #[must_use]
    pub fn new(name: impl Into<String>, sql: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            sql: sql.into(),
            lateness: None,
            since: None,
            roles: ColumnRolesUpdate::default(),
            retention: RetentionUpdate::default(),
        }
    }

    /// Sets [`Self::lateness`].
    #[must_use]
    pub fn with_lateness(self, lateness: Duration) -> Self {
        Self { lateness: Some(lateness), ..self }
    }

    /// Sets [`Self::since`].
    #[must_use]
    pub fn with_since(self, since: impl Into<String>) -> Self {
        Self { since: Some(since.into()), ..self }
    }
}

/// One `[[view]]` section of the configuration file, as written.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ViewTomlSection {
    pub(super) name: Spanned<String>,
    sql: String,
    lateness: Option<Spanned<String>>,
    since: Option<Spanned<String>>,
    key: Option<Vec<String>>,
    time: Option<String>,
    max_age: Option<Limit<Duration>>,
    max_bytes: Option<Limit<u64>>,
}

impl ViewTomlSection {
    pub(super) fn resolve(self, document: &ParsedTomlConfig<'_>) -> Result<ViewConfig, ConfigError> {
        document.check(self.name.span(), check_new_durable_name(self.name.get_ref()))?;
        if let Some(since) = self.since.as_ref().filter(|since| since.get_ref().parse::<TimeBound>().is_err()) {
            return Err(document.invalid_value(
                since.span(),
                "since",
                "an RFC 3339 time, or a duration such as \"1h\"",
            ));
        }
        let lateness = self.lateness.map(|text| match parse_duration_us(text.get_ref()) {
            Ok(lateness_us) => Ok(Duration::from_micros(lateness_us.unsigned_abs())),
            Err(_) => Err(document.invalid_value(text.span(), "lateness", "a duration such as \"500ms\"")),
        });
        let time = self.time.map(|column| (!column.is_empty()).then_some(column));
        Ok(ViewConfig {
            name: self.name.into_inner(),
            sql: self.sql,
            lateness: lateness.transpose()?,
            since: self.since.map(Spanned::into_inner),
            roles: ColumnRolesUpdate { key: self.key, time, ..ColumnRolesUpdate::default() },
            retention: retention_update(self.max_age, self.max_bytes),
        })
    }
}
