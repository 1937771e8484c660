//! Delivery of bulk loads, whose rows are read from storage instead of passing through the feeds
//! (docs/reference/protocol.md, "Loads and backfills").

use std::ops::Range;

use streamcast_shards::ConnId;

use super::{SubscriberPhase, SubscriberSession};
use crate::app::{ConnectionSession, PubSubSessionHandler, PubSubShardEngine};

impl SubscriberSession {
    /// Moves the replay past the backfills that the subscriber skips, and ends its next page where one starts or ends.
    /// Returns the backfill to which that page belongs, if a relay must be notified of it.
    pub(super) fn align_with_backfills(&mut self) -> Option<Range<i64>> {
        let SubscriberPhase::Replay(replay) = &mut self.phase else { return None };
        if !self.skips_backfills && !self.wants_progress {
            return None;
        }
        while replay.next < replay.until {
            let backfill = self.stream.shared.backfills.at_or_above(replay.next)?;
            let is_inside = backfill.start <= replay.next;
            if is_inside && self.skips_backfills {
                replay.next = backfill.end.min(replay.until);
                replay.page_until = None;
                continue;
            }
            let boundary = if is_inside { backfill.end } else { backfill.start };
            replay.page_until = Some(replay.page_until.map_or(boundary, |end| end.min(boundary)));
            return is_inside.then_some(backfill);
        }
        None
    }

    pub(super) fn is_in_feed(&self) -> bool {
        match &self.phase {
            SubscriberPhase::Live => true,
            SubscriberPhase::Replay(replay) => replay.attached,
            SubscriberPhase::Waiting { .. } | SubscriberPhase::Resolving { .. } => false,
        }
    }
}

impl PubSubSessionHandler {
    /// Advances a stream past loaded rows to `end_offset`. The subscribers who want them continue by replay.
    pub(crate) fn pass_load(&mut self, engine: &mut PubSubShardEngine, stream: u32, end_offset: Option<i64>) {
        self.send_conflated(engine, stream);
        let hub = &self.hubs[stream as usize];
        let is_backfill = hub.frontier.is_some_and(|first| hub.stream.shared.backfills.contains(first));
        let wants_rows = |id: &ConnId| match engine.session(*id) {
            Some(ConnectionSession::Subscriber(it)) => {
                it.is_in_feed() && !it.is_dropped && !(is_backfill && it.skips_backfills)
            }
            _ => false,
        };
        let readers: Vec<ConnId> = hub.subscribers.iter().copied().filter(wants_rows).collect();
        // A replay starts at the frontier at the latest, so the frontier advances afterwards.
        readers.into_iter().for_each(|id| self.demote(engine, id, None));
        self.hubs[stream as usize].frontier = end_offset;
    }
}
