//! Decoding of close frames from the broker (docs/reference/protocol.md#close-codes).
//!
//! Every detail is optional here, because the encoder drops the fields that do not fit in a close frame.

use serde_json::{Map, Value};

use super::code;
use crate::json;

/// A WebSocket close frame received from the broker.
#[derive(Debug, Clone, PartialEq, thiserror::Error, miette::Diagnostic)]
#[error("{kind}")]
#[diagnostic(forward(kind))]
pub struct ReceivedCloseFrame {
    /// WebSocket close code.
    pub code: u16,
    /// Unparsed reason text of the WebSocket close frame.
    pub reason: String,
    /// Cause of the disconnect, decoded from the WebSocket close code and reason text.
    pub kind: DecodedCloseReason,
}

/// Decoded meaning of a close frame from the broker.
#[derive(Debug, Clone, PartialEq, thiserror::Error, miette::Diagnostic)]
pub enum DecodedCloseReason {
    /// 1000 or 1001: the broker or the stream is shutting down. Holds the reason text.
    #[error("the broker closed the connection{}", reason_suffix(.0))]
    #[diagnostic(code(broker_going_away))]
    GoingAway(String),
    /// 4400: the request is invalid. Holds the broker's explanation.
    #[error("the broker rejected the request: {0}")]
    #[diagnostic(code(request_rejected))]
    BadRequest(String),
    /// 4403: the client of a multiplexed connection may not read the stream.
    #[error("access to the stream is denied")]
    #[diagnostic(
        code(subscription_forbidden),
        help("Grant `data.read` on this stream to the principal in the broker's policy.")
    )]
    AccessDenied,
    /// 4404: the stream does not exist or is stopped. Holds the names of the served streams, if the broker listed them.
    #[error("no such stream{}", served_streams_suffix(.0))]
    #[diagnostic(code(no_such_stream), help("Check the stream name in the URL, and that the stream is not stopped."))]
    NoSuchStream(Vec<String>),
    /// 4409: a newer connection claimed the same publisher id.
    #[error("a newer connection claimed the same publisher id")]
    #[diagnostic(code(publisher_superseded), help("Give each concurrent publisher its own id."))]
    Superseded,
    /// 4409: the publisher id belongs to another principal.
    #[error("the publisher id belongs to another principal")]
    #[diagnostic(code(publisher_owned), help("Use another id, or release this one with the `publishers` command."))]
    PublisherOwned,
    /// 4410: the stream is retired and accepts no publishers.
    #[error("the stream is retired and read-only")]
    #[diagnostic(code(publish_to_retired_stream))]
    Retired {
        /// Time of retirement, in microseconds since the Unix epoch.
        at: Option<i64>,
        /// Offset after the stream's last row.
        end_offset: Option<u64>,
    },
    /// 4412: exactly-once publishing is not enabled for the stream.
    #[error("exactly-once is not enabled for the stream")]
    #[diagnostic(
        code(exactly_once_unavailable),
        help("Publish without a publisher id, or declare the stream with `exactly_once`.")
    )]
    ExactlyOnceUnavailable,
    /// 4416: the requested offset cannot be replayed.
    #[error("{0}")]
    #[diagnostic(transparent)]
    NotReplayable(NotReplayableReason),
    /// 4429: the subscriber fell too far behind. Holds the stream's `max_backlog`, in frames.
    #[error("the subscriber's backlog exceeded {} frames", number(.0))]
    #[diagnostic(
        code(subscriber_too_slow),
        help("Consume faster, filter or conflate the subscription, or raise the stream's `max_backlog`.")
    )]
    TooSlow(Option<u64>),
    /// 1009: a frame exceeds the broker's size limit.
    #[error("frame of {} bytes exceeds the broker's limit of {} bytes", number(.size), number(.limit))]
    #[diagnostic(
        code(frame_too_big),
        help("Send smaller frames, or raise the broker's `max_message_bytes` and `transport_max_bytes`.")
    )]
    TooBig {
        /// Size of the frame, in bytes.
        size: Option<u64>,
        /// The broker's size limit, in bytes.
        limit: Option<u64>,
    },
    /// A close code without a more specific variant.
    #[error("the broker closed the connection with code {code}{}", reason_suffix(.reason))]
    #[diagnostic(
        code(connection_closed),
        help("See docs/reference/protocol.md#close-codes for the meaning of the code.")
    )]
    Other {
        /// WebSocket close code.
        code: u16,
        /// Unparsed reason text of the WebSocket close frame.
        reason: String,
    },
}

/// Reason that the broker gave for refusing a replay (docs/reference/protocol.md#replay).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, miette::Diagnostic)]
pub enum NotReplayableReason {
    /// The replay was refused because the stream is live-only and stores no rows.
    #[error("the stream is live-only and cannot be replayed")]
    #[diagnostic(
        code(replay_not_durable),
        help("Subscribe without an offset, or declare the stream with `durable = true`.")
    )]
    NotDurable,
    /// The replay was refused because the requested offset is beyond the end of the stream.
    #[error("offset {} is beyond the end of the stream at {}", number(.offset), number(.end_offset))]
    #[diagnostic(code(replay_offset_ahead))]
    Ahead {
        /// Offset that the subscriber requested.
        offset: Option<u64>,
        /// The stream's frontier: the offset after its last row.
        end_offset: Option<u64>,
    },
    /// The replay was refused because it would have more rows than the stream's `max_replay` limit.
    #[error("offset {} is {} rows behind, the replay limit is {}", number(.offset), number(.behind), number(.max_replay))]
    #[diagnostic(
        code(replay_too_old),
        help("Raise the stream's `max_replay`, or read the older rows with `GET /v1/streams/NAME/entries`.")
    )]
    TooOld {
        /// Offset that the subscriber requested.
        offset: Option<u64>,
        /// Number of rows that the refused replay would have had.
        behind: Option<u64>,
        /// The stream's replay limit, in rows.
        max_replay: Option<u64>,
    },
    /// The replay was refused because the row at the requested offset is no longer available.
    #[error("offset {} is no longer available, the earliest is {}", number(.offset), number(.earliest))]
    #[diagnostic(
        code(replay_evicted),
        help(
            "The missing rows are in the stream's tables, unless retention removed them or a restore skipped \
             their offsets. To continue without them, subscribe at the earliest offset with a new cursor file."
        )
    )]
    Evicted {
        /// Offset that the subscriber requested.
        offset: Option<u64>,
        /// Lowest offset from which a replay is possible.
        earliest: Option<u64>,
    },
    /// The broker refused the replay for a reason that this client does not recognize.
    #[error("the offset cannot be replayed: {0}")]
    #[diagnostic(code(replay_refused))]
    Other(String),
}

impl ReceivedCloseFrame {
    /// Decodes a close code and its reason. A malformed reason only loses the details.
    #[must_use]
    pub fn new(code: u16, reason: &str) -> Self {
        let fields: Map<String, Value> = json::deserialize(reason).unwrap_or_default();
        let text = |key: &str| fields.get(key).and_then(Value::as_str).map(str::to_owned);
        let count = |key: &str| fields.get(key).and_then(Value::as_u64);
        let kind = match code {
            code::NORMAL | code::GOING_AWAY => DecodedCloseReason::GoingAway(reason.to_owned()),
            code::TOO_BIG => DecodedCloseReason::TooBig { size: count("size"), limit: count("limit") },
            code::BAD_REQUEST => {
                DecodedCloseReason::BadRequest(text("detail").unwrap_or_else(|| "no detail given".to_owned()))
            }
            code::ACCESS_DENIED => DecodedCloseReason::AccessDenied,
            code::NO_SUCH_STREAM => DecodedCloseReason::NoSuchStream(served_streams(&fields)),
            code::SUPERSEDED if text("error").as_deref() == Some("publisher_owned") => {
                DecodedCloseReason::PublisherOwned
            }
            code::SUPERSEDED => DecodedCloseReason::Superseded,
            code::STREAM_RETIRED => DecodedCloseReason::Retired {
                at: fields.get("at").and_then(Value::as_i64),
                end_offset: count("end_offset"),
            },
            code::EXACTLY_ONCE_UNAVAILABLE => DecodedCloseReason::ExactlyOnceUnavailable,
            code::NOT_REPLAYABLE => DecodedCloseReason::NotReplayable(match text("why").as_deref() {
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
            code::TOO_SLOW => DecodedCloseReason::TooSlow(count("backlog")),
            code => DecodedCloseReason::Other { code, reason: reason.to_owned() },
        };
        Self { code, reason: reason.to_owned(), kind }
    }

    /// Returns whether reconnecting can succeed, which is not the case if the broker refused the request itself.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match &self.kind {
            DecodedCloseReason::GoingAway(_) | DecodedCloseReason::TooSlow(_) => true,
            // Standard WebSocket close codes are retryable, except 1008, which the broker uses for "forbidden". Code
            // 4401 (credentials expired) is retryable too, because the next connection may have fresh credentials.
            DecodedCloseReason::Other { code, .. } => {
                *code == code::CREDENTIALS_EXPIRED || (*code < 4000 && *code != code::FORBIDDEN)
            }
            DecodedCloseReason::BadRequest(_)
            | DecodedCloseReason::AccessDenied
            | DecodedCloseReason::NoSuchStream(_)
            | DecodedCloseReason::Superseded
            | DecodedCloseReason::PublisherOwned
            | DecodedCloseReason::Retired { .. }
            | DecodedCloseReason::ExactlyOnceUnavailable
            | DecodedCloseReason::NotReplayable(_)
            | DecodedCloseReason::TooBig { .. } => false,
        }
    }
}

fn served_streams(fields: &Map<String, Value>) -> Vec<String> {
    let list = fields.get("serves").and_then(Value::as_array);
    list.into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
}

fn served_streams_suffix(names: &[String]) -> String {
    if names.is_empty() { String::new() } else { format!(" (the broker serves {})", names.join(", ")) }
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
    use crate::{OffsetQueryParam, WebSocketCloseReason};

    #[test]
    fn decodes_close_codes_and_reasons() {
        let table: &[(u16, &str, DecodedCloseReason, bool)] = &[
            (1000, "", DecodedCloseReason::GoingAway(String::new()), true),
            (1001, "stream stopping", DecodedCloseReason::GoingAway("stream stopping".into()), true),
            (1008, "forbidden", DecodedCloseReason::Other { code: 1008, reason: "forbidden".into() }, false),
            (4401, "x", DecodedCloseReason::Other { code: 4401, reason: "x".into() }, true),
            (1011, "x", DecodedCloseReason::Other { code: 1011, reason: "x".into() }, true),
            (1012, "", DecodedCloseReason::Other { code: 1012, reason: String::new() }, true),
            (4400, r#"{"error":"bad_request","detail":"d"}"#, DecodedCloseReason::BadRequest("d".into()), false),
            (4400, "rubbish", DecodedCloseReason::BadRequest("no detail given".into()), false),
            (
                4404,
                r#"{"error":"no_such_stream","serves":["a","b"]}"#,
                DecodedCloseReason::NoSuchStream(vec!["a".into(), "b".into()]),
                false,
            ),
            (4409, "{}", DecodedCloseReason::Superseded, false),
            (4409, r#"{"error":"publisher_owned"}"#, DecodedCloseReason::PublisherOwned, false),
            (
                4410,
                r#"{"at":5,"end_offset":6}"#,
                DecodedCloseReason::Retired { at: Some(5), end_offset: Some(6) },
                false,
            ),
            (4412, "", DecodedCloseReason::ExactlyOnceUnavailable, false),
            (
                4416,
                r#"{"error":"not_replayable","why":"too_old","offset":1,"behind":4,"max_replay":3}"#,
                DecodedCloseReason::NotReplayable(NotReplayableReason::TooOld {
                    offset: Some(1),
                    behind: Some(4),
                    max_replay: Some(3),
                }),
                false,
            ),
            (
                4416,
                r#"{"why":"evicted","offset":1,"earliest":11}"#,
                DecodedCloseReason::NotReplayable(NotReplayableReason::Evicted { offset: Some(1), earliest: Some(11) }),
                false,
            ),
            (
                4416,
                r#"{"why":"ahead","offset":"x"}"#,
                DecodedCloseReason::NotReplayable(NotReplayableReason::Ahead { offset: None, end_offset: None }),
                false,
            ),
            (4416, "", DecodedCloseReason::NotReplayable(NotReplayableReason::Other("no reason given".into())), false),
            (4429, r#"{"error":"too_slow","backlog":4}"#, DecodedCloseReason::TooSlow(Some(4)), true),
            (
                1009,
                r#"{"error":"too_big","size":208,"limit":200}"#,
                DecodedCloseReason::TooBig { size: Some(208), limit: Some(200) },
                false,
            ),
            (4999, "new", DecodedCloseReason::Other { code: 4999, reason: "new".into() }, false),
        ];
        for (code, reason, kind, retryable) in table {
            let closed = ReceivedCloseFrame::new(*code, reason);
            assert_eq!((&closed.kind, closed.is_retryable()), (kind, *retryable), "{code} {reason}");
            assert!(!closed.to_string().is_empty());
        }
    }

    #[test]
    fn encoded_reasons_decode() {
        use NotReplayableReason as Replay;
        let replay = DecodedCloseReason::NotReplayable;
        for (reason, kind) in [
            (WebSocketCloseReason::BadRequest { detail: "d".into() }, DecodedCloseReason::BadRequest("d".into())),
            (
                WebSocketCloseReason::NoSuchStream { serves: Some(vec!["a".into()]) },
                DecodedCloseReason::NoSuchStream(vec!["a".into()]),
            ),
            (WebSocketCloseReason::Superseded, DecodedCloseReason::Superseded),
            (
                WebSocketCloseReason::StreamRetired { at_us: 5, end_offset: 6 },
                DecodedCloseReason::Retired { at: Some(5), end_offset: Some(6) },
            ),
            (WebSocketCloseReason::ExactlyOnceUnavailable, DecodedCloseReason::ExactlyOnceUnavailable),
            (WebSocketCloseReason::NotDurable, replay(Replay::NotDurable)),
            (
                WebSocketCloseReason::Ahead { offset: OffsetQueryParam::At(7), end_offset: 6 },
                replay(Replay::Ahead { offset: Some(7), end_offset: Some(6) }),
            ),
            (
                WebSocketCloseReason::TooOld { offset: 1, behind: 4, max_replay: 3 },
                replay(Replay::TooOld { offset: Some(1), behind: Some(4), max_replay: Some(3) }),
            ),
            (
                WebSocketCloseReason::Evicted { offset: 1, earliest: 9 },
                replay(Replay::Evicted { offset: Some(1), earliest: Some(9) }),
            ),
            (WebSocketCloseReason::TooSlow { backlog: 4 }, DecodedCloseReason::TooSlow(Some(4))),
            (
                WebSocketCloseReason::TooBig { size: 2, limit: 1, stream: "s".into() },
                DecodedCloseReason::TooBig { size: Some(2), limit: Some(1) },
            ),
            (WebSocketCloseReason::FrameTooLarge, DecodedCloseReason::TooBig { size: None, limit: None }),
        ] {
            assert_eq!(ReceivedCloseFrame::new(reason.code(), &reason.reason()).kind, kind);
        }
    }
}
