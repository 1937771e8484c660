//! The `[[relay]]` sections, which make the process a relay.

use std::path::PathBuf;
use std::time::Duration;

use serde::Deserialize;
use streamcast_proto::is_internal_stream;
use toml::Spanned;

use super::document::ParsedTomlConfig;
use super::error::ConfigError;
use super::groups::{is_node_url, matches_any};
use super::model::{BrokerConfig, SlowSubscriberPolicy, StreamLimitsConfig};
use super::problem::ConfigErrorKind;
use super::setting::{ConfigKey, ConfigValueError};
use super::stream::{PositiveU32, SlowSubscriberSetting};
use super::values::{BoundedInt, BoundedSeconds};

/// Upstream servers and the streams to relay from them (docs/guides/relays.md).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RelayConfig {
    /// Base URLs, `http://` or `https://` without a trailing slash, in the order in which they are tried.
    pub upstream: Vec<String>,
    /// Stream names, or prefixes followed by `*`. A prefix's streams are subscribed to on their first request.
    pub streams: Vec<String>,
    /// File with the bearer token of the upstream subscriptions; `None` uses `STREAMCAST_TOKEN`, if that is set.
    pub token_file: Option<PathBuf>,
    /// PEM file of CA certificates to trust besides the system's.
    pub ca: Option<PathBuf>,
    /// Time without a message after which the next server is tried.
    pub timeout: Duration,
    /// Maximum number of streams that are subscribed to on request.
    pub max_streams: u32,
    /// Time without subscribers after which such a stream is released.
    pub idle_timeout: Duration,
    /// Maximum number of frames that a subscriber may lag behind.
    pub max_backlog_frames: u32,
    /// Handling of a subscriber that lags further.
    pub slow: SlowSubscriberPolicy,
}

impl RelayConfig {
    /// Default settings, which relay every stream of `upstream`.
    #[must_use]
    pub fn new(upstream: Vec<String>) -> Self {
        Self {
            upstream,
            streams: vec!["*".to_owned()],
            token_file: None,
            ca: None,
            timeout: Duration::from_secs(5),
            max_streams: 4_096,
            idle_timeout: Duration::from_secs(60),
            max_backlog_frames: StreamLimitsConfig::default().max_backlog_frames,
            slow: SlowSubscriberPolicy::default(),
        }
    }

    /// Whether one of the patterns matches `stream`.
    pub fn matches(&self, stream: &str) -> bool {
        matches_any(&self.streams, stream)
    }
}

/// Parses the base URL of an upstream server, and returns it with the scheme `http` or `https`.
///
/// # Errors
/// Fails unless it is a WebSocket or HTTP URL without credentials and query.
pub fn parse_upstream(text: &str) -> Result<String, ConfigError> {
    upstream_url(text).map_err(|problem| ConfigError::new(&problem))
}

fn upstream_url(text: &str) -> Result<String, ConfigErrorKind> {
    let url = text.strip_prefix("ws").map_or_else(|| text.to_owned(), |rest| format!("http{rest}"));
    match url.starts_with("http") && is_node_url(&url) {
        true => Ok(url.trim_end_matches('/').to_owned()),
        false => {
            let expected = "a server's ws://, wss://, http:// or https:// URL, without credentials";
            Err(ConfigErrorKind::InvalidUrl { key: "upstream", expected })
        }
    }
}

/// A `[[relay]]` section, as written.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RelayTomlSection {
    upstream: Vec<Spanned<String>>,
    streams: Option<Vec<String>>,
    token_file: Option<Spanned<String>>,
    ca: Option<Spanned<String>>,
    timeout_s: Option<BoundedSeconds<2_000, 1>>,
    max_streams: Option<PositiveU32>,
    idle_timeout_s: Option<BoundedSeconds<1_000, 365>>,
    max_backlog: Option<PositiveU32>,
    slow: Option<SlowSubscriberSetting>,
}

impl RelayTomlSection {
    pub(super) fn resolve(self, document: &ParsedTomlConfig<'_>) -> Result<RelayConfig, ConfigError> {
        // The line is not quoted, because the URL may contain credentials.
        let url = |text: &Spanned<String>| {
            upstream_url(text.get_ref()).map_err(|problem| document.error(text.span(), &problem).without_excerpt())
        };
        let default = RelayConfig::new(self.upstream.iter().map(url).collect::<Result<_, _>>()?);
        Ok(RelayConfig {
            upstream: default.upstream,
            streams: self.streams.unwrap_or(default.streams),
            token_file: document.optional_path(self.token_file)?,
            ca: document.optional_path(self.ca)?,
            timeout: self.timeout_s.map_or(default.timeout, BoundedSeconds::get),
            max_streams: self.max_streams.map_or(default.max_streams, BoundedInt::as_u32),
            idle_timeout: self.idle_timeout_s.map_or(default.idle_timeout, BoundedSeconds::get),
            max_backlog_frames: self.max_backlog.map_or(default.max_backlog_frames, BoundedInt::as_u32),
            slow: self.slow.map_or(default.slow, |slow| slow.0),
        })
    }
}

impl BrokerConfig {
    /// Whether the process is a relay, which has no data root.
    #[must_use]
    pub fn is_relay(&self) -> bool {
        !self.relays.is_empty()
    }

    /// Checks the `[[relay]]` sections, and that a relay has no settings which need a data root.
    pub(super) fn check_relays(&self) -> Result<(), ConfigValueError> {
        let is_pattern =
            |text: &String| !text.strip_suffix('*').unwrap_or(text).contains('*') && !is_internal_stream(text);
        let problems = [
            (!self.streams.is_empty(), "a relay cannot have a `[[stream]]` of its own"),
            (self.replication.is_some(), "a relay has no journal for `[replication]`"),
            (self.registry.is_some() || self.control_listen.is_some(), "a relay has no control API of its own"),
            (self.postgres_listen.is_some(), "a relay does not serve PostgreSQL clients"),
            (
                self.relays.iter().any(|relay| relay.upstream.is_empty() || relay.streams.is_empty()),
                "`upstream` and `streams` must not be empty",
            ),
            (
                !self.relays.iter().flat_map(|relay| &relay.streams).all(is_pattern),
                "each of `streams` must be a stream's name, or a prefix followed by `*`",
            ),
        ];
        match problems.into_iter().find(|(is_found, _)| *is_found && self.is_relay()) {
            Some((_, reason)) => Err(ConfigValueError::new(ConfigKey::Relay, &ConfigErrorKind::InvalidRelay(reason))),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    const RELAY: &str = "[[relay]]\nupstream = ['wss://a:1/feeds/', 'http://b:2']\nstreams = ['eu.*', 'fx']\n";

    fn check(text: &str) -> Result<BrokerConfig, String> {
        let config = crate::file::parse(Path::new("streamcast.toml"), text).map_err(|it| it.to_string())?;
        config.check().map(|()| config).map_err(|it| it.to_string())
    }

    #[test]
    fn urls_are_normalized_and_patterns_match() {
        let relay = check(RELAY).unwrap().relays.remove(0);
        assert_eq!(relay.upstream, ["https://a:1/feeds", "http://b:2"]);
        assert_eq!(["eu.x", "fx", "fx2"].map(|name| relay.matches(name)), [true, true, false]);
    }

    #[test]
    fn invalid_sections_are_refused_with_a_reason() {
        for (text, reason) in [
            (RELAY.replace("a:1", "user:secret@a:1"), "without credentials"),
            (RELAY.replace("http://", ""), "ws://"),
            (RELAY.replace("'eu.*', 'fx'", ""), "must not be empty"),
            (RELAY.replace("eu.*", "*.eu"), "a prefix followed by"),
            (format!("{RELAY}timeout_s = 1"), "timeout_s"),
            (format!("{RELAY}[[stream]]\nname = 'r'"), "[[stream]]"),
            (format!("{RELAY}[registry]"), "control API"),
        ] {
            let error = check(&text).unwrap_err();
            assert!(error.contains(reason) && !error.contains("secret"), "{text}: {error}");
        }
    }
}
