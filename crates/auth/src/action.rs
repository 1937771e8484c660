//! Actions and resources that grants refer to (docs/reference/policy-file.md#actions).

use std::fmt;

/// A class of operations that a principal can be authorized for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum AuthAction {
    /// `data.read`: subscribe, replay and read rows over HTTP.
    DataRead,
    /// `data.publish`: publish rows and insert batches.
    DataPublish,
    /// `stats.read`: read statistics.
    StatsRead,
    /// `control.read`: read stream declarations and operations.
    ControlRead,
    /// `control.mutate`: declare, serve, stop, retire, create and delete streams.
    ControlMutate,
    /// `control.migrate`: migrate a stream to a new schema.
    ControlMigrate,
}

impl AuthAction {
    /// All actions, in discriminant order.
    pub(crate) const ALL: [Self; 6] = [
        Self::DataRead,
        Self::DataPublish,
        Self::StatsRead,
        Self::ControlRead,
        Self::ControlMutate,
        Self::ControlMigrate,
    ];

    /// Returns the action's name as written in a policy, such as `data.read`.
    #[must_use]
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::DataRead => "data.read",
            Self::DataPublish => "data.publish",
            Self::StatsRead => "stats.read",
            Self::ControlRead => "control.read",
            Self::ControlMutate => "control.mutate",
            Self::ControlMigrate => "control.migrate",
        }
    }

    /// Parses an action name such as `data.read`. Case-sensitive.
    #[must_use]
    pub(crate) fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|action| action.as_str() == name)
    }
}

impl fmt::Display for AuthAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The object of an authorization check: one stream, or the collection of streams.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuthResource<'a> {
    /// The collection of streams, for requests that do not address a single stream.
    Collection,
    /// The permission check concerns the stream with this name, whether or not that stream exists.
    Stream(&'a str),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn action_names_round_trip() {
        for action in AuthAction::ALL {
            assert_eq!(AuthAction::parse(action.as_str()), Some(action));
            assert_eq!(action.to_string(), action.as_str());
        }
        for name in ["", "data", "data.*", "DATA.READ", "data.read "] {
            assert_eq!(AuthAction::parse(name), None, "{name:?}");
        }
    }
}
