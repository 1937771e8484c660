//! Replies to publish frames (docs/reference/protocol.md#replies). Each publish frame gets exactly one reply, sent as a
//! text frame.

use std::borrow::Cow;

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
    out.reserve(24 + (prior.len() + count as usize) * 12);
    out.extend_from_slice(b"{\"ok\":[");
    let start = out.len();
    for &offset in prior {
        push_entry(out, offset);
    }
    match first {
        Some(first) => (0..i64::from(count)).for_each(|index| push_entry(out, Some(first + index))),
        None => (0..count).for_each(|_| push_entry(out, None)),
    }
    if out.len() > start {
        out.pop();
    }
    out.push(b']');
    if !prior.is_empty() {
        out.extend_from_slice(b",\"dup\":");
        out.extend_from_slice(itoa::Buffer::new().format(prior.len()).as_bytes());
    }
    out.push(b'}');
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
}
