//! The settings of one subscription of a feed.

use std::collections::BTreeMap;
use std::fmt::Display;

use streamcast_proto::TimeBound;

use crate::subscribe::builder::Start;

/// The parameters that choose a subscription's first row.
pub(super) const START_PARAMETERS: [&str; 4] = ["offset", "since", "last", "snapshot"];

/// Settings for [`Feed::subscribe`](crate::Feed::subscribe). By default, a subscription gets all new rows as JSON.
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct SubscribeOptions {
    pub(super) parameters: BTreeMap<String, String>,
    pub(super) cursor: Option<String>,
    pub(super) has_erasures: bool,
    pub(super) is_names_only: bool,
}

impl SubscribeOptions {
    /// Sets any parameter that a subscriber's URL takes (docs/reference/protocol.md#urls-and-parameters).
    pub fn parameter(mut self, name: &str, value: impl Display) -> Self {
        self.parameters.insert(name.to_owned(), value.to_string());
        self
    }

    /// Starts at `start`, unless the named cursor has a position.
    pub fn start(mut self, start: Start) -> Self {
        self.parameters.retain(|name, _| !START_PARAMETERS.contains(&name.as_str()));
        match start {
            Start::Now => self,
            Start::Earliest => self.parameter("offset", 0),
            Start::Offset(offset) => self.parameter("offset", offset),
            Start::Since(time) => self.parameter("since", time),
            Start::Last(rows) => self.parameter("last", rows),
            Start::LatestValues => self.parameter("snapshot", "latest"),
        }
    }

    /// Ends the subscription after the last row before `time`.
    pub fn until(self, time: TimeBound) -> Self {
        self.parameter("until", time)
    }

    /// Receives only the rows that match `filter`, a JSON value or its text. The lists in it can be changed later, and
    /// may be empty.
    pub fn filter(self, filter: impl Display) -> Self {
        self.parameter("where", filter)
    }

    /// Receives only these columns.
    pub fn columns(self, columns: &[&str]) -> Self {
        self.parameter("columns", columns.join(","))
    }

    /// Receives Arrow record batches instead of JSON rows.
    #[cfg(feature = "arrow")]
    pub fn arrow(self) -> Self {
        self.parameter("format", "arrow")
    }

    /// Resumes at the cursor `name` of each stream, and keeps it up to date on the broker.
    pub fn cursor(self, name: impl Into<String>) -> Self {
        Self { cursor: Some(name.into()), ..self }
    }

    /// Also receives [`FeedEvent::Erased`](crate::FeedEvent::Erased). A relay refuses this.
    pub fn erasures(self) -> Self {
        Self { has_erasures: true, ..self }
    }

    /// For a pattern, receives only the names of the matching streams and none of their rows.
    pub fn names_only(self) -> Self {
        Self { is_names_only: true, ..self }
    }
}
