//! The publisher's part of an upgrade in place: it is handed over once all frames that were read are answered.

use streamcast_shards::ConnId;

use super::PublisherSession;
use crate::app::{ConnectionSession, PubSubSessionHandler, PubSubShardEngine};
use crate::handover::{SessionPosition, UnresumableSession};

impl PublisherSession {
    /// Returns the position at which the session continues; `None` if its publisher id is still being claimed.
    pub(crate) fn position(&self) -> Result<Option<SessionPosition>, UnresumableSession> {
        match (self.pending_replies.is_empty(), &self.backpressured) {
            (false, _) => Err(UnresumableSession::Unanswered),
            (true, Some(_)) => Err(UnresumableSession::Reconnect),
            (true, None) => Ok(self.greeted.then(SessionPosition::default)),
        }
    }
}

impl PubSubSessionHandler {
    /// Stops reading a connection if it is a publisher. Returns `false` while it waits for the writer.
    pub(crate) fn suspend_publisher(&mut self, engine: &mut PubSubShardEngine, id: ConnId) -> bool {
        let Some(ConnectionSession::Publisher(session)) = engine.session(id) else { return true };
        let is_settled = matches!(session.position(), Ok(Some(_)));
        // A frame that is held back by the limit of unanswered frames is otherwise submitted when reading resumes.
        if !session.waits_for_capacity {
            self.retry_backpressured(engine, id);
        }
        engine.pause_reading(id);
        is_settled
    }
}
