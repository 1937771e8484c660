//! Builds the greeting, the first frame sent to publishers and subscribers.

use std::sync::Arc;

use streamcast_proto::{BorrowedGreetingFrame, EventTimeColumn, Schema};
use streamcast_shards::ConnId;

use crate::app::{PubSubShardEngine, text_frame};
use crate::stream_table::ServedStream;

impl ServedStream {
    /// Returns the greeting fields that are the same for all connections to the stream.
    pub(super) fn greeting(&self) -> BorrowedGreetingFrame<'_> {
        // Leave the metadata URIs out of the greeting of a schemaless stream. Its Iceberg table stores each row as one
        // string, which clients would confuse with the JSON objects that they receive live.
        let metadata = self.metadata.as_ref().filter(|_| self.schema.is_some());
        BorrowedGreetingFrame {
            stream: &self.name,
            durable: self.durable(),
            group_commit: self.durable() && (self.settings.group_commit || self.retired.is_some()),
            schema: self.schema.as_ref().map(Schema::shared_canonical),
            metadata: metadata.map(|(plain, _)| plain.as_str()),
            metadata_hint: metadata.map(|(_, hint)| hint.as_str()),
            stream_id: self.stream_id.as_deref(),
            time: self.event_time.as_ref().map(EventTimeColumn::name),
            ..BorrowedGreetingFrame::default()
        }
    }
}

/// An encoded greeting. The schema text is shared, so many unread greetings hold only one copy of it.
pub(super) struct EncodedGreeting {
    json: Vec<u8>,
    schema_at: usize,
    schema: Option<Arc<str>>,
    heartbeat_s: Option<u8>,
    has_notices: bool,
}

impl EncodedGreeting {
    pub(super) fn new(greeting: &BorrowedGreetingFrame<'_>) -> Self {
        let (json, schema_at) = greeting.encode_without_schema();
        let (heartbeat_s, has_notices) = (greeting.heartbeat_s, !greeting.notices.is_empty());
        Self { json, schema_at, schema: greeting.schema.cloned(), heartbeat_s, has_notices }
    }

    /// Queues the greeting and starts the heartbeats that it announces. A resumed session has had its greeting.
    pub(super) fn queue(self, engine: &mut PubSubShardEngine, id: ConnId, is_resumed: bool) {
        let (before, after) = self.json.split_at(self.schema_at);
        match &self.schema {
            _ if is_resumed => {}
            Some(schema) => engine.queue_text(id, before, schema, after),
            None => engine.queue(id, text_frame(&self.json)),
        }
        if let Some(interval_s) = self.heartbeat_s {
            engine.start_heartbeats(id, interval_s, self.has_notices);
        }
    }
}
