//! Grants: the resources on which a principal may perform each action (docs/reference/policy-file.md#grants).

use crate::action::{AuthAction, AuthResource};

/// A pattern in a grant that selects resources.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum ResourcePattern {
    /// The permission pattern `*`, which matches every stream and also requests that do not address a single stream.
    Everything,
    /// The permission pattern `/`, which matches only requests that do not address a single stream. It cannot be
    /// confused with a stream name, since none starts with a slash.
    Collection,
    /// A permission pattern with a trailing wildcard, such as `trades.*`, which matches every stream whose name starts
    /// with the text before the `*`.
    Prefix(String),
    /// A permission pattern without a wildcard, which matches only the stream with exactly this name.
    Exact(String),
}

impl ResourcePattern {
    /// Parses a resource pattern. Only a trailing `*` is a wildcard; elsewhere it is literal.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        match text {
            "*" => Self::Everything,
            "/" => Self::Collection,
            _ => match text.strip_suffix('*') {
                Some(prefix) => Self::Prefix(prefix.to_owned()),
                None => Self::Exact(text.to_owned()),
            },
        }
    }

    /// Returns whether the pattern matches `resource`.
    #[must_use]
    pub fn covers(&self, resource: AuthResource<'_>) -> bool {
        match (self, resource) {
            (Self::Everything, _) | (Self::Collection, AuthResource::Collection) => true,
            (Self::Prefix(prefix), AuthResource::Stream(name)) => name.starts_with(prefix.as_str()),
            (Self::Exact(exact), AuthResource::Stream(name)) => name == exact,
            (Self::Collection, AuthResource::Stream(_))
            | (Self::Prefix(_) | Self::Exact(_), AuthResource::Collection) => false,
        }
    }

    /// Formats the pattern as written in a policy file.
    #[must_use]
    pub(crate) fn to_text(&self) -> String {
        match self {
            Self::Everything => "*".to_owned(),
            Self::Collection => "/".to_owned(),
            Self::Prefix(prefix) => format!("{prefix}*"),
            Self::Exact(name) => name.clone(),
        }
    }
}

/// A principal's permissions: a list of resource patterns per action. The default allows nothing.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct GrantSet {
    allowed: [Vec<ResourcePattern>; AuthAction::ALL.len()],
}

impl GrantSet {
    /// Returns grants for every action on every resource.
    #[must_use]
    pub fn all() -> Self {
        Self::for_actions(&AuthAction::ALL)
    }

    /// Returns grants for `actions` on every resource.
    #[must_use]
    pub fn for_actions(actions: &[AuthAction]) -> Self {
        let mut grants = Self::default();
        for action in actions {
            grants.add(*action, ResourcePattern::Everything);
        }
        grants
    }

    /// Grants `action` on the resources that match `pattern`.
    pub fn add(&mut self, action: AuthAction, pattern: ResourcePattern) {
        let patterns = &mut self.allowed[action as usize];
        if !patterns.contains(&pattern) {
            patterns.push(pattern);
        }
    }

    /// Adds all grants of `other`.
    pub(crate) fn merge(&mut self, other: &Self) {
        for action in AuthAction::ALL {
            for pattern in other.patterns(action) {
                self.add(action, pattern.clone());
            }
        }
    }

    /// Returns the resource patterns granted for `action`.
    #[must_use]
    pub fn patterns(&self, action: AuthAction) -> &[ResourcePattern] {
        &self.allowed[action as usize]
    }

    /// Returns whether `action` on `resource` is granted.
    #[must_use]
    pub(crate) fn allows(&self, action: AuthAction, resource: AuthResource<'_>) -> bool {
        self.patterns(action).iter().any(|pattern| pattern.covers(resource))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_resources() {
        let stream = AuthResource::Stream;
        for (pattern, resource, covered) in [
            ("*", stream("trades"), true),
            ("*", stream(""), true),
            ("*", AuthResource::Collection, true),
            ("/", AuthResource::Collection, true),
            ("/", stream("trades"), false),
            ("/", stream(""), false),
            ("trades", stream("trades"), true),
            ("trades", stream("Trades"), false),
            ("trades", stream("trades/"), false),
            ("trades", stream("trades.eu"), false),
            ("trades", AuthResource::Collection, false),
            ("trades.*", stream("trades.eu"), true),
            ("trades.*", stream("trades."), true),
            ("trades.*", stream("trades"), false),
            ("trades.*", AuthResource::Collection, false),
            ("", stream(""), true),
            ("", AuthResource::Collection, false),
            ("a*b", stream("a*b"), true),
            ("a*b", stream("axb"), false),
        ] {
            assert_eq!(ResourcePattern::parse(pattern).covers(resource), covered, "{pattern} {resource:?}");
            assert_eq!(ResourcePattern::parse(pattern).to_text(), pattern);
        }
    }

    #[test]
    fn grant_applies_only_to_its_action() {
        let mut grants = GrantSet::default();
        assert!(!grants.allows(AuthAction::DataRead, AuthResource::Stream("r")));
        grants.add(AuthAction::DataRead, ResourcePattern::parse("r"));
        for action in AuthAction::ALL {
            assert_eq!(grants.allows(action, AuthResource::Stream("r")), action == AuthAction::DataRead);
            assert!(!grants.allows(action, AuthResource::Collection));
            assert!(GrantSet::all().allows(action, AuthResource::Collection));
        }
        let mut merged = GrantSet::for_actions(&[AuthAction::StatsRead]);
        merged.merge(&grants);
        merged.merge(&grants);
        assert_eq!(merged.patterns(AuthAction::DataRead).len(), 1);
        assert!(merged.allows(AuthAction::StatsRead, AuthResource::Stream("x")));
    }
}
