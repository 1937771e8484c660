//! Publishers of a live-only stream wait while a shard is in arrears with it (docs/wire.md section 8).
//!
//! A row is read once and sent many times, so publishers can fill feeds faster than shards empty them, however fast subscribers
//! read. With a log, those go on from there. Without one, reading less is the only way to lose nothing. Only what sockets would
//! take counts: nobody waits for a subscriber. Rows on their way from shard to shard count too, or all publishers of one could
//! go on before another has seen the first row.

use std::sync::atomic::Ordering::SeqCst;

use streamcast_shards::Engine;

use super::app::{Session, SessionApp};
use super::hub::Hub;
use super::remote::Remote;
use super::served::ServedStream;

/// What a shard may owe one subscriber: some full sends, and less than a backlog of small rows.
const ARREARS_BYTES: usize = 256 << 10;

/// How often all subscribers are looked at while that much is appended.
const LOOKS: usize = 4;

impl ServedStream {
    /// Whether publishers of a live-only stream have to wait.
    pub(super) fn is_in_arrears(&self) -> bool {
        self.arrears_bytes.load(SeqCst) >= ARREARS_BYTES
    }

    /// Counts bytes until they are [paid](SessionApp::pay).
    pub(super) fn owe(&self, bytes: usize) {
        self.arrears_bytes.fetch_add(bytes, SeqCst);
    }
}

impl Hub {
    fn is_in_arrears(&self, engine: &Engine<Session>) -> bool {
        self.feeds().any(|feed| engine.owes_more_than(feed, ARREARS_BYTES as u64))
    }
}

impl SessionApp {
    /// Frames of so many `bytes` were appended to the feeds of a live-only stream.
    pub(super) fn note_arrears(&mut self, engine: &Engine<Session>, stream: u32, bytes: usize) {
        let hub = &mut self.hubs[stream as usize];
        hub.unchecked_bytes += bytes;
        if hub.unchecked_bytes < ARREARS_BYTES / LOOKS {
            return;
        }
        hub.unchecked_bytes = 0;
        if !self.in_arrears.contains(&stream) && hub.is_in_arrears(engine) {
            hub.stream.owe(ARREARS_BYTES);
            self.in_arrears.push(stream);
        }
    }

    /// The shard has sent for a while. It may have caught up.
    pub(super) fn clear_arrears(&mut self, engine: &Engine<Session>) {
        let mut in_arrears = std::mem::take(&mut self.in_arrears);
        for stream in in_arrears.extract_if(.., |stream| !self.hubs[*stream as usize].is_in_arrears(engine)) {
            self.pay(stream, ARREARS_BYTES);
        }
        self.in_arrears = in_arrears;
    }

    /// Takes bytes off what is owed of a stream, and lets its publishers go on if that was enough.
    pub(super) fn pay(&self, stream: u32, bytes: usize) {
        let served = &self.hubs[stream as usize].stream;
        if served.arrears_bytes.fetch_sub(bytes, SeqCst) - bytes < ARREARS_BYTES {
            served.waiting_shards.take().for_each(|shard| self.tell(shard, Remote::Room { stream }, 0));
        }
    }
}
