//! Decoding of the greeting, the first frame on every accepted connection (docs/reference/protocol.md#greeting).

use serde::Deserialize;
use serde_json::Value;
use streamcast_proto::json;

use super::error::ClientError;

/// A decoded greeting frame, which describes the stream. Unknown fields are ignored.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct Greeting {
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
    /// Whether the stream stores its rows in a log.
    #[serde(default)]
    pub durable: bool,
    /// Canonical JSON Schema of the stream, if it has one.
    #[serde(default)]
    pub schema: Option<Value>,
    /// UUID of the stream.
    #[serde(default)]
    pub stream_id: Option<String>,
    /// Key columns of a conflated subscription (docs/reference/protocol.md#conflation).
    #[serde(default)]
    pub conflate: Option<Vec<String>>,
    /// Mark of an exactly-once publisher; `None` on other connections.
    #[serde(default)]
    pub publisher: Option<PublisherMark>,
}

/// An exactly-once publisher's id and mark, decoded from the greeting (docs/reference/protocol.md#marks).
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct PublisherMark {
    /// Id that the publisher connected with.
    #[serde(default)]
    pub id: String,
    /// Sequence number of the publisher's last stored row; 0 if there is none.
    #[serde(default)]
    pub last_seq: u64,
    /// Offset of the publisher's last stored row.
    #[serde(default)]
    pub last_offset: Option<u64>,
}

impl Greeting {
    /// Parses a greeting frame.
    ///
    /// # Errors
    /// If the frame is not a greeting, or has an unsupported protocol version.
    pub fn parse(frame: &str) -> Result<Self, ClientError> {
        if !frame.starts_with('{') {
            return Err(ClientError::Protocol("the first frame is no greeting".to_owned()));
        }
        let greeting: Self = json::deserialize(frame)
            .map_err(|error| ClientError::Protocol(format!("the first frame is no greeting ({error})")))?;
        // The publisher adds to `last_seq`, so reject values that could overflow.
        if let Some(mark) = greeting.publisher.as_ref().filter(|mark| i64::try_from(mark.last_seq).is_err()) {
            return Err(ClientError::Protocol(format!("no row has the number {}", mark.last_seq)));
        }
        match greeting.streamcast {
            4 | 5 => Ok(greeting),
            other => Err(ClientError::Protocol(format!("protocol version {other}; this client speaks 4 and 5"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_known_fields_and_ignores_others() {
        let full = r#"{"streamcast":4,"stream":"t","end_offset":5,"replay":[2,5],"durable":true,"group_commit":true,"schema":{"type":"object"},"metadata":null,"metadata_hint":null,"stream_id":"x","where":null,"publisher":{"id":"p","last_seq":3,"last_offset":4}}"#;
        let greeting = Greeting::parse(full).expect("a greeting");
        assert_eq!((greeting.end_offset, greeting.replay), (Some(5), Some((2, 5))));
        assert_eq!(greeting.publisher, Some(PublisherMark { id: "p".into(), last_seq: 3, last_offset: Some(4) }));
        let live = r#"{"streamcast":5,"stream":"l","end_offset":null,"new":{}}"#;
        assert!(Greeting::parse(live).is_ok_and(|greeting| !greeting.durable && greeting.stream_id.is_none()));
        for bad in ["", "[1,2,{}]", "{}", r#"{"streamcast":"4"}"#, r#"{"streamcast":true}"#, r#"{"streamcast":3}"#] {
            assert!(matches!(Greeting::parse(bad), Err(ClientError::Protocol(_))), "{bad}");
        }
    }
}
