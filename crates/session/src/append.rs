//! Putting a block into a stream's feeds, within what all feeds of the shard may keep (docs/wire.md section 8).

use std::sync::atomic::Ordering::Relaxed;

use streamcast_proto::Block;
use streamcast_shards::{Engine, Lagging, Shedding};

use super::app::{Session, SessionApp};

impl SessionApp {
    /// Makes room, appends, and moves the frontier.
    pub(super) fn append(&mut self, engine: &mut Engine<Session>, stream: u32, block: &Block) {
        self.make_room(engine);
        let hub = &mut self.hubs[stream as usize];
        let is_durable = hub.stream.durable();
        let behind = hub.append(engine, block, &mut self.index);
        self.time(stream);
        self.count_shed(&behind.overrun);
        // Before the frontier moves: that is where they go on.
        if is_durable {
            behind.overrun.iter().for_each(|overrun| self.demote(engine, overrun.conn, None));
        } else {
            self.lagging(engine, behind.overrun);
        }
        self.hubs[stream as usize].frontier = block.end_offset;
        self.lagging(engine, behind.lagging);
    }

    fn make_room(&mut self, engine: &mut Engine<Session>) {
        let mut shedding = Shedding::default();
        while let Some(mut lagging) = engine.shed(&mut shedding) {
            // Without a log, publishers wait for what the shard owes, so that is little; and nobody is dropped for it.
            lagging.retain(|lagging| {
                let is_owed = engine.owed_bytes(lagging.conn).is_some();
                matches!(engine.session(lagging.conn), Some(Session::Subscriber(it)) if !is_owed || it.stream().durable())
            });
            self.count_shed(&lagging);
            self.lagging(engine, lagging);
        }
    }

    fn count_shed(&self, shed: &[Lagging]) {
        if !shed.is_empty() {
            self.counters().shed_total.fetch_add(shed.len() as u64, Relaxed);
        }
    }
}
