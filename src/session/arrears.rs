//! Publishers of a live-only stream wait while a shard is in arrears with it (docs/wire.md section 8).
//!
//! A row is read once and sent many times, so publishers can fill feeds faster than shards empty them, however fast subscribers
//! read. With a log, those go on from there. Without one, reading less is the only way to lose nothing. Only what sockets would
//! take counts: nobody waits for a subscriber.

use std::sync::atomic::Ordering::SeqCst;

use streamcast_shards::Engine;

use super::app::{Session, SessionApp};
use super::hub::Hub;
use super::remote::Remote;

/// What a shard may owe one subscriber: some full sends, and less than a backlog of small rows.
const ARREARS_BYTES: u64 = 256 << 10;

/// How often all subscribers are looked at while that much is appended.
const LOOKS: u64 = 4;

impl Hub {
    fn arrears_bytes(&self) -> u64 {
        ARREARS_BYTES.min(self.stream.settings.max_backlog_bytes / 4)
    }

    fn is_in_arrears(&self, engine: &Engine<Session>) -> bool {
        self.feeds().any(|feed| engine.owes_more_than(feed, self.arrears_bytes()))
    }
}

impl SessionApp {
    /// Frames of so many `bytes` were appended to the feeds of a stream.
    pub(super) fn note_arrears(&mut self, engine: &Engine<Session>, stream: u32, bytes: usize) {
        let hub = &mut self.hubs[stream as usize];
        if hub.stream.durable() {
            return;
        }
        hub.unchecked_bytes += bytes as u64;
        if hub.unchecked_bytes < hub.arrears_bytes() / LOOKS {
            return;
        }
        hub.unchecked_bytes = 0;
        if !self.in_arrears.contains(&stream) && hub.is_in_arrears(engine) {
            hub.stream.shards_in_arrears.fetch_add(1, SeqCst);
            self.in_arrears.push(stream);
        }
    }

    /// The shard has sent for a while. The last one to catch up with a stream lets its publishers go on.
    pub(super) fn clear_arrears(&mut self, engine: &Engine<Session>) {
        let mut in_arrears = std::mem::take(&mut self.in_arrears);
        for stream in in_arrears.extract_if(.., |stream| !self.hubs[*stream as usize].is_in_arrears(engine)) {
            let served = &self.hubs[stream as usize].stream;
            if served.shards_in_arrears.fetch_sub(1, SeqCst) == 1 {
                served.take_waiting().for_each(|shard| self.tell(shard, Remote::Room { stream }, 0));
            }
        }
        self.in_arrears = in_arrears;
    }
}
