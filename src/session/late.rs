//! Blocks of a durable stream that have waited for their shard (docs/architecture.md, "A late shard").
//!
//! Nothing holds the writer back for a shard, and all that a shard is told waits in one queue: new connections, answers, the
//! rows of other streams, erasures. The log has every block, so a shard may do without one.

use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::time::{Duration, Instant};

use streamcast_shards::{Block, Engine};

use super::app::{Session, SessionApp};
use super::served::{CatalogCell, ServedStream};

/// A block that has waited longer is late.
const LATE: Duration = Duration::from_secs(1);

/// How long a shard works on late blocks of one stream before it leaves the others out. One that has only stood still is
/// through with them sooner.
const LATE_WORK: Duration = Duration::from_secs(1);

/// The erasures of a stream since it came into service; both are 0 before the first.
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
            let Erased { highest, end } = &hub.stream.erased;
            if !hub.subscribers.is_empty() && hub.frontier.is_some_and(|frontier| frontier < end.load(Relaxed)) {
                let highest = highest.load(Relaxed);
                self.take_back(engine, stream as u32, &[highest]);
            }
        }
    }

    /// Takes a block of a durable stream that the writer has `sent`.
    pub(super) fn offer(&mut self, engine: &mut Engine<Session>, stream: u32, block: &Block, sent: Instant) {
        let (hub, begun) = (&mut self.hubs[stream as usize], Instant::now());
        let is_late = begun.saturating_duration_since(sent) > LATE;
        if !is_late {
            hub.late_work = Duration::ZERO;
        } else if hub.late_work > LATE_WORK && !block.frames.is_empty() {
            return self.skip(engine, stream, block.end_offset);
        }
        self.append(engine, stream, block);
        let erased = self.hubs[stream as usize].stream.erased.highest.load(Relaxed);
        if !block.taken_back.is_empty() {
            self.take_back(engine, stream, &block.taken_back);
        } else if erased > 0 && block.end_offset.is_some_and(|end| erased >= end - block.count() as i64) {
            // The erasure is answered, and still waits behind this block.
            self.take_back(engine, stream, &[erased]);
        }
        if is_late {
            self.hubs[stream as usize].late_work += begun.elapsed();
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
