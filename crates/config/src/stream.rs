//! The `[[stream]]` sections of the configuration.

use std::ops::Range;
use std::time::Duration;

use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};
use streamcast_proto::{
    ColumnRoles, ColumnRolesUpdate, RetentionUpdate, Schema, TypeErasedDiagnostic, check_durable_name,
};
use toml::de::DeValue;
use toml::{Spanned, Value};

use super::document::ParsedTomlConfig;
use super::error::ConfigError;
use super::file::read_text;
use super::lake::{TableMaintenanceTomlSection, resolve_location};
use super::model::{BrokerConfig, SlowSubscriberPolicy, StreamConfig, StreamLimitsConfig};
use super::problem::{ConfigErrorKind, abbreviate};
use super::schema::{object_from_toml, parse_json, parse_json_file};
use super::units::{Limit, retention_update, saturating_micros};
use super::values::{
    BoundedBytes, BoundedInt, BoundedSeconds, SpannedTomlTable, TomlTable, convert_value, keyword, read_section,
};

/// Maximum length of a stream name, in bytes. Names of durable streams have stricter rules.
const MAX_NAME_BYTES: usize = 255;

pub(super) type PositiveU32 = BoundedInt<1, { u32::MAX as u64 }>;

/// One `[[stream]]` section of the configuration file, as written.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct StreamTomlSection {
    pub(super) name: Spanned<String>,
    /// Position of the inline `schema` value in the configuration file. The value is converted to JSON later, from the
    /// parsed TOML, so that errors can point at nested values.
    schema: Option<Spanned<IgnoredAny>>,
    schema_file: Option<Spanned<String>>,
    durable: Option<bool>,
    exactly_once: Option<Spanned<bool>>,
    group_commit: Option<bool>,
    sort_by: Option<Spanned<Vec<Spanned<String>>>>,
    key: Option<Spanned<Vec<String>>>,
    time: Option<Spanned<String>>,
    unique: Option<Spanned<Vec<String>>>,
    unique_window: Option<Spanned<BoundedSeconds<1, 366>>>,
    migrate: Option<Spanned<bool>>,
    max_replay: Option<MaxReplayRowsSetting>,
    slow: Option<Spanned<SlowSubscriberSetting>>,
    published: Option<Spanned<String>>,
    replay_published: Option<Spanned<bool>>,
    max_age: Option<Spanned<Limit<Duration>>>,
    max_bytes: Option<Spanned<Limit<u64>>>,
    age_by_event_time: Option<Spanned<bool>>,
    limits: Option<TomlTable<StreamLimitsTomlSection>>,
    lake: Option<SpannedTomlTable<TableMaintenanceTomlSection>>,
}

impl StreamTomlSection {
    /// Validates the stream, and fills in defaults from the top-level settings in `broker`.
    pub(super) fn resolve(
        self,
        document: &ParsedTomlConfig<'_>,
        broker: &BrokerConfig,
    ) -> Result<StreamConfig, ConfigError> {
        let declared = self.read_schema(document)?;
        let roles = self.roles();
        let durable = self.durable.unwrap_or(declared.is_some() || roles.initial() != ColumnRoles::default());
        self.check_name(document, durable)?;
        let schema = declared.as_ref().map(|declared| declared.compile(document, durable)).transpose()?;
        let sort_by = self.sort_columns(document, schema.as_ref())?;
        self.check_roles(document, roles.initial(), schema.as_ref())?;
        if let Some((key, span)) = self.durable_only_key().filter(|_| !durable) {
            return Err(document.error(span, &ConfigErrorKind::NeedsDurable(key)));
        }
        if let Some((key, span)) = self.retention_key().filter(|_| broker.has_history_guard(self.name.get_ref())) {
            return Err(document.error(span, &ConfigErrorKind::RetentionWithHistoryGuard(key)));
        }
        let default = StreamConfig::new(self.name.into_inner(), declared.map(|declared| declared.json));
        Ok(StreamConfig {
            durable,
            durable_unspecified: self.durable.is_none() && schema.is_none(),
            exactly_once: self.exactly_once.map(Spanned::into_inner),
            group_commit: self.group_commit.unwrap_or(default.group_commit),
            sort_by,
            roles,
            migrate: self.migrate.map_or(default.migrate, Spanned::into_inner),
            max_replay: self.max_replay.map_or(default.max_replay, |rows| rows.0),
            slow: self.slow.map_or(default.slow, |slow| slow.into_inner().0),
            limits: self.limits.map_or(Ok(default.limits), |limits| limits.0.resolve(document, broker))?,
            published: resolve_location(document, self.published)?,
            replay_published: self.replay_published.map_or(default.replay_published, Spanned::into_inner),
            retention: RetentionUpdate {
                age_by_event_time: self.age_by_event_time.map(Spanned::into_inner),
                ..retention_update(self.max_age.map(Spanned::into_inner), self.max_bytes.map(Spanned::into_inner))
            },
            lake: read_section(self.lake, |lake, span| lake.resolve(document, span, &broker.lake))?,
            ..default
        })
    }

    fn roles(&self) -> ColumnRolesUpdate {
        let time = self.time.clone().map(Spanned::into_inner);
        ColumnRolesUpdate {
            key: self.key.clone().map(Spanned::into_inner),
            time: time.map(|column| (!column.is_empty()).then_some(column)),
            unique: self.unique.clone().map(Spanned::into_inner),
            unique_window_us: self.unique_window.as_ref().map(|window| saturating_micros(window.get_ref().get())),
        }
    }

    fn check_roles(
        &self,
        document: &ParsedTomlConfig<'_>,
        mut roles: ColumnRoles,
        schema: Option<&Schema>,
    ) -> Result<(), ConfigError> {
        if schema.is_none() {
            // The data root may have the schema, against which the broker checks these columns at startup.
            roles.time = None;
            if !std::mem::take(&mut roles.unique).is_empty() {
                roles.unique_window_us = None;
            }
        }
        let Err(error) = roles.check(schema) else { return Ok(()) };
        let span = match error.setting() {
            "key" => span_if(&self.key, |_| true),
            "time" => span_if(&self.time, |_| true),
            "unique" => span_if(&self.unique, |_| true),
            _ => span_if(&self.unique_window, |_| true),
        };
        document.check(span.unwrap_or_else(|| self.name.span()), Err(error))
    }

    fn check_name(&self, document: &ParsedTomlConfig<'_>, durable: bool) -> Result<(), ConfigError> {
        let (name, span) = (self.name.get_ref(), self.name.span());
        let reason = if name.len() > MAX_NAME_BYTES {
            "is too long"
        } else if name.starts_with('/') {
            // Reject a stream name that starts with a slash: leading slashes are stripped from request paths, so no
            // client could reach the stream.
            "starts with a slash"
        } else if durable {
            return document.check(span, check_durable_name(name));
        } else {
            return Ok(());
        };
        Err(document.error(span, &ConfigErrorKind::InvalidStreamName { name: abbreviate(name), reason }))
    }

    fn read_schema(&self, document: &ParsedTomlConfig<'_>) -> Result<Option<ConfiguredJsonSchema>, ConfigError> {
        match (&self.schema, &self.schema_file) {
            (None, None) => Ok(None),
            (Some(_), Some(file)) => Err(document.error(file.span(), &ConfigErrorKind::TwoSchemas)),
            (Some(inline), None) => ConfiguredJsonSchema::from_inline(document, inline.span()).map(Some),
            (None, Some(file)) => {
                let path = document.resolve_path(file)?;
                let json = parse_json_file(&path, &document.check(file.span(), read_text(&path))?)?;
                Ok(Some(ConfiguredJsonSchema { json, span: file.span(), origin: path.display().to_string() }))
            }
        }
    }

    fn sort_columns(
        &self,
        document: &ParsedTomlConfig<'_>,
        schema: Option<&Schema>,
    ) -> Result<Vec<String>, ConfigError> {
        let mut columns = Vec::new();
        for column in self.sort_by.iter().flat_map(Spanned::get_ref) {
            columns.push(column.get_ref().clone());
            let reason = match schema {
                Some(schema) => schema.invalid_sort_column(&columns).map(|(_, reason)| reason.to_string()),
                None => Some("needs a schema, and the stream has none".to_owned()),
            };
            if let Some(reason) = reason {
                let problem = ConfigErrorKind::InvalidSortColumn { column: abbreviate(column.get_ref()), reason };
                return Err(document.error(column.span(), &problem));
            }
        }
        Ok(columns)
    }

    /// The name and position of a setting that only a durable stream may have, if the section has one.
    fn durable_only_key(&self) -> Option<(&'static str, Range<usize>)> {
        let keys = [
            ("`exactly_once`", span_if(&self.exactly_once, |enabled| *enabled)),
            ("`sort_by`", span_if(&self.sort_by, |columns| !columns.is_empty())),
            ("`key`", span_if(&self.key, |columns| !columns.is_empty())),
            ("`time`", span_if(&self.time, |column| !column.is_empty())),
            ("`unique`", span_if(&self.unique, |columns| !columns.is_empty())),
            ("`age_by_event_time`", span_if(&self.age_by_event_time, |enabled| *enabled)),
            ("`migrate`", span_if(&self.migrate, |enabled| *enabled)),
            ("`slow = \"replay\"`", span_if(&self.slow, |slow| slow.0 == SlowSubscriberPolicy::Replay)),
            ("`published`", span_if(&self.published, |_| true)),
            ("`replay_published`", span_if(&self.replay_published, |enabled| *enabled)),
            ("[stream.lake]", span_if(&self.lake, |_| true)),
        ];
        keys.into_iter().find_map(|(key, span)| Some((key, span?))).or_else(|| self.retention_key())
    }

    /// The name and position of a key that sets a retention limit, if the section has one.
    fn retention_key(&self) -> Option<(&'static str, Range<usize>)> {
        let max_age = span_if(&self.max_age, |limit| limit.0.is_some()).map(|span| ("`max_age`", span));
        max_age.or_else(|| Some(("`max_bytes`", span_if(&self.max_bytes, |limit| limit.0.is_some())?)))
    }
}

/// The position of a value that is present and satisfies `is_set`.
fn span_if<T>(value: &Option<Spanned<T>>, is_set: impl Fn(&T) -> bool) -> Option<Range<usize>> {
    value.as_ref().filter(|value| is_set(value.get_ref())).map(Spanned::span)
}

/// A stream's JSON Schema before compilation, with its source for error messages.
struct ConfiguredJsonSchema {
    json: serde_json::Value,
    /// Position of the `schema` or `schema_file` value in the configuration file.
    span: Range<usize>,
    /// Label of the schema's source in error messages: the schema file's path, or the name of the inline `schema` key.
    origin: String,
}

impl ConfiguredJsonSchema {
    /// Reads the value of the `schema` key: a TOML table, or JSON in a string.
    fn from_inline(document: &ParsedTomlConfig<'_>, span: Range<usize>) -> Result<Self, ConfigError> {
        let json = match document.value_at(&span) {
            Some(DeValue::Table(table)) => object_from_toml(document, table)?,
            Some(DeValue::String(text)) => parse_json(text).map_err(|error| {
                let looks_like_path = !text.trim_start().starts_with('{');
                let hint = looks_like_path.then(|| "To read the schema from a file, use `schema_file`.".to_owned());
                document
                    .error(span.clone(), &ConfigErrorKind::JsonSyntax(format!("{error} of the schema")))
                    .suggest(hint)
            })?,
            _ => return Err(document.invalid_value(span, "schema", "a table or a JSON string")),
        };
        Ok(Self { json, span, origin: "`schema`".to_owned() })
    }

    fn compile(&self, document: &ParsedTomlConfig<'_>, durable: bool) -> Result<Schema, ConfigError> {
        let compiled = Schema::compile(&self.json, durable);
        document
            .check(self.span.clone(), compiled.map_err(|error| TypeErasedDiagnostic::new(&error).context(&self.origin)))
    }
}

/// Value of the `max_replay` key: a row count, or `None` for `"unbounded"` and `false`.
struct MaxReplayRowsSetting(Option<u64>);

impl<'de> Deserialize<'de> for MaxReplayRowsSetting {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        convert_value(deserializer, "a number of rows, or \"unbounded\"", |value| match value {
            Value::Boolean(false) => Some(Self(None)),
            Value::String(text) if text == "unbounded" => Some(Self(None)),
            Value::Integer(rows) => u64::try_from(rows).ok().map(|rows| Self(Some(rows))),
            _ => None,
        })
    }
}

/// Value of a stream's `slow` key: `"drop"` or `"replay"`.
pub(super) struct SlowSubscriberSetting(pub(super) SlowSubscriberPolicy);

impl<'de> Deserialize<'de> for SlowSubscriberSetting {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        keyword(deserializer, [("drop", SlowSubscriberPolicy::Drop), ("replay", SlowSubscriberPolicy::Replay)])
            .map(Self)
    }
}

/// The `[stream.limits]` section of the configuration file, as written.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StreamLimitsTomlSection {
    max_backlog: Option<PositiveU32>,
    max_inbound: Option<PositiveU32>,
    max_in_flight: Option<BoundedInt<1, { 1 << 20 }>>,
    max_message_bytes: Option<Spanned<BoundedBytes<1, { u32::MAX as u64 }>>>,
    max_keys: Option<PositiveU32>,
    max_snapshot_bytes: Option<BoundedBytes<1, { u32::MAX as u64 }>>,
}

impl StreamLimitsTomlSection {
    fn resolve(
        self,
        document: &ParsedTomlConfig<'_>,
        broker: &BrokerConfig,
    ) -> Result<StreamLimitsConfig, ConfigError> {
        if let Some(value) = &self.max_message_bytes {
            let (bytes, limit) = (value.get_ref().as_u32(), broker.transport_max_bytes);
            if bytes > limit {
                return Err(document.error(value.span(), &ConfigErrorKind::MessageAboveTransportLimit { bytes, limit }));
            }
        }
        let default = StreamLimitsConfig::default();
        Ok(StreamLimitsConfig {
            max_backlog_frames: self.max_backlog.map_or(default.max_backlog_frames, BoundedInt::as_u32),
            max_inbound_rows: self.max_inbound.map_or(default.max_inbound_rows, BoundedInt::as_u32),
            max_in_flight_frames: self.max_in_flight.map_or(default.max_in_flight_frames, BoundedInt::as_u32),
            max_message_bytes: self.max_message_bytes.map(|bytes| bytes.into_inner().as_u32()),
            max_keys: self.max_keys.map_or(default.max_keys, BoundedInt::as_u32),
            max_snapshot_bytes: self.max_snapshot_bytes.map_or(default.max_snapshot_bytes, |bytes| bytes.as_u32()),
        })
    }
}
