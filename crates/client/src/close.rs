//! Decoding of close frames from the broker (docs/reference/protocol.md#close-codes).

use serde_json::{Map, Value};
use streamcast_proto::json;

/// A WebSocket close frame received from the broker.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[error("{kind}")]
pub struct ReceivedClose {
    /// WebSocket close code.
    pub code: u16,
    /// Reason text, as received.
    pub reason: String,
    /// Decoded meaning of the code and reason.
    pub kind: CloseKind,
}

/// Decoded meaning of a close frame from the broker.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum CloseKind {
    /// 1000 or 1001: the broker or the stream is shutting down. Holds the reason text.
    #[error("the broker ended the connection{}", reason_suffix(.0))]
    GoingAway(String),
    /// 4400: the request is invalid. Holds the broker's explanation.
    #[error("the broker refused the request: {0}")]
    BadRequest(String),
    /// 4404: the stream does not exist or is stopped. Holds the names of the served streams, if the broker listed them.
    #[error("there is no such stream{}", serves(.0))]
    NoSuchStream(Vec<String>),
    /// 4409: a newer connection claimed the same publisher id.
    #[error("another connection publishes under the same id; only the newest may")]
    Superseded,
    /// 4410: the stream is retired and accepts no publishers.
    #[error("the stream is retired: it can be read, not written")]
    Retired {
        /// Time of retirement, in microseconds since the Unix epoch.
        at: Option<i64>,
        /// Offset after the stream's last row.
        end_offset: Option<u64>,
    },
    /// 4412: exactly-once publishing is not enabled for the stream.
    #[error("this stream takes no numbered rows; publish without an id, or declare it exactly_once")]
    ExactlyOnceUnavailable,
    /// 4416: the requested offset cannot be replayed.
    #[error("{0}")]
    NotReplayable(NotReplayableReason),
    /// 4429: the subscriber fell too far behind. Holds the stream's `max_backlog`, in frames.
    #[error("fell too far behind: the broker keeps {} frames for a subscriber", number(.0))]
    TooSlow(Option<u64>),
    /// 1009: a frame exceeds the broker's size limit.
    #[error("a frame is too large: {} bytes of at most {}", number(.size), number(.limit))]
    TooBig {
        /// Size of the frame, in bytes.
        size: Option<u64>,
        /// The broker's size limit, in bytes.
        limit: Option<u64>,
    },
    /// A close code without a more specific variant.
    #[error("the connection was closed with code {code}{}", reason_suffix(.reason))]
    Other {
        /// WebSocket close code.
        code: u16,
        /// Reason text, as received.
        reason: String,
    },
}

/// Reason that the broker gave for refusing a replay (docs/reference/protocol.md#replay).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotReplayableReason {
    /// The stream is live-only and stores no rows.
    #[error("the stream keeps no rows; subscribe without an offset, or declare it with durable = true")]
    NotDurable,
    /// The requested offset is above the stream's frontier.
    #[error("offset {} lies beyond the end of the stream, {}", number(.offset), number(.end_offset))]
    Ahead {
        /// Offset that the subscriber requested.
        offset: Option<u64>,
        /// The stream's frontier.
        end_offset: Option<u64>,
    },
    /// The replay would exceed the stream's `max_replay`.
    #[error(
        "offset {} is {} rows back; the stream replays at most {}: raise its max_replay, or read what is older over HTTP, GET \
         /v1/streams/NAME/entries", number(.offset), number(.behind), number(.max_replay)
    )]
    TooOld {
        /// Offset that the subscriber requested.
        offset: Option<u64>,
        /// Number of rows between the requested offset and the frontier.
        behind: Option<u64>,
        /// The stream's replay limit, in rows.
        max_replay: Option<u64>,
    },
    /// The row at the requested offset is no longer available for replay.
    #[error(
        "offset {} is no longer in the broker's log, which goes on at {start}. Rows between are in the stream's tables, unless \
         retention took them or a restore left their offsets out; to go on without them ask for offset {start}, with a new cursor if there is one",
        number(.offset),
        start = number(.earliest)
    )]
    Evicted {
        /// Offset that the subscriber requested.
        offset: Option<u64>,
        /// Lowest offset from which a replay is possible.
        earliest: Option<u64>,
    },
    /// A reason that this client does not know.
    #[error("the offset cannot be served ({0})")]
    Other(String),
}

impl ReceivedClose {
    /// Decodes a close code and its reason. The code alone selects the kind; a malformed reason only loses the details.
    #[must_use]
    pub fn new(code: u16, reason: &str) -> Self {
        let fields: Map<String, Value> = json::deserialize(reason).unwrap_or_default();
        let text = |key: &str| fields.get(key).and_then(Value::as_str).map(str::to_owned);
        let count = |key: &str| fields.get(key).and_then(Value::as_u64);
        let kind = match code {
            1000 | 1001 => CloseKind::GoingAway(reason.to_owned()),
            1009 => CloseKind::TooBig { size: count("size"), limit: count("limit") },
            4400 => CloseKind::BadRequest(text("detail").unwrap_or_else(|| "no detail given".to_owned())),
            4404 => CloseKind::NoSuchStream(names(&fields)),
            4409 => CloseKind::Superseded,
            4410 => {
                CloseKind::Retired { at: fields.get("at").and_then(Value::as_i64), end_offset: count("end_offset") }
            }
            4412 => CloseKind::ExactlyOnceUnavailable,
            4416 => CloseKind::NotReplayable(match text("why").as_deref() {
                Some("not_durable") => NotReplayableReason::NotDurable,
                Some("ahead") => {
                    NotReplayableReason::Ahead { offset: count("offset"), end_offset: count("end_offset") }
                }
                Some("too_old") => NotReplayableReason::TooOld {
                    offset: count("offset"),
                    behind: count("behind"),
                    max_replay: count("max_replay"),
                },
                Some("evicted") => {
                    NotReplayableReason::Evicted { offset: count("offset"), earliest: count("earliest") }
                }
                other => NotReplayableReason::Other(other.unwrap_or("no reason given").to_owned()),
            }),
            4429 => CloseKind::TooSlow(count("backlog")),
            code => CloseKind::Other { code, reason: reason.to_owned() },
        };
        Self { code, reason: reason.to_owned(), kind }
    }

    /// Returns whether reconnecting can succeed, which is not the case if the broker refused the request itself.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match &self.kind {
            CloseKind::GoingAway(_) | CloseKind::TooSlow(_) => true,
            // The broker uses 1008 for "forbidden"; the other RFC 6455 codes indicate transient failures. After 4401
            // the next connection may have fresh credentials.
            CloseKind::Other { code, .. } => *code == 4401 || (*code < 4000 && *code != 1008),
            CloseKind::BadRequest(_)
            | CloseKind::NoSuchStream(_)
            | CloseKind::Superseded
            | CloseKind::Retired { .. }
            | CloseKind::ExactlyOnceUnavailable
            | CloseKind::NotReplayable(_)
            | CloseKind::TooBig { .. } => false,
        }
    }
}

fn names(fields: &Map<String, Value>) -> Vec<String> {
    let list = fields.get("serves").and_then(Value::as_array);
    list.into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
}

fn serves(names: &[String]) -> String {
    if names.is_empty() { ", or it is stopped".to_owned() } else { format!("; the broker serves {}", names.join(", ")) }
}

fn reason_suffix(reason: &str) -> String {
    if reason.is_empty() { String::new() } else { format!(": {reason}") }
}

fn number(value: &Option<u64>) -> String {
    value.map_or_else(|| "?".to_owned(), |value| value.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_close_codes_and_reasons() {
        let table: &[(u16, &str, CloseKind, bool)] = &[
            (1000, "", CloseKind::GoingAway(String::new()), true),
            (1001, "stream stopping", CloseKind::GoingAway("stream stopping".into()), true),
            (1008, "forbidden", CloseKind::Other { code: 1008, reason: "forbidden".into() }, false),
            (4401, "x", CloseKind::Other { code: 4401, reason: "x".into() }, true),
            (1011, "x", CloseKind::Other { code: 1011, reason: "x".into() }, true),
            (1012, "", CloseKind::Other { code: 1012, reason: String::new() }, true),
            (4400, r#"{"error":"bad_request","detail":"d"}"#, CloseKind::BadRequest("d".into()), false),
            (4400, "rubbish", CloseKind::BadRequest("no detail given".into()), false),
            (
                4404,
                r#"{"error":"no_such_stream","serves":["a","b"]}"#,
                CloseKind::NoSuchStream(vec!["a".into(), "b".into()]),
                false,
            ),
            (4409, "{}", CloseKind::Superseded, false),
            (4410, r#"{"at":5,"end_offset":6}"#, CloseKind::Retired { at: Some(5), end_offset: Some(6) }, false),
            (4412, "", CloseKind::ExactlyOnceUnavailable, false),
            (
                4416,
                r#"{"error":"not_replayable","why":"too_old","offset":1,"behind":4,"max_replay":3}"#,
                CloseKind::NotReplayable(NotReplayableReason::TooOld {
                    offset: Some(1),
                    behind: Some(4),
                    max_replay: Some(3),
                }),
                false,
            ),
            (
                4416,
                r#"{"why":"evicted","offset":1,"earliest":11}"#,
                CloseKind::NotReplayable(NotReplayableReason::Evicted { offset: Some(1), earliest: Some(11) }),
                false,
            ),
            (
                4416,
                r#"{"why":"ahead","offset":"x"}"#,
                CloseKind::NotReplayable(NotReplayableReason::Ahead { offset: None, end_offset: None }),
                false,
            ),
            (4416, "", CloseKind::NotReplayable(NotReplayableReason::Other("no reason given".into())), false),
            (4429, r#"{"error":"too_slow","backlog":4}"#, CloseKind::TooSlow(Some(4)), true),
            (
                1009,
                r#"{"error":"too_big","size":208,"limit":200}"#,
                CloseKind::TooBig { size: Some(208), limit: Some(200) },
                false,
            ),
            (4999, "new", CloseKind::Other { code: 4999, reason: "new".into() }, false),
        ];
        for (code, reason, kind, retryable) in table {
            let closed = ReceivedClose::new(*code, reason);
            assert_eq!((&closed.kind, closed.is_retryable()), (kind, *retryable), "{code} {reason}");
            assert!(!closed.to_string().is_empty());
        }
    }
}
