//! The first frame of publishers and subscribers.

use std::sync::Arc;

use streamcast_proto::schema::Schema;
use streamcast_proto::wire::Greeting;
use streamcast_shards::{ConnId, Engine};

use super::app::{Session, text_frame};
use super::served::ServedStream;

impl ServedStream {
    /// What every greeting of the stream says.
    pub(super) fn greeting(&self) -> Greeting<'_> {
        // Without columns its table has each row as one text, which readers would mix with the objects that are sent.
        let metadata = self.metadata.as_ref().filter(|_| self.schema.is_some());
        Greeting {
            stream: &self.name,
            durable: self.durable(),
            group_commit: self.durable() && (self.settings.group_commit || self.retired.is_some()),
            schema: self.schema.as_ref().map(Schema::shared_canonical),
            metadata: metadata.map(|(plain, _)| plain.as_str()),
            metadata_hint: metadata.map(|(_, hint)| hint.as_str()),
            stream_id: self.stream_id.as_deref(),
            ..Greeting::default()
        }
    }
}

/// A greeting that is ready to be queued. Peers that do not take theirs hold one text of the schema between them.
pub(super) struct Prepared {
    json: Vec<u8>,
    schema_at: usize,
    schema: Option<Arc<str>>,
}

impl Prepared {
    pub(super) fn of(greeting: &Greeting<'_>) -> Self {
        let (json, schema_at) = greeting.to_json_around_schema();
        Self { json, schema_at, schema: greeting.schema.cloned() }
    }

    pub(super) fn queue(self, engine: &mut Engine<Session>, id: ConnId) {
        let (before, after) = self.json.split_at(self.schema_at);
        match &self.schema {
            Some(schema) => engine.queue_text(id, before, schema, after),
            None => engine.queue(id, text_frame(&self.json)),
        }
    }
}
