//! Parsing, validation and serialization of stream declarations (`docs/reference/http-api.md`, "Declarations").

use std::collections::BTreeMap;

use streamcast_proto::json::JsonValue;
use streamcast_proto::{ColumnRolesUpdate, Schema};

use super::api_error::ControlApiError;
use super::profile::StorageProfile;

/// Default value of `max_replay`.
const DEFAULT_MAX_REPLAY_ROWS: u64 = 100_000;

/// Policy for starting a declared stream that does not exist on disk: fail, or create it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamCreationPolicy {
    /// Never create the stream: starting it fails unless it already exists in the data root.
    OpenExisting,
    /// Create the stream if it does not exist when it is first started. If it is lost later, it is not recreated.
    CreateIfAbsent,
}

impl StreamCreationPolicy {
    fn as_str(self) -> &'static str {
        match self {
            Self::OpenExisting => "open_existing",
            Self::CreateIfAbsent => "create_if_absent",
        }
    }
}

/// Backlog and size limits of a declared stream. Each is at least 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StreamDefinitionLimits {
    /// Maximum number of frames that a subscriber may lag behind.
    pub max_backlog: i64,
    /// Maximum number of rows from all publishers waiting for the writer.
    pub max_inbound: i64,
    /// Maximum number of unacknowledged frames per publisher.
    pub max_in_flight: i64,
    /// Maximum size of a publish frame in bytes.
    pub max_message_bytes: u32,
}

/// A validated stream declaration with its defaults filled in.
#[derive(Debug, Clone, PartialEq)]
pub struct StreamDefinition {
    /// The stream's JSON Schema, exactly as submitted.
    pub schema: JsonValue,
    /// Columns by which the Iceberg tables are sorted.
    pub sort_by: Vec<String>,
    /// The key, event-time column and unique columns that the declaration sets.
    pub roles: ColumnRolesUpdate,
    /// Name of a storage profile in the broker's configuration.
    pub storage_profile: String,
    /// Whether the stream must already exist or is created when it is first started.
    pub initialization: StreamCreationPolicy,
    /// Whether publishers may use ids and sequence numbers (`docs/reference/protocol.md`, "Exactly once").
    pub exactly_once: bool,
    /// Whether subscribers that replay old rows may be served from the stream's Iceberg table.
    pub replay_published: bool,
    /// Whether frames of several publishers may share a transaction.
    pub group_commit: bool,
    /// Maximum number of rows that a replay may reach back; `None` for no limit.
    pub max_replay: Option<u64>,
    /// Backlog and size limits of the stream.
    pub limits: StreamDefinitionLimits,
}

/// The broker settings against which stream declarations are validated.
#[derive(Debug, Clone)]
pub struct StreamDeclarationConstraints {
    /// Configured storage profiles by name.
    pub profiles: BTreeMap<String, StorageProfile>,
    /// Maximum size of a WebSocket message in bytes, which caps `max_message_bytes`.
    pub transport_max_bytes: u32,
}

impl StreamDefinition {
    /// Parses and validates a declaration.
    ///
    /// # Errors
    /// [`ControlApiError::InvalidDeclaration`] for an unknown key or an invalid value.
    pub fn parse(body: &JsonValue, rules: &StreamDeclarationConstraints) -> Result<Self, ControlApiError> {
        StreamDefinitionParser { body, rules: Some(rules) }.parse().ok_or(ControlApiError::InvalidDeclaration)
    }

    /// Parses a stored declaration without checking it against the current configuration. Returns `None` if it is
    /// malformed.
    #[must_use]
    pub(crate) fn parse_stored(body: &JsonValue) -> Option<Self> {
        StreamDefinitionParser { body, rules: None }.parse()
    }

    /// Returns the stream's JSON Schema as a `serde_json::Value`, preserving key order.
    #[must_use]
    pub fn schema_value(&self) -> serde_json::Value {
        self.schema.to_value()
    }

    /// Serializes the declaration for responses and for storage, with keys in the documented order.
    #[must_use]
    pub fn to_json(&self) -> JsonValue {
        let limits = [
            ("max_backlog", self.limits.max_backlog),
            ("max_inbound", self.limits.max_inbound),
            ("max_in_flight", self.limits.max_in_flight),
            ("max_message_bytes", i64::from(self.limits.max_message_bytes)),
        ];
        let limits = limits.map(|(key, value)| (key.to_owned(), JsonValue::Int(value)));
        let mut declaration = object([
            ("schema", self.schema.clone()),
            ("sort_by", names(&self.sort_by)),
            ("storage_profile", text(&self.storage_profile)),
            ("initialization", text(self.initialization.as_str())),
            ("exactly_once", JsonValue::Bool(self.exactly_once)),
            ("replay_published", JsonValue::Bool(self.replay_published)),
            ("group_commit", JsonValue::Bool(self.group_commit)),
            (
                "max_replay",
                self.max_replay.map_or(JsonValue::Null, |rows| JsonValue::Int(rows.try_into().unwrap_or(i64::MAX))),
            ),
            ("limits", JsonValue::Object(limits.into())),
        ]);
        let roles = [
            ("key", self.roles.key.as_deref().map(names)),
            ("time", self.roles.time.as_ref().map(|column| column.as_deref().map_or(JsonValue::Null, text))),
            ("unique", self.roles.unique.as_deref().map(names)),
            ("unique_window_us", self.roles.unique_window_us.map(JsonValue::Int)),
        ];
        if let JsonValue::Object(members) = &mut declaration {
            members.extend(roles.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))));
        }
        declaration
    }

    /// Returns this declaration with a new schema and sort order, validated again.
    ///
    /// # Errors
    /// [`ControlApiError::InvalidDeclaration`] if the result is invalid.
    pub(crate) fn migrated(
        &self,
        schema: &JsonValue,
        sort_by: &JsonValue,
        rules: &StreamDeclarationConstraints,
    ) -> Result<Self, ControlApiError> {
        let JsonValue::Object(mut members) = self.to_json() else { return Err(ControlApiError::InternalError) };
        for (key, value) in &mut members {
            match key.as_str() {
                "schema" => *value = schema.clone(),
                "sort_by" => *value = sort_by.clone(),
                _ => {}
            }
        }
        // Do not recheck the stream's message size limit against the broker's `transport_max_bytes`, so that lowering
        // that setting cannot block a migration. Connections use the smaller of the two limits.
        Self::parse(
            &JsonValue::Object(members),
            &StreamDeclarationConstraints { transport_max_bytes: u32::MAX, ..rules.clone() },
        )
    }
}

/// The JSON keys of a stream declaration. Adding one requires a new format version of the journal, because
/// older brokers would report stored declarations as corrupt. The column roles are only stored if given.
const KEYS: [&str; 13] = [
    "key",
    "time",
    "unique",
    "unique_window_us",
    "schema",
    "sort_by",
    "storage_profile",
    "initialization",
    "exactly_once",
    "replay_published",
    "group_commit",
    "max_replay",
    "limits",
];

struct StreamDefinitionParser<'a> {
    body: &'a JsonValue,
    /// Broker settings to validate the declaration against; `None` for a stored declaration, which was validated when
    /// it was accepted.
    rules: Option<&'a StreamDeclarationConstraints>,
}

impl StreamDefinitionParser<'_> {
    fn parse(&self) -> Option<StreamDefinition> {
        let JsonValue::Object(members) = self.body else { return None };
        if members.iter().any(|(key, _)| !KEYS.contains(&key.as_str())) {
            return None;
        }
        let schema = self.get("schema")?.clone();
        let JsonValue::String(storage_profile) = self.get("storage_profile")? else { return None };
        let compiled = match self.rules {
            Some(rules) => {
                rules.profiles.get(storage_profile)?;
                Some(Schema::compile_strict(&schema.to_value(), true).ok()?)
            }
            None => None,
        };
        Some(StreamDefinition {
            sort_by: self.sort_by(compiled.as_ref())?,
            roles: self.roles(compiled.as_ref())?,
            storage_profile: storage_profile.clone(),
            initialization: self.initialization()?,
            exactly_once: self.flag("exactly_once", false)?,
            replay_published: self.flag("replay_published", true)?,
            group_commit: self.flag("group_commit", true)?,
            max_replay: self.max_replay()?,
            limits: self.limits()?,
            schema,
        })
    }

    fn get(&self, key: &str) -> Option<&JsonValue> {
        json_member(self.body, key)
    }

    fn sort_by(&self, schema: Option<&Schema>) -> Option<Vec<String>> {
        let Some(found) = self.get("sort_by") else { return Some(Vec::new()) };
        parse_names(found).filter(|columns| schema.is_none_or(|schema| schema.invalid_sort_column(columns).is_none()))
    }

    fn roles(&self, schema: Option<&Schema>) -> Option<ColumnRolesUpdate> {
        let mut roles = ColumnRolesUpdate::default();
        let JsonValue::Object(members) = self.body else { return None };
        for (key, value) in members {
            match (key.as_str(), value) {
                ("key", _) => roles.key = Some(parse_names(value)?),
                ("unique", _) => roles.unique = Some(parse_names(value)?),
                ("time", JsonValue::Null) => roles.time = Some(None),
                ("time", JsonValue::String(column)) => roles.time = Some(Some(column.clone())),
                ("unique_window_us", JsonValue::Int(window_us)) => roles.unique_window_us = Some(*window_us),
                ("time" | "unique_window_us", _) => return None,
                _ => {}
            }
        }
        (schema.is_none() || roles.initial().check(schema).is_ok()).then_some(roles)
    }

    fn initialization(&self) -> Option<StreamCreationPolicy> {
        match self.get("initialization") {
            None => Some(StreamCreationPolicy::OpenExisting),
            Some(JsonValue::String(word)) => [StreamCreationPolicy::OpenExisting, StreamCreationPolicy::CreateIfAbsent]
                .into_iter()
                .find(|candidate| candidate.as_str() == word),
            Some(_) => None,
        }
    }

    fn flag(&self, key: &str, default: bool) -> Option<bool> {
        match self.get(key) {
            None => Some(default),
            Some(JsonValue::Bool(flag)) => Some(*flag),
            Some(_) => None,
        }
    }

    fn max_replay(&self) -> Option<Option<u64>> {
        match self.get("max_replay") {
            None => Some(Some(DEFAULT_MAX_REPLAY_ROWS)),
            Some(JsonValue::Null) => Some(None),
            Some(JsonValue::Int(rows)) => u64::try_from(*rows).ok().map(Some),
            Some(_) => None,
        }
    }

    fn limits(&self) -> Option<StreamDefinitionLimits> {
        let ceiling = self.rules.map_or(u32::MAX, |rules| rules.transport_max_bytes);
        let mut limits = StreamDefinitionLimits {
            max_backlog: 8_192,
            max_inbound: 65_536,
            max_in_flight: 64,
            max_message_bytes: ceiling,
        };
        let Some(found) = self.get("limits") else { return Some(limits) };
        let JsonValue::Object(members) = found else { return None };
        for (key, value) in members {
            let JsonValue::Int(value) = value else { return None };
            let value = Some(*value).filter(|value| *value >= 1)?;
            match key.as_str() {
                "max_backlog" => limits.max_backlog = value,
                "max_inbound" => limits.max_inbound = value,
                "max_in_flight" => limits.max_in_flight = value,
                "max_message_bytes" => {
                    limits.max_message_bytes = u32::try_from(value).ok().filter(|bytes| *bytes <= ceiling)?;
                }
                _ => return None,
            }
        }
        Some(limits)
    }
}

/// Returns the member `key` of a JSON object, or `None` if it is absent or `json` is not an object.
#[must_use]
pub(crate) fn json_member<'a>(json: &'a JsonValue, key: &str) -> Option<&'a JsonValue> {
    let JsonValue::Object(members) = json else { return None };
    members.iter().find(|(known, _)| known == key).map(|(_, value)| value)
}

/// Builds a JSON object from key-value pairs.
pub(super) fn object<const N: usize>(members: [(&str, JsonValue); N]) -> JsonValue {
    JsonValue::Object(members.into_iter().map(|(key, value)| (key.to_owned(), value)).collect())
}

/// Builds a JSON string.
pub(super) fn text(text: &str) -> JsonValue {
    JsonValue::String(text.to_owned())
}

fn parse_names(json: &JsonValue) -> Option<Vec<String>> {
    let JsonValue::Array(items) = json else { return None };
    items.iter().map(|item| if let JsonValue::String(name) = item { Some(name.clone()) } else { None }).collect()
}

fn names(names: &[String]) -> JsonValue {
    JsonValue::Array(names.iter().map(|name| text(name)).collect())
}
