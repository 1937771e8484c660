//! Replies to publish frames (docs/reference/protocol.md#replies). Each publish frame gets exactly one reply, sent as a
//! text frame.

use std::borrow::Cow;

use serde::Deserialize;

use super::error::FrameDecodeError;
use super::publish::SequenceNumber;
use crate::json::{push_i64, push_string};

/// Bytes kept at each end of a long error detail. A detail can quote a megabyte-long key, and many replies can be
/// queued.
const DETAIL_END_BYTES: usize = 1024;

/// Appends the success reply `{"ok":[…]}`, with one offset per row.
///
/// `prior` holds the offsets, where known, of the duplicate rows at the start of an exactly-once frame. The `count` new
/// rows have consecutive offsets from `first`, which is `None` on a live-only stream.
#[inline]
pub fn push_ok_reply(out: &mut Vec<u8>, prior: &[Option<i64>], first: Option<i64>, count: u32) {
    push_ok_reply_with_drops(out, prior, first, count, std::iter::empty());
}

/// Like [`push_ok_reply`], for `count` rows of which those at the ascending indexes `dropped` have no offset, because the
/// stream's unique key dropped them. Returns their number.
#[inline]
pub fn push_ok_reply_with_drops(
    out: &mut Vec<u8>,
    prior: &[Option<i64>],
    first: Option<i64>,
    count: u32,
    dropped: impl Iterator<Item = u32>,
) -> u32 {
    out.reserve(24 + (prior.len() + count as usize) * 12);
    out.extend_from_slice(b"{\"ok\":[");
    let start = out.len();
    for &offset in prior {
        push_entry(out, offset);
    }
    let mut dropped = dropped.peekable();
    let mut drops = 0;
    for index in 0..count {
        if dropped.next_if_eq(&index).is_some() {
            drops += 1;
            push_entry(out, None);
        } else {
            push_entry(out, first.map(|first| first + i64::from(index - drops)));
        }
    }
    if out.len() > start {
        out.pop();
    }
    out.push(b']');
    if !prior.is_empty() {
        out.extend_from_slice(b",\"dup\":");
        out.extend_from_slice(itoa::Buffer::new().format(prior.len()).as_bytes());
    }
    if drops > 0 {
        out.extend_from_slice(b",\"dropped\":");
        out.extend_from_slice(itoa::Buffer::new().format(drops).as_bytes());
    }
    out.push(b'}');
    drops
}

#[inline]
fn push_entry(out: &mut Vec<u8>, offset: Option<i64>) {
    match offset {
        Some(offset) => push_i64(out, offset),
        None => out.extend_from_slice(b"null"),
    }
    out.push(b',');
}

/// Appends the `bad_frame` reply, for a publish frame that is not valid JSON or has the wrong shape.
pub fn push_bad_frame_reply(out: &mut Vec<u8>, detail: &str) {
    push_error(out, "bad_frame", detail);
}

/// Appends the `rejected` reply, for a publish frame with a row that does not match the schema.
pub fn push_rejected_reply(out: &mut Vec<u8>, detail: &str) {
    push_error(out, "rejected", detail);
}

/// Appends the `commit_failed` reply, for a publish frame whose transaction failed.
pub fn push_commit_failed_reply(out: &mut Vec<u8>, detail: &str) {
    push_error(out, "commit_failed", detail);
}

/// Appends the `gap` reply, for an exactly-once frame that starts at sequence number `got` instead of `expected`.
pub fn push_gap_reply(out: &mut Vec<u8>, expected: u64, got: &SequenceNumber) {
    out.extend_from_slice(b"{\"error\":\"gap\",\"expected\":");
    out.extend_from_slice(itoa::Buffer::new().format(expected).as_bytes());
    out.extend_from_slice(b",\"got\":");
    match got {
        SequenceNumber::Small(seq) => out.extend_from_slice(itoa::Buffer::new().format(*seq).as_bytes()),
        SequenceNumber::Huge(digits) => out.extend_from_slice(digits.as_bytes()),
    }
    out.push(b'}');
}

fn push_error(out: &mut Vec<u8>, error: &str, detail: &str) {
    out.extend_from_slice(b"{\"error\":\"");
    out.extend_from_slice(error.as_bytes());
    out.extend_from_slice(b"\",\"detail\":");
    push_string(out, &truncate_detail(detail));
    out.push(b'}');
}

/// Truncates an error detail longer than 2 KiB to its first and last KiB, joined by an ellipsis.
#[must_use]
pub fn truncate_detail(detail: &str) -> Cow<'_, str> {
    if detail.len() <= 2 * DETAIL_END_BYTES {
        return detail.into();
    }
    let begin = &detail[..detail.floor_char_boundary(DETAIL_END_BYTES)];
    let end = &detail[detail.ceil_char_boundary(detail.len() - DETAIL_END_BYTES)..];
    format!("{begin}…{end}").into()
}

/// The broker's reply to one publish frame (docs/reference/protocol.md#replies).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PublishReply {
    /// Success reply: the published rows were stored or, on a live-only stream, forwarded to subscribers.
    Ok {
        /// Offset of each row; `None` on a live-only stream, for a dropped row, or for a resent row whose offset the
        /// broker no longer knows.
        offsets: Vec<Option<u64>>,
        /// Number of rows that the broker had already stored: resent rows at the start of the frame, and rows that the
        /// stream's unique key dropped.
        dup: u64,
    },
    /// The frame or one of its rows is invalid, and nothing was stored. Holds the broker's explanation.
    Rejected(String),
    /// Error reply: the broker failed to commit the publish frame and stored none of its rows. A retry may succeed.
    CommitFailed(String),
    /// Error reply: an exactly-once publish frame skipped sequence numbers, so none of its rows was stored.
    Gap {
        /// Sequence number that the broker expected.
        expected: u64,
        /// Sequence number of the first row in the refused publish frame.
        got: u64,
    },
}

impl PublishReply {
    /// Parses a reply frame.
    ///
    /// # Errors
    /// [`FrameDecodeError`] if the frame is not a valid reply.
    #[expect(clippy::disallowed_methods, reason = "the target type contains no `serde_json::Value`")]
    pub fn parse(frame: &str) -> Result<Self, FrameDecodeError> {
        #[derive(Deserialize)]
        struct PublishReplyJson {
            ok: Option<Vec<Option<u64>>>,
            #[serde(default)]
            dup: u64,
            #[serde(default)]
            dropped: u64,
            error: Option<String>,
            detail: Option<String>,
            expected: Option<u64>,
            /// Sequence number that the publisher sent, as echoed in a `gap` error reply. It may exceed 64 bits.
            got: Option<serde_json::Number>,
        }
        let invalid = |detail: String| FrameDecodeError::new("publish reply", detail);
        if !frame.starts_with('{') {
            return Err(invalid("not a JSON object".to_owned()));
        }
        let fields: PublishReplyJson = serde_json::from_str(frame).map_err(|error| invalid(error.to_string()))?;
        let detail = |code: &str| fields.detail.clone().unwrap_or_else(|| code.to_owned());
        match (fields.error.as_deref(), fields.ok) {
            (Some("gap"), _) => match (fields.expected, fields.got.and_then(|got| got.as_u64())) {
                (Some(expected), Some(got)) => Ok(Self::Gap { expected, got }),
                _ => Err(invalid("gap without `expected` and `got`".to_owned())),
            },
            (Some("commit_failed"), _) => Ok(Self::CommitFailed(detail("commit_failed"))),
            (Some(code), _) => Ok(Self::Rejected(detail(code))),
            (None, Some(offsets)) => Ok(Self::Ok { offsets, dup: fields.dup.saturating_add(fields.dropped) }),
            (None, None) => Err(invalid("neither `ok` nor `error` is present".to_owned())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(push: impl FnOnce(&mut Vec<u8>)) -> String {
        let mut out = Vec::new();
        push(&mut out);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn encodes_ok_replies() {
        assert_eq!(text(|out| push_ok_reply(out, &[], Some(4), 1)), "{\"ok\":[4]}");
        assert_eq!(text(|out| push_ok_reply(out, &[], Some(9), 3)), "{\"ok\":[9,10,11]}");
        assert_eq!(text(|out| push_ok_reply(out, &[], None, 2)), "{\"ok\":[null,null]}");
        assert_eq!(text(|out| push_ok_reply(out, &[None, Some(5)], Some(12), 1)), "{\"ok\":[null,5,12],\"dup\":2}");
        assert_eq!(text(|out| push_ok_reply(out, &[Some(5)], None, 0)), "{\"ok\":[5],\"dup\":1}");
    }

    #[test]
    fn encodes_error_replies() {
        assert_eq!(text(|out| push_bad_frame_reply(out, "a\"b")), "{\"error\":\"bad_frame\",\"detail\":\"a\\\"b\"}");
        assert_eq!(text(|out| push_rejected_reply(out, "x")), "{\"error\":\"rejected\",\"detail\":\"x\"}");
        assert_eq!(text(|out| push_commit_failed_reply(out, "x")), "{\"error\":\"commit_failed\",\"detail\":\"x\"}");
        assert_eq!(
            text(|out| push_gap_reply(out, 5, &SequenceNumber::Small(6))),
            "{\"error\":\"gap\",\"expected\":5,\"got\":6}"
        );
        let huge = SequenceNumber::Huge("123456789012345678901".to_owned());
        assert_eq!(
            text(|out| push_gap_reply(out, 1, &huge)),
            "{\"error\":\"gap\",\"expected\":1,\"got\":123456789012345678901}"
        );
    }

    #[test]
    fn long_detail_is_truncated_in_the_middle() {
        let reply = text(|out| push_rejected_reply(out, &format!("column {} is not declared", "€".repeat(300_000))));
        assert!(reply.len() < 2_100 && reply.contains("\"column €") && reply.contains("€…€"), "{reply}");
        assert!(reply.ends_with("€ is not declared\"}"));
    }

    #[test]
    fn parses_every_reply_type() {
        for (frame, reply) in [
            (r#"{"ok":[1,2]}"#, PublishReply::Ok { offsets: vec![Some(1), Some(2)], dup: 0 }),
            (r#"{"ok":[null],"dropped":1}"#, PublishReply::Ok { offsets: vec![None], dup: 1 }),
            (r#"{"ok":[null,5],"dup":1}"#, PublishReply::Ok { offsets: vec![None, Some(5)], dup: 1 }),
            (r#"{"error":"bad_frame","detail":"d"}"#, PublishReply::Rejected("d".into())),
            (r#"{"error":"rejected"}"#, PublishReply::Rejected("rejected".into())),
            (r#"{"error":"news"}"#, PublishReply::Rejected("news".into())),
            (r#"{"error":"commit_failed","detail":"full"}"#, PublishReply::CommitFailed("full".into())),
            (r#"{"error":"gap","expected":5,"got":6}"#, PublishReply::Gap { expected: 5, got: 6 }),
        ] {
            assert_eq!(PublishReply::parse(frame).ok(), Some(reply), "{frame}");
        }
        for bad in ["", "1", "{}", r#"{"ok":1}"#, r#"{"error":"gap"}"#, "[1,2,{}]"] {
            assert!(PublishReply::parse(bad).is_err(), "{bad}");
        }
    }
}
