//! Blocks of a durable stream that have waited for their shard (docs/architecture.md, "A late shard").
//!
//! Nothing holds the writer back for a shard, so one may be seconds behind. An erasure is answered meanwhile, and has to overtake them.

use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use streamcast_proto::Block;
use streamcast_shards::Engine;

use super::app::{Session, SessionApp};
use super::served::{CatalogCell, ServedStream};

/// The erasures of a stream since it first came into service; both are 0 before the first.
#[derive(Debug, Default)]
pub struct Erased {
    /// The highest offset that one of them has taken.
    highest: AtomicI64,
    /// The offset after the last of them.
    end: AtomicI64,
}

impl CatalogCell {
    /// Lets all shards know at once, if `block` of `stream` is an erasure.
    pub fn announce_erasure(&self, stream: &ServedStream, block: &Block) {
        if let Some((&highest, end)) = block.taken_back.last().zip(block.end_offset) {
            stream.erased.highest.fetch_max(highest, Relaxed);
            stream.erased.end.store(end, Relaxed);
            self.erasures.fetch_add(1, Release);
        }
    }
}

impl SessionApp {
    /// Takes rows back from the feeds of streams whose erasures are still on their way here.
    pub(super) fn heed_erasures(&mut self, engine: &mut Engine<Session>) {
        let erasures = self.links.catalog.erasures.load(Acquire);
        if std::mem::replace(&mut self.erasures_seen, erasures) == erasures {
            return;
        }
        for stream in 0..self.hubs.len() {
            let hub = &self.hubs[stream];
            let Erased { highest, end } = &*hub.stream.erased;
            if !hub.subscribers.is_empty() && hub.frontier.is_some_and(|frontier| frontier < end.load(Relaxed)) {
                let highest = highest.load(Relaxed);
                self.take_back(engine, stream as u32, &[highest]);
            }
        }
    }

    /// Takes a block of a durable stream.
    pub(super) fn offer(&mut self, engine: &mut Engine<Session>, stream: u32, block: &Block) {
        if self.has_given_up {
            return;
        }
        self.append(engine, stream, block);
        let erased = self.hubs[stream as usize].stream.erased.highest.load(Relaxed);
        if !block.taken_back.is_empty() {
            self.take_back(engine, stream, &block.taken_back);
        } else if erased > 0 && block.end_offset.is_some_and(|end| erased >= end - block.count() as i64) {
            // The erasure is answered, and still waits behind this block.
            self.take_back(engine, stream, &[erased]);
        }
    }

    /// Does without a block, after which the stream ends at `end_offset`.
    pub(super) fn skip(&mut self, engine: &mut Engine<Session>, stream: u32, end_offset: Option<i64>) {
        self.counters().skipped_blocks_total.fetch_add(1, Relaxed);
        self.send_conflated(engine, stream);
        // Whoever goes on from the log starts at the frontier before the gap.
        let lagging = self.hubs[stream as usize].overrun(engine);
        self.lagging(engine, lagging);
        self.hubs[stream as usize].frontier = end_offset;
    }
}
