//! The `[[replication.group]]` sections, which assign streams to replication groups.

use std::time::Duration;

use http::Uri;
use serde::Deserialize;
use streamcast_proto::{is_internal_stream, is_s3_uri};
use toml::Spanned;

use super::document::ParsedTomlConfig;
use super::error::ConfigError;
use super::lake::resolve_location;
use super::model::BrokerConfig;
use super::problem::{ConfigErrorKind, abbreviate};
use super::replication::ReplicationConfig;

/// Additional time that a node waits before it claims the log, if its group prefers another leader.
const UNPREFERRED_CLAIM_DELAY: Duration = Duration::from_millis(500);

/// One of several replication groups that share a broker's streams.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicationGroupConfig {
    /// Stream names, or prefixes followed by `*`.
    pub streams: Vec<String>,
    /// The group's `s3://bucket/prefix`, without a trailing slash.
    pub url: String,
    /// Base URLs of the group's nodes, in the order in which they are tried.
    pub nodes: Vec<String>,
    /// Name of the node that takes over first.
    pub preferred_leader: Option<String>,
}

impl ReplicationGroupConfig {
    fn matches(&self, stream: &str) -> bool {
        matches_any(&self.streams, stream)
    }

    /// Returns the reason why this group cannot follow `earlier` in the list.
    fn problem(&self, earlier: &[Self]) -> Option<String> {
        if self.streams.is_empty() || self.nodes.is_empty() {
            return Some("`streams` and `nodes` must not be empty".to_owned());
        }
        if earlier.iter().any(|other| other.url == self.url) {
            return Some("an earlier group has the same `url`".to_owned());
        }
        for pattern in &self.streams {
            if pattern.is_empty() || pattern.strip_suffix('*').unwrap_or(pattern).contains('*') {
                return Some(format!("\"{}\" is neither a name nor a prefix followed by `*`", abbreviate(pattern)));
            }
            // An earlier prefix covers this pattern exactly if it matches the pattern's text.
            if let Some(other) = earlier.iter().find(|other| other.matches(pattern)) {
                return Some(format!("\"{}\" never applies, because {} matches first", abbreviate(pattern), other.url));
            }
        }
        // The address is not quoted, because it may contain credentials.
        if !self.nodes.iter().all(|node| is_node_url(node)) {
            return Some("each of `nodes` must be http://HOST:PORT or https://HOST:PORT".to_owned());
        }
        let shared = self.nodes.iter().find(|node| earlier.iter().any(|other| other.nodes.contains(node)))?;
        Some(format!("{shared} is a node of an earlier group, and a process serves only one"))
    }
}

/// Whether `stream` is one of `patterns`, or starts with what precedes the `*` of one.
pub(super) fn matches_any(patterns: &[String], stream: &str) -> bool {
    patterns.iter().any(|it| it.strip_suffix('*').map_or(it == stream, |prefix| stream.starts_with(prefix)))
}

pub(super) fn is_node_url(text: &str) -> bool {
    let is_http =
        |uri: Uri| matches!(uri.scheme_str(), Some("http" | "https")) && uri.host().is_some_and(|it| !it.is_empty());
    !text.contains(['@', '?', '#']) && text.parse().is_ok_and(is_http)
}

impl ReplicationConfig {
    /// Returns the group that serves `stream`, unless that is this node's own. The first match wins.
    #[must_use]
    pub fn foreign_group(&self, stream: &str) -> Option<&ReplicationGroupConfig> {
        let group = self.groups.iter().find(|group| group.matches(stream))?;
        (group.url != self.url && !is_internal_stream(stream)).then_some(group)
    }

    /// URL of the group that lists the signing keys of all groups' nodes. It is the last one, which matches every name,
    /// so the list stays the same when groups are added.
    pub fn signers_url(&self) -> &str {
        self.groups.last().map_or(&self.url, |group| &group.url)
    }

    /// Time that the node called `node` leaves to the preferred leader before it claims the log.
    pub fn claim_delay(&self, node: &str) -> Duration {
        let own = self.groups.iter().find(|group| group.url == self.url);
        match own.and_then(|group| group.preferred_leader.as_deref()) {
            Some(preferred) if preferred != node => UNPREFERRED_CLAIM_DELAY,
            _ => Duration::ZERO,
        }
    }

    /// Checks that every stream name has exactly one group, and that this node belongs to one.
    pub(super) fn check_groups(&self) -> Result<(), ConfigErrorKind> {
        let invalid =
            |url: &str, reason: &str| ConfigErrorKind::InvalidGroup { url: url.into(), reason: reason.into() };
        let Some(last) = self.groups.last() else { return Ok(()) };
        for (index, group) in self.groups.iter().enumerate() {
            group.problem(&self.groups[..index]).map_or(Ok(()), |reason| Err(invalid(&group.url, &reason)))?;
        }
        if !last.streams.iter().any(|pattern| pattern == "*") {
            return Err(invalid(&last.url, "the last group needs the pattern \"*\", so that every stream has a group"));
        }
        if !self.groups.iter().any(|group| group.url == self.url) {
            return Err(invalid(&self.url, "this node's own group is not listed"));
        }
        Ok(())
    }
}

impl BrokerConfig {
    /// Returns the replication group that serves `stream`, unless that is this node's own.
    pub fn foreign_group(&self, stream: &str) -> Option<&ReplicationGroupConfig> {
        self.replication.as_ref()?.foreign_group(stream)
    }
}

/// A `[[replication.group]]` section, as written.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct GroupTomlSection {
    streams: Vec<String>,
    url: Spanned<String>,
    nodes: Vec<String>,
    preferred_leader: Option<String>,
}

impl GroupTomlSection {
    pub(super) fn resolve(self, document: &ParsedTomlConfig<'_>) -> Result<ReplicationGroupConfig, ConfigError> {
        if !is_s3_uri(self.url.get_ref()) {
            let problem = ConfigErrorKind::InvalidUrl { key: "url", expected: "an s3://bucket/prefix URI" };
            return Err(document.error(self.url.span(), &problem).without_excerpt());
        }
        Ok(ReplicationGroupConfig {
            streams: self.streams,
            url: resolve_location(document, Some(self.url))?.unwrap_or_default(),
            nodes: self.nodes.iter().map(|node| node.trim_end_matches('/').to_owned()).collect(),
            preferred_leader: self.preferred_leader,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    const GROUPS: &str = "[replication]\nmode = 'bucket'\nurl = 's3://bucket/eu'\n\
        [[replication.group]]\nstreams = ['eu.*', 'fx']\nurl = 's3://bucket/eu/'\nnodes = ['http://a:1']\n\
        preferred_leader = 'a'\n\
        [[replication.group]]\nstreams = ['e*', '*']\nurl = 's3://bucket/rest'\nnodes = ['https://[::1]:2']\n\
        [[stream]]\nname = 'eu.trades'\n[[stream]]\nname = 'us.trades'\n";

    fn parse(text: &str) -> BrokerConfig {
        crate::file::parse(Path::new("streamcast.toml"), text).unwrap()
    }

    #[test]
    fn first_match_wins_and_foreign_declarations_are_ignored() {
        let config = parse(GROUPS);
        config.check().unwrap();
        assert_eq!(config.streams.iter().map(|stream| &*stream.name).collect::<Vec<_>>(), ["eu.trades"]);
        for (stream, is_foreign) in [("eu.", false), ("eu", true), ("fx", false), ("fx2", true), ("_console", false)] {
            assert_eq!(config.foreign_group(stream).is_some(), is_foreign, "{stream}");
        }
        let replication = config.replication.unwrap();
        assert_eq!(replication.signers_url(), "s3://bucket/rest");
        assert_eq!(["a", "b"].map(|node| replication.claim_delay(node)), [Duration::ZERO, UNPREFERRED_CLAIM_DELAY]);
    }

    #[test]
    fn invalid_lists_are_refused_with_a_reason() {
        for (from, to, reason) in [
            ("url = 's3://bucket/eu'", "url = 's3://bucket/us'", "own group is not listed"),
            ("bucket/rest", "bucket/eu", "same `url`"),
            ("'e*', '*'", "'e*'", "needs the pattern \"*\""),
            ("'e*'", "'eu.x*'", "never applies"),
            ("'e*'", "'fx'", "never applies"),
            ("'fx'", "'*.fx'", "neither a name nor a prefix"),
            ("['http://a:1']", "[]", "must not be empty"),
            ("http://a:1", "a:1", "must be http://HOST:PORT"),
            ("http://a:1", "http://user:password@a:1", "must be http://HOST:PORT"),
            ("https://[::1]:2", "http://a:1/", "a node of an earlier group"),
        ] {
            let error = parse(&GROUPS.replace(from, to)).check().unwrap_err().to_string();
            assert!(error.contains(reason) && !error.contains("password"), "{to}: {error}");
        }
    }
}
