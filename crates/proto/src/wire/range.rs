//! The parameters that select rows by time, count or key: `since`, `until`, `last` and `snapshot`
//! (docs/reference/protocol.md#time-ranges). They are the same for WebSocket subscriptions and HTTP reads.

use crate::stream::event_time::{EventTimeColumn, EventTimeWindow};
use crate::stream::time_bound::TimeBound;

/// A start position other than an offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RangeStart {
    /// `since=`: the first row whose timestamp is at or after this time, or every row whose event time is.
    Since(TimeBound),
    /// `last=`: this many rows before the end.
    Last(u64),
    /// `snapshot=latest`: the latest row of every key, then every later row.
    Snapshot,
}

/// The validated `since`, `last`, `snapshot` and `until` parameters of a request.
///
/// ```
/// use streamcast_proto::{RangeParams, RangeStart};
///
/// let range = RangeParams::parse(|name| (name == "last").then_some("10"), false)?;
/// assert_eq!(range.start, Some(RangeStart::Last(10)));
/// assert!(RangeParams::parse(|name| (name == "last").then_some("10"), true).is_err());
/// # Ok::<(), streamcast_proto::InvalidRange>(())
/// ```
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RangeParams {
    /// Start position; `None` if the request has an offset or uses the default.
    pub start: Option<RangeStart>,
    /// Exclusive upper bound on the rows' timestamps.
    pub until: Option<TimeBound>,
}

/// Error for invalid or conflicting [`RangeParams`]. The texts fit in a close frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRange {
    /// The named parameter is not a [`TimeBound`].
    #[error("{0} must be an RFC 3339 time or a duration such as 5m")]
    Time(&'static str),
    /// `last` is not a number of rows.
    #[error("last must be a non-negative integer")]
    Last,
    /// `snapshot` has an unknown value.
    #[error("snapshot must be latest")]
    Snapshot,
    /// The request has several start positions.
    #[error("give only one of offset, since, last and snapshot")]
    SeveralStarts,
    /// A snapshot was requested together with an end time.
    #[error("snapshot cannot be combined with until")]
    SnapshotUntil,
    /// The range ends before it starts.
    #[error("since is later than until")]
    Reversed,
    /// A subscription to new rows has an end time that has passed.
    #[error("until is in the past; also give offset, since or last")]
    NoStart,
}

impl RangeParams {
    /// Names of the query parameters.
    pub const NAMES: [&str; 4] = ["since", "until", "last", "snapshot"];

    /// Parses the decoded parameters that `get` returns by name. `has_offset` says whether the request also has an
    /// offset.
    ///
    /// # Errors
    /// [`InvalidRange`] for an invalid value or combination.
    pub fn parse<'a>(get: impl Fn(&str) -> Option<&'a str>, has_offset: bool) -> Result<Self, InvalidRange> {
        let time = |name| get(name).map(|text| text.parse().map_err(|_| InvalidRange::Time(name))).transpose();
        let last = get("last").map(|text| text.parse().map(RangeStart::Last).map_err(|_| InvalidRange::Last));
        let snapshot = get("snapshot").map(|it| (it == "latest").then_some(RangeStart::Snapshot));
        let snapshot = snapshot.map(|start| start.ok_or(InvalidRange::Snapshot)).transpose()?;
        let mut starts = [time("since")?.map(RangeStart::Since), last.transpose()?, snapshot].into_iter().flatten();
        let range = Self { start: starts.next(), until: time("until")? };
        if starts.next().is_some() {
            return Err(InvalidRange::SeveralStarts);
        }
        range.check(has_offset).map(|()| range)
    }

    /// Like [`RangeParams::parse`], but leaves it to [`RangeParams::bind`] whether `since` can have an offset.
    ///
    /// # Errors
    /// [`InvalidRange`] for an invalid value or combination.
    pub fn parse_request<'a>(get: impl Fn(&str) -> Option<&'a str>, has_offset: bool) -> Result<Self, InvalidRange> {
        Self::parse(&get, has_offset && get("since").is_none())
    }

    /// Checks that the parameters can be combined with each other and, if `has_offset`, with an offset.
    ///
    /// # Errors
    /// [`InvalidRange`] if they conflict.
    pub fn check(&self, has_offset: bool) -> Result<(), InvalidRange> {
        match self.start {
            Some(_) if has_offset => Err(InvalidRange::SeveralStarts),
            Some(RangeStart::Snapshot) if self.until.is_some() => Err(InvalidRange::SnapshotUntil),
            _ => Ok(()),
        }
    }

    /// Returns the `since` time, if there is one.
    #[must_use]
    pub fn since(&self) -> Option<TimeBound> {
        if let Some(RangeStart::Since(since)) = self.start { Some(since) } else { None }
    }

    /// Applies the parameters to a stream. If that has an event-time `column`, `since` and `until` select rows instead of
    /// offsets: this makes them absolute, and returns their window.
    ///
    /// # Errors
    /// [`InvalidRange`] if the window is reversed, or if `since` has an offset on a stream without event time.
    pub fn bind(
        &mut self,
        column: Option<&EventTimeColumn>,
        has_offset: bool,
        now_us: i64,
    ) -> Result<Option<EventTimeWindow>, InvalidRange> {
        let since_ns = self.since().map(|since| since.resolve_ns(now_us));
        let until_ns = self.until.map(|until| until.resolve_ns(now_us));
        let Some(column) = column.filter(|_| since_ns.or(until_ns).is_some()) else {
            return if has_offset && since_ns.is_some() { Err(InvalidRange::SeveralStarts) } else { Ok(None) };
        };
        if since_ns.zip(until_ns).is_some_and(|(since_ns, until_ns)| since_ns > until_ns) {
            return Err(InvalidRange::Reversed);
        }
        self.start = since_ns.map(TimeBound::from_nanos).map(RangeStart::Since).or(self.start);
        self.until = until_ns.map(TimeBound::from_nanos);
        Ok(Some(EventTimeWindow { column: column.clone(), since_ns, until_ns }))
    }

    /// Whether none of the parameters is given.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the parameters as `name=value` texts, which need no percent-encoding.
    pub fn query(&self) -> impl Iterator<Item = String> + use<> {
        let start = self.start.map(|start| match start {
            RangeStart::Since(time) => format!("since={time}"),
            RangeStart::Last(rows) => format!("last={rows}"),
            RangeStart::Snapshot => "snapshot=latest".to_owned(),
        });
        start.into_iter().chain(self.until.map(|time| format!("until={time}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(query: &str) -> Result<RangeParams, InvalidRange> {
        let get = |name: &str| query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
        RangeParams::parse(get, query.contains("offset"))
    }

    #[test]
    fn valid_parameters_survive_printing() {
        for query in ["", "since=5us&until=2025-03-04T05:06:07.000000Z", "last=0", "snapshot=latest", "until=0us"] {
            assert_eq!(parse(query).unwrap().query().collect::<Vec<_>>().join("&"), query);
        }
    }

    #[test]
    fn invalid_values_and_conflicts_are_refused() {
        for (query, error) in [
            ("since=yesterday", InvalidRange::Time("since")),
            ("until=", InvalidRange::Time("until")),
            ("last=-1", InvalidRange::Last),
            ("snapshot=all", InvalidRange::Snapshot),
            ("since=5m&last=1", InvalidRange::SeveralStarts),
            ("offset=1&snapshot=latest", InvalidRange::SeveralStarts),
            ("snapshot=latest&until=5m", InvalidRange::SnapshotUntil),
        ] {
            assert_eq!(parse(query), Err(error), "{query}");
        }
    }
}
