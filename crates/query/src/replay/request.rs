//! The request for a merged replay.

use std::str::FromStr;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use streamcast_proto::TimeBound;

use crate::error::QueryError;
use crate::source::StreamSnapshot;

/// The time of a row whose event time is null. Such rows come first.
pub(super) const NO_TIME: i64 = i64::MIN;

/// The streams and the range of a merged replay.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct MergedReplay {
    pub(super) streams: Vec<ReplayedStream>,
    pub(super) since: Option<String>,
    pub(super) until: Option<String>,
    /// The cursor of the last row that the client has.
    pub(super) after: Option<String>,
    /// Whether the client resumes a response that lacks the end marker.
    #[serde(default)]
    pub(crate) may_stop_early: bool,
}

/// The rows of one stream, or of those that match a pattern. A response begins with these, as they were applied.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct ReplayedStream {
    pub(super) stream: String,
    /// A filter, or its JSON text.
    #[serde(rename = "where")]
    pub(super) filter: Option<Value>,
    pub(super) columns: Option<Vec<String>>,
    /// The offset below which rows are read; the stream's end by default.
    pub(super) end_offset: Option<i64>,
    /// The generation of the stream to which `end_offset` refers.
    pub(super) generation: Option<String>,
    /// The number of erased offsets below `end_offset` when that was resolved.
    pub(super) erased: Option<i64>,
    /// A change of the filter's keys, or its JSON text.
    #[serde(default, skip_serializing)]
    pub(super) change: Option<Value>,
}

impl ReplayedStream {
    /// Resolves and returns the end offset. If rows were erased since the last response, it moves to the stream's end,
    /// because their replacements lie there.
    pub(super) fn resolve_end(&mut self, snapshot: &StreamSnapshot, generation: String) -> Result<i64, QueryError> {
        if self.generation.replace(generation.clone()).is_some_and(|earlier| earlier != generation) {
            return Err(QueryError::Invalid(format!(
                "stream {:?} was recreated or rebuilt during the replay",
                self.stream
            )));
        }
        let erased_below =
            |end: i64| snapshot.erased.iter().map(|range| range.end.min(end) - range.start.min(end)).sum();
        let end = self.end_offset.filter(|end| self.erased.is_none_or(|erased| erased == erased_below(*end)));
        let end = end.unwrap_or(snapshot.offsets.end);
        (self.end_offset, self.erased) = (Some(end), Some(erased_below(end)));
        Ok(end)
    }
}

/// Returns the JSON text that a member holds or is.
pub(super) fn json_text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Resolves `since` or `until` to nanoseconds since the Unix epoch.
pub(super) fn parse_bound(text: Option<&str>, now_us: i64) -> Result<Option<i64>, QueryError> {
    let bound = text.map(TimeBound::from_str).transpose().map_err(|error| QueryError::Invalid(error.to_string()))?;
    Ok(bound.map(|bound| bound.resolve_ns(now_us).clamp((NO_TIME + 1).into(), i64::MAX.into()) as i64))
}

/// The place of a row in a merged replay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ReplayCursor {
    pub(super) time_ns: i64,
    pub(super) stream: String,
    pub(super) offset: i64,
}

impl FromStr for ReplayCursor {
    type Err = QueryError;

    /// Parses `TIME/STREAM/OFFSET`.
    fn from_str(text: &str) -> Result<Self, QueryError> {
        let parsed = text.split_once('/').and_then(|(time, rest)| {
            let (stream, offset) = rest.rsplit_once('/')?;
            let time_ns = if time == "null" { NO_TIME } else { time.parse().ok()? };
            Some(Self { time_ns, stream: stream.to_owned(), offset: offset.parse().ok()? })
        });
        parsed.ok_or_else(|| QueryError::Invalid("after must be TIME/STREAM/OFFSET, from a row of a replay".to_owned()))
    }
}
