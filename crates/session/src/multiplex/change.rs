//! Changes the keys of a subscription (docs/reference/subscriptions.md, "Changing keys").
//!
//! The subscriber leaves its feed as for an upgrade in place, and a session with the new filter continues at its first
//! unsent row.

use std::sync::Arc;

use streamcast_proto::{ChangedFilter, ControlMessage, KeyChange, ParsedRowFilter, WebSocketCloseReason};
use streamcast_shards::ConnId;

use super::{ChannelTable, bad_request};
use crate::app::{ConnectionSession, PubSubSessionHandler, PubSubShardEngine};
use crate::subscriber::range::AddedKeys;

/// Maximum number of one subscription's changes that wait for its snapshot or for an earlier change.
const MAX_WAITING_CHANGES: usize = 16;

/// The state that a subscriber's next session takes over.
pub(crate) struct AppliedChange {
    /// The new filter, as JSON text.
    pub(crate) filter: String,
    /// The keys that first get their latest rows.
    pub(crate) added_keys: Option<AddedKeys>,
    pub(crate) awaits_replay_end: bool,
}

impl ChannelTable {
    pub(crate) fn take_applied_change(&mut self, id: ConnId) -> Option<AppliedChange> {
        self.by_conn.get_mut(&id)?.applied.take()
    }
}

impl PubSubSessionHandler {
    pub(super) fn request_change(&mut self, engine: &mut PubSubShardEngine, id: ConnId, change: KeyChange) {
        let Some(state) = self.channels.by_conn.get_mut(&id) else { return };
        if state.request.prefix().is_some() {
            let detail = "a pattern has no keys; change those of its streams".to_owned();
            return engine.queue(id, ControlMessage::ChangeRefused { detail }.frame());
        }
        if state.changes.len() == MAX_WAITING_CHANGES {
            return self.close(engine, id, &bad_request(format!("over {MAX_WAITING_CHANGES} changes are unanswered")));
        }
        state.changes.push_back(change);
        self.apply_next_change(engine, id);
    }

    /// Applies one waiting change of each subscriber that has a position. Runs in each loop iteration.
    pub(crate) fn apply_waiting_changes(&mut self, engine: &mut PubSubShardEngine) {
        for id in std::mem::take(&mut self.channels.changing) {
            self.apply_next_change(engine, id);
        }
    }

    fn apply_next_change(&mut self, engine: &mut PubSubShardEngine, mut id: ConnId) {
        if engine.is_closing(id) {
            return;
        }
        let is_due = self.is_resumable(engine, id);
        let Some(state) = self.channels.by_conn.get_mut(&id) else { return };
        if let Some(change) = state.changes.pop_front_if(|_| is_due) {
            engine.request_iteration();
            match self.check_change(engine, id, &change) {
                Ok(applied) => id = self.restart(engine, id, applied).unwrap_or(id),
                Err(detail) => engine.queue(id, ControlMessage::ChangeRefused { detail }.frame()),
            }
        }
        if self.channels.by_conn.get(&id).is_some_and(|state| !state.changes.is_empty()) {
            self.channels.changing.insert(id);
        }
    }

    fn check_change(
        &self,
        engine: &mut PubSubShardEngine,
        id: ConnId,
        change: &KeyChange,
    ) -> Result<AppliedChange, String> {
        let (Some(ConnectionSession::Subscriber(session)), Some(state)) =
            (engine.session(id), self.channels.by_conn.get(&id))
        else {
            return Err("the subscription has ended".to_owned());
        };
        let (stream, parameters) = (session.stream(), &state.request.parameters);
        if change.snapshot && !(stream.durable() && (stream.key_index.is_some() || stream.is_relayed())) {
            return Err("a snapshot needs a durable stream with a key".to_owned());
        }
        if change.snapshot && (parameters.contains_key("until") || session.since_us().is_some()) {
            return Err("a snapshot cannot be combined with until, or with since by event time".to_owned());
        }
        let current = parameters.get("where").map(String::as_str);
        let ChangedFilter { filter, added } = change.apply(current, |filter| stream.compile_filter(filter))?;
        let compile = |text: String| {
            let compiled = ParsedRowFilter::parse(&text).and_then(|it| stream.compile_filter(&it.with_empty_lists()));
            compiled.map(|filter| (Arc::new(filter), text)).map_err(|error| error.to_string())
        };
        let added_keys = added.filter(|_| change.snapshot).map(compile).transpose()?;
        let added_keys = added_keys.filter(|(filter, _)| !filter.matches_nothing());
        Ok(AppliedChange { filter, added_keys, awaits_replay_end: session.awaits_replay_end() })
    }

    /// Replaces a channel's session by one with the new filter, and returns the channel's new id.
    fn restart(&mut self, engine: &mut PubSubShardEngine, old: ConnId, applied: AppliedChange) -> Option<ConnId> {
        self.flush_conflated_for(engine, old);
        let Ok(Some(position)) = self.leave_for_handover(engine, old) else {
            self.close(engine, old, &WebSocketCloseReason::TryAgainLater);
            return None;
        };
        self.end_session(engine, old)?.detach_from_stream();
        self.grants.remove(old);
        self.quotas.remove(old);
        let id = engine.renew_channel(old)?;
        let mut state = self.channels.by_conn.remove(&old)?;
        if let Some(ConnectionSession::Carrier(session)) = engine.session(state.carrier) {
            session.subscriptions.insert(state.number, id);
        }
        state.request.parameters.insert("where".to_owned(), applied.filter.clone());
        state.applied = Some(applied);
        self.channels.by_conn.insert(id, state);
        self.handover.resume(id, position);
        match self.authorize_channel(id) {
            Ok(()) => self.begin_channel(engine, id),
            Err(reason) => self.refuse(engine, id, &reason),
        }
        Some(id)
    }
}
