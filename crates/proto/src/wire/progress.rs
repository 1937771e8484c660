//! The progress message, which a subscriber requests with `progress` (docs/reference/protocol.md#progress).

use serde::{Deserialize, Serialize};

use super::error::FrameDecodeError;
use crate::json;

/// The state of a stream that its rows do not show. The message may overtake rows.
///
/// ```
/// use streamcast_proto::StreamProgress;
///
/// let progress = StreamProgress { end_offset: Some(9), rows_end: Some(7), ..StreamProgress::default() };
/// assert_eq!(StreamProgress::parse(&progress.encode()), Ok(progress));
/// assert_eq!([6, 7, 9].map(|next| progress.skip_empty_offsets(next)), [6, 9, 9]);
/// ```
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamProgress {
    /// The stream's frontier; `None` for a live-only stream.
    pub end_offset: Option<i64>,
    /// The offsets from this one to the frontier have no rows.
    pub rows_end: Option<i64>,
    /// First offset of the current log, if the stream has been migrated.
    pub log_start: Option<i64>,
    /// Offset from which all rows fit the current schema, if earlier rows may not.
    pub schema_start: Option<i64>,
    /// Offset below which the rows have expired; `None` for a live-only stream.
    pub retention_floor: Option<i64>,
    /// Time since the sender last heard from the stream's origin, in microseconds; 0 on the origin.
    pub silence_us: u64,
    /// Start and end offset of a backfill whose rows follow.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backfill: Option<(i64, i64)>,
}

#[derive(Serialize, Deserialize)]
struct ProgressMessage {
    progress: StreamProgress,
}

impl StreamProgress {
    /// Returns the message's text.
    #[must_use]
    pub fn encode(self) -> String {
        // Serializing integers cannot fail.
        serde_json::to_string(&ProgressMessage { progress: self }).unwrap_or_default()
    }

    /// Parses a message.
    ///
    /// # Errors
    /// [`FrameDecodeError`] if it is not a progress message.
    pub fn parse(message: &str) -> Result<Self, FrameDecodeError> {
        let parsed: Result<ProgressMessage, _> = json::deserialize(message);
        parsed.map(|it| it.progress).map_err(|error| FrameDecodeError::new("progress message", error.to_string()))
    }

    /// Returns the lowest offset that can still have a row, for a subscriber that has all rows below `next`.
    #[must_use]
    pub fn skip_empty_offsets(&self, next: i64) -> i64 {
        match self.rows_end.zip(self.end_offset) {
            Some((rows_end, end_offset)) if rows_end <= next => next.max(end_offset),
            _ => next,
        }
    }
}
