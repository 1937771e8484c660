//! The greeting: the first frame on every accepted connection (docs/reference/protocol.md#greeting).
//!
//! The broker encodes it from a [`BorrowedGreetingFrame`], and clients decode it into a [`GreetingFrame`].

use std::sync::Arc;

use serde::Deserialize;
use serde_json::Value;

use super::error::FrameDecodeError;
use crate::json::{self, push_i64, push_string};
use crate::{Notices, RowProjection, WireFormat};

/// Wire protocol version that the broker announces in the greeting.
const PROTOCOL_VERSION: &str = "4";

/// The message sent on a silent connection that requested heartbeats (docs/reference/protocol.md#heartbeats).
pub const HEARTBEAT_MESSAGE: &[u8] = br#"{"heartbeat":true}"#;

/// The greeting of a multiplexed connection.
pub const MULTIPLEX_GREETING: &[u8] = br#"{"streamcast":4,"multiplex":true}"#;

/// Borrowed contents of a greeting frame, for encoding by the broker.
#[derive(Debug, Default, Clone, Copy)]
pub struct BorrowedGreetingFrame<'a> {
    /// Name of the stream; empty for the unnamed stream.
    pub stream: &'a str,
    /// The stream's frontier when the connection attached; `None` for a live-only stream.
    pub end_offset: Option<i64>,
    /// Half-open offset range of the replay, if the subscriber requested one.
    pub replay: Option<(i64, i64)>,
    /// Whether the stream is durable (stores its rows) rather than live-only.
    pub durable: bool,
    /// Whether the stream uses group commit, in which several publish frames share one journal transaction.
    pub group_commit: bool,
    /// Canonical JSON Schema text; `None` for a stream without a schema.
    pub schema: Option<&'a Arc<str>>,
    /// URI of the stream's metadata file, under its fixed name without a version number.
    pub metadata: Option<&'a str>,
    /// URI of the version hint file, which names the current version of the stream's metadata.
    pub metadata_hint: Option<&'a str>,
    /// UUID of the stream.
    pub stream_id: Option<&'a str>,
    /// The subscriber's `where=` filter, as JSON text.
    pub filter: Option<&'a str>,
    /// Conflation settings: the key columns, and the minimum interval between rows with the same key, in milliseconds.
    /// Omitted from the JSON if `None`.
    pub conflate: Option<(&'a [String], u32)>,
    /// The subscriber's `columns=` list. Omitted from the JSON if `None`.
    pub columns: Option<&'a RowProjection>,
    /// Name of the stream's event-time column. Omitted from the JSON if `None`.
    pub time: Option<&'a str>,
    /// The `since=` time in microseconds since the Unix epoch, if it selects by event time. Omitted if `None`.
    pub since_us: Option<i64>,
    /// The `until=` time in microseconds since the Unix epoch. Omitted from the JSON if `None`.
    pub until_us: Option<i64>,
    /// The snapshot that precedes the replay. Omitted from the JSON if `None`.
    pub snapshot: Option<SnapshotSummary>,
    /// Encoding of the connection's rows. Omitted from the JSON if it is the default.
    pub format: WireFormat,
    /// Heartbeat interval in seconds. Omitted from the JSON if `None`.
    pub heartbeat_s: Option<u8>,
    /// The control messages that the subscriber gets. Omitted from the JSON if there are none.
    pub notices: Notices,
    /// Id and last stored sequence number of an exactly-once publisher. Omitted from the greeting's JSON if `None`.
    pub publisher: Option<PublisherResumePositionRef<'a>>,
}

/// The extent of the snapshot that `snapshot=latest` sends first (docs/reference/protocol.md#latest-values).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub struct SnapshotSummary {
    /// Number of rows in the snapshot.
    pub rows: u64,
    /// The snapshot's rows are below this offset, and all later rows are at or above it.
    pub end_offset: u64,
}

/// An exactly-once publisher's id and mark, borrowed for encoding in the greeting.
#[derive(Debug, Clone, Copy)]
pub struct PublisherResumePositionRef<'a> {
    /// Id that the publisher connected with.
    pub id: &'a str,
    /// Sequence number of the publisher's last appended row; 0 if there is none.
    pub last_seq: u64,
    /// Offset of the publisher's last appended row; `None` while `last_seq` is 0.
    pub last_offset: Option<i64>,
    /// The digest stored with the mark; `None` unless the connection's run is [`crate::DIGEST_RUN_ID`].
    pub digest: Option<u64>,
}

impl BorrowedGreetingFrame<'_> {
    /// Encodes the greeting as JSON, leaving out the schema text, and returns the byte position at which to insert the
    /// schema.
    ///
    /// The schema can be large, so connections share one copy. If there is no schema, the returned JSON is complete.
    #[must_use]
    pub fn encode_without_schema(&self) -> (Vec<u8>, usize) {
        let mut out = Vec::with_capacity(512);
        out.extend_from_slice(b"{\"streamcast\":");
        out.extend_from_slice(PROTOCOL_VERSION.as_bytes());
        push_key(&mut out, "stream");
        push_string(&mut out, self.stream);
        push_key(&mut out, "end_offset");
        push_optional_integer(&mut out, self.end_offset);
        push_key(&mut out, "replay");
        match self.replay {
            Some((start, end)) => {
                out.push(b'[');
                push_i64(&mut out, start);
                out.push(b',');
                push_i64(&mut out, end);
                out.push(b']');
            }
            None => out.extend_from_slice(b"null"),
        }
        push_key(&mut out, "durable");
        push_bool(&mut out, self.durable);
        push_key(&mut out, "group_commit");
        push_bool(&mut out, self.group_commit);
        push_key(&mut out, "schema");
        let schema_at = out.len();
        if self.schema.is_none() {
            out.extend_from_slice(b"null");
        }
        for (name, text) in
            [("metadata", self.metadata), ("metadata_hint", self.metadata_hint), ("stream_id", self.stream_id)]
        {
            push_key(&mut out, name);
            match text {
                Some(text) => push_string(&mut out, text),
                None => out.extend_from_slice(b"null"),
            }
        }
        push_key(&mut out, "where");
        out.extend_from_slice(self.filter.unwrap_or("null").as_bytes());
        if let Some((columns, every_ms)) = self.conflate {
            push_names(&mut out, "conflate", columns.iter().map(String::as_str));
            push_key(&mut out, "every_ms");
            push_i64(&mut out, i64::from(every_ms));
        }
        if let Some(projection) = self.columns {
            push_names(&mut out, "columns", projection.names());
        }
        if let Some(column) = self.time {
            push_key(&mut out, "time");
            push_string(&mut out, column);
        }
        if let Some(since_us) = self.since_us {
            push_key(&mut out, "since");
            push_i64(&mut out, since_us);
        }
        if let Some(until_us) = self.until_us {
            push_key(&mut out, "until");
            push_i64(&mut out, until_us);
        }
        if let Some(SnapshotSummary { rows, end_offset }) = self.snapshot {
            push_key(&mut out, "snapshot");
            out.extend_from_slice(format!("{{\"rows\":{rows},\"end_offset\":{end_offset}}}").as_bytes());
        }
        if self.format == WireFormat::Arrow {
            push_key(&mut out, "format");
            push_string(&mut out, "arrow");
        }
        if let Some(seconds) = self.heartbeat_s {
            push_key(&mut out, "heartbeat_s");
            push_i64(&mut out, i64::from(seconds));
        }
        if !self.notices.is_empty() {
            push_names(&mut out, "control", self.notices.names());
        }
        if let Some(mark) = self.publisher {
            push_key(&mut out, "publisher");
            out.extend_from_slice(b"{\"id\":");
            push_string(&mut out, mark.id);
            push_key(&mut out, "last_seq");
            out.extend_from_slice(itoa::Buffer::new().format(mark.last_seq).as_bytes());
            push_key(&mut out, "last_offset");
            push_optional_integer(&mut out, mark.last_offset);
            if let Some(digest) = mark.digest {
                push_key(&mut out, "digest");
                push_string(&mut out, &format!("{digest:016x}"));
            }
            out.push(b'}');
        }
        out.push(b'}');
        (out, schema_at)
    }
}

fn push_key(out: &mut Vec<u8>, name: &str) {
    out.extend_from_slice(b",\"");
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b"\":");
}

/// Appends the member `key` with a non-empty array of `names`.
fn push_names<'n>(out: &mut Vec<u8>, key: &str, names: impl Iterator<Item = &'n str>) {
    push_key(out, key);
    for (at, name) in names.enumerate() {
        out.push(if at == 0 { b'[' } else { b',' });
        push_string(out, name);
    }
    out.push(b']');
}

fn push_optional_integer(out: &mut Vec<u8>, value: Option<i64>) {
    match value {
        Some(value) => push_i64(out, value),
        None => out.extend_from_slice(b"null"),
    }
}

fn push_bool(out: &mut Vec<u8>, value: bool) {
    out.extend_from_slice(if value { b"true" } else { b"false" });
}

/// A decoded greeting frame, which describes the stream. Unknown fields are ignored.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct GreetingFrame {
    /// Wire protocol version: 4 or 5.
    pub streamcast: u64,
    /// Name of the stream.
    #[serde(default)]
    pub stream: String,
    /// The stream's frontier when the connection attached; `None` for a live-only stream.
    pub end_offset: Option<u64>,
    /// Half-open offset range of the replay, if the subscriber requested one.
    #[serde(default)]
    pub replay: Option<(u64, u64)>,
    /// Whether the stream is durable (stores its rows) rather than live-only.
    #[serde(default)]
    pub durable: bool,
    /// Whether several publish frames may share a transaction.
    #[serde(default)]
    pub group_commit: bool,
    /// Canonical JSON Schema of the stream, if it has one.
    #[serde(default)]
    pub schema: Option<Value>,
    /// UUID of the stream.
    #[serde(default)]
    pub stream_id: Option<String>,
    /// URI of the plain copy of the stream's metadata; `None` if the stream is live-only or has no schema.
    #[serde(default)]
    pub metadata: Option<String>,
    /// URI of the file that names the current version of the stream's metadata; `None` likewise.
    #[serde(default)]
    pub metadata_hint: Option<String>,
    /// Key columns of a conflated subscription (docs/reference/protocol.md#conflation).
    #[serde(default)]
    pub conflate: Option<Vec<String>>,
    /// Names of the fields in each row, if the subscriber requested a projection.
    #[serde(default)]
    pub columns: Option<Vec<String>>,
    /// Name of the stream's event-time column, if it has one (docs/reference/protocol.md#event-time).
    #[serde(default)]
    pub time: Option<String>,
    /// The `since=` time in microseconds since the Unix epoch, if it selects by event time.
    #[serde(default)]
    pub since: Option<i64>,
    /// The `until=` time in microseconds since the Unix epoch, if the subscription has one.
    #[serde(default)]
    pub until: Option<i64>,
    /// The snapshot that precedes the replay, if one was requested.
    #[serde(default)]
    pub snapshot: Option<SnapshotSummary>,
    /// Id and last stored sequence number of an exactly-once publisher; `None` on other connections.
    #[serde(default)]
    pub publisher: Option<PublisherResumePosition>,
}

/// An exactly-once publisher's id and mark, decoded from the greeting (docs/reference/protocol.md#marks).
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct PublisherResumePosition {
    /// Id that the publisher connected with.
    #[serde(default)]
    pub id: String,
    /// Sequence number of the publisher's last stored row; 0 if there is none.
    #[serde(default)]
    pub last_seq: u64,
    /// Offset of the publisher's last stored row.
    #[serde(default)]
    pub last_offset: Option<u64>,
    /// The digest stored with the mark, in hexadecimal (docs/reference/protocol.md#input-digests).
    #[serde(default)]
    pub digest: Option<String>,
}

impl GreetingFrame {
    /// Parses a greeting frame.
    ///
    /// # Errors
    /// [`FrameDecodeError`] if the frame is not a greeting, or has an unsupported protocol version.
    pub fn parse(frame: &str) -> Result<Self, FrameDecodeError> {
        let invalid = |detail: String| FrameDecodeError::new("greeting", detail);
        if !frame.starts_with('{') {
            return Err(invalid("not a JSON object".to_owned()));
        }
        let greeting: Self = json::deserialize(frame).map_err(|error| invalid(error.to_string()))?;
        // Reject a last stored sequence number above `i64::MAX`, because the client would overflow when numbering its
        // next rows.
        if let Some(mark) = greeting.publisher.as_ref().filter(|mark| i64::try_from(mark.last_seq).is_err()) {
            return Err(invalid(format!("last_seq {} is out of range", mark.last_seq)));
        }
        match greeting.streamcast {
            4 | 5 => Ok(greeting),
            other => Err(invalid(format!("unsupported protocol version {other}, expected 4 or 5"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn json(greeting: &BorrowedGreetingFrame<'_>) -> String {
        let (json, schema_at) = greeting.encode_without_schema();
        let mut json = String::from_utf8(json).unwrap();
        json.insert_str(schema_at, greeting.schema.map_or("", |schema| schema));
        json
    }

    #[test]
    fn encodes_live_only_greeting() {
        let greeting = BorrowedGreetingFrame { stream: "live", ..BorrowedGreetingFrame::default() };
        assert_eq!(
            json(&greeting),
            "{\"streamcast\":4,\"stream\":\"live\",\"end_offset\":null,\"replay\":null,\"durable\":false,\
             \"group_commit\":false,\"schema\":null,\"metadata\":null,\"metadata_hint\":null,\"stream_id\":null,\
             \"where\":null}"
        );
    }

    #[test]
    fn encodes_durable_greeting_with_publisher_mark() {
        let greeting = BorrowedGreetingFrame {
            stream: "a\"b",
            end_offset: Some(6),
            replay: Some((2, 6)),
            durable: true,
            group_commit: true,
            schema: Some(&"{}".into()),
            metadata: Some("file:///t.metadata.json"),
            metadata_hint: Some("file:///hint"),
            stream_id: Some("79c6ab49-7ea5-482d-8bb0-9eef7a4b4b14"),
            filter: Some("{\"a\":1.0}"),
            notices: Default::default(),
            conflate: Some((&["a".to_owned(), "b\"".to_owned()], 250)),
            columns: None,
            time: None,
            since_us: None,
            until_us: None,
            snapshot: None,
            format: WireFormat::Json,
            heartbeat_s: None,
            publisher: Some(PublisherResumePositionRef {
                id: "en r/1",
                last_seq: u64::MAX,
                last_offset: Some(5),
                digest: None,
            }),
        };
        assert_eq!(
            json(&greeting),
            "{\"streamcast\":4,\"stream\":\"a\\\"b\",\"end_offset\":6,\"replay\":[2,6],\"durable\":true,\
             \"group_commit\":true,\"schema\":{},\"metadata\":\"file:///t.metadata.json\",\"metadata_hint\":\
             \"file:///hint\",\"stream_id\":\"79c6ab49-7ea5-482d-8bb0-9eef7a4b4b14\",\"where\":{\"a\":1.0},\
             \"conflate\":[\"a\",\"b\\\"\"],\"every_ms\":250,\
             \"publisher\":{\"id\":\"en r/1\",\"last_seq\":18446744073709551615,\"last_offset\":5}}"
        );
    }

    #[test]
    fn parses_known_fields_and_ignores_others() {
        let full = r#"{"streamcast":4,"stream":"t","end_offset":5,"replay":[2,5],"durable":true,"group_commit":true,"schema":{"type":"object"},"metadata":null,"metadata_hint":null,"stream_id":"x","where":null,"publisher":{"id":"p","last_seq":3,"last_offset":4}}"#;
        let greeting = GreetingFrame::parse(full).expect("a greeting");
        assert_eq!((greeting.end_offset, greeting.replay), (Some(5), Some((2, 5))));
        assert_eq!(
            greeting.publisher,
            Some(PublisherResumePosition { id: "p".into(), last_seq: 3, last_offset: Some(4), digest: None })
        );
        let live = r#"{"streamcast":5,"stream":"l","end_offset":null,"new":{}}"#;
        assert!(GreetingFrame::parse(live).is_ok_and(|greeting| !greeting.durable && greeting.stream_id.is_none()));
        for bad in ["", "[1,2,{}]", "{}", r#"{"streamcast":"4"}"#, r#"{"streamcast":true}"#, r#"{"streamcast":3}"#] {
            assert!(GreetingFrame::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn encoded_greeting_decodes() {
        let columns = ["symbol".to_owned()];
        let encoded = json(&BorrowedGreetingFrame {
            stream: "trades",
            end_offset: Some(6),
            replay: Some((2, 6)),
            durable: true,
            schema: Some(&"{}".into()),
            stream_id: Some("id"),
            conflate: Some((&columns, 100)),
            time: Some("at"),
            since_us: Some(7),
            until_us: Some(9),
            snapshot: Some(SnapshotSummary { rows: 1, end_offset: 2 }),
            publisher: Some(PublisherResumePositionRef { id: "p", last_seq: 3, last_offset: Some(5), digest: None }),
            ..BorrowedGreetingFrame::default()
        });
        let expected = GreetingFrame {
            columns: None,
            streamcast: 4,
            stream: "trades".to_owned(),
            end_offset: Some(6),
            replay: Some((2, 6)),
            durable: true,
            group_commit: false,
            schema: Some(serde_json::json!({})),
            stream_id: Some("id".to_owned()),
            metadata: None,
            metadata_hint: None,
            conflate: Some(columns.to_vec()),
            time: Some("at".to_owned()),
            since: Some(7),
            until: Some(9),
            snapshot: Some(SnapshotSummary { rows: 1, end_offset: 2 }),
            publisher: Some(PublisherResumePosition {
                id: "p".to_owned(),
                last_seq: 3,
                last_offset: Some(5),
                digest: None,
            }),
        };
        assert_eq!(GreetingFrame::parse(&encoded), Ok(expected));
    }
}
