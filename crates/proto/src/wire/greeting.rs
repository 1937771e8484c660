//! The first frame of every accepted connection (wire.md section 2.1).

use std::sync::Arc;

use crate::schema::json::{push_i64, push_string};

/// The wire protocol this server speaks.
const PROTOCOL: &str = "4";

/// What a greeting tells.
#[derive(Debug, Default, Clone, Copy)]
pub struct Greeting<'a> {
    /// The stream's name; empty for the unnamed stream.
    pub stream: &'a str,
    /// The frontier at attach; `None` without a log.
    pub end_offset: Option<i64>,
    /// The half-open window of the replay, if one was asked for.
    pub replay: Option<(i64, i64)>,
    /// Whether a log is attached.
    pub durable: bool,
    /// Whether publish frames may share a transaction.
    pub group_commit: bool,
    /// The canonical schema, JSON text.
    pub schema: Option<&'a Arc<str>>,
    /// URI of the plain metadata copy.
    pub metadata: Option<&'a str>,
    /// URI of the metadata's version hint.
    pub metadata_hint: Option<&'a str>,
    /// The stream's UUID.
    pub stream_id: Option<&'a str>,
    /// The applied filter as requested, JSON text.
    pub filter: Option<&'a str>,
    /// Only the latest rows are sent: the columns that tell what one is about, and the least time between two about the same,
    /// in milliseconds. Both keys are absent otherwise.
    pub conflate: Option<(&'a [String], u32)>,
    /// The mark of an exactly-once connection; the key is absent otherwise.
    pub publisher: Option<PublisherMark<'a>>,
}

/// How far an exactly-once publisher has come.
#[derive(Debug, Clone, Copy)]
pub struct PublisherMark<'a> {
    /// Its id.
    pub id: &'a str,
    /// The number of its last appended row; 0 before the first.
    pub last_seq: u64,
    /// That row's offset, `None` while `last_seq` is 0.
    pub last_offset: Option<i64>,
}

impl Greeting<'_> {
    /// The greeting's JSON without the text of its schema, which may be long and is the same for all, and the byte at which that
    /// belongs. Without a schema it is whole.
    #[must_use]
    pub fn to_json_around_schema(&self) -> (Vec<u8>, usize) {
        let mut out = Vec::with_capacity(512);
        out.extend_from_slice(b"{\"streamcast\":");
        out.extend_from_slice(PROTOCOL.as_bytes());
        key(&mut out, "stream");
        push_string(&mut out, self.stream);
        key(&mut out, "end_offset");
        integer(&mut out, self.end_offset);
        key(&mut out, "replay");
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
        key(&mut out, "durable");
        boolean(&mut out, self.durable);
        key(&mut out, "group_commit");
        boolean(&mut out, self.group_commit);
        key(&mut out, "schema");
        let schema_at = out.len();
        if self.schema.is_none() {
            out.extend_from_slice(b"null");
        }
        for (name, text) in
            [("metadata", self.metadata), ("metadata_hint", self.metadata_hint), ("stream_id", self.stream_id)]
        {
            key(&mut out, name);
            match text {
                Some(text) => push_string(&mut out, text),
                None => out.extend_from_slice(b"null"),
            }
        }
        key(&mut out, "where");
        out.extend_from_slice(self.filter.unwrap_or("null").as_bytes());
        if let Some((columns, every_ms)) = self.conflate {
            key(&mut out, "conflate");
            for (at, column) in columns.iter().enumerate() {
                out.push(if at == 0 { b'[' } else { b',' });
                push_string(&mut out, column);
            }
            out.push(b']');
            key(&mut out, "every_ms");
            push_i64(&mut out, i64::from(every_ms));
        }
        if let Some(mark) = self.publisher {
            key(&mut out, "publisher");
            out.extend_from_slice(b"{\"id\":");
            push_string(&mut out, mark.id);
            key(&mut out, "last_seq");
            out.extend_from_slice(itoa::Buffer::new().format(mark.last_seq).as_bytes());
            key(&mut out, "last_offset");
            integer(&mut out, mark.last_offset);
            out.push(b'}');
        }
        out.push(b'}');
        (out, schema_at)
    }
}

fn key(out: &mut Vec<u8>, name: &str) {
    out.extend_from_slice(b",\"");
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b"\":");
}

fn integer(out: &mut Vec<u8>, value: Option<i64>) {
    match value {
        Some(value) => push_i64(out, value),
        None => out.extend_from_slice(b"null"),
    }
}

fn boolean(out: &mut Vec<u8>, value: bool) {
    out.extend_from_slice(if value { b"true" } else { b"false" });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn json(greeting: &Greeting<'_>) -> String {
        let (json, schema_at) = greeting.to_json_around_schema();
        let mut json = String::from_utf8(json).unwrap();
        json.insert_str(schema_at, greeting.schema.map_or("", |schema| schema));
        json
    }

    #[test]
    fn a_live_only_stream() {
        let greeting = Greeting { stream: "live", ..Greeting::default() };
        assert_eq!(
            json(&greeting),
            "{\"streamcast\":4,\"stream\":\"live\",\"end_offset\":null,\"replay\":null,\"durable\":false,\
             \"group_commit\":false,\"schema\":null,\"metadata\":null,\"metadata_hint\":null,\"stream_id\":null,\
             \"where\":null}"
        );
    }

    #[test]
    fn a_durable_stream_and_an_exactly_once_mark() {
        let greeting = Greeting {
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
            conflate: Some((&["a".to_owned(), "b\"".to_owned()], 250)),
            publisher: Some(PublisherMark { id: "en r/1", last_seq: u64::MAX, last_offset: Some(5) }),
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
}
