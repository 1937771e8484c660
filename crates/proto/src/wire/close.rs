//! WebSocket close codes and reasons (docs/reference/protocol.md#close-codes).
//!
//! The broker encodes a [`WebSocketCloseReason`], and clients decode it into a [`ReceivedCloseFrame`](decode::ReceivedCloseFrame).

pub(crate) mod decode;

use super::target::OffsetQueryParam;
use crate::json::{push_i64, push_string};
use crate::websocket::frame::push_close_frame;

/// WebSocket close codes of the protocol. Codes below 4000 are those of RFC 6455 section 7.4.
mod code {
    pub(super) const NORMAL: u16 = 1000;
    pub(super) const GOING_AWAY: u16 = 1001;
    pub(super) const PROTOCOL_ERROR: u16 = 1002;
    pub(super) const INVALID_UTF8: u16 = 1007;
    pub(super) const FORBIDDEN: u16 = 1008;
    pub(super) const TOO_BIG: u16 = 1009;
    pub(super) const INTERNAL_ERROR: u16 = 1011;
    pub(super) const TRY_AGAIN_LATER: u16 = 1013;
    pub(super) const BAD_REQUEST: u16 = 4400;
    pub(super) const CREDENTIALS_EXPIRED: u16 = 4401;
    pub(super) const ACCESS_DENIED: u16 = 4403;
    pub(super) const NO_SUCH_STREAM: u16 = 4404;
    pub(super) const SUPERSEDED: u16 = 4409;
    pub(super) const STREAM_RETIRED: u16 = 4410;
    pub(super) const EXACTLY_ONCE_UNAVAILABLE: u16 = 4412;
    pub(super) const NOT_REPLAYABLE: u16 = 4416;
    pub(super) const TOO_SLOW: u16 = 4429;
}

/// Maximum length of a close frame's reason, in bytes of UTF-8 (RFC 6455 section 5.5).
pub const MAX_CLOSE_REASON_BYTES: usize = 123;

/// The `detail` of a 4400 close reason is truncated to this many characters.
pub(crate) const MAX_CLOSE_DETAIL_CHARS: usize = 80;

/// Reason for which the broker closes a WebSocket connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WebSocketCloseReason {
    /// 4400: the request target or its filter is invalid.
    BadRequest {
        /// Explanation of why the request is invalid. It must not contain the word `publisher`, because clients take
        /// that word to mean that the broker lacks exactly-once support.
        detail: String,
    },
    /// 4401: the client's credentials expired or were revoked. The client may reconnect with new ones.
    CredentialsExpired,
    /// 4403: the client of a multiplexed connection may not read the stream.
    AccessDenied,
    /// 1000: the client has ended a subscription of a multiplexed connection.
    Unsubscribed,
    /// Close code 4404: the requested stream does not exist or is not active.
    NoSuchStream {
        /// Sorted names of the streams in the broker's configuration, as a hint to the client; `None` if streams are
        /// managed through the control API.
        serves: Option<Vec<String>>,
    },
    /// 4409: a newer connection claimed the same exactly-once publisher id.
    Superseded,
    /// 4409: the exactly-once publisher id belongs to another principal.
    PublisherOwned,
    /// 4410: the stream is retired and accepts no publishers.
    StreamRetired {
        /// Time of retirement, in microseconds since the Unix epoch.
        at_us: i64,
        /// Offset after the stream's last row.
        end_offset: i64,
    },
    /// 4412: exactly-once publishing is not enabled for the stream.
    ExactlyOnceUnavailable,
    /// 4416: a replay was requested from a live-only stream.
    NotDurable,
    /// 4416: the requested offset is above the frontier.
    Ahead {
        /// Offset that the subscriber requested.
        offset: OffsetQueryParam,
        /// The stream's frontier: the offset after its last row.
        end_offset: i64,
    },
    /// 4416: the replay would exceed the stream's `max_replay`.
    TooOld {
        /// Offset at which the refused replay would have started.
        offset: i64,
        /// Number of rows that the refused replay would have had.
        behind: i64,
        /// The stream's replay limit, in rows.
        max_replay: i64,
    },
    /// 4416: the row at the requested offset is no longer available for replay.
    Evicted {
        /// Offset that the subscriber requested.
        offset: i64,
        /// Lowest offset from which a replay is possible.
        earliest: i64,
    },
    /// 4429: the subscriber's backlog exceeded the stream's limit.
    TooSlow {
        /// The stream's `max_backlog`, in frames.
        backlog: u64,
    },
    /// 1000: all rows before the subscription's `until` time have been sent.
    UntilReached,
    /// 1013: a snapshot cannot be completed now, because rows were erased or memory is short.
    SnapshotInterrupted,
    /// 1001: the stream is being stopped.
    StreamStopping,
    /// 1001: an operator closed this connection.
    ClosedByOperator,
    /// 1002: the client violated the WebSocket protocol.
    ProtocolError,
    /// 1007: a text frame contained invalid UTF-8.
    InvalidUtf8,
    /// 1009: a publish frame exceeds the stream's message size limit.
    TooBig {
        /// Size of the publish frame, in bytes.
        size: u64,
        /// The stream's message size limit, in bytes.
        limit: u64,
        /// Name of the stream.
        stream: String,
    },
    /// 1009: a WebSocket frame exceeds the transport's size limit.
    FrameTooLarge,
    /// 1011: the broker hit an internal error.
    InternalError,
    /// 1013: a large message stalled halfway while other connections were waiting for its buffer memory.
    IncompleteMessage,
    /// 1013: the memory budget for filters is exhausted.
    FilterMemoryExhausted,
    /// 1013: the broker is at its connection limit, or cannot verify credentials at the moment.
    TryAgainLater,
    /// 1013: the client has reached one of its quotas.
    QuotaExceeded {
        /// Configuration key of the quota.
        quota: &'static str,
    },
    /// The connection needs the leader of a replicated broker, which is unreachable or has changed.
    LeaderUnavailable,
    /// 1013: a relay cannot get the stream's rows from upstream, or the stream has changed there.
    UpstreamUnavailable,
}

impl WebSocketCloseReason {
    /// Returns the WebSocket close code.
    #[must_use]
    pub fn code(&self) -> u16 {
        match self {
            WebSocketCloseReason::StreamStopping | WebSocketCloseReason::ClosedByOperator => code::GOING_AWAY,
            WebSocketCloseReason::UntilReached | WebSocketCloseReason::Unsubscribed => code::NORMAL,
            WebSocketCloseReason::AccessDenied => code::ACCESS_DENIED,
            WebSocketCloseReason::SnapshotInterrupted => code::TRY_AGAIN_LATER,
            WebSocketCloseReason::ProtocolError => code::PROTOCOL_ERROR,
            WebSocketCloseReason::InvalidUtf8 => code::INVALID_UTF8,
            WebSocketCloseReason::TooBig { .. } | WebSocketCloseReason::FrameTooLarge => code::TOO_BIG,
            WebSocketCloseReason::InternalError => code::INTERNAL_ERROR,
            WebSocketCloseReason::IncompleteMessage
            | WebSocketCloseReason::FilterMemoryExhausted
            | WebSocketCloseReason::LeaderUnavailable
            | WebSocketCloseReason::UpstreamUnavailable
            | WebSocketCloseReason::QuotaExceeded { .. }
            | WebSocketCloseReason::TryAgainLater => code::TRY_AGAIN_LATER,
            WebSocketCloseReason::BadRequest { .. } => code::BAD_REQUEST,
            WebSocketCloseReason::CredentialsExpired => code::CREDENTIALS_EXPIRED,
            WebSocketCloseReason::NoSuchStream { .. } => code::NO_SUCH_STREAM,
            WebSocketCloseReason::Superseded | WebSocketCloseReason::PublisherOwned => code::SUPERSEDED,
            WebSocketCloseReason::StreamRetired { .. } => code::STREAM_RETIRED,
            WebSocketCloseReason::ExactlyOnceUnavailable => code::EXACTLY_ONCE_UNAVAILABLE,
            WebSocketCloseReason::NotDurable
            | WebSocketCloseReason::Ahead { .. }
            | WebSocketCloseReason::TooOld { .. }
            | WebSocketCloseReason::Evicted { .. } => code::NOT_REPLAYABLE,
            WebSocketCloseReason::TooSlow { .. } => code::TOO_SLOW,
        }
    }

    /// Encodes the complete WebSocket close frame.
    #[must_use]
    pub fn frame(&self) -> Vec<u8> {
        let mut frame = Vec::new();
        push_close_frame(&mut frame, self.code(), &self.reason());
        frame
    }

    /// Returns the reason text, at most [`MAX_CLOSE_REASON_BYTES`] long.
    #[must_use]
    pub fn reason(&self) -> String {
        match self {
            WebSocketCloseReason::BadRequest { detail } => {
                let detail: String = detail.chars().take(MAX_CLOSE_DETAIL_CHARS).collect();
                reason_json("bad_request", &[("detail", CloseReasonJsonValue::Text(&detail))])
            }
            WebSocketCloseReason::NoSuchStream { serves: Some(names) } => {
                reason_json("no_such_stream", &[("serves", CloseReasonJsonValue::Names(names))])
            }
            WebSocketCloseReason::NoSuchStream { serves: None } => reason_json("no_such_stream", &[]),
            WebSocketCloseReason::CredentialsExpired => reason_json("credentials_expired", &[]),
            WebSocketCloseReason::AccessDenied => reason_json("forbidden", &[]),
            WebSocketCloseReason::Unsubscribed => "unsubscribed".to_owned(),
            WebSocketCloseReason::Superseded => reason_json("superseded", &[]),
            WebSocketCloseReason::PublisherOwned => reason_json("publisher_owned", &[]),
            WebSocketCloseReason::StreamRetired { at_us, end_offset } => reason_json(
                "stream_retired",
                &[("at", CloseReasonJsonValue::Int(*at_us)), ("end_offset", CloseReasonJsonValue::Int(*end_offset))],
            ),
            WebSocketCloseReason::ExactlyOnceUnavailable => {
                reason_json("exactly_once_unavailable", &[("why", CloseReasonJsonValue::Text("stream"))])
            }
            WebSocketCloseReason::NotDurable => {
                reason_json("not_replayable", &[("why", CloseReasonJsonValue::Text("not_durable"))])
            }
            WebSocketCloseReason::Ahead { offset, end_offset } => reason_json(
                "not_replayable",
                &[
                    ("why", CloseReasonJsonValue::Text("ahead")),
                    ("offset", CloseReasonJsonValue::Offset(offset)),
                    ("end_offset", CloseReasonJsonValue::Int(*end_offset)),
                ],
            ),
            WebSocketCloseReason::TooOld { offset, behind, max_replay } => reason_json(
                "not_replayable",
                &[
                    ("why", CloseReasonJsonValue::Text("too_old")),
                    ("offset", CloseReasonJsonValue::Int(*offset)),
                    ("behind", CloseReasonJsonValue::Int(*behind)),
                    ("max_replay", CloseReasonJsonValue::Int(*max_replay)),
                ],
            ),
            WebSocketCloseReason::Evicted { offset, earliest } => reason_json(
                "not_replayable",
                &[
                    ("why", CloseReasonJsonValue::Text("evicted")),
                    ("offset", CloseReasonJsonValue::Int(*offset)),
                    ("earliest", CloseReasonJsonValue::Int(*earliest)),
                ],
            ),
            WebSocketCloseReason::TooSlow { backlog } => {
                reason_json("too_slow", &[("backlog", CloseReasonJsonValue::Size(*backlog))])
            }
            WebSocketCloseReason::TooBig { size, limit, stream } => reason_json(
                "too_big",
                &[
                    ("size", CloseReasonJsonValue::Size(*size)),
                    ("limit", CloseReasonJsonValue::Size(*limit)),
                    ("stream", CloseReasonJsonValue::Text(stream)),
                ],
            ),
            WebSocketCloseReason::QuotaExceeded { quota } => {
                reason_json("quota_exceeded", &[("quota", CloseReasonJsonValue::Text(quota))])
            }
            WebSocketCloseReason::InternalError => "stream unavailable".to_owned(),
            WebSocketCloseReason::IncompleteMessage => "incomplete message stalled under memory pressure".to_owned(),
            WebSocketCloseReason::FilterMemoryExhausted => {
                "filter memory exhausted; retry later or use a smaller filter".to_owned()
            }
            WebSocketCloseReason::TryAgainLater => {
                "connection limit reached or authentication unavailable; retry later".to_owned()
            }
            WebSocketCloseReason::LeaderUnavailable => "leader unavailable; retry later".to_owned(),
            WebSocketCloseReason::UpstreamUnavailable => "upstream unavailable or changed; retry later".to_owned(),
            WebSocketCloseReason::UntilReached => "until reached".to_owned(),
            WebSocketCloseReason::SnapshotInterrupted => "snapshot interrupted; request it again".to_owned(),
            WebSocketCloseReason::StreamStopping => "stream stopping".to_owned(),
            WebSocketCloseReason::ClosedByOperator => "closed by an operator".to_owned(),
            WebSocketCloseReason::ProtocolError => "protocol error".to_owned(),
            WebSocketCloseReason::InvalidUtf8 => String::new(),
            WebSocketCloseReason::FrameTooLarge => "frame too large".to_owned(),
        }
    }
}

enum CloseReasonJsonValue<'a> {
    Int(i64),
    Size(u64),
    Offset(&'a OffsetQueryParam),
    Text(&'a str),
    Names(&'a [String]),
}

/// Encodes a close reason as a JSON object, dropping trailing members until it fits in a close frame.
fn reason_json(error: &str, members: &[(&str, CloseReasonJsonValue<'_>)]) -> String {
    let mut out = b"{\"error\":".to_vec();
    push_string(&mut out, error);
    for (key, member) in members {
        let before = out.len();
        out.push(b',');
        push_string(&mut out, key);
        out.push(b':');
        push_member(&mut out, member);
        if out.len() + 1 > MAX_CLOSE_REASON_BYTES {
            out.truncate(before);
            break;
        }
    }
    out.push(b'}');
    // The UTF-8 conversion cannot fail, because the close reason was built only from `str` contents and ASCII literals.
    String::from_utf8(out).unwrap_or_default()
}

fn push_member(out: &mut Vec<u8>, member: &CloseReasonJsonValue<'_>) {
    match member {
        CloseReasonJsonValue::Int(value) | CloseReasonJsonValue::Offset(OffsetQueryParam::At(value)) => {
            push_i64(out, *value)
        }
        CloseReasonJsonValue::Offset(OffsetQueryParam::BeyondI64(digits)) => out.extend_from_slice(digits.as_bytes()),
        CloseReasonJsonValue::Size(value) => out.extend_from_slice(itoa::Buffer::new().format(*value).as_bytes()),
        CloseReasonJsonValue::Text(text) => push_string(out, text),
        CloseReasonJsonValue::Names(names) => {
            out.push(b'[');
            for (index, name) in names.iter().enumerate() {
                if index > 0 {
                    out.push(b',');
                }
                push_string(out, name);
            }
            out.push(b']');
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(reason: WebSocketCloseReason, code: u16, text: &str) {
        assert_eq!((reason.code(), reason.reason().as_str()), (code, text));
    }

    #[test]
    fn codes_and_reasons_match_the_protocol() {
        check(
            WebSocketCloseReason::BadRequest { detail: "x".to_owned() },
            4400,
            r#"{"error":"bad_request","detail":"x"}"#,
        );
        let serves = Some(vec![String::new(), "a\"b".to_owned(), "\u{e9}".to_owned()]);
        check(
            WebSocketCloseReason::NoSuchStream { serves },
            4404,
            "{\"error\":\"no_such_stream\",\"serves\":[\"\",\"a\\\"b\",\"\u{e9}\"]}",
        );
        check(WebSocketCloseReason::NoSuchStream { serves: None }, 4404, r#"{"error":"no_such_stream"}"#);
        check(WebSocketCloseReason::CredentialsExpired, 4401, r#"{"error":"credentials_expired"}"#);
        check(WebSocketCloseReason::Superseded, 4409, r#"{"error":"superseded"}"#);
        check(
            WebSocketCloseReason::StreamRetired { at_us: 1, end_offset: 2 },
            4410,
            r#"{"error":"stream_retired","at":1,"end_offset":2}"#,
        );
        check(
            WebSocketCloseReason::ExactlyOnceUnavailable,
            4412,
            r#"{"error":"exactly_once_unavailable","why":"stream"}"#,
        );
        check(WebSocketCloseReason::NotDurable, 4416, r#"{"error":"not_replayable","why":"not_durable"}"#);
        check(
            WebSocketCloseReason::Ahead { offset: OffsetQueryParam::At(7), end_offset: 6 },
            4416,
            r#"{"error":"not_replayable","why":"ahead","offset":7,"end_offset":6}"#,
        );
        check(
            WebSocketCloseReason::TooOld { offset: 1, behind: 4, max_replay: 3 },
            4416,
            r#"{"error":"not_replayable","why":"too_old","offset":1,"behind":4,"max_replay":3}"#,
        );
        check(
            WebSocketCloseReason::Evicted { offset: 1, earliest: 11 },
            4416,
            r#"{"error":"not_replayable","why":"evicted","offset":1,"earliest":11}"#,
        );
        check(WebSocketCloseReason::TooSlow { backlog: 4 }, 4429, r#"{"error":"too_slow","backlog":4}"#);
        check(WebSocketCloseReason::StreamStopping, 1001, "stream stopping");
        check(WebSocketCloseReason::ProtocolError, 1002, "protocol error");
        check(WebSocketCloseReason::InvalidUtf8, 1007, "");
        check(
            WebSocketCloseReason::TooBig { size: 208, limit: 200, stream: "r".to_owned() },
            1009,
            r#"{"error":"too_big","size":208,"limit":200,"stream":"r"}"#,
        );
        check(WebSocketCloseReason::FrameTooLarge, 1009, "frame too large");
        check(WebSocketCloseReason::InternalError, 1011, "stream unavailable");
    }

    #[test]
    fn oversized_reason_drops_trailing_members() {
        let digits = OffsetQueryParam::BeyondI64("9".repeat(60));
        check(
            WebSocketCloseReason::Ahead { offset: digits, end_offset: 6 },
            4416,
            &format!(r#"{{"error":"not_replayable","why":"ahead","offset":{}}}"#, "9".repeat(60)),
        );
        let serves = Some((0..100).map(|index| format!("stream_{index}")).collect());
        check(WebSocketCloseReason::NoSuchStream { serves }, 4404, r#"{"error":"no_such_stream"}"#);
        let stream = "s".repeat(100);
        check(
            WebSocketCloseReason::TooBig { size: 2, limit: 1, stream },
            1009,
            r#"{"error":"too_big","size":2,"limit":1}"#,
        );
    }

    #[test]
    fn reason_at_the_size_limit_is_not_truncated() {
        let empty = WebSocketCloseReason::NoSuchStream { serves: Some(vec![String::new()]) }.reason().len();
        for (length, kept) in [(MAX_CLOSE_REASON_BYTES - empty, true), (MAX_CLOSE_REASON_BYTES - empty + 1, false)] {
            let reason = WebSocketCloseReason::NoSuchStream { serves: Some(vec!["n".repeat(length)]) }.reason();
            assert_eq!(reason.contains("serves"), kept);
            assert!(reason.len() <= MAX_CLOSE_REASON_BYTES);
        }
    }

    #[test]
    fn detail_is_truncated_then_dropped_if_too_long() {
        let reason = |detail: String| WebSocketCloseReason::BadRequest { detail }.reason();
        let cut = reason("x".repeat(500));
        assert_eq!(cut, format!("{{\"error\":\"bad_request\",\"detail\":\"{}\"}}", "x".repeat(MAX_CLOSE_DETAIL_CHARS)));
        assert_eq!(reason("\u{e9}".repeat(80)), r#"{"error":"bad_request"}"#);
        assert_eq!(reason("\"".repeat(80)), r#"{"error":"bad_request"}"#);
        assert!(reason("\u{e9}".repeat(40)).contains(&"\u{e9}".repeat(40)));
    }
}
